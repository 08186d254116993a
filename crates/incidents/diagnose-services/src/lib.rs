//! The diagnosis of services: reads their signals from the monitor, has `synod-diagnose-ranker`
//! rank them, and reports their usage.
//!
//! Each source of evidence has a file, and returns `synod_diagnose::Evidence`. `placement.rs` chooses the
//! origin, and `capacity.rs` recognises a hang or an overload. `calm.rs` defines what counts as usual.
//!
//! **Must not know**: the node's settings, how a task runs.
//!
//! **Where to look**
//! - `ranking.rs`: feeds the ranker with the signals of services (`service_signals.rs`), and with
//!   those that programs export (`program_signals.rs`).
//! - `bursts.rs`, `sparse.rs`, `quiet.rs`, `activity.rs`, `backlogs.rs`, `targets.rs`: add harm that
//!   no ranking shows. `noise.rs` leaves out what scanners cause.
//! - `conclusion.rs`: completes a verdict with its origin (`placement.rs`), its errors
//!   (`errors.rs`) and its cause (`causes.rs`). `overlap.rs` separates a second fault from a release.
//! - `inspection.rs`: gathers the evidence that no log has (`docs/reference/evidence.md`), about
//!   clients and pages (`demand.rs`), processes and commands (`interior.rs`), and files and limits
//!   (`conditions.rs`). `wire.rs` adds look-ups, connections and locks, and `databases.rs` what
//!   databases know.
//! - `periods.rs`, `comparison.rs`: give events and series to `synod-diagnose-comparison`.
//! - `trace.rs`: writes the inputs of the rounds to a file, which the tests of `recorded.rs` replay.
//! - `usage.rs`: finds slow instances.
//! - `release_verdicts.rs`: the leader's loop that judges releases
//!   (`docs/internals/release-verdicts.md`).

mod activity;
mod backlogs;
mod bursts;
mod calm;
mod capacity;
mod causes;
mod comparison;
mod conclusion;
mod conditions;
mod databases;
mod demand;
mod error_codes;
mod errors;
mod inquiries;
mod inspection;
mod interior;
mod lost_pages;
mod manual_changes;
mod noise;
mod overlap;
pub mod peers;
mod periods;
mod placement;
mod program_signals;
mod quiet;
pub mod ranking;
mod recent;
#[cfg(test)]
mod recorded;
mod recovery;
mod refusals;
mod release_traffic;
pub mod release_verdicts;
mod resumption;
mod service_signals;
mod sparse;
pub mod statement_series;
mod statements;
mod targets;
mod ties;
mod trace;
pub mod usage;
mod wire;
pub mod wire_series;

pub use causes::{JobFacts, job_facts};
pub use service_signals::LOGGED_ERRORS;
pub use statements::{StatementUsage, Statements};
pub use synod_api_records::zones::{ZONES_PATH, ZoneLoss, ZoneReport};
pub use usage::{CallUsage, InstanceUsage, ServiceUsage, USAGE_PATH};
