//! Merges a memtable scan with a scan of older data.
//!
//! **Invariants**: both scans run in the same direction and yield each key at most once. A memtable
//! entry shadows the older data.

use crate::memtable::Scan;
use std::cmp::Ordering;
use std::iter::Peekable;
use synod_mvcc::{Item, Pairs, Steps};

/// An iterator that overlays a memtable on older data.
pub(crate) struct Merge<'a> {
    under: Peekable<Pairs<'a>>,
    over: Peekable<Scan<'a>>,
    reverse: bool,
    /// The remaining budget for skipping tombstones, if limited.
    steps: Option<&'a Steps>,
}

impl<'a> Merge<'a> {
    pub(crate) fn new(
        under: Pairs<'a>,
        over: Scan<'a>,
        reverse: bool,
        steps: Option<&'a Steps>,
    ) -> Merge<'a> {
        Merge { under: under.peekable(), over: over.peekable(), reverse, steps }
    }
}

impl Iterator for Merge<'_> {
    type Item = Item;

    fn next(&mut self) -> Option<Item> {
        loop {
            let order = match (self.under.peek(), self.over.peek()) {
                (None, None) => return None,
                (Some(Err(_)), _) | (Some(_), None) => Ordering::Less,
                (None, Some(_)) => Ordering::Greater,
                (Some(Ok((under, _))), Some((over, _))) => {
                    let order = under.cmp(over);
                    if self.reverse { order.reverse() } else { order }
                }
            };
            if order == Ordering::Less {
                return self.under.next();
            }
            if order == Ordering::Equal {
                self.under.next();
            }
            if let Some((key, Some(value))) = self.over.next() {
                return Some(Ok((key, value)));
            }
            if self.steps.is_some_and(|steps| !steps.take()) {
                return None;
            }
        }
    }
}
