//! Broadcast: PROPOSE, ACK and COMMIT, pipelined and in order for each follower.
//!
//! **Invariants**
//! - A proposal batch produces one record, and one message per follower.
//! - A follower rejects a proposal that would leave a gap, and requests resynchronisation. It skips
//!   duplicates.
//! - Entries are acknowledged only after they are durable. The leader counts itself by the same
//!   rule.
//! - A follower accepts a commit index only once the leader's epoch is its current epoch.

use super::Zab;
use super::discover::Stage;
use super::message::Body;
use crate::contract::{Role, WriteSeq};
use crate::entries::Entries;
use crate::event::Event;
use crate::member::Member;
use synod_base::{NodeId, is_planted};

impl Member<Zab> {
    pub(super) fn tick_leader(&mut self) {
        self.check_quorum();
        let now = self.now;
        let Some(lead) = &mut self.lead else { return };
        for peer in lead.peers.values_mut() {
            // If the last proposal is lost, only a timeout can detect it.
            if let Some(s) = &mut peer.session
                && s.is_overdue(now, self.limits.election_ms)
            {
                s.probe(now);
            }
        }
        let pings = now >= lead.next_heartbeat;
        let repeats = now >= lead.protocol.next_repeat;
        let next = now.plus(self.limits.heartbeat_ms);
        if pings {
            lead.next_heartbeat = next;
        }
        if repeats {
            lead.protocol.next_repeat = next;
        }
        if pings {
            self.ping();
        }
        if repeats {
            self.invite_idle(now);
            self.resend_new_leader();
        }
    }

    /// Starts a heartbeat round. A response proves that the peer still followed this leader after
    /// the round began.
    pub(super) fn ping(&mut self) -> u64 {
        let commit = self.protocol.commit;
        let now = self.now;
        let established = self.role == Role::Leader;
        let Some(lead) = &mut self.lead else { return 0 };
        let round = lead.reads.new_round(now);
        let recipients: Vec<NodeId> =
            lead.peers.iter().filter(|(_, p)| p.session.is_some()).map(|(&id, _)| id).collect();
        for recipients in recipients {
            self.send(recipients, Body::Ping { round, commit, established }, WriteSeq(0));
        }
        round
    }

    pub(super) fn on_pong(&mut self, from: NodeId, round: u64, active: u64) {
        let Some(lead) = &mut self.lead else { return };
        if round > lead.reads.round() {
            return self.event(Event::BadMessage {
                from,
                problem: "response to a heartbeat that has not been sent",
            });
        }
        if let Some(p) = lead.peers.get_mut(&from) {
            p.round = p.round.max(round);
            p.active = p.active.max(active);
        }
    }

    pub(super) fn on_propose(&mut self, from: NodeId, prev: u64, commit: u64, entries: Entries) {
        let gap = prev > self.protocol.log.last()
            && !is_planted("zab: a gap in the proposals is accepted");
        if !self.protocol.following.in_sync || gap {
            return self.request_resync(from);
        }
        self.append_and_ack(from, prev, entries);
        self.learn_commit(commit);
    }

    pub(super) fn on_ack(&mut self, from: NodeId, matched: u64, counts_for_commit: bool) {
        let start = self.protocol.log.start();
        let last = self.protocol.log.last();
        let Some(lead) = self.lead.as_mut().filter(|l| l.protocol.stage != Stage::Discovery) else {
            return;
        };
        let Some(peer) = lead.peers.get_mut(&from) else { return };
        if matched > last {
            return self.event(Event::BadMessage {
                from,
                problem: "acknowledgement beyond the end of the log",
            });
        }
        if let Some(s) = &mut peer.session {
            s.on_ack(matched, start);
        }
        if counts_for_commit {
            lead.commit_dirty |= matched > peer.acked;
            peer.acked = peer.acked.max(matched);
        }
    }

    pub(super) fn advance_commit(&mut self) {
        let Some(lead) = &mut self.lead else { return };
        if lead.protocol.stage != Stage::Broadcast || !std::mem::take(&mut lead.commit_dirty) {
            return;
        }
        let persisted = self.persisted;
        let id = self.id;
        let acked_index = |peer| {
            if peer == id { persisted } else { lead.peers.get(&peer).map_or(0, |p| p.acked) }
        };
        let mut quorum_index = self.protocol.members.now.quorum_value(acked_index);
        if is_planted("zab: a change needs no quorum of the old voters") {
            quorum_index = super::members::without_outgoing(&self.protocol.members.now)
                .quorum_value(acked_index);
        }
        if is_planted("zab: a proposal is committed without a quorum") {
            quorum_index = persisted;
        }
        if quorum_index > self.protocol.commit {
            self.protocol.commit = quorum_index;
            // Committing a membership may relax the quorum, so recompute the commit index.
            lead.commit_dirty = true;
            self.refresh_members(false);
        }
    }

    pub(super) fn learn_commit(&mut self, commit: u64) {
        if self.protocol.current == self.protocol.accepted {
            self.protocol.commit = self.protocol.commit.max(commit.min(self.protocol.log.last()));
        }
    }
}
