//! The deletions of a very large command, in a compact form.
//!
//! A deletion writes up to four records and one event, which take over a kilobyte on their way to
//! the store and the watchers. All of them follow from the key, its lease and the position of its
//! last change, so only these are kept, and the rest is derived on demand. Values are not kept.
//!
//! **Invariants**
//! - The keys ascend, and their events have consecutive sub-revisions.
//! - The first sub-revision is above 0, because only a revision's first record depends on the
//!   whole revision.

use crate::storage::interface::{Space, StoreError};
use crate::storage::records::{self, HistoryPosition, HistoryRecord, LiveRecord};
use crate::types::{Event, KeyValue};
use bytes::Bytes;
use std::ops::Range;

/// Deletions per chunk. Chunks avoid the copies and the slack of one growing buffer.
const CHUNK_DELETES: usize = 4_096;
const _: () = assert!(CHUNK_DELETES * crate::KEY_BYTES_MAX <= u32::MAX as usize);

/// A key in the store and its new value, or `None` if it is removed.
pub(crate) type Write = (Bytes, Option<Bytes>);

/// The metadata of a deleted pair.
struct DeletedPair {
    mod_revision: i64,
    lease: i64,
    sub: u32,
    /// The end of the key in [`Chunk::keys`].
    key_end: u32,
}

struct Chunk {
    keys: Bytes,
    pairs: Vec<DeletedPair>,
}

/// A run of deletions within one revision.
pub(crate) struct PackedDeletes {
    revision: i64,
    first_sub: usize,
    /// All but the last hold [`CHUNK_DELETES`] pairs.
    chunks: Vec<Chunk>,
    len: usize,
    /// The indexes of the pairs that had a lease, in the order of [`Space::LeaseKeys`].
    leased: Vec<u32>,
    /// The record in [`Space::Versions`], which is the same for all pairs.
    version_record: Bytes,
    /// The logical size of the deleted pairs.
    pub(crate) superseded_bytes: u64,
    /// The logical size of their tombstones.
    pub(crate) tombstone_bytes: u64,
}

impl PackedDeletes {
    /// Packs the deletions of `pairs`, which ascend by key, from sub-revision `first_sub` on.
    pub(crate) fn new(
        revision: i64,
        first_sub: usize,
        pairs: impl Iterator<Item = Result<LiveRecord, StoreError>>,
    ) -> Result<PackedDeletes, StoreError> {
        let mut run = PackedDeletes {
            revision,
            first_sub,
            chunks: Vec::new(),
            len: 0,
            leased: Vec::new(),
            version_record: records::version_record(revision),
            superseded_bytes: 0,
            tombstone_bytes: 0,
        };
        let mut pairs = pairs.fuse().peekable();
        let mut keys = Vec::new();
        let mut leased = Vec::new();
        while pairs.peek().is_some() {
            let mut deleted = Vec::new();
            for live in pairs.by_ref().take(CHUNK_DELETES) {
                let LiveRecord { kv, sub } = live?;
                run.superseded_bytes += records::logical_size(&kv.key, &kv.value);
                run.tombstone_bytes += records::logical_size(&kv.key, &[]);
                leased.extend((kv.lease != 0).then_some(run.len as u32));
                run.len += 1;
                keys.extend_from_slice(&kv.key);
                let mod_revision = kv.mod_revision;
                let lease = kv.lease;
                let key_end = keys.len() as u32;
                deleted.push(DeletedPair { mod_revision, lease, sub, key_end });
            }
            run.chunks.push(Chunk { keys: Bytes::copy_from_slice(&keys), pairs: deleted });
            keys.clear();
        }
        leased.sort_unstable_by_key(|&index| (run.pair(index as usize).lease as u64, index));
        run.leased = leased;
        Ok(run)
    }

    pub(crate) fn len(&self) -> usize {
        self.len
    }

    /// Returns the sub-revisions of the events.
    pub(crate) fn subs(&self) -> Range<usize> {
        self.first_sub..self.first_sub + self.len
    }

    fn pair(&self, index: usize) -> &DeletedPair {
        &self.chunks[index / CHUNK_DELETES].pairs[index % CHUNK_DELETES]
    }

    fn position(&self, index: usize) -> HistoryPosition {
        let pair = self.pair(index);
        (pair.mod_revision, pair.sub)
    }

    /// Returns a deleted key.
    pub(crate) fn key(&self, index: usize) -> Bytes {
        let chunk = &self.chunks[index / CHUNK_DELETES];
        let slot = index % CHUNK_DELETES;
        let start = slot.checked_sub(1).map_or(0, |before| chunk.pairs[before].key_end);
        chunk.keys.slice(start as usize..chunk.pairs[slot].key_end as usize)
    }

    /// Returns the event of a deletion, without the previous pair.
    pub(crate) fn event(&self, index: usize) -> Event {
        let key = self.key(index);
        let kv = KeyValue { key, mod_revision: self.revision, ..KeyValue::default() };
        Event { deleted: true, kv, prev: None }
    }

    fn write_count(&self, space: Space) -> usize {
        match space {
            Space::Latest | Space::History | Space::Versions => self.len,
            Space::LeaseKeys => self.leased.len(),
            Space::Meta | Space::Leases => 0,
        }
    }

    /// Returns one of the writes to a space. They ascend by key.
    fn write(&self, space: Space, index: usize) -> Write {
        match space {
            Space::Latest => (self.key(index), None),
            Space::History => {
                let record = HistoryRecord {
                    deleted: true,
                    kv: self.event(index).kv,
                    sub: (self.first_sub + index) as u32,
                    prev: Some(self.position(index)),
                    garbage: 0,
                };
                let encoded = record.into_encoded();
                (encoded.history_key, Some(encoded.event))
            }
            Space::Versions => {
                let key = records::version_key(&self.key(index), self.position(index));
                (key, Some(self.version_record.clone()))
            }
            Space::LeaseKeys => {
                let index = self.leased[index] as usize;
                (records::lease_attachment_key(self.pair(index).lease, &self.key(index)), None)
            }
            Space::Meta | Space::Leases => unreachable!("a deletion writes nothing to {space:?}"),
        }
    }

    /// Returns the number of writes to a space whose keys are below `key`.
    fn count_below(&self, space: Space, key: &[u8]) -> usize {
        let mut low = 0;
        let mut high = self.write_count(space);
        while low < high {
            let middle = usize::midpoint(low, high);
            if self.write(space, middle).0[..] < *key {
                low = middle + 1;
            } else {
                high = middle;
            }
        }
        low
    }

    /// Returns the value written to a key: `None` if there is no write, `Some(None)` for a removal.
    pub(crate) fn get(&self, space: Space, key: &[u8]) -> Option<Option<Bytes>> {
        let (found, value) = self.writes(space, key, None).next()?;
        (found[..] == *key).then_some(value)
    }

    /// Iterates over the writes from `from` (inclusive) to `to` (exclusive).
    pub(crate) fn writes<'a>(
        &'a self,
        space: Space,
        from: &[u8],
        to: Option<&[u8]>,
    ) -> impl DoubleEndedIterator<Item = Write> + use<'a> {
        let end = to.map_or(self.write_count(space), |to| self.count_below(space, to));
        (self.count_below(space, from)..end).map(move |index| self.write(space, index))
    }
}
