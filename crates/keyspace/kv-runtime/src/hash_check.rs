//! The consistency check. The leader compares the members' keyspace hashes at one revision, soon
//! after its election and then periodically.

use crate::handle::MemberHandle;
use std::collections::BTreeMap;
use synod_base::{NodeId, Tick};

/// The delay between an election and the first check.
const FIRST_CHECK_DELAY_MS: u64 = 5_000;

pub(crate) struct HashChecker {
    interval_ms: u64,
    id: NodeId,
    next_check: Option<Tick>,
    was_leader: bool,
    revision: i64,
    hashes: BTreeMap<NodeId, (u32, i64)>,
}

impl HashChecker {
    /// Creates a checker that runs every `interval_ms`, or only after elections if that is 0.
    pub fn new(id: NodeId, interval_ms: u64) -> HashChecker {
        HashChecker {
            interval_ms,
            id,
            next_check: None,
            was_leader: false,
            revision: 0,
            hashes: BTreeMap::new(),
        }
    }

    /// Returns the revision to compare if a check is due.
    pub fn due(&mut self, now: Tick, is_leader: bool, handle: &MemberHandle) -> Option<i64> {
        if is_leader != self.was_leader {
            self.was_leader = is_leader;
            self.next_check = is_leader.then(|| now.plus(FIRST_CHECK_DELAY_MS));
        }
        if self.next_check.is_none_or(|due| now < due) {
            return None;
        }
        self.next_check = (self.interval_ms > 0).then(|| now.plus(self.interval_ms));
        self.hashes.clear();
        self.revision = handle.published().revision();
        Some(self.revision)
    }

    /// Records the local hash and returns the members known to differ.
    pub fn record_local(&mut self, revision: i64, hash: Option<(u32, i64)>) -> Vec<NodeId> {
        self.record(self.id, revision, hash)
    }

    /// Records a member's hash and returns the members known to differ.
    pub fn record(&mut self, peer: NodeId, revision: i64, hash: Option<(u32, i64)>) -> Vec<NodeId> {
        let Some(hash) = hash.filter(|_| revision == self.revision) else { return Vec::new() };
        self.hashes.insert(peer, hash);
        // Only hashes with the same compacted revision are comparable.
        let mut counts: BTreeMap<(u32, i64), usize> = BTreeMap::new();
        for hash in self.hashes.values() {
            *counts.entry(*hash).or_default() += 1;
        }
        let Some((&best, &votes)) = counts.iter().max_by_key(|(_, n)| **n) else {
            return Vec::new();
        };
        let is_mismatch = |hash: &(u32, i64)| hash.1 == best.1 && hash.0 != best.0;
        if votes >= 2 {
            self.hashes.iter().filter(|(_, h)| is_mismatch(h)).map(|(id, _)| *id).collect()
        } else {
            // No two members agree, so report all of them.
            let split = self.hashes.values().any(is_mismatch);
            if split { self.hashes.keys().copied().collect() } else { Vec::new() }
        }
    }
}
