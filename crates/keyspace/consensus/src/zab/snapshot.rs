//! Log compaction and snapshots (SNAP).
//!
//! **Invariants**
//! - Only entries whose effects are durable in the state machine are dropped.
//! - The new boundary is written, with the membership *as of that index*, before the driver is told
//!   to drop older records.
//! - A snapshot contains only committed state, so it may come from any epoch. It never rolls state
//!   back. If it matches the history, later entries are kept. Otherwise it replaces the whole
//!   history.
//! - A snapshot revokes no promise and does not change the current epoch. The leader synchronises
//!   the entries after it as usual.

use super::Zab;
use super::discover::{Peer, Stage};
use super::members::without_outgoing;
use super::record::Boundary;
use crate::contract::SnapshotMeta;
use crate::event::{Event, StandDownReason};
use crate::member::Member;
use crate::parts::progress::Phase;
use synod_base::NodeId;

impl Member<Zab> {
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
            membership: without_outgoing(self.protocol.history.at(self.protocol.log.start())),
            joint_until: 0,
        };
        self.protocol.dirty.boundary = Some(Box::new(Boundary { meta, reset }));
        // The record that supersedes older ones must include the hard state.
        self.hard_dirty = true;
    }

    pub(super) fn on_snapshot_installed(&mut self, meta: SnapshotMeta) {
        if meta.index <= self.emitted {
            return self.event(Event::SnapshotStale { index: meta.index, emitted: self.emitted });
        }
        let kept_log = self.protocol.log.term(meta.index) == Some(meta.term);
        if let Some(lead) = &self.lead {
            if lead.protocol.stage == Stage::Broadcast && !kept_log {
                // Impossible unless the driver mixed up cells: a leader has every committed entry.
                return self
                    .event(Event::SnapshotStale { index: meta.index, emitted: self.emitted });
            }
            if lead.protocol.stage != Stage::Broadcast && !kept_log {
                // The prospective leader's history has been replaced. Promises made to and by this
                // node remain valid.
                self.abandon(Some(StandDownReason::HistoryReplaced { index: meta.index }));
            }
        }
        if meta.term > self.protocol.accepted {
            self.abandon(None);
            (self.protocol.accepted, self.protocol.accepted_from) = (meta.term, None);
            self.mark_hard_state_dirty();
            self.set_leader(None);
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
            self.protocol.history.reset(index, meta.membership);
            self.write_boundary(true);
            self.protocol.dirty.cut = None;
            self.protocol.dirty.entries_from = None;
            self.protocol.following.in_sync = false;
        }
        self.protocol.log_seq = self.writes.next_seq();
        self.event(Event::SnapshotAdopted { index, kept_log });
        self.refresh_members(false);
        if let Some(leader) = self.detector.leader.filter(|_| self.lead.is_none()) {
            self.protocol.following.sync_requested = None;
            self.request_resync(leader);
        }
    }

    pub(super) fn on_snapshot_sent(&mut self, to: NodeId, installed: Option<u64>) {
        let last = self.protocol.log.last();
        let now = self.now;
        let pause = self.limits.election_ms;
        self.snapshots.on_finished(to, installed.is_some(), now, pause);
        let Some(peer) = self.lead.as_mut().and_then(|l| l.peers.get_mut(&to)) else { return };
        let Peer { session: Some(s), .. } = peer else { return };
        if s.phase() != Phase::Snapshot {
            return;
        }
        match installed {
            Some(index) => s.probe_after(index.min(last)),
            None => {
                // Back off, because the cause of the failure probably persists.
                peer.session = None;
                peer.invite_at = now.plus(pause);
            }
        }
    }
}
