//! Storage workers: nodes without a vote that hold replicas and shards.
//!
//! A worker runs the same file server and repair loop as a member, but reads the records through a
//! member. It serves no S3 clients.
//!
//! **Invariants**
//! - Only members change the record of a blob, so they rebalance and adopt files for the workers.
//! - A worker never learns the cluster secret. Its keys let it read other nodes' files, but not write
//!   or delete them.
//! - No worker registers until all members support workers.

pub(crate) mod commands;
pub(crate) mod protocol;
pub(crate) mod remote;
pub(crate) mod server;
pub(crate) mod service;
#[cfg(test)]
mod tests;
