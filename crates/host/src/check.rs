//! The consistency check. The leader compares the members' keyspace hashes at one revision, soon
//! after its election and then periodically.

use crate::handle::Handle;
use std::collections::BTreeMap;
use synod_base::{NodeId, Tick};

/// The delay between an election and the first check.
const FIRST_AFTER_MS: u64 = 5_000;

pub(crate) struct Checker {
    every_ms: u64,
    id: NodeId,
    next: Option<Tick>,
    led: bool,
    revision: i64,
    told: BTreeMap<NodeId, (u32, i64)>,
}

impl Checker {
    /// Creates a checker that runs every `every_ms`, or only after elections if that is 0.
    pub fn new(id: NodeId, every_ms: u64) -> Checker {
        Checker { every_ms, id, next: None, led: false, revision: 0, told: BTreeMap::new() }
    }

    /// Returns the revision to compare if a check is due.
    pub fn due(&mut self, now: Tick, leads: bool, handle: &Handle) -> Option<i64> {
        if leads != self.led {
            self.led = leads;
            self.next = leads.then(|| now.plus(FIRST_AFTER_MS));
        }
        if self.next.is_none_or(|at| now < at) {
            return None;
        }
        self.next = (self.every_ms > 0).then(|| now.plus(self.every_ms));
        self.told.clear();
        self.revision = handle.published().revision();
        Some(self.revision)
    }

    /// Records the local hash and returns the members known to differ.
    pub fn own(&mut self, revision: i64, hash: Option<(u32, i64)>) -> Vec<NodeId> {
        self.told(self.id, revision, hash)
    }

    /// Records a member's hash and returns the members known to differ.
    pub fn told(&mut self, peer: NodeId, revision: i64, hash: Option<(u32, i64)>) -> Vec<NodeId> {
        let Some(hash) = hash.filter(|_| revision == self.revision) else { return Vec::new() };
        self.told.insert(peer, hash);
        // Only hashes with the same compacted revision are comparable.
        let mut counts: BTreeMap<(u32, i64), usize> = BTreeMap::new();
        for hash in self.told.values() {
            *counts.entry(*hash).or_default() += 1;
        }
        let Some((&best, &votes)) = counts.iter().max_by_key(|(_, n)| **n) else {
            return Vec::new();
        };
        let differs = |hash: &(u32, i64)| hash.1 == best.1 && hash.0 != best.0;
        if votes >= 2 {
            self.told.iter().filter(|(_, h)| differs(h)).map(|(id, _)| *id).collect()
        } else {
            // No two members agree, so report all of them.
            let split = self.told.values().any(differs);
            if split { self.told.keys().copied().collect() } else { Vec::new() }
        }
    }
}
