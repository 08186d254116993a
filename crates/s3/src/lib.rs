//! Objects behind the S3 protocol, with copies on several nodes; decides by `synod-blob`.
//!
//! **Why a crate**: it needs of the cluster only what [`Keyspace`] says, so that it runs in a test
//! without one.
//!
//! **Invariants**
//! - An object is acknowledged when enough copies of its bytes are durable and its head is agreed on.
//! - An object changes in one transaction, which also decides the conditions of the request.
//! - A reader gets the bytes that were written, or an error: never fewer, never others.
//! - A file is deleted only with proof that it is dead; without a record it is quarantined.
//! - Memory does not grow with an object's size.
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
    ACCESS, Access, Change, Fault, Keyspace, Later, Node, Pair, ROOT, Rights, Snapshot, of_bucket,
};
pub use quarantine::{DISCARDED_MAX, QuarantinePage, QuarantineRequest, Quarantined};
pub use query::encode as encode_name;
pub use recover::Recovered;
pub use registry::BUCKET as IMAGES;
pub use scrub::Scrub;
pub use sign::presign;
pub use start::{Objects, Settings, start};
pub use users::pair_of_user;
pub use work::{NodeStatus, Status};

/// Where the nodes' addresses are: `synod/s3/node/NAME`.
pub const NODES: &str = "synod/s3/node/";

/// ms since 1970.
pub fn now() -> u64 {
    time::now()
}
