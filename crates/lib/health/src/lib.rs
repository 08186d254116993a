//! Runs health checks, and reports a typed outcome. Services, elections, jobs and Consul's agent
//! all probe through this crate, so a timeout or a refused connection means the same everywhere.
//!
//! **Invariants**
//! - The outcome of an HTTP check never quotes a response's body. Anyone who can register a check
//!   could otherwise read pages that only this machine can reach.
//!
//! **Where to look**
//! - `check.rs`: the kinds of checks, and their rules.
//! - `schedule.rs`: their timing.
//! - `outcome.rs`: their typed outcome.
//!
//! **Must not know**: the cluster, or what a failed check causes.

mod check;
mod dial;
mod http;
mod outcome;
mod schedule;

pub use check::{Check, CheckRules, ReportSource};
pub use dial::Reach;
pub use http::HttpTarget;
pub use outcome::{CheckFailure, CheckPass, CheckResult, with_timeout};
pub use schedule::CheckFlags;
