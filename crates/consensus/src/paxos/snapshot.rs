//! Log compaction and snapshots.
//!
//! **Invariants**
//! - Only slots whose effects are durable in the state machine are dropped.
//! - The new boundary is written, with the memberships *as of that slot*, before the driver is told
//!   to drop older records.
//! - A snapshot never rolls state back. Values accepted beyond it are kept.
//! - Any member may send a snapshot: a leader to a lagging follower, or an acceptor to a candidate
//!   that lacks compacted slots.

use super::Paxos;
use super::members::MembershipEras;
use crate::contract::{Output, SnapshotMeta};
use crate::event::{Event, SnapshotReason};
use crate::member::Member;
use synod_base::NodeId;

impl Member<Paxos> {
    pub(super) fn compact(&mut self) {
        let bytes = self.limits.retained_bytes_max as u64;
        let entries = self.limits.retained_entries_max as u64;
        let start = self.own.slots.start();
        // Compact in steps, because each costs a journal record.
        let enough = self.durable.saturating_sub(start) > entries + entries / 8
            || self.own.slots.bytes() > bytes + bytes / 8;
        if !enough {
            return;
        }
        let upto = self.own.slots.droppable(self.durable, bytes, entries);
        if upto > start {
            self.own.slots.drop_to(upto);
            self.own.eras.drop_to(upto);
            self.own.dirty.boundary = true;
        }
    }

    pub(super) fn on_snapshot_installed(&mut self, meta: SnapshotMeta) {
        let index = meta.index;
        if index <= self.emitted {
            return self.event(Event::SnapshotStale { index, held: self.emitted });
        }
        let commit = self.own.slots.commit();
        // Keep the memberships chosen after the snapshot's index.
        let later: Vec<_> = (index + 1..=commit)
            .filter_map(|slot| self.own.slots.get(slot).map(|s| s.entry.clone()))
            .collect();
        self.own.eras = MembershipEras::new(&meta);
        self.own.members_slot = u64::MAX;
        self.own.slots.reset(index, meta.term);
        later.iter().for_each(|entry| self.own.eras.record(entry));
        (self.emitted, self.durable) = (index, index);
        self.applied = self.applied.max(index);
        self.persisted = self.persisted.max(index);
        self.skip_to(index);
        self.own.dirty.boundary = true;
        self.event(Event::SnapshotAdopted { index, kept_log: true });
        self.advance();
        let leader_commit = self.own.fetching.leader_commit;
        self.learn_commit(leader_commit);
    }

    /// Sends a snapshot to a peer, unless a transfer is in progress or in backoff.
    pub(super) fn send_snapshot(&mut self, to: NodeId, why: SnapshotReason) {
        if !self.own.members.contains(to) || !self.snapshots.begin(to, self.now) {
            return;
        }
        self.event(Event::SnapshotNeeded { to, why });
        let start = self.own.slots.start();
        self.catching_up.begin(to, start, self.own.slots.term(start).unwrap_or(0));
        self.out.push(Output::NeedSnapshot { to });
    }

    pub(super) fn on_snapshot_sent(&mut self, to: NodeId, installed: Option<u64>) {
        self.snapshots.ended(to, installed.is_some(), self.now, self.limits.election_ms);
    }
}
