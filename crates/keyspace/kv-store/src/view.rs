//! Point-in-time views of the on-disk store.

use crate::generation::{Generation, Memtables, describe_corruption, tree_key};
use crate::memtable::Memtable;
use crate::merge::MergeIter;
use crate::tables::TableSet;
use bytes::Bytes;
use lsm_tree::{InternalValue, SeqNo};
use std::sync::Arc;
use synod_kv_state::{PairIter, Space, StoreError, StoreRead, TombstoneBudget};

/// A point-in-time view of the store. Cheap to clone. Its data stays on disk while any clone
/// exists.
#[derive(Clone)]
pub struct DiskView(Arc<Pinned>);

struct Pinned {
    generation: Arc<Generation>,
    /// The memtables at the time of the view.
    memtables: Arc<Memtables>,
    tables: Arc<TableSet>,
    seqno: SeqNo,
}

impl Drop for Pinned {
    fn drop(&mut self) {
        self.generation.pins.remove(self.seqno);
    }
}

impl DiskView {
    /// Pins the current state. Only the writer may call this, between batches.
    pub(crate) fn pin(generation: &Arc<Generation>) -> DiskView {
        // The order matters: a concurrent flush adds its tables before it removes the memtable.
        let memtables = generation.memtables();
        let tables = generation.tables();
        let seqno = generation.current_seqno();
        generation.pins.add(seqno);
        let generation = Arc::clone(generation);
        DiskView(Arc::new(Pinned { generation, memtables, tables, seqno }))
    }

    /// Returns the memtables, newest first.
    fn memtables(&self) -> impl DoubleEndedIterator<Item = &Memtable> {
        let Memtables { active, sealed } = &*self.0.memtables;
        sealed.iter().chain([active]).rev().map(|memtable| &**memtable)
    }

    fn scan_tables<'a>(
        &'a self,
        space: Space,
        from: &[u8],
        to: Option<&[u8]>,
        reverse: bool,
        budget: Option<&'a TombstoneBudget>,
    ) -> PairIter<'a> {
        let lower = clamp_bound(tree_key(space, from));
        let upper = match to {
            Some(to) => clamp_bound(tree_key(space, to)),
            None => Bytes::copy_from_slice(&[space as u8 + 1]),
        };
        if upper <= lower {
            return Box::new(std::iter::empty());
        }
        skip_tombstones(self.0.tables.range(lower, upper, reverse, self.0.seqno), budget)
    }
}

/// The longest key that the tree accepts in a lookup.
const TREE_KEY_BYTES_MAX: usize = u16::MAX as usize;

/// Shortens an overlong range bound to a prefix plus a zero byte. The two bounds are equivalent,
/// because all stored keys are shorter.
fn clamp_bound(key: Bytes) -> Bytes {
    if key.len() <= TREE_KEY_BYTES_MAX {
        return key;
    }
    let mut truncated = key[..TREE_KEY_BYTES_MAX - 1].to_vec();
    truncated.push(0);
    truncated.into()
}

fn table_read_error(e: lsm_tree::Error) -> StoreError {
    match e {
        lsm_tree::Error::Io(e) => StoreError::io(format!("reading a table failed: {e}")),
        other => {
            StoreError::corrupt(format!("a table cannot be read: {}", describe_corruption(&other)))
        }
    }
}

/// Filters out tombstones, and stops when `budget` is exhausted.
fn skip_tombstones<'a>(
    mut entries: impl Iterator<Item = lsm_tree::Result<InternalValue>> + 'a,
    budget: Option<&'a TombstoneBudget>,
) -> PairIter<'a> {
    let next = move || loop {
        match entries.next()? {
            Ok(pair) if pair.is_tombstone() => {
                if budget.is_some_and(|budget| !budget.charge()) {
                    return None;
                }
            }
            Ok(pair) => {
                let key = Bytes::from(pair.key.user_key).slice(1..);
                return Some(Ok((key, pair.value.into())));
            }
            Err(e) => return Some(Err(table_read_error(e))),
        }
    };
    Box::new(std::iter::from_fn(next))
}

impl StoreRead for DiskView {
    fn get(&self, space: Space, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        for memtable in self.memtables() {
            if let Some(known) = memtable.get(space, key, self.0.seqno) {
                return Ok(known);
            }
        }
        let key = tree_key(space, key);
        if key.len() > TREE_KEY_BYTES_MAX {
            return Ok(None);
        }
        let found = self.0.tables.get(&key, self.0.seqno);
        Ok(found.map_err(table_read_error)?.map(Bytes::from))
    }

    fn pairs<'a>(
        &'a self,
        space: Space,
        from: &[u8],
        to: Option<&[u8]>,
        reverse: bool,
        budget: Option<&'a TombstoneBudget>,
    ) -> PairIter<'a> {
        let mut pairs = self.scan_tables(space, from, to, reverse, budget);
        for memtable in self.memtables().rev() {
            let overlay = memtable.scan(space, from, to, reverse, self.0.seqno);
            pairs = Box::new(MergeIter::new(pairs, overlay, reverse, budget));
        }
        pairs
    }
}
