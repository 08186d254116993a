//! The store's record formats: order-preserving keys, and values.
//!
//! **Formats** (varints are LEB128, `be` big-endian)
//! - `Latest`: user key → create, mod, sub, version, lease (varints), value
//! - `History`: rev be64, sub be32 → flags; garbage varint (sub 0 only); key;
//!   prev rev, prev sub (if any); the record in `Latest` (unless deleted)
//! - `Versions`: escaped user key, !rev be64, !sub be32 → superseding revision
//! - `Leases`: id be64 → granted ttl (s), expiry (ms of the lease clock)
//! - `LeaseKeys`: id be64, user key → nothing
//!
//! **Escaping** keeps the order: 00 becomes 00 FF, the end is 00 00.

use crate::storage::interface::StoreError;
use crate::types::{KeyRange, KeyValue};
use bytes::Bytes;
use synod_base::codec::{DecodeError, Reader, put_bytes, put_varint};

/// The size charged per version besides its key and value. It approximates the index overhead and
/// is the same on every node.
const RECORD_OVERHEAD_BYTES: u64 = 64;

/// A position in history: (revision, sub-revision).
pub(crate) type HistoryPosition = (i64, u32);

/// Returns the logical size of one version of a key.
pub(crate) fn logical_size(key: &[u8], value: &[u8]) -> u64 {
    key.len() as u64 + value.len() as u64 + RECORD_OVERHEAD_BYTES
}

/// Returns the scan bounds of a range, or `None` for a single key.
pub(crate) fn bounds(range: &KeyRange) -> Option<(&[u8], Option<&[u8]>)> {
    match &range.end[..] {
        [] => None,
        [0] => Some((&range.key, None)),
        end => Some((&range.key, Some(end))),
    }
}

pub(crate) fn contains(range: &KeyRange, key: &[u8]) -> bool {
    match bounds(range) {
        None => range.key == key,
        Some((from, to)) => key >= from && to.is_none_or(|to| key < to),
    }
}

/// Returns the smallest key greater than `key`.
pub(crate) fn successor_key(key: &[u8]) -> Vec<u8> {
    let mut next = Vec::with_capacity(key.len() + 1);
    next.extend_from_slice(key);
    next.push(0);
    next
}

/// A live pair with the history position of its last change.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct LiveRecord {
    pub(crate) kv: KeyValue,
    pub(crate) sub: u32,
}

impl LiveRecord {
    pub(crate) fn position(&self) -> HistoryPosition {
        (self.kv.mod_revision, self.sub)
    }

    pub(crate) fn encode(&self) -> Bytes {
        let mut out = Vec::with_capacity(32 + self.kv.value.len());
        put_live(&mut out, &self.kv, self.sub);
        out.into()
    }

    pub(crate) fn decode(key: Bytes, record: Bytes) -> Result<LiveRecord, StoreError> {
        LiveRecord::read(key, Reader::new(record))
    }

    fn read(key: Bytes, mut r: Reader) -> Result<LiveRecord, StoreError> {
        let create_revision = r.varint("create revision")? as i64;
        let mod_revision = r.varint("modification revision")? as i64;
        let sub = read_sub_revision(&mut r)?;
        let version = r.varint("version")? as i64;
        let lease = r.varint("lease")? as i64;
        let value = r.rest();
        let kv = KeyValue { key, create_revision, mod_revision, version, value, lease };
        Ok(LiveRecord { kv, sub })
    }
}

fn put_live(out: &mut Vec<u8>, kv: &KeyValue, sub: u32) {
    put_varint(out, kv.create_revision as u64);
    put_varint(out, kv.mod_revision as u64);
    put_varint(out, u64::from(sub));
    put_varint(out, kv.version as u64);
    put_varint(out, kv.lease as u64);
    out.extend_from_slice(&kv.value);
}

fn read_sub_revision(r: &mut Reader) -> Result<u32, StoreError> {
    let sub = r.varint("sub-revision")?;
    u32::try_from(sub).map_err(|_| StoreError::corrupt("a sub-revision exceeds 32 bits"))
}

const DELETED: u8 = 1;
const SUPERSEDES: u8 = 2;
const FIRST: u8 = 4;

/// An event in the history.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct HistoryRecord {
    /// Whether the key was deleted; then `kv` has key and `mod_revision` only.
    pub(crate) deleted: bool,
    pub(crate) kv: KeyValue,
    pub(crate) sub: u32,
    /// The version of the key that this event replaced.
    pub(crate) prev: Option<HistoryPosition>,
    /// The cumulative bytes that a compaction at this revision frees. Stored only in a revision's
    /// first event.
    pub(crate) garbage: u64,
}

/// The encoded records of an event. They share one buffer, which holds the value once, needs one
/// allocation, and does not retain the request message.
pub(crate) struct EncodedEvent {
    /// The record and its key in `History`.
    pub(crate) event: Bytes,
    pub(crate) history_key: Bytes,
    /// The key and record in `Versions` for the superseded pair.
    pub(crate) version: Option<(Bytes, Bytes)>,
    /// The record in `Latest`, unless the event is a deletion.
    pub(crate) live: Option<Bytes>,
    pub(crate) kv: KeyValue,
}

impl HistoryRecord {
    pub(crate) fn into_encoded(self) -> EncodedEvent {
        let mut kv = self.kv;
        let mut out = Vec::with_capacity(80 + 2 * kv.key.len() + kv.value.len());
        let first = self.sub == 0;
        out.push(
            if self.deleted { DELETED } else { 0 }
                | if self.prev.is_some() { SUPERSEDES } else { 0 }
                | if first { FIRST } else { 0 },
        );
        if first {
            put_varint(&mut out, self.garbage);
        }
        put_bytes(&mut out, &kv.key);
        let key = out.len() - kv.key.len()..out.len();
        if let Some((revision, sub)) = self.prev {
            put_varint(&mut out, revision as u64);
            put_varint(&mut out, u64::from(sub));
        }
        let head = out.len();
        if !self.deleted {
            put_live(&mut out, &kv, self.sub);
        }
        let end = out.len();
        put_position(&mut out, (kv.mod_revision, self.sub));
        let version_start = out.len();
        let version = self.prev.map(|prev| {
            put_version_key(&mut out, &kv.key, prev);
            let record = out.len();
            put_varint(&mut out, kv.mod_revision as u64);
            record
        });
        let mut encoded = Bytes::from(out);
        let version =
            version.map(|record| (encoded.slice(version_start..record), encoded.slice(record..)));
        let history_key = encoded.slice(end..version_start);
        let live = (!self.deleted).then(|| encoded.slice(head..end));
        kv.key = encoded.slice(key);
        kv.value = encoded.slice(end - kv.value.len()..end);
        encoded.truncate(end);
        EncodedEvent { event: encoded, history_key, version, live, kv }
    }

    pub(crate) fn decode(
        position: HistoryPosition,
        record: Bytes,
    ) -> Result<HistoryRecord, StoreError> {
        let mut r = Reader::new(record);
        let flags = r.u8("event flags")?;
        if flags > DELETED | SUPERSEDES | FIRST {
            return Err(StoreError::corrupt(format!("an event has unknown flags {flags:#x}")));
        }
        let garbage = if flags & FIRST != 0 { r.varint("garbage")? } else { 0 };
        let key = r.bytes("key")?;
        let prev = if flags & SUPERSEDES != 0 {
            Some((r.varint("previous revision")? as i64, read_sub_revision(&mut r)?))
        } else {
            None
        };
        let deleted = flags & DELETED != 0;
        if deleted {
            let kv = KeyValue { key, mod_revision: position.0, ..KeyValue::default() };
            return Ok(HistoryRecord { deleted, kv, sub: position.1, prev, garbage });
        }
        let live = LiveRecord::read(key, r)?;
        if live.position() != position {
            return Err(StoreError::corrupt("an event is stored under the wrong history key"));
        }
        Ok(HistoryRecord { deleted, kv: live.kv, sub: live.sub, prev, garbage })
    }
}

/// Returns the key of an event in `History`.
pub(crate) fn history_key(position: HistoryPosition) -> Bytes {
    let mut out = Vec::with_capacity(12);
    put_position(&mut out, position);
    out.into()
}

fn put_position(out: &mut Vec<u8>, (revision, sub): HistoryPosition) {
    out.extend_from_slice(&(revision as u64).to_be_bytes());
    out.extend_from_slice(&sub.to_be_bytes());
}

/// The reverse of [`history_key`].
pub(crate) fn parse_history_key(key: &[u8]) -> Result<HistoryPosition, StoreError> {
    match (key.first_chunk::<8>(), key.get(8..).and_then(|s| <[u8; 4]>::try_from(s).ok())) {
        (Some(revision), Some(sub)) => {
            Ok((u64::from_be_bytes(*revision) as i64, u32::from_be_bytes(sub)))
        }
        _ => Err(StoreError::corrupt("a history key is not 12 bytes long")),
    }
}

/// Escapes a user key so that appending a suffix preserves the sort order.
pub(crate) fn escape(key: &[u8], out: &mut Vec<u8>) {
    for part in key.split_inclusive(|b| *b == 0) {
        out.extend_from_slice(part);
        if part.ends_with(&[0]) {
            out.push(0xff);
        }
    }
    out.extend_from_slice(&[0, 0]);
}

/// Returns the lower bound in `Versions` for keys at or above `key`.
pub(crate) fn versions_from(key: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(key.len() + 2);
    escape(key, &mut out);
    out
}

/// Returns the key of a superseded version in `Versions`. Each user key's versions sort newest
/// first.
pub(crate) fn version_key(key: &[u8], position: HistoryPosition) -> Bytes {
    let mut out = Vec::with_capacity(key.len() + 14);
    put_version_key(&mut out, key, position);
    out.into()
}

fn put_version_key(out: &mut Vec<u8>, key: &[u8], (revision, sub): HistoryPosition) {
    escape(key, out);
    put_position(out, (!revision, !sub));
}

/// The reverse of [`version_key`].
pub(crate) fn parse_version_key(stored: &Bytes) -> Result<(Bytes, HistoryPosition), StoreError> {
    let malformed = || StoreError::corrupt("a version key is malformed");
    let tail_start = stored.len().checked_sub(14).ok_or_else(malformed)?;
    let (escaped, tail) = stored.split_at(tail_start);
    if tail[..2] != [0, 0] {
        return Err(malformed());
    }
    let (revision, sub) = parse_history_key(&tail[2..])?;
    let key = if escaped.contains(&0) {
        let mut key = Vec::with_capacity(escaped.len());
        let mut bytes = escaped.iter();
        while let Some(&b) = bytes.next() {
            key.push(b);
            if b == 0 && bytes.next() != Some(&0xff) {
                return Err(malformed());
            }
        }
        key.into()
    } else {
        stored.slice(..tail_start)
    };
    Ok((key, (!revision, !sub)))
}

/// Encodes the record of a superseded version, which is the superseding revision.
pub(crate) fn version_record(superseded_by: i64) -> Bytes {
    let mut out = Vec::with_capacity(10);
    put_varint(&mut out, superseded_by as u64);
    out.into()
}

/// The reverse of [`version_record`].
pub(crate) fn superseded_by(record: Bytes) -> Result<i64, DecodeError> {
    Ok(Reader::new(record).varint("superseding revision")? as i64)
}

/// Returns a lease's key in `Leases`, which is also its prefix in `LeaseKeys`.
pub(crate) fn lease_key(id: i64) -> Bytes {
    Bytes::copy_from_slice(&(id as u64).to_be_bytes())
}

/// Returns the exclusive upper bound of a lease's entries in `LeaseKeys`.
pub(crate) fn lease_end(id: i64) -> Option<[u8; 8]> {
    (id as u64).checked_add(1).map(u64::to_be_bytes)
}

/// Returns the `LeaseKeys` entry that attaches `key` to a lease.
pub(crate) fn lease_attachment_key(id: i64, key: &[u8]) -> Bytes {
    let mut out = Vec::with_capacity(8 + key.len());
    out.extend_from_slice(&(id as u64).to_be_bytes());
    out.extend_from_slice(key);
    out.into()
}

/// Parses the lease ID at the start of a key in `Leases` or `LeaseKeys`.
pub(crate) fn parse_lease_id(stored: &[u8]) -> Result<i64, StoreError> {
    let id = stored.first_chunk::<8>();
    let id = id.ok_or_else(|| StoreError::corrupt("a lease's key is too short"))?;
    Ok(u64::from_be_bytes(*id) as i64)
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct LeaseTimes {
    /// The granted TTL, in seconds.
    pub(crate) ttl: i64,
    /// The expiry, in milliseconds of the lease clock.
    pub(crate) expiry: u64,
}

impl LeaseTimes {
    pub(crate) fn encode(&self) -> Bytes {
        let mut out = Vec::with_capacity(16);
        put_varint(&mut out, self.ttl as u64);
        put_varint(&mut out, self.expiry);
        out.into()
    }

    pub(crate) fn decode(record: Bytes) -> Result<LeaseTimes, DecodeError> {
        let mut r = Reader::new(record);
        Ok(LeaseTimes { ttl: r.varint("lease ttl")? as i64, expiry: r.varint("lease expiry")? })
    }
}
