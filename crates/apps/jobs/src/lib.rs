//! The decisions of the scheduler and of the leader about jobs and releases. `synod-jobs-agent` and
//! `synod-api-jobs` carry them out, and placement decisions come from `synod-jobs-placement`.
//!
//! This crate also re-exports `synod-jobs-records`, `synod-jobs-client` and `synod-jobs-logs`, so a program
//! needs no other. A crate of Synod that decides nothing depends on those instead. Where a module here has a
//! namesake in `synod-jobs-records`, that one has the records.
//!
//! **Where to look**
//! - `model/scheduling/`: which task runs where. Start at `model/scheduling/decide.rs`. Beside it,
//!   `rebalance.rs` moves instances, and `what_if.rs` predicts a machine's loss
//!   with `projection.rs`, which runs the scheduler on a copy.
//! - `model/services/`: rollouts and autoscaling. `model/periodic/` starts the scheduled jobs.
//! - `model/releases/`: the releases of whole applications (`docs/internals/releases.md`).
//! - `model/history/`: derives who changed what from a transaction.
//! - `model/tests/`: the simulations, which also cover the rules in `synod-jobs-records` and `synod-jobs-rules`.
//!
//! **Manual**: `docs/reference/jobs.md`.
//!
//! **Must not know**: consensus, how the keyspace is stored, how a task runs.

pub mod digest;
pub mod model;

#[doc(hidden)]
pub use synod_jobs_client::*;
pub use synod_jobs_logs as logs;
pub use synod_jobs_records::*;
