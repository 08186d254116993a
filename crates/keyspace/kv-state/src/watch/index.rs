//! Finds the watches that match a key.
//!
//! Single-key watches are in a map by key. Range watches are in an interval map: the keyspace is
//! cut at every range boundary, and each segment lists the watches that cover it. A lookup is one
//! search, independent of other ranges. Adding a range costs the number of cuts inside it, which is
//! small for prefix watches.
//!
//! **Invariants**
//! - A segment extends from its cut to the next. No watch covers keys before the first cut.
//! - A cut exists exactly while some range starts or ends at it (`edges`).

use crate::storage::records::bounds;
use crate::types::KeyRange;
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

struct Boundary<Id> {
    edges: usize,
    covered_by: BTreeSet<Id>,
}

/// An index from keys to the watches that cover them.
pub struct WatchIndex<Id> {
    watches: BTreeMap<Id, KeyRange>,
    keys: BTreeMap<Bytes, BTreeSet<Id>>,
    boundaries: BTreeMap<Bytes, Boundary<Id>>,
}

impl<Id: Copy + Ord> Default for WatchIndex<Id> {
    fn default() -> Self {
        WatchIndex { watches: BTreeMap::new(), keys: BTreeMap::new(), boundaries: BTreeMap::new() }
    }
}

impl<Id: Copy + Ord> WatchIndex<Id> {
    /// Creates an empty index.
    pub fn new() -> Self {
        WatchIndex::default()
    }

    /// Returns the number of watches.
    pub fn len(&self) -> usize {
        self.watches.len()
    }

    /// Returns whether there are no watches.
    pub fn is_empty(&self) -> bool {
        self.watches.is_empty()
    }

    /// Adds a watch; one with the same id is replaced.
    pub fn add(&mut self, id: Id, range: KeyRange) {
        self.remove(id);
        match bounds(&range) {
            None => {
                self.keys.entry(range.key.clone()).or_default().insert(id);
            }
            Some((from, to)) if to.is_none_or(|to| from < to) => {
                let from = range.key.clone();
                let to = to.map(|_| range.end.clone());
                self.add_boundary(from.clone());
                if let Some(to) = &to {
                    self.add_boundary(to.clone());
                }
                for (_, boundary) in self.boundaries.range_mut(segment_bounds(&from, &to)) {
                    boundary.covered_by.insert(id);
                }
            }
            Some(_) => {} // An empty range watches nothing.
        }
        self.watches.insert(id, range);
    }

    /// Removes a watch, if it exists.
    pub fn remove(&mut self, id: Id) {
        let Some(range) = self.watches.remove(&id) else {
            return;
        };
        match bounds(&range) {
            None => {
                if let Some(ids) = self.keys.get_mut(&range.key) {
                    ids.remove(&id);
                    if ids.is_empty() {
                        self.keys.remove(&range.key);
                    }
                }
            }
            Some((from, to)) if to.is_none_or(|to| from < to) => {
                let from = range.key.clone();
                let to = to.map(|_| range.end.clone());
                for (_, boundary) in self.boundaries.range_mut(segment_bounds(&from, &to)) {
                    boundary.covered_by.remove(&id);
                }
                self.remove_boundary(&from);
                if let Some(to) = &to {
                    self.remove_boundary(to);
                }
            }
            Some(_) => {}
        }
    }

    /// Calls `found` once for each watch that covers `key`.
    pub fn matches(&self, key: &[u8], found: &mut dyn FnMut(Id)) {
        if let Some(ids) = self.keys.get(key) {
            ids.iter().for_each(|id| found(*id));
        }
        let before = (Bound::Unbounded, Bound::Included(key));
        if let Some((_, boundary)) = self.boundaries.range::<[u8], _>(before).next_back() {
            boundary.covered_by.iter().for_each(|id| found(*id));
        }
    }

    /// Adds a cut at `key`. The new segment inherits the watches of the segment it splits.
    fn add_boundary(&mut self, key: Bytes) {
        if let Some(boundary) = self.boundaries.get_mut(&key) {
            boundary.edges += 1;
            return;
        }
        let before = self.boundaries.range(..key.clone()).next_back();
        let covered_by =
            before.map(|(_, boundary)| boundary.covered_by.clone()).unwrap_or_default();
        self.boundaries.insert(key, Boundary { edges: 1, covered_by });
    }

    /// Merges the segment at `key` into its predecessor once no range starts or ends there.
    fn remove_boundary(&mut self, key: &Bytes) {
        if let Some(boundary) = self.boundaries.get_mut(key) {
            boundary.edges -= 1;
            if boundary.edges == 0 {
                self.boundaries.remove(key);
            }
        }
    }
}

fn segment_bounds(from: &Bytes, to: &Option<Bytes>) -> (Bound<Bytes>, Bound<Bytes>) {
    let to = to.clone().map_or(Bound::Unbounded, Bound::Excluded);
    (Bound::Included(from.clone()), to)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::records::contains;
    use proptest::prelude::*;

    fn key() -> impl Strategy<Value = Bytes> {
        prop::collection::vec(0u8..4, 0..3).prop_map(Bytes::from)
    }

    proptest! {
        #[test]
        fn index_matches_linear_scan(
            steps in prop::collection::vec((0u32..20, prop::option::of((key(), key()))), 1..80),
            probes in prop::collection::vec(key(), 8),
        ) {
            let mut index = WatchIndex::new();
            let mut naive = BTreeMap::new();
            for (id, step) in steps {
                match step {
                    Some((key, end)) => {
                        let range = KeyRange { key, end };
                        index.add(id, range.clone());
                        naive.insert(id, range);
                    }
                    None => {
                        index.remove(id);
                        naive.remove(&id);
                    }
                }
                for probe in &probes {
                    let mut got = Vec::new();
                    index.matches(probe, &mut |id| got.push(id));
                    got.sort_unstable();
                    let want = naive.iter().filter(|(_, r)| contains(r, probe));
                    prop_assert_eq!(got, want.map(|(id, _)| *id).collect::<Vec<_>>());
                }
            }
            for id in naive.keys() {
                index.remove(*id);
            }
            prop_assert!(index.boundaries.is_empty() && index.keys.is_empty());
        }
    }
}
