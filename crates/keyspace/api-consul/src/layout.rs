//! How Consul's keys, sessions and catalog are stored. All keys are below `synod/consul/`.
//!
//! | key | value |
//! |---|---|
//! | `kv/KEY` | an [`Entry`] |
//! | `session/ID/node` | the member that created the session; on a lease if it has `serfHealth` |
//! | `session/ID/record` | the session's settings as JSON; it stays until the locks are released |
//! | `session/ID/ttl` | empty; on a lease if the session has a TTL |
//! | `meta/held/ID/KEY` | empty: the session has acquired the key, and may still hold it |
//! | `meta/delay/KEY` | a lock delay in nanoseconds; on a lease that lasts as long |
//! | `meta/catalog/NODE/info`, `.../service/ID`, `.../check/ID` | the catalog's records as JSON |
//! | `meta/node/NODE/version` | the node's name; written with each change to its records |
//! | `meta/node/NODE/alive` | empty; on the lease that the node's agent renews |
//! | `meta/deleted-key`, `meta/deleted-session`, `meta/deleted-record` | empty; written with each deletion |
//!
//! A full keyspace refuses puts. A deletion of keys or sessions then deletes its marker instead, and
//! a missing marker means that any revision may have had a deletion.

use crate::error::{Error, Result};
use bytes::{BufMut, Bytes};
use synod_kv_coordination::txn::{delete, single_key};
use synod_kv_coordination::{CONSUL_KEYS, CONSUL_META, CONSUL_SESSIONS, prefix_range};
use synod_kv_state::{Compare, CompareResult, CompareTarget, KeyRange, KeyValue, Op, TxnRequest};

/// The first byte of an entry without a holder.
const UNLOCKED: u8 = 0;
/// The first byte of an entry with a holder, whose ID follows.
const LOCKED: u8 = 1;
/// The length of a session's ID, a UUID.
const SESSION_ID_BYTES: usize = 36;

/// The last segments of a session's keys.
pub const NODE: &str = "node";
pub const RECORD: &str = "record";
pub const TTL: &str = "ttl";

/// The last segments of the keys that list a node of the catalog.
pub const ALIVE: &str = "alive";
pub const VERSION: &str = "version";
/// The suffix after a node's name in the keys of its records.
pub const CHECK: &str = "check/";
pub const INFO: &str = "info";
pub const SERVICE: &str = "service/";

/// One of Consul's keys. It is stored as [`UNLOCKED`] or as [`LOCKED`] and the holder, then the flags
/// and the lock index in eight big-endian bytes each, then the value.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Entry {
    pub key: String,
    pub value: Bytes,
    pub flags: u64,
    pub lock_index: u64,
    /// The holder's ID, or empty.
    pub session: String,
    pub create_index: u64,
    pub modify_index: u64,
}

impl Entry {
    pub fn encode(&self) -> Bytes {
        let mut out = vec![if self.session.is_empty() { UNLOCKED } else { LOCKED }];
        out.put_slice(self.session.as_bytes());
        out.put_u64(self.flags);
        out.put_u64(self.lock_index);
        out.put_slice(&self.value);
        out.into()
    }

    pub fn decode(pair: &KeyValue) -> Result<Entry> {
        Entry::parse(pair).ok_or_else(|| Error::corrupt(&pair.key))
    }

    fn parse(pair: &KeyValue) -> Option<Entry> {
        let (session, rest) = match pair.value.split_first()? {
            (&UNLOCKED, rest) => rest.split_at(0),
            (&LOCKED, rest) => rest.split_at_checked(SESSION_ID_BYTES)?,
            _ => return None,
        };
        let (flags, rest) = rest.split_first_chunk::<8>()?;
        let (lock_index, value) = rest.split_first_chunk::<8>()?;
        Some(Entry {
            key: key_name(&pair.key)?.to_owned(),
            value: pair.value.slice(pair.value.len() - value.len()..),
            flags: u64::from_be_bytes(*flags),
            lock_index: u64::from_be_bytes(*lock_index),
            session: str::from_utf8(session).ok()?.to_owned(),
            create_index: pair.create_revision as u64,
            modify_index: pair.mod_revision as u64,
        })
    }
}

pub fn entry_key(key: &str) -> String {
    format!("{CONSUL_KEYS}{key}")
}

/// The inverse of [`entry_key`].
pub fn key_name(stored: &[u8]) -> Option<&str> {
    str::from_utf8(stored).ok()?.strip_prefix(CONSUL_KEYS)
}

/// Returns the entries whose keys begin with `prefix`.
pub fn entry_range(prefix: &str) -> KeyRange {
    prefix_range(entry_key(prefix).as_bytes())
}

pub fn session_key(id: &str, part: &str) -> String {
    format!("{CONSUL_SESSIONS}{id}/{part}")
}

pub fn session_range(id: &str) -> KeyRange {
    prefix_range(session_key(id, "").as_bytes())
}

pub fn all_sessions() -> KeyRange {
    prefix_range(CONSUL_SESSIONS.as_bytes())
}

pub fn held_key(id: &str, key: &str) -> String {
    format!("{CONSUL_META}held/{id}/{key}")
}

pub fn held_range(id: &str) -> KeyRange {
    prefix_range(held_key(id, "").as_bytes())
}

pub fn delay_key(key: &str) -> String {
    format!("{CONSUL_META}delay/{key}")
}

/// Returns the key whose revision is that of the latest deletion of an entry.
pub fn key_deletion_marker() -> String {
    format!("{CONSUL_META}deleted-key")
}

/// Returns the key whose revision is that of the latest deletion of a session.
pub fn session_deletion_marker() -> String {
    format!("{CONSUL_META}deleted-session")
}

/// Returns the key whose revision is that of the latest deletion from the catalog.
pub fn catalog_deletion_marker() -> String {
    format!("{CONSUL_META}deleted-record")
}

/// Replaces each put of a deletion marker with a delete of that marker. Returns `None` if the
/// transaction has other puts.
pub fn without_puts(mut txn: TxnRequest) -> Option<TxnRequest> {
    let markers = [key_deletion_marker(), session_deletion_marker()];
    for op in &mut txn.success {
        if let Op::Put(put) = op {
            let marker = markers.iter().find(|marker| put.key == marker.as_bytes())?;
            *op = delete(single_key(marker.clone()));
        }
    }
    Some(txn)
}

/// Makes a node's name a single segment of a key.
fn escape(name: &str) -> String {
    name.replace('%', "%25").replace('/', "%2F")
}

pub fn node_key(node: &str, part: &str) -> String {
    format!("{CONSUL_META}node/{}/{part}", escape(node))
}

pub fn all_nodes() -> KeyRange {
    prefix_range(format!("{CONSUL_META}node/").as_bytes())
}

pub fn record_key(node: &str, part: &str) -> String {
    format!("{CONSUL_META}catalog/{}/{part}", escape(node))
}

pub fn record_range(node: &str) -> KeyRange {
    prefix_range(record_key(node, "").as_bytes())
}

/// Formats 128 bits as a UUID.
pub fn uuid(bits: u128) -> String {
    let hex = format!("{bits:032x}");
    [&hex[..8], &hex[8..12], &hex[12..16], &hex[16..20], &hex[20..]].join("-")
}

/// Returns whether client input is a well-formed session ID, and therefore safe to use in a key.
pub fn is_session_id(text: &str) -> bool {
    text.len() == SESSION_ID_BYTES && text.bytes().all(|c| c.is_ascii_hexdigit() || c == b'-')
}

/// Requires that no key in the range was written after `revision`.
pub fn not_written_after(range: KeyRange, revision: i64) -> Compare {
    Compare { range, target: CompareTarget::Mod(revision + 1), result: CompareResult::Less }
}

/// Requires that the entry exists and has no holder.
pub fn is_unlocked(key: &str) -> Compare {
    Compare {
        range: KeyRange { key: entry_key(key).into(), end: Bytes::new() },
        target: CompareTarget::Value(Bytes::from_static(&[LOCKED])),
        result: CompareResult::Less,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key_value(value: Bytes) -> KeyValue {
        let key = entry_key("a/b").into();
        KeyValue { key, value, create_revision: 3, mod_revision: 5, ..KeyValue::default() }
    }

    #[test]
    fn entries_round_trip() {
        for session in [String::new(), uuid(7)] {
            let entry = Entry {
                key: "a/b".into(),
                value: "text".into(),
                flags: u64::MAX,
                lock_index: 2,
                session,
                create_index: 3,
                modify_index: 5,
            };
            let encoded = entry.encode();
            assert_eq!(encoded[..] < [LOCKED][..], entry.session.is_empty());
            assert_eq!(Entry::decode(&key_value(encoded)), Ok(entry));
        }
    }

    #[test]
    fn malformed_entries_are_errors() {
        for value in [vec![], vec![UNLOCKED; 16], vec![LOCKED; 40], vec![9; 80]] {
            assert!(Entry::decode(&key_value(value.into())).is_err());
        }
    }
}
