//! Merges a memtable scan with a scan of older data.
//!
//! **Invariants**: both scans run in the same direction and yield each key at most once. A memtable
//! entry shadows the older data.

use crate::memtable::MemtableScan;
use std::cmp::Ordering;
use std::iter::Peekable;
use synod_kv_state::{PairIter, ScanItem, TombstoneBudget};

/// An iterator that overlays a memtable on older data.
pub(crate) struct MergeIter<'a> {
    older: Peekable<PairIter<'a>>,
    newer: Peekable<MemtableScan<'a>>,
    reverse: bool,
    /// The remaining budget for skipping tombstones, if limited.
    budget: Option<&'a TombstoneBudget>,
}

impl<'a> MergeIter<'a> {
    pub(crate) fn new(
        older: PairIter<'a>,
        newer: MemtableScan<'a>,
        reverse: bool,
        budget: Option<&'a TombstoneBudget>,
    ) -> MergeIter<'a> {
        MergeIter { older: older.peekable(), newer: newer.peekable(), reverse, budget }
    }
}

impl Iterator for MergeIter<'_> {
    type Item = ScanItem;

    fn next(&mut self) -> Option<ScanItem> {
        loop {
            let order = match (self.older.peek(), self.newer.peek()) {
                (None, None) => return None,
                (Some(Err(_)), _) | (Some(_), None) => Ordering::Less,
                (None, Some(_)) => Ordering::Greater,
                (Some(Ok((older, _))), Some((newer, _))) => {
                    let order = older.cmp(newer);
                    if self.reverse { order.reverse() } else { order }
                }
            };
            if order == Ordering::Less {
                return self.older.next();
            }
            if order == Ordering::Equal {
                self.older.next();
            }
            if let Some((key, Some(value))) = self.newer.next() {
                return Some(Ok((key, value)));
            }
            if self.budget.is_some_and(|budget| !budget.charge()) {
                return None;
            }
        }
    }
}
