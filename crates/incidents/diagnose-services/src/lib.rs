//! The diagnosis of services. Each round reads the monitor's series, finds harm, and explains it.
//!
//! **Invariants**
//! - A source of harm or evidence returns what it has found, and never sees a verdict.
//! - A verdict is made once, in `verdict.rs`.
//!
//! **Must not know**: the node's settings, how a task runs.
//!
//! **Where to look**
//! - `ranking.rs`: the loop. `round.rs`: the steps of one round, in their order.
//! - `service_signals.rs`, `program_signals.rs`, `activity.rs`, `digests.rs`, `periods.rs`, `jobs.rs`:
//!   what is observed.
//! - `detect/`: finds harm. `case.rs` groups it, and `recovery.rs` measures its end.
//! - `evidence/`: the facts about a case (`docs/reference/incidents.md#evidence`). `origin.rs` chooses where it begins.
//! - `anomalies.rs`: what is unusual without harm.
//! - `trace.rs`: writes the inputs of the rounds to a file, which the tests of `recorded.rs` replay.
//! - `usage.rs`: finds slow instances.
//! - `release_verdicts.rs`: the leader's loop that judges releases
//!   (`docs/internals/release-verdicts.md`).

mod activity;
mod anomalies;
mod case;
mod detect;
mod digests;
mod evidence;
mod jobs;
mod messages;
mod origin;
pub mod peers;
mod periods;
mod program_signals;
pub mod ranking;
mod reader;
mod recent;
#[cfg(test)]
mod recorded;
mod recovery;
mod refusals;
mod release_traffic;
pub mod release_verdicts;
mod round;
mod service_signals;
pub mod statement_series;
mod statements;
#[cfg(test)]
mod tests;
mod timelines;
mod trace;
pub mod usage;
mod verdict;
pub mod wire_series;

pub use jobs::{JobFacts, job_facts};
pub use service_signals::LOGGED_ERRORS;
pub use statements::{StatementUsage, Statements};
pub use synod_api_records::zones::{ZONES_PATH, ZoneLoss, ZoneReport};
pub use usage::{CallUsage, InstanceUsage, ServiceUsage, USAGE_PATH};

/// The window of the present rates. It holds several reports of each node.
const WINDOW: &str = "20s";
/// A file, a lock or a command can harm this long after the fact, such as when a cache expires, ms.
const NEAR_MS: u64 = 180_000;
/// The same for harm that takes time to build up, such as a leak, ms.
const GRADUAL_MS: u64 = 900_000;
/// Maximum services or series that one source examines in a round.
const EXAMINED_MAX: usize = 100;
/// Maximum facts of one sort about one service.
const SHOWN_MAX: usize = 3;
