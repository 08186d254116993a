//! The stored value of a node.
//!
//! **Format**: version byte, CRC-32C of the rest (little-endian), ACL generation (varint),
//! contents.

use super::FilePath;
use bytes::Bytes;
use std::fmt;
use synod_base::codec::{Reader, put_varint};
use synod_base::crc32c;
use synod_kv_state::KeyValue;

/// Maximum size of a node's contents in bytes, as in Chubby.
pub const CONTENTS_BYTES_MAX: usize = 256 << 10;

const VERSION: u8 = 1;
const HEADER_BYTES: usize = 5;

/// A node as it was read.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Node {
    pub contents: Bytes,
    /// The create revision. A node that is deleted and recreated at the same path is a new
    /// instance.
    pub instance: i64,
    /// The revision of the last write, greater than that of every earlier write to any instance.
    pub generation: i64,
    /// The number of writes since creation.
    pub writes: i64,
    /// The number of ACL changes. Always 0, because ACLs cannot be set yet.
    pub acl_generation: u64,
    /// The CRC-32C of the contents, which were verified on read.
    pub checksum: u32,
    /// The owning session of an ephemeral node, or 0.
    pub session: i64,
}

/// An error for a node whose stored value is corrupt.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Damaged {
    /// The node's key.
    pub key: Bytes,
    reason: &'static str,
}

impl fmt::Display for Damaged {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let key = String::from_utf8_lossy(&self.key);
        write!(f, "the value of key {key:?} is corrupt: {}", self.reason)
    }
}

impl std::error::Error for Damaged {}

impl Node {
    /// Encodes the stored value for these contents.
    pub fn encode(contents: &[u8]) -> Bytes {
        let mut out = Vec::with_capacity(HEADER_BYTES + 1 + contents.len());
        out.push(VERSION);
        out.extend_from_slice(&[0; 4]);
        put_varint(&mut out, 0);
        out.extend_from_slice(contents);
        let sum = crc32c(&out[HEADER_BYTES..]);
        out[1..HEADER_BYTES].copy_from_slice(&sum.to_le_bytes());
        out.into()
    }

    /// Decodes a node and verifies its checksum.
    pub fn decode(kv: &KeyValue) -> Result<Node, Damaged> {
        let damaged = |reason| Damaged { key: kv.key.clone(), reason };
        let mut reader = Reader::new(kv.value.clone());
        if reader.u8("version").map_err(|_| damaged("the value is empty"))? != VERSION {
            return Err(damaged("unknown format version"));
        }
        let sum = reader.u32("checksum").map_err(|_| damaged("the value is too short"))?;
        if crc32c(&kv.value[HEADER_BYTES..]) != sum {
            return Err(damaged("checksum mismatch"));
        }
        let acl_generation =
            reader.varint("access list").map_err(|_| damaged("the value is too short"))?;
        let contents = reader.rest();
        Ok(Node {
            checksum: crc32c(&contents),
            contents,
            instance: kv.create_revision,
            generation: kv.mod_revision,
            writes: kv.version,
            acl_generation,
            session: kv.lease,
        })
    }
}

/// A child in a listing.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Child {
    /// The last component of the child's path.
    pub name: String,
    /// See [`Node::instance`].
    pub instance: i64,
    /// See [`Node::session`].
    pub session: i64,
}

impl Child {
    /// Parses a child from its pair. Returns `None` if the key is not a node's.
    pub fn of(kv: &KeyValue) -> Option<Child> {
        let name = FilePath::from_key(&kv.key)?.name().to_owned();
        Some(Child { name, instance: kv.create_revision, session: kv.lease })
    }
}
