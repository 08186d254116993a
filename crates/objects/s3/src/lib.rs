//! A replicated object store with an S3 API. `synod-s3-placement` makes the placement decisions.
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
//! **Where to look**
//! - `api/`: the S3 API. Start at `api/router.rs`.
//! - `auth/`: signatures. `access/` has policies and ACLs.
//! - `metadata/`: objects and their versions in the keyspace.
//! - `replicas/`: reads and writes across nodes, with encryption (`replicas/cipher.rs`) and erasure
//!   coding (`replicas/erasure.rs`). `disk/` has a node's own files.
//! - `repair/`: background work, such as the repair of replicas and shards (`repair/repairer.rs`).
//! - `workers/`: storage on workers.
//! - `registry/`: the image registry.
//!
//! **Must not know**: consensus, how the keyspace is stored.

mod access;
mod api;
mod auth;
pub mod backup;
mod body;
#[cfg(test)]
mod client_tests;
mod context;
mod disk;
mod error;
mod metadata;
mod registry;
mod repair;
mod replicas;
mod server;
mod system_bucket;
#[cfg(test)]
mod test_nodes;
mod workers;

pub use access::ActionDecision;
pub use api::explain::{ObjectReport, PieceReport, ReplicaReport};
pub use auth::binding::CertificateBinding;
pub use auth::credentials::new_secrets;
pub use auth::identity::{may_write, user_key_pair};
pub use disk::blob_id::BlobId;
pub use metadata::keyspace::{
    KEY_PAIR_KEY, KeyPair, Keyspace, KeyspaceError, KeyspaceFuture, KvPair, Location, NodeRecord,
    RECORD_KINDS, ROOT, Snapshot, WorkerState, WriteBatch, bucket_grant_prefix,
};
pub use registry::quota::ImageQuota;
pub use repair::quarantine::{
    MAX_DISCARD_BLOBS, QuarantinePage, QuarantineRequest, QuarantinedBlob,
};
pub use repair::recover::RecoveredObject;
pub use repair::scrub::ScrubProgress;
pub use repair::status::{NodeStatus, StorageStatus};
pub use repair::zones::{ObjectLoss, ObjectsByZone};
pub use server::{ObjectStore, ObjectStoreConfig, start};
pub use synod_s3_placement::Redundancy;
pub use synod_s3_records::cluster::NODES;
pub use system_bucket::SystemBucket;
pub use workers::commands::{WORKER_PARAM, WorkerCommand, WorkerProgress};
pub use workers::remote::{ClusterLink, LinkFuture, RemoteKeyspace};
pub use workers::server::{StorageWorkerConfig, start_worker};
pub use workers::service::{WORKER_REQUEST_BYTES_MAX, WorkerCallError};
