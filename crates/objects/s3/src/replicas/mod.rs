//! Reads and writes replicas and erasure shards across nodes.

pub(crate) mod cipher;
pub(crate) mod connector;
pub(crate) mod erasure;
pub(crate) mod frame_source;
pub(crate) mod peer_client;
pub(crate) mod peer_server;
pub(crate) mod reader;
pub(crate) mod shard_reader;
pub(crate) mod writer;
