//! The diagnosis of services: reads their signals from the monitor, has `synod-diagnose-ranker`
//! rank them, and reports their usage.
//!
//! Each source of evidence has a file, and returns `synod_diagnose::Evidence`. `placement.rs` chooses the
//! origin, and `capacity.rs` recognises a hang or an overload.
//!
//! **Must not know**: the node's settings, how a task runs.

mod activity;
mod bursts;
mod capacity;
mod causes;
mod conclusion;
mod conditions;
mod demand;
mod error_codes;
mod errors;
mod inquiries;
mod inspection;
mod interior;
mod lost_pages;
mod manual_changes;
mod noise;
pub mod peers;
mod placement;
mod program_signals;
pub mod ranking;
mod recovery;
mod refusals;
mod release_traffic;
pub mod release_verdicts;
mod resumption;
mod service_signals;
mod sparse;
pub mod statement_series;
mod statements;
mod ties;
mod time_split;
pub mod usage;
mod wire;
pub mod wire_series;

pub use causes::{JobFacts, job_facts};
pub use service_signals::LOGGED_ERRORS;
pub use statements::{StatementUsage, Statements};
pub use synod_api_records::zones::{ZONES_PATH, ZoneLoss, ZoneReport};
pub use usage::{CallUsage, InstanceUsage, ServiceUsage, USAGE_PATH};
