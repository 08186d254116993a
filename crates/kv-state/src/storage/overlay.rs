//! The write buffer, and a view that overlays it on the store.
//!
//! **Invariants**: each key is in `maps` at most once (the last write wins). `None` hides the
//! stored value.

use crate::storage::interface::{
    PairIter, ScanItem, Space, StoreBatch, StoreError, StoreRead, TombstoneBudget,
};
use bytes::Bytes;
use std::cmp::Ordering;
use std::collections::{BTreeMap, btree_map};
use std::iter::Peekable;
use std::ops::Bound;

/// Buffered writes.
#[derive(Default)]
pub(crate) struct WriteBuffer {
    maps: [BTreeMap<Bytes, Option<Bytes>>; Space::ALL.len()],
}

impl WriteBuffer {
    pub(crate) fn put(&mut self, space: Space, key: Bytes, value: Bytes) {
        self.maps[space as usize].insert(key, Some(value));
    }

    pub(crate) fn remove(&mut self, space: Space, key: Bytes) {
        self.maps[space as usize].insert(key, None);
    }

    /// Moves all writes into a batch.
    pub(crate) fn drain(&mut self) -> StoreBatch {
        let mut batch = StoreBatch::default();
        batch.ops.reserve(self.maps.iter().map(BTreeMap::len).sum());
        for (space, map) in Space::ALL.into_iter().zip(&mut self.maps) {
            let map = std::mem::take(map);
            batch.ops.extend(map.into_iter().map(|(key, value)| (space, key, value)));
        }
        batch
    }
}

/// `base` with `writes` over it.
pub(crate) struct Overlay<'b, V> {
    pub(crate) base: &'b V,
    pub(crate) writes: &'b WriteBuffer,
}

impl<V: StoreRead> StoreRead for Overlay<'_, V> {
    fn get(&self, space: Space, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        match self.writes.maps[space as usize].get(key) {
            Some(written) => Ok(written.clone()),
            None => self.base.get(space, key),
        }
    }

    fn pairs<'a>(
        &'a self,
        space: Space,
        from: &[u8],
        to: Option<&[u8]>,
        reverse: bool,
        steps: Option<&'a TombstoneBudget>,
    ) -> PairIter<'a> {
        let base = self.base.pairs(space, from, to, reverse, steps);
        if to.is_some_and(|to| to <= from) {
            return Box::new(std::iter::empty()); // BTreeMap::range would panic.
        }
        let upper = to.map_or(Bound::Unbounded, Bound::Excluded);
        let buffered =
            self.writes.maps[space as usize].range::<[u8], _>((Bound::Included(from), upper));
        let buffered =
            if reverse { BufferIter::Reverse(buffered) } else { BufferIter::Forward(buffered) };
        Box::new(MergeIter { base: base.peekable(), buffered: buffered.peekable(), reverse })
    }
}

enum BufferIter<'a> {
    Forward(btree_map::Range<'a, Bytes, Option<Bytes>>),
    Reverse(btree_map::Range<'a, Bytes, Option<Bytes>>),
}

impl<'a> Iterator for BufferIter<'a> {
    type Item = (&'a Bytes, &'a Option<Bytes>);

    fn next(&mut self) -> Option<Self::Item> {
        match self {
            BufferIter::Forward(range) => range.next(),
            BufferIter::Reverse(range) => range.next_back(),
        }
    }
}

struct MergeIter<'a> {
    base: Peekable<Box<dyn Iterator<Item = ScanItem> + 'a>>,
    buffered: Peekable<BufferIter<'a>>,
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
                    let order = key.cmp(buffered);
                    if self.reverse { order.reverse() } else { order }
                }
            };
            if order == Ordering::Less {
                return self.base.next();
            }
            if order == Ordering::Equal {
                self.base.next();
            }
            if let Some((key, Some(value))) = self.buffered.next() {
                return Some(Ok((key.clone(), value.clone())));
            }
        }
    }
}
