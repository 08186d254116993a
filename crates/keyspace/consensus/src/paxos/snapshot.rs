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
        let start = self.protocol.slots.start();
        // Compact in steps, because each costs a journal record.
        let should_compact = self.durable.saturating_sub(start) > entries + entries / 8
            || self.protocol.slots.bytes() > bytes + bytes / 8;
        if !should_compact {
            return;
        }
        let upto = self.protocol.slots.droppable(self.durable, bytes, entries);
        if upto > start {
            self.protocol.slots.drop_to(upto);
            self.protocol.eras.drop_to(upto);
            self.protocol.dirty.boundary = true;
        }
    }

    pub(super) fn on_snapshot_installed(&mut self, meta: SnapshotMeta) {
        let index = meta.index;
        if index <= self.emitted {
            return self.event(Event::SnapshotStale { index, emitted: self.emitted });
        }
        let commit = self.protocol.slots.commit();
        // Keep the memberships chosen after the snapshot's index.
        let later_entries: Vec<_> = (index + 1..=commit)
            .filter_map(|slot| self.protocol.slots.get(slot).map(|s| s.entry.clone()))
            .collect();
        self.protocol.eras = MembershipEras::new(&meta);
        self.protocol.members_slot = u64::MAX;
        self.protocol.slots.reset(index, meta.term);
        later_entries.iter().for_each(|entry| self.protocol.eras.record(entry));
        (self.emitted, self.durable) = (index, index);
        self.applied = self.applied.max(index);
        self.persisted = self.persisted.max(index);
        self.skip_to(index);
        self.protocol.dirty.boundary = true;
        self.event(Event::SnapshotAdopted { index, kept_log: true });
        self.advance();
        let leader_commit = self.protocol.fetching.leader_commit;
        self.learn_commit(leader_commit);
    }

    /// Sends a snapshot to a peer, unless a transfer is in progress or in backoff.
    pub(super) fn send_snapshot(&mut self, to: NodeId, reason: SnapshotReason) {
        if !self.protocol.members.contains(to) || !self.snapshots.try_start(to, self.now) {
            return;
        }
        self.event(Event::SnapshotNeeded { to, reason });
        let start = self.protocol.slots.start();
        self.catching_up.begin(to, start, self.protocol.slots.term(start).unwrap_or(0));
        self.out.push(Output::NeedSnapshot { to });
    }

    pub(super) fn on_snapshot_sent(&mut self, to: NodeId, installed: Option<u64>) {
        self.snapshots.on_finished(to, installed.is_some(), self.now, self.limits.election_ms);
    }
}
