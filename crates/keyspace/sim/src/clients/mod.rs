//! Simulated clients: key-value, lock, election, file, watch and auth workloads.

pub(crate) mod auth;
pub(crate) mod election;
pub(crate) mod file;
pub(crate) mod jeopardy;
pub(crate) mod kv;
pub(crate) mod lock;
pub(crate) mod watch;
