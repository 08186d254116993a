//! What the cluster stores about jobs, and how it changes.

pub mod backoff;
pub mod change;
pub mod error;
pub mod event;
pub mod keys;
pub mod node_state;
pub mod records;
pub mod runs;
pub mod scope;
pub mod snapshot;
pub mod transaction;
mod unreadable;
