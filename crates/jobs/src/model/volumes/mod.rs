//! Volumes: their nodes, their loads and their orphans.

pub(crate) mod load;
pub(crate) mod orphans;
pub mod placement;
pub mod stateful;
