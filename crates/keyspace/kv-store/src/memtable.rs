//! The memtable: committed data not yet flushed to tables.
//!
//! **Why not the tree's memtable**: its skip list allocates a node for every version of a key, and
//! a search compares twice as many keys. Here, a write replaces the key's previous version unless a
//! view may still read it.
//!
//! **Invariants**
//! - There is one writer, whose batches have ascending sequence numbers. A reader at number `n`
//!   sees the newest version below `n`.
//! - A version visible at a pinned number is kept for the memtable's lifetime.
//! - A sealed memtable never changes.

use crate::btree::PrefixBTree;
use bytes::Bytes;
use lsm_tree::SeqNo;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};
use std::time::Duration;
use synod_kv_state::{Space, StoreBatch};

/// The memory overhead of a version: its map entry and allocator overhead.
const VERSION_OVERHEAD_BYTES: usize = 160;
/// The initial and maximum number of entries that a scan reads per lock acquisition, during which
/// the writer is blocked.
const SCAN_CHUNK_MIN: usize = 4;
const SCAN_CHUNK_MAX: usize = 256;

/// A version of a key. A value of `None` is a tombstone.
type Version = (SeqNo, Option<Bytes>);

struct Slot {
    newest: Version,
    /// Older versions that views may still read, oldest first.
    older: Vec<Version>,
}

impl Slot {
    fn value_at(&self, seqno: SeqNo) -> Option<&Option<Bytes>> {
        let versions = self.older.iter().chain([&self.newest]);
        versions.rev().find(|(written, _)| *written < seqno).map(|(_, value)| value)
    }

    /// Adds a new version and returns the bytes freed by dropping unreachable ones.
    fn replace(&mut self, version: Version, pins: &[SeqNo]) -> usize {
        let mut until = version.0;
        self.older.push(std::mem::replace(&mut self.newest, version));
        let mut freed = 0;
        for i in (0..self.older.len()).rev() {
            let written = self.older[i].0;
            if !pins.iter().any(|pin| written < *pin && *pin <= until) {
                freed += VERSION_OVERHEAD_BYTES + self.older.remove(i).1.map_or(0, |v| v.len());
            }
            until = written;
        }
        freed
    }
}

/// The number of pairs inserted per lock acquisition.
const INSERT_CHUNK_PAIRS: usize = 1_000;
/// The pause between acquisitions. Without it, the writer would retake the lock before waiting
/// readers wake up.
const READER_YIELD_DELAY: Duration = Duration::from_micros(50);

/// The number of buffered pairs merged into the map in one pass under the lock.
const BUFFERED_MAX: usize = SCAN_CHUNK_MAX;

/// Returns whether a space is rarely read. Writes to such a space are buffered until the buffer is
/// full or the space is read.
fn is_rarely_read(space: Space) -> bool {
    matches!(space, Space::History | Space::Versions)
}

#[derive(Default)]
struct SpaceMap {
    sorted: PrefixBTree<Slot>,
    /// Buffered writes in arrival order; fewer than [`BUFFERED_MAX`].
    buffered: Vec<(Bytes, Version)>,
}

impl SpaceMap {
    /// Adds a version and returns the bytes freed.
    fn put(&mut self, key: Bytes, version: Version, pins: &[SeqNo]) -> usize {
        let length = key.len();
        let mut freed = 0;
        let slot = Slot { newest: version, older: Vec::new() };
        self.sorted.put(key, slot, |slot, new| freed = length + slot.replace(new.newest, pins));
        freed
    }

    /// Merges the buffered writes into the map and returns the bytes freed.
    fn merge_buffered(&mut self, pins: &[SeqNo]) -> usize {
        let mut buffered = std::mem::take(&mut self.buffered);
        // A stable sort keeps the versions of a key in order.
        buffered.sort_by(|(a, _), (b, _)| a.cmp(b));
        let freed = buffered.drain(..).map(|(key, version)| self.put(key, version, pins)).sum();
        self.buffered = buffered;
        freed
    }
}

#[derive(Default)]
struct SpaceMaps {
    by_space: [SpaceMap; Space::ALL.len()],
    /// The pinned sequence numbers as of the last batch. Later views see the newest versions.
    pins: Vec<SeqNo>,
}

/// A multi-version in-memory table for all key spaces.
#[derive(Default)]
pub(crate) struct Memtable {
    maps: RwLock<SpaceMaps>,
    bytes: AtomicU64,
}

/// Frees a large memtable on a separate thread, because the last view may be dropped by the thread
/// that sends heartbeats.
impl Drop for Memtable {
    fn drop(&mut self) {
        let maps = std::mem::take(self.maps.get_mut().unwrap_or_else(PoisonError::into_inner));
        if maps.by_space.iter().map(|map| map.sorted.len()).sum::<usize>() > 10 * INSERT_CHUNK_PAIRS
        {
            // If the thread cannot start, the maps are freed here.
            let _ = std::thread::Builder::new().name("state-drop".into()).spawn(move || drop(maps));
        }
    }
}

impl Memtable {
    fn read(&self) -> RwLockReadGuard<'_, SpaceMaps> {
        self.maps.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn write(&self) -> RwLockWriteGuard<'_, SpaceMaps> {
        self.maps.write().unwrap_or_else(PoisonError::into_inner)
    }

    /// Merges a space's buffered writes and returns a read lock. Later writes are not visible to
    /// this reader anyway.
    fn read_merged(&self, space: Space) -> RwLockReadGuard<'_, SpaceMaps> {
        let maps = self.read();
        if maps.by_space[space as usize].buffered.is_empty() {
            return maps;
        }
        drop(maps);
        self.merge_buffered(space);
        self.read()
    }

    fn merge_buffered(&self, space: Space) {
        let SpaceMaps { by_space: all, pins } = &mut *self.write();
        let freed = all[space as usize].merge_buffered(pins);
        self.bytes.fetch_sub(freed as u64, Ordering::Relaxed);
    }

    /// Merges all buffered writes before sealing, so that the low-priority flush thread never holds
    /// the lock against the writer.
    pub(crate) fn merge_all_buffered(&self) {
        Space::ALL.into_iter().for_each(|space| self.merge_buffered(space));
    }

    /// Inserts a batch. `pins` are the sequence numbers pinned by views.
    pub(crate) fn insert(&self, batch: StoreBatch, seqno: SeqNo, pins: &[SeqNo]) {
        let mut ops = batch.ops.into_iter().peekable();
        while ops.peek().is_some() {
            let mut added = 0;
            let mut freed = 0;
            // Views read at an earlier sequence number, so the lock can be released within a batch.
            let mut maps = self.write();
            maps.pins.clear();
            maps.pins.extend_from_slice(pins);
            for (space, key, value) in ops.by_ref().take(INSERT_CHUNK_PAIRS) {
                added += VERSION_OVERHEAD_BYTES + key.len() + value.as_ref().map_or(0, Bytes::len);
                let map = &mut maps.by_space[space as usize];
                if !is_rarely_read(space) {
                    freed += map.put(key, (seqno, value), pins);
                    continue;
                }
                map.buffered.push((key, (seqno, value)));
                if map.buffered.len() >= BUFFERED_MAX {
                    freed += map.merge_buffered(pins);
                }
            }
            self.bytes.fetch_add(added as u64, Ordering::Relaxed);
            self.bytes.fetch_sub(freed as u64, Ordering::Relaxed);
            drop(maps);
            if ops.peek().is_some() {
                std::thread::sleep(READER_YIELD_DELAY);
            }
        }
    }

    /// Returns the approximate memory use in bytes.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.bytes() == 0
    }

    /// Looks up a key at `seqno`. Returns `None` if it is absent and `Some(None)` for a tombstone.
    pub(crate) fn get(&self, space: Space, key: &[u8], seqno: SeqNo) -> Option<Option<Bytes>> {
        self.read_merged(space).by_space[space as usize].sorted.get(key)?.value_at(seqno).cloned()
    }

    /// Passes the newest version of every key to `consume` for a flush, ordered by space and key.
    /// Older views keep reading from the memtable. Holds the lock, so call it only on a sealed
    /// memtable.
    pub(crate) fn with_newest<R>(
        &self,
        consume: impl FnOnce(&mut dyn Iterator<Item = (Space, &Bytes, SeqNo, &Option<Bytes>)>) -> R,
    ) -> R {
        let maps = self.read();
        let spaces = Space::ALL.into_iter().zip(&maps.by_space);
        let mut entries = spaces.flat_map(|(space, map)| {
            let pairs = map.sorted.ascend(b"", false);
            pairs.map(move |(key, slot)| (space, key, slot.newest.0, &slot.newest.1))
        });
        consume(&mut entries)
    }

    /// Iterates over the keys in `from..to` as of `seqno`, including tombstones.
    pub(crate) fn scan(
        &self,
        space: Space,
        from: &[u8],
        to: Option<&[u8]>,
        reverse: bool,
        seqno: SeqNo,
    ) -> MemtableScan<'_> {
        MemtableScan {
            memtable: self,
            space,
            from: Bytes::copy_from_slice(from),
            from_exclusive: false,
            to: to.map(Bytes::copy_from_slice),
            reverse,
            seqno,
            chunk: Vec::new().into_iter(),
            size: SCAN_CHUNK_MIN,
            done: to.is_some_and(|to| to <= from),
        }
    }
}

/// See [`Memtable::scan`].
pub(crate) struct MemtableScan<'a> {
    memtable: &'a Memtable,
    space: Space,
    /// The remaining range: from `from` (exclusive if `from_exclusive`) to `to` (exclusive).
    from: Bytes,
    from_exclusive: bool,
    to: Option<Bytes>,
    reverse: bool,
    seqno: SeqNo,
    chunk: std::vec::IntoIter<(Bytes, Option<Bytes>)>,
    size: usize,
    done: bool,
}

impl MemtableScan<'_> {
    /// Reads the next chunk under one lock acquisition.
    fn refill(&mut self) {
        let mut chunk = Vec::new();
        let mut examined = 0;
        let mut last = None;
        {
            let maps = self.memtable.read_merged(self.space);
            let map = &maps.by_space[self.space as usize].sorted;
            let from = &self.from;
            let to = self.to.as_deref();
            let mut pairs: Box<dyn Iterator<Item = &(Bytes, Slot)>> = if self.reverse {
                Box::new(map.descend(to).take_while(|(key, _)| key >= from))
            } else {
                let pairs = map.ascend(from, self.from_exclusive);
                Box::new(pairs.take_while(|(key, _)| to.is_none_or(|to| &key[..] < to)))
            };
            while examined < self.size {
                let Some((key, slot)) = pairs.next() else {
                    self.done = true;
                    break;
                };
                examined += 1;
                last = Some(key.clone());
                if let Some(value) = slot.value_at(self.seqno) {
                    chunk.push((key.clone(), value.clone()));
                }
            }
        }
        match last {
            Some(last) if self.reverse => self.to = Some(last),
            Some(last) => (self.from, self.from_exclusive) = (last, true),
            None => {}
        }
        self.size = (self.size * 2).min(SCAN_CHUNK_MAX);
        self.chunk = chunk.into_iter();
    }
}

impl Iterator for MemtableScan<'_> {
    type Item = (Bytes, Option<Bytes>);

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            if let Some(pair) = self.chunk.next() {
                return Some(pair);
            }
            if self.done {
                return None;
            }
            self.refill();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn put(memtable: &Memtable, seqno: SeqNo, key: &'static str, value: &str, pins: &[SeqNo]) {
        let mut batch = StoreBatch::default();
        batch.put(Space::Latest, key, Bytes::copy_from_slice(value.as_bytes()));
        memtable.insert(batch, seqno, pins);
    }

    fn value_at(memtable: &Memtable, seqno: SeqNo) -> Option<Option<Bytes>> {
        memtable.get(Space::Latest, b"k", seqno)
    }

    #[test]
    fn version_is_kept_while_pinned() {
        let memtable = Memtable::default();
        put(&memtable, 5, "k", "a", &[]);
        put(&memtable, 7, "k", "b", &[6]);
        let full_bytes = memtable.bytes();
        assert_eq!(value_at(&memtable, 5), None);
        assert_eq!(value_at(&memtable, 6), Some(Some("a".into())));
        assert_eq!(value_at(&memtable, 8), Some(Some("b".into())));
        // No pin sees "b". The pin at 6 still sees "a".
        put(&memtable, 9, "k", "c", &[6, 12]);
        assert_eq!(memtable.bytes(), full_bytes);
        assert_eq!(value_at(&memtable, 6), Some(Some("a".into())));
        assert_eq!(value_at(&memtable, 10), Some(Some("c".into())));
        put(&memtable, 11, "k", "d", &[10]);
        assert_eq!(value_at(&memtable, 10), Some(Some("c".into())));
        assert_eq!(value_at(&memtable, 12), Some(Some("d".into())));
        assert_eq!(memtable.bytes(), full_bytes);
    }

    #[test]
    fn scans_span_chunks_and_concurrent_writes_in_both_directions() {
        let memtable = Memtable::default();
        let mut batch = StoreBatch::default();
        let keys: Vec<Bytes> = (0..1000).map(|n| Bytes::from(format!("{n:04}"))).collect();
        for key in &keys {
            batch.put(Space::Latest, key.clone(), key.clone());
        }
        memtable.insert(batch, 1, &[]);
        for reverse in [false, true] {
            let mut scan = memtable.scan(Space::Latest, b"0100", Some(b"0900"), reverse, 2);
            let mut seen: Vec<Bytes> = scan.by_ref().take(20).map(|(key, _)| key).collect();
            // Concurrent writes have higher sequence numbers than the scan.
            put(&memtable, 3, "0555x", "new", &[2]);
            put(&memtable, 4, "0556", "new", &[2]);
            for (key, value) in scan {
                assert_eq!(value.as_ref(), Some(&key));
                seen.push(key);
            }
            if reverse {
                seen.reverse();
            }
            assert_eq!(seen, keys[100..900]);
        }
        assert_eq!(memtable.scan(Space::Latest, b"b", Some(b"b"), false, 9).count(), 0);
    }
}
