//! Synchronisation: followers adopt the leader's history by DIFF, TRUNC or SNAP. The epoch is
//! established when a quorum acknowledges NEWLEADER.
//!
//! **Invariants**
//! - A follower that has the position named by the leader truncates after it, once, and appends the
//!   leader's entries. Otherwise it suggests a position that may match. It never truncates once the
//!   epoch is current, because its history is then a prefix of the leader's.
//! - A follower journals the current epoch no earlier than the history, and acknowledges NEWLEADER
//!   when that record is durable. Its earlier acknowledgements do not count towards commits.
//! - A quorum of NEWLEADER acknowledgements commits the whole initial history, regardless of its
//!   entries' epochs.
//! - A gap, restart or reconnect starts a new session from the follower's actual history, and never
//!   leaves a hole (ZOOKEEPER-4925).

use super::Zab;
use super::discover::Stage;
use super::message::{Body, Rank};
use crate::contract::{Entry, EntryKind, Output, Role, WriteSeq};
use crate::entries::Entries;
use crate::event::{Event, SnapshotReason, SyncMethod};
use crate::member::{Member, message_to};
use crate::membership::Membership;
use crate::parts::backlog::EntrySource;
use crate::parts::progress::{Phase, Progress};
use bytes::Bytes;
use synod_base::{NodeId, Tick, is_planted};

impl Member<Zab> {
    /// Starts synchronising a peer whose history has `rank`.
    pub(super) fn begin_session(&mut self, to: NodeId, rank: Rank) {
        let start = self.protocol.log.start();
        let now = self.now;
        let settled = rank.current == self.protocol.accepted;
        let match_index = self.protocol.log.find_match_point(rank.index, rank.term).0;
        // The peer verifies the epoch at that position, as it does for any other.
        let in_journal = rank.index < start && self.catching_up.covers(to, rank.index);
        let too_old = rank.index < start && !in_journal;
        let sync_index = if settled || in_journal {
            rank.index.min(self.protocol.log.last())
        } else {
            match_index
        };
        let Some(peer) = self.lead.as_mut().and_then(|l| l.peers.get_mut(&to)) else { return };
        if let Some(s) = &peer.session {
            let is_waiting = match s.phase() {
                Phase::Probe { quiet_until } => s.next() == sync_index + 1 && now < quiet_until,
                Phase::Snapshot => too_old,
                Phase::Replicate => false,
            };
            if is_waiting {
                return;
            }
        }
        let mut session = Progress::new(sync_index, now);
        peer.new_leader_sent = None;
        peer.trunc = sync_index < rank.index;
        if too_old {
            session.snapshot();
            peer.session = Some(session);
            return self.need_snapshot(to, rank.index + 1);
        }
        peer.session = Some(session);
        let method = if sync_index < rank.index { SyncMethod::Trunc } else { SyncMethod::Diff };
        self.event(Event::Synchronised { to, how: method, after: sync_index });
    }

    pub(super) fn need_snapshot(&mut self, to: NodeId, next: u64) {
        let reason = SnapshotReason::BelowLog { next, first: self.protocol.log.first() };
        self.event(Event::SnapshotNeeded { to, reason });
        self.catching_up.begin(to, self.protocol.log.start(), self.protocol.log.start_term());
        self.out.push(Output::NeedSnapshot { to });
    }

    /// Sends each peer its missing entries, within the flow-control limits.
    pub(super) fn stream(&mut self) {
        let Some(lead) = &mut self.lead else { return };
        let max = self.limits.append_bytes_max as u64;
        let commit = self.protocol.commit;
        let mut too_old = Vec::new();
        for (&to, peer) in &mut lead.peers {
            let Some(s) = &mut peer.session else { continue };
            let messages = self.limits.inflight_messages_max;
            let bytes = self.limits.inflight_bytes_max;
            while s.may_send(self.now, messages, bytes) {
                let prev_index = s.next() - 1;
                let is_replicating = s.phase() == Phase::Replicate;
                if is_replicating && prev_index >= self.protocol.log.last() {
                    break;
                }
                let start = self.protocol.log.start();
                let log = match self.catching_up.source(to, prev_index, start, &mut self.out) {
                    EntrySource::Memory => &self.protocol.log,
                    EntrySource::Journal(window) => window,
                    EntrySource::Reading => break,
                };
                let Some(prev_term) = log.term(prev_index) else {
                    too_old.push((to, s.next()));
                    s.snapshot();
                    break;
                };
                let entries = log.entries(prev_index + 1, log.last(), max);
                let last = prev_index + entries.len() as u64;
                s.sent(last, log.bytes(prev_index, last), self.now, self.limits.heartbeat_ms);
                let body = if is_replicating {
                    peer.commit_sent = commit.min(last);
                    Body::Propose { prev_index, commit, entries }
                } else {
                    let trunc = std::mem::take(&mut peer.trunc);
                    Body::Sync { trunc, prev_index, prev_term, entries }
                };
                self.out.push(message_to(self.protocol.accepted, to, body, WriteSeq(0)));
                // Send NEWLEADER with the last part of the initial history.
                let completes_sync =
                    last >= lead.protocol.begins_after && peer.new_leader_sent.is_none();
                if !peer.settled && completes_sync {
                    peer.new_leader_sent = Some(self.now);
                    let body = Body::NewLeader { last: lead.protocol.begins_after };
                    self.out.push(message_to(self.protocol.accepted, to, body, WriteSeq(0)));
                }
            }
            send_commit(to, peer, self.protocol.accepted, commit, &mut self.out);
        }
        too_old.into_iter().for_each(|(to, next)| self.need_snapshot(to, next));
    }

    /// Resends NEWLEADER if it or its acknowledgement may have been lost.
    pub(super) fn resend_new_leader(&mut self) {
        let now = self.now;
        let timeout = 2 * self.limits.heartbeat_ms;
        let Some(lead) = &mut self.lead else { return };
        let last = lead.protocol.begins_after;
        for (&to, peer) in &mut lead.peers {
            let Some(s) = peer.session.as_ref().filter(|_| !peer.settled) else { continue };
            let due = peer.new_leader_sent.is_none_or(|sent_at| now.since(sent_at) >= timeout);
            if s.phase() == Phase::Replicate && s.matched() >= last && due {
                peer.new_leader_sent = Some(now);
                let body = Body::NewLeader { last };
                self.out.push(message_to(self.protocol.accepted, to, body, WriteSeq(0)));
            }
        }
    }

    /// Handles DIFF or TRUNC from the leader.
    pub(super) fn on_sync(&mut self, from: NodeId, prev: u64, term: u64, entries: Entries) {
        let last = self.protocol.log.last();
        if !self.protocol.following.in_sync && self.protocol.current < self.protocol.accepted {
            if prev < self.protocol.commit || self.protocol.log.term(prev) != Some(term) {
                let (index, term) = if prev < self.protocol.commit {
                    (
                        self.protocol.commit,
                        self.protocol.log.term(self.protocol.commit).unwrap_or(term),
                    )
                } else {
                    self.protocol.log.find_match_point(prev.min(last), term)
                };
                return self.send(from, Body::Diverged { index, term }, self.all_seq());
            }
            if prev < last && !is_planted("zab: a truncation is skipped") {
                self.truncate(prev + 1, from);
            }
        } else if prev > last {
            return self.request_resync(from);
        }
        self.protocol.following.in_sync = true;
        self.protocol.following.sync_requested = None;
        self.append_and_ack(from, prev, entries);
    }

    /// Appends the entries after `prev` and acknowledges them.
    pub(super) fn append_and_ack(&mut self, from: NodeId, prev: u64, entries: Entries) {
        if let Err(problem) = self.append_missing(prev, entries) {
            return self.event(Event::BadMessage { from, problem });
        }
        let matched = self.protocol.log.last();
        let body = if self.protocol.current == self.protocol.accepted {
            Body::Ack { matched }
        } else {
            Body::SyncAck { matched }
        };
        let durable = matched <= self.persisted
            || is_planted("zab: a proposal is acknowledged before it is durable");
        let after = if durable { self.hard_seq } else { self.all_seq() };
        self.send(from, body, after);
    }

    /// Validates the entries and appends those that the history lacks.
    pub(super) fn append_missing(
        &mut self,
        prev: u64,
        entries: Entries,
    ) -> Result<(), &'static str> {
        let mut term = self.protocol.log.last_term();
        for e in entries.iter().filter(|e| e.index > self.protocol.log.last()) {
            if e.term < term || e.term > self.protocol.accepted {
                return Err("proposals with decreasing or future epochs");
            }
            term = e.term;
            if e.kind == EntryKind::Config && Membership::decode_entry(e.data.clone()).is_err() {
                return Err("an unreadable membership");
            }
        }
        assert!(prev <= self.protocol.log.last(), "append would leave a gap in the history");
        let stored_count =
            entries.iter().take_while(|e| e.index <= self.protocol.log.last()).count();
        let conflicts =
            |e: &Entry| self.protocol.log.term(e.index).is_some_and(|term| term != e.term);
        if entries[..stored_count].iter().any(conflicts) {
            return Err("proposal that conflicts with an existing log entry");
        }
        self.append(entries.skip(stored_count));
        Ok(())
    }

    pub(super) fn on_diverged(&mut self, from: NodeId, index: u64, term: u64) {
        let Some(lead) = self.lead.as_ref().filter(|l| l.protocol.stage != Stage::Discovery) else {
            return;
        };
        let probing = lead.peers.get(&from).and_then(|p| p.session.as_ref());
        let Some(Phase::Probe { .. }) = probing.map(Progress::phase) else { return };
        let match_index = self.protocol.log.find_match_point(index, term).0;
        if index < self.protocol.log.start()
            || (match_index == index && self.protocol.log.term(match_index) != Some(term))
        {
            // The common position has been compacted.
            let peer = self.lead.as_mut().and_then(|l| l.peers.get_mut(&from));
            if let Some(s) = peer.and_then(|p| p.session.as_mut()) {
                s.snapshot();
                self.need_snapshot(from, index + 1);
            }
            return;
        }
        if let Some(peer) = self.lead.as_mut().and_then(|l| l.peers.get_mut(&from)) {
            peer.session = Some(Progress::new(match_index, self.now));
            (peer.trunc, peer.new_leader_sent) = (true, None);
            let to = from;
            let method = SyncMethod::Trunc;
            self.event(Event::Synchronised { to, how: method, after: match_index });
        }
    }

    /// Handles NEWLEADER. The epoch's initial history ends at `last`.
    pub(super) fn on_new_leader(&mut self, from: NodeId, last: u64) {
        if !self.protocol.following.in_sync {
            return;
        }
        if self.protocol.log.last() < last {
            return self.request_resync(from);
        }
        if self.protocol.current < self.protocol.accepted {
            self.protocol.current = self.protocol.accepted;
            self.mark_hard_state_dirty();
            self.event(Event::EpochEntered { epoch: self.protocol.current, leader: from });
        }
        let ack_early = is_planted("zab: NEWLEADER is acknowledged before the history is durable");
        let after = if ack_early { WriteSeq(0) } else { self.all_seq() };
        self.send(from, Body::NewLeaderAck { matched: self.protocol.log.last() }, after);
    }

    pub(super) fn on_new_leader_ack(&mut self, from: NodeId, matched: u64) {
        self.on_ack(from, matched, true);
        let Some(lead) = &mut self.lead else { return };
        let is_broadcasting = lead.protocol.stage == Stage::Broadcast;
        let Some(peer) = lead.peers.get_mut(&from) else { return };
        peer.settled = true;
        if is_broadcasting {
            let commit = self.protocol.commit;
            self.send(from, Body::UpToDate { commit }, WriteSeq(0));
        }
        self.count_settled();
    }

    /// Establishes the epoch once a quorum has its initial history.
    pub(super) fn count_settled(&mut self) {
        let Some(lead) = &self.lead else { return };
        if lead.protocol.stage != Stage::Synchronisation {
            return;
        }
        let is_durable = self.writes.done() >= lead.protocol.own_seq;
        let peers = &lead.peers;
        let settled =
            |id| if id == self.id { is_durable } else { peers.get(&id).is_some_and(|p| p.settled) };
        if self.protocol.members.now.is_quorum(settled) {
            self.establish();
        }
    }

    /// Commits the initial history and starts the broadcast phase.
    fn establish(&mut self) {
        let Some(lead) = &mut self.lead else { return };
        lead.protocol.stage = Stage::Broadcast;
        self.role = Role::Leader;
        self.protocol.commit = self.protocol.commit.max(lead.protocol.begins_after);
        self.protocol.following = super::Following::default();
        let index = self.protocol.log.last() + 1;
        let settled: Vec<NodeId> =
            lead.peers.iter().filter(|(_, p)| p.settled).map(|(&id, _)| id).collect();
        self.event(Event::BecameLeader { term: self.protocol.accepted, index });
        self.refresh_members(false);
        self.settle_transfer(self.id);
        for to in settled {
            self.send(to, Body::UpToDate { commit: self.protocol.commit }, WriteSeq(0));
        }
        self.append_own(EntryKind::Noop, Bytes::new());
    }

    pub(super) fn on_ping(&mut self, from: NodeId, round: u64, commit: u64, established: bool) {
        if established {
            self.epoch_established(from);
        }
        self.learn_commit(commit);
        self.refresh_members(false);
        let active = self.protocol.members.active;
        self.send(from, Body::Pong { round, active }, self.hard_seq);
        if !self.protocol.following.in_sync {
            self.request_resync(from);
        }
    }

    /// Requests promises from peers without a session, except after a recently failed snapshot
    /// transfer.
    pub(super) fn invite_idle(&mut self, now: Tick) {
        let Some(lead) = &self.lead else { return };
        let idle = lead.peers.iter().filter(|(_, p)| p.session.is_none() && now >= p.invite_at);
        let idle: Vec<NodeId> = idle.map(|(&id, _)| id).collect();
        idle.into_iter().for_each(|to| self.invite(to));
    }
}

/// Sends a new commit index separately if no proposal is in flight, so that followers apply
/// promptly. Follower reads wait for it.
fn send_commit(
    to: NodeId,
    peer: &mut super::discover::Peer,
    epoch: u64,
    commit: u64,
    out: &mut Vec<Output>,
) {
    let peer_commit = commit.min(peer.acked);
    let idle = peer.session.as_ref().is_some_and(|s| s.phase() == Phase::Replicate && s.is_idle());
    if peer.settled && idle && peer_commit > peer.commit_sent {
        peer.commit_sent = peer_commit;
        out.push(message_to(epoch, to, Body::Commit { commit: peer_commit }, WriteSeq(0)));
    }
}
