//! The server's protocol-independent services: sessions, locks, elections, small files and the
//! service registry, following the rules of [`synod_kv_coordination`], and the administration of members,
//! cells and users.
//!
//! **Why a crate**: each API translates its clients' requests into calls of these functions.
//! Monitoring and the console call them too.
//!
//! **Usage**: a [`Keyspace`] is the client-facing handle to a cell. Each module is a subsystem
//! whose functions take one. Every call runs on behalf of the current task's caller ([`access`]).
//!
//! **Invariants**
//! - Permissions are checked where the keys are known, and again at each step.
//! - Client writes go through [`Keyspace::write`], which protects reserved keys.
//! - A [`LeaderJob`] runs only on the leader, and stops when leadership ends.
//!
//! **Where to look**
//! - `write.rs`, `read.rs`, `transactions.rs`: writes, reads and cross-cell transactions.
//! - `session.rs`, `lock.rs`, `election.rs`, `file/`, `registry.rs`: sessions, locks, elections,
//!   small files and the service registry.
//! - `members.rs`, `cells.rs`, `users.rs`: administration. Logins are in `login/`.
//! - `leader_jobs.rs`: work that only the leader does.
//! - `history.rs`: adds the entries of applications' histories to the transactions that they
//!   describe.
//! - `rare_writes.rs`: remembers who wrote keys that rarely change, for the timeline of
//!   `synod-diagnose`.
//!
//! **Must not know**: protobuf, HTTP, the APIs.

pub mod access;
pub mod audit;
pub mod cells;
mod compaction;
mod container_reaper;
pub mod cut;
pub mod deadlock;
mod delegation;
mod disk_guard;
pub mod election;
mod error;
pub mod etcd_concurrency;
mod failure_detector;
mod fence;
pub mod file;
pub mod history;
pub mod key_quota;
mod keyspace;
mod leader_jobs;
pub mod lease;
pub mod lock;
mod lock_queue;
pub mod login;
pub mod members;
mod metrics;
pub mod put_guard;
mod queue_reads;
mod rare_writes;
mod read;
pub mod registry;
pub mod resource;
pub mod sealing;
pub mod session;
pub mod snapshot;
pub mod transactions;
mod txn_recovery;
pub mod users;
mod waiters;
mod watch_hub;
mod workers;
mod write;
pub mod znode;

pub use compaction::AutoCompaction;
pub use delegation::ResponseReceiver;
pub use error::Error;
pub use failure_detector::SilenceMetrics;
pub use keyspace::{Keyspace, LOCKED_KEY_TIMEOUT, ResponseMeta, lock_backoff};
pub use leader_jobs::{LeaderJob, LeaderJobMetrics, LeaderJobs};
pub use metrics::METRICS;
pub use rare_writes::{RareWrite, RareWrites, WriteTarget};
pub use synod_kv_coordination::ErrorCode;
pub use watch_hub::{WatchHub, WatchHubStats};
pub use workers::WorkerScope;
pub use write::WriteCredentials;

use std::time::{SystemTime, UNIX_EPOCH};
use tokio::task::JoinHandle;

/// The result of a service call.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// Returns the Unix time in milliseconds.
pub(crate) fn unix_ms() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |d| d.as_millis() as u64)
}

/// A task that is aborted on drop.
pub(crate) struct AbortOnDrop(pub JoinHandle<()>);

impl Drop for AbortOnDrop {
    fn drop(&mut self) {
        self.0.abort();
    }
}
