//! A replicated object store with an S3 API. `synod-blob` makes the placement decisions.
//!
//! **Why a crate**: it depends on the cluster only through [`Keyspace`], so tests can run it
//! without one.
//!
//! **Invariants**
//! - A write is acknowledged once a quorum of its data is durable and its metadata is committed.
//! - An object changes in one transaction, which also evaluates the request's preconditions.
//! - A reader gets exactly the bytes that were written, or an error.
//! - A file is deleted only with proof that it is dead. A file without a record is quarantined.
//! - Memory use does not grow with object size.
//!
//! **Must not know**: consensus, how the keyspace is stored.

mod metadata;
mod replicas;
mod repair;
mod disk;
mod auth;
mod api;
mod access;
pub mod client;
mod error;
mod context;
mod body;
mod registry;
mod server;
#[cfg(test)]
mod test_nodes;
mod time;

pub use access::ActionDecision;
pub use disk::blob_id::BlobId;
pub use auth::credentials::new_secrets;
pub use api::explain::{ObjectReport, ReplicaReport, PieceReport};
pub use api::locality::ObjectHolders;
pub use metadata::keyspace::{
    KEY_PAIR_KEY, KeyPair, WriteBatch, KeyspaceError, Keyspace, KeyspaceFuture, NodeRecord, KvPair, ROOT, Snapshot, bucket_grant_prefix,
};
pub use repair::quarantine::{MAX_DISCARD_BLOBS, QuarantinePage, QuarantineRequest, QuarantinedBlob};
pub use api::query::encode as encode_name;
pub use repair::recover::RecoveredObject;
pub use registry::BUCKET as IMAGES;
pub use repair::scrub::ScrubProgress;
pub use auth::sigv4::presign;
pub use server::{ObjectStore, ObjectStoreConfig, start};
pub use synod_blob::Redundancy;
pub use auth::identity::{may_write, user_key_pair};
pub use repair::status::{NodeStatus, StorageStatus};

/// The key prefix of the node addresses: `synod/s3/node/NAME`.
pub const NODES: &str = "synod/s3/node/";

/// Returns the Unix time in ms.
pub fn now() -> u64 {
    time::now()
}
