//! What the cluster stores about jobs, and how it changes.

pub(crate) mod backoff;
pub(crate) mod change;
pub(crate) mod error;
pub(crate) mod event;
pub mod keys;
pub(crate) mod node_state;
pub mod records;
pub mod run_outcome;
pub mod runs;
pub(crate) mod scope;
pub(crate) mod snapshot;
mod unreadable;
