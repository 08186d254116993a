//! Carries out backups, trials, moves and restores in a running cluster.
//!
//! An operation takes a typed request and a [`Context`]. It runs in a user's command, or in the child
//! process of a node.
//!
//! **Invariants**
//! - An operation is interrupted by the end of its process, at any moment. Its holds end with its
//!   session, and a later attempt knows only the cluster's state and the stored steps.
//! - Messages and results leave only as [`Event`]s and return values.
//!
//! **Where to look**
//! - `model/`: the pure decisions: how a backup treats each volume, and the steps of the sequence.
//! - `context.rs`: how an operation reports events and stores its steps.
//! - `create.rs`, `trial.rs`, `volume_move.rs`, `recover.rs`: backups, trials, moves and restores.
//! - `sequence.rs`: runs the steps that give a volume other data.
//! - `workbench.rs`: the temporary servers of `postgres_upgrade.rs` and `data_copy.rs`.
//!
//! **Must not know**: flags, terminals, the `cli` crates, or the server.

pub mod archives;
pub mod cluster;
mod context;
pub mod copies;
pub mod create;
pub mod data_copy;
pub mod data_rollback;
pub mod decline;
pub mod drain;
pub mod dump;
pub mod exec;
pub mod fill;
mod leftovers;
mod load;
mod location;
pub mod model;
pub mod objects;
pub mod ownership;
pub mod postgres_upgrade;
mod postgres_wal;
pub mod rebuild;
pub mod recover;
mod replicas;
pub mod saved;
mod sequence;
pub mod summary;
pub mod transfer;
pub mod trial;
pub mod volume_move;
pub mod volume_transfer;
mod volumes;
mod workbench;

pub use context::{CellConnection, Context, Event, Host, Question};
pub use location::{Backups, Location, of_kind, read_history};

/// A result whose error is a message for the user.
pub type OpResult<T = ()> = Result<T, String>;

/// Returns a runtime with one thread.
pub fn new_runtime() -> OpResult<tokio::runtime::Runtime> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime.map_err(|e| format!("cannot start a runtime: {e}"))
}

/// Applies the timeout to a call and converts its error to a message.
async fn with_timeout<T>(
    context: &Context,
    call: impl Future<Output = Result<T, synod_jobs_records::JobError>>,
) -> OpResult<T> {
    context.await_quorum(call).await?.map_err(|e| e.to_string())
}
