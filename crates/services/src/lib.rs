//! What a server does for its users: sessions, locks, elections, small files and the registry of
//! services, by the rules of [`synod_coord`]; and changes of members, cells and users.
//!
//! **Why a crate**: an API translates for its clients and calls these functions; so do monitoring and
//! the console.
//!
//! **How it is used**: a [`Keyspace`] is a cell as a user has it. Each module is a subsystem, with
//! functions that take one. All is done for whoever the present task works for ([`access`]).
//!
//! **Invariants**
//! - What somebody may is looked up where his keys are known, and again with each step.
//! - A client's own write comes by [`Keyspace::write`], which leaves reserved keys alone.
//! - Only the leader does a [`LeaderJob`], and no longer than it leads.
//!
//! **Must not know**: protobuf, HTTP, the APIs.

pub mod access;
pub mod audit;
pub mod cells;
mod compaction;
mod containers;
pub mod deadlock;
mod delegation;
pub mod election;
mod error;
mod fence;
pub mod file;
mod hub;
mod keyspace;
mod leader;
pub mod lease;
pub mod lock;
pub mod login;
pub mod members;
mod page;
pub mod plain;
mod queue;
mod read;
mod readings;
pub mod registry;
pub mod resource;
pub mod sealing;
pub mod session;
mod settling;
mod silence;
pub mod snapshot;
pub mod transactions;
pub mod users;
mod waiting;
mod write;
pub mod znode;

pub use compaction::Compaction;
pub use delegation::Answers;
pub use error::Error;
pub use hub::{Hub, HubCounts};
pub use keyspace::{Keyspace, LOCKED_WITHIN, Stamp, pause};
pub use leader::{JobCounts, LeaderJob, LeaderJobs};
pub use page::METRICS;
pub use silence::SilenceMetrics;
pub use synod_coord::Kind;
pub use write::Credentials;

use std::time::{SystemTime, UNIX_EPOCH};
use tokio::task::JoinHandle;

/// What a call gives.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// Unix time, ms.
pub(crate) fn unix_ms() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |d| d.as_millis() as u64)
}

/// A task that ends with what it serves.
pub(crate) struct Task(pub JoinHandle<()>);

impl Drop for Task {
    fn drop(&mut self) {
        self.0.abort();
    }
}
