//! The write buffer, and a view that overlays it on the store.
//!
//! **Invariants**: each key is in `maps` at most once (the last write wins). `None` hides the
//! stored value. An entry in `maps` is newer than any write of its key in `packed`.

use crate::storage::interface::{
    PairIter, ScanItem, Space, Store, StoreBatch, StoreError, StoreRead, TombstoneBudget,
};
use crate::storage::packed::{PackedDeletes, Write};
use bytes::Bytes;
use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::iter::Peekable;
use std::ops::Bound;
use std::sync::Arc;

/// Writes to one space in the requested order, each key once.
type WriteIter<'a> = Box<dyn Iterator<Item = Write> + 'a>;

/// Buffered writes.
#[derive(Default)]
pub(crate) struct WriteBuffer {
    maps: [BTreeMap<Bytes, Option<Bytes>>; Space::ALL.len()],
    /// Oldest first.
    packed: Vec<Arc<PackedDeletes>>,
}

impl WriteBuffer {
    pub(crate) fn put(&mut self, space: Space, key: Bytes, value: Bytes) {
        self.maps[space as usize].insert(key, Some(value));
    }

    pub(crate) fn remove(&mut self, space: Space, key: Bytes) {
        self.maps[space as usize].insert(key, None);
    }

    /// Adds the writes of packed deletions.
    pub(crate) fn add_packed(&mut self, run: Arc<PackedDeletes>) {
        // In the other spaces the run writes only new keys.
        for space in [Space::Latest, Space::LeaseKeys] {
            let is_kept = |key: &Bytes, value: &mut Option<Bytes>| {
                value.is_none() || run.get(space, key).is_none()
            };
            self.maps[space as usize].retain(is_kept);
        }
        self.packed.push(run);
    }

    /// Moves all writes into the store, atomically.
    pub(crate) fn commit_to(&mut self, store: &mut impl Store) -> Result<(), StoreError> {
        let buffer = std::mem::take(self);
        if !buffer.packed.is_empty() {
            let writes_to = |space: Space| {
                buffer.writes(space, &[], None, false).map(move |(key, value)| (space, key, value))
            };
            return store.commit_sorted(Space::ALL.into_iter().flat_map(writes_to));
        }
        let mut batch = StoreBatch::default();
        batch.ops.reserve(buffer.maps.iter().map(BTreeMap::len).sum());
        for (space, map) in Space::ALL.into_iter().zip(buffer.maps) {
            batch.ops.extend(map.into_iter().map(|(key, value)| (space, key, value)));
        }
        store.commit(batch)
    }

    /// Iterates over the last write of each key in a range, which must not be inverted.
    fn writes<'a>(
        &'a self,
        space: Space,
        from: &[u8],
        to: Option<&[u8]>,
        reverse: bool,
    ) -> WriteIter<'a> {
        let upper = to.map_or(Bound::Unbounded, Bound::Excluded);
        let mapped = self.maps[space as usize].range::<[u8], _>((Bound::Included(from), upper));
        let mut writes =
            iter_in_direction(mapped.map(|(key, value)| (key.clone(), value.clone())), reverse);
        for run in self.packed.iter().rev() {
            writes =
                merge(iter_in_direction(run.writes(space, from, to), reverse), writes, reverse);
        }
        writes
    }
}

fn iter_in_direction<'a>(
    writes: impl DoubleEndedIterator<Item = Write> + 'a,
    reverse: bool,
) -> WriteIter<'a> {
    if reverse { Box::new(writes.rev()) } else { Box::new(writes) }
}

/// Compares two keys in the order of a scan.
fn scan_order(a: &Bytes, b: &Bytes, reverse: bool) -> Ordering {
    if reverse { b.cmp(a) } else { a.cmp(b) }
}

/// Merges two sequences of writes. The newer write of a key wins.
fn merge<'a>(older: WriteIter<'a>, newer: WriteIter<'a>, reverse: bool) -> WriteIter<'a> {
    let mut older = older.peekable();
    let mut newer = newer.peekable();
    Box::new(std::iter::from_fn(move || {
        let order = match (older.peek(), newer.peek()) {
            (Some(old), Some(new)) => scan_order(&old.0, &new.0, reverse),
            (Some(_), None) => Ordering::Less,
            (None, _) => Ordering::Greater,
        };
        if order == Ordering::Equal {
            older.next();
        }
        if order == Ordering::Less { older.next() } else { newer.next() }
    }))
}

/// `base` with `writes` over it.
pub(crate) struct Overlay<'b, V> {
    pub(crate) base: &'b V,
    pub(crate) writes: &'b WriteBuffer,
}

impl<V: StoreRead> StoreRead for Overlay<'_, V> {
    fn get(&self, space: Space, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        let WriteBuffer { maps, packed } = self.writes;
        let in_runs = || packed.iter().rev().find_map(|run| run.get(space, key));
        match maps[space as usize].get(key).cloned().or_else(in_runs) {
            Some(written) => Ok(written),
            None => self.base.get(space, key),
        }
    }

    fn pairs<'a>(
        &'a self,
        space: Space,
        from: &[u8],
        to: Option<&[u8]>,
        reverse: bool,
        budget: Option<&'a TombstoneBudget>,
    ) -> PairIter<'a> {
        let base = self.base.pairs(space, from, to, reverse, budget);
        if to.is_some_and(|to| to <= from) {
            return Box::new(std::iter::empty()); // BTreeMap::range would panic.
        }
        let buffered = self.writes.writes(space, from, to, reverse);
        Box::new(MergeIter { base: base.peekable(), buffered: buffered.peekable(), reverse })
    }
}

struct MergeIter<'a> {
    base: Peekable<PairIter<'a>>,
    buffered: Peekable<WriteIter<'a>>,
    reverse: bool,
}

impl Iterator for MergeIter<'_> {
    type Item = ScanItem;

    fn next(&mut self) -> Option<ScanItem> {
        loop {
            let order = match (self.base.peek(), self.buffered.peek()) {
                (None, None) => return None,
                (Some(Err(_)), _) | (Some(_), None) => return self.base.next(),
                (None, Some(_)) => Ordering::Greater,
                (Some(Ok((key, _))), Some((buffered, _))) => {
                    scan_order(key, buffered, self.reverse)
                }
            };
            if order == Ordering::Less {
                return self.base.next();
            }
            if order == Ordering::Equal {
                self.base.next();
            }
            if let Some((key, Some(value))) = self.buffered.next() {
                return Some(Ok((key, value)));
            }
        }
    }
}
