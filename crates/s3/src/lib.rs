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

mod access;
mod attributes;
mod audit;
mod blob_id;
mod block;
mod buckets;
mod buffers;
mod chunks;
pub mod client;
mod collect;
mod conditions;
mod copies;
mod copy;
mod cors;
mod credentials;
mod delete_many;
mod dial;
mod error;
mod expire;
mod explain;
mod form;
mod history;
mod hoist;
mod holders;
mod host_style;
mod hub;
mod image;
mod integrity;
mod keyspace;
mod lifecycle;
mod list;
mod lock;
mod lost;
mod md5;
mod multipart;
mod objects;
mod parts;
mod payload;
mod peers;
mod pieces;
mod policy;
mod probe;
mod publish;
mod quarantine;
mod query;
mod read;
mod recover;
mod registry;
mod repair;
mod router;
mod scrub;
mod serve;
mod settings;
mod sign;
mod sign_old;
mod source;
mod start;
mod store;
mod stripes;
mod sums;
mod tags;
#[cfg(test)]
mod test_nodes;
mod time;
mod unset;
mod users;
mod versions;
mod walk;
mod work;
mod xml;

pub use access::Right;
pub use blob_id::BlobId;
pub use credentials::new_secrets;
pub use explain::{Explained, Held, Piece};
pub use holders::Holders;
pub use keyspace::{
    ACCESS, Access, Change, Fault, Keyspace, Later, Node, Pair, ROOT, Snapshot, of_bucket,
};
pub use quarantine::{DISCARDED_MAX, QuarantinePage, QuarantineRequest, Quarantined};
pub use query::encode as encode_name;
pub use recover::Recovered;
pub use registry::BUCKET as IMAGES;
pub use scrub::Scrub;
pub use sign::presign;
pub use start::{Objects, Settings, start};
pub use synod_blob::Redundancy;
pub use users::{may_write, pair_of_user};
pub use work::{NodeStatus, Status};

/// The key prefix of the node addresses: `synod/s3/node/NAME`.
pub const NODES: &str = "synod/s3/node/";

/// Returns the Unix time in ms.
pub fn now() -> u64 {
    time::now()
}
