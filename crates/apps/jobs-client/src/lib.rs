//! The client of the job API, and what commands share with nodes beyond the records.
//!
//! **Why a crate**: commands call the job API, and must not be recompiled when the scheduler changes.
//!
//! **Where to look**
//! - `client.rs`: the calls. `watch.rs` follows the jobs of a scope.
//! - `confirmation.rs`: confirms the changes of protected environments.
//! - `exec.rs`: the messages of `synod job exec`.
//! - `journal.rs`: stores the steps of an operation.
//! - `masking.rs`: asks for responses without secrets.
//! - `time_zones.rs`: completes a spec from this machine.
//!
//! **Must not know**: the scheduler's rounds, how a release advances, how a task runs.

mod client;
pub mod confirmation;
pub mod exec;
mod journal;
pub mod masking;
mod node_records;
mod time_zones;
mod watch;

pub use client::{
    ATTEMPTS_MAX, JobClient, dry_run, explain_pending, explain_unplaceable, publish_load,
};
pub use journal::Journal;
pub use synod_clock::now_ms;
pub use time_zones::ZoneLookup;
