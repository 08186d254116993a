//! The multi-version keyspace: reads, writes, transactions, history and compaction.

pub(crate) mod compaction;
pub(crate) mod compare;
pub(crate) mod cost;
pub(crate) mod events;
pub(crate) mod history;
pub(crate) mod hot_cache;
pub(crate) mod key_counts;
pub(crate) mod read;
pub(crate) mod read_budget;
pub(crate) mod validate;
pub(crate) mod write;
