//! Log compaction and snapshots.
//!
//! **Invariants**
//! - Only entries whose effects are durable in the state machine are dropped.
//! - The new boundary is written, with the membership *as of that index*, before the driver is told
//!   to drop older records.
//! - A snapshot never rolls state back. If it matches the log, later entries are kept. Otherwise it
//!   replaces the whole log.

use super::Raft;
use super::record::Boundary;
use crate::contract::{Role, SnapshotMeta};
use crate::event::{Event, StandDownReason};
use crate::member::Member;
use crate::parts::progress::Phase;
use synod_base::NodeId;

impl Member<Raft> {
    pub(super) fn compact(&mut self) {
        if let Some(upto) = self.protocol.log.compaction_target(self.durable, &self.limits) {
            self.drop_to(upto);
        }
    }

    fn drop_to(&mut self, upto: u64) {
        self.protocol.log.drop_to(upto);
        self.protocol.history.drop_to(upto);
        self.write_boundary(false);
    }

    fn write_boundary(&mut self, reset: bool) {
        let meta = SnapshotMeta {
            index: self.protocol.log.start(),
            term: self.protocol.log.start_term(),
            membership: self.protocol.history.at(self.protocol.log.start()).clone(),
            joint_until: 0,
        };
        self.protocol.dirty.boundary = Some(Box::new(Boundary { meta, reset }));
        self.protocol.dirty.forget = true;
    }

    pub(super) fn on_snapshot_installed(&mut self, meta: SnapshotMeta) {
        if meta.index <= self.emitted {
            return self.event(Event::SnapshotStale { index: meta.index, emitted: self.emitted });
        }
        let kept_log = self.protocol.log.term(meta.index) == Some(meta.term);
        if self.role == Role::Leader && !kept_log {
            // Impossible unless the driver mixed up cells: a leader has every committed entry.
            return self.event(Event::SnapshotStale { index: meta.index, emitted: self.emitted });
        }
        if meta.term > self.protocol.term {
            let from = self.detector.leader.unwrap_or_default();
            self.become_follower(meta.term, None, Some(StandDownReason::LaterTerm { from }));
        }
        let index = meta.index;
        (self.emitted, self.durable) = (index, index);
        self.applied = self.applied.max(index);
        self.protocol.commit = self.protocol.commit.max(index);
        if kept_log {
            self.persisted = self.persisted.max(index);
            self.drop_to(index);
        } else {
            self.protocol.log.reset(index, meta.term);
            self.persisted = index;
            self.writes.cap_at(0);
            let changed = **self.protocol.history.current() != meta.membership;
            self.protocol.history.reset(index, meta.membership);
            self.write_boundary(true);
            if changed {
                self.members_changed(false);
            }
        }
        self.protocol.log_seq = self.writes.next_seq();
        self.event(Event::SnapshotAdopted { index, kept_log });
        if let Some(leader) = self.detector.leader.filter(|&l| l != self.id) {
            let body = super::Body::Appended { matched: index };
            self.send(leader, body, self.protocol.log_seq);
        }
    }

    pub(super) fn on_snapshot_sent(&mut self, to: NodeId, installed: Option<u64>) {
        let last = self.protocol.log.last();
        let now = self.now;
        let pause = self.limits.election_ms;
        self.snapshots.on_finished(to, installed.is_some(), now, pause);
        let Some(p) = self.lead.as_mut().and_then(|l| l.peers.get_mut(&to)) else { return };
        if p.phase() != Phase::Snapshot {
            return;
        }
        match installed {
            Some(index) => p.probe_after(index.min(last)),
            // Back off, because the cause of the failure probably persists.
            None => p.probe(now.plus(pause)),
        }
    }
}
