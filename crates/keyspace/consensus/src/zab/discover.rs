//! Discovery: a quorum promises a new epoch, and the leader adopts the quorum's newest history.
//!
//! **Invariants**
//! - The leader's own promise is durable before it sends LEADERINFO, so it never reuses an epoch
//!   after a restart. A follower's promise is durable before it sends ACKEPOCH.
//! - A node with a live leader promises no other node an epoch, unless that leader is transferring
//!   leadership or a quorum has already promised (the old leader can then no longer commit).
//! - Within an epoch, a promise moves only to a node that a quorum has promised. There is at most
//!   one such node.
//! - Synchronisation begins only when no history in the promising quorum is newer than the
//!   leader's. The leader fetches a newer history, as in the paper. (ZooKeeper would hold another
//!   election, which elects no leader in a partial partition.) If the holder has compacted the
//!   needed entries, the leader abandons the epoch, receives a snapshot and campaigns again.

use super::Zab;
use super::message::{Body, Rank};
use crate::contract::{Role, WriteSeq};
use crate::entries::Entries;
use crate::event::{CampaignReason, Event, StandDownReason, VoteRefusal};
use crate::member::{self, Lead, Member};
use crate::parts::progress::Progress;
use std::collections::BTreeMap;
use synod_base::{NodeId, Tick, is_planted};

/// The phase of an epoch.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Stage {
    Discovery,
    Synchronisation,
    Broadcast,
}

/// Zab-specific leader state, created when discovery starts.
#[derive(Debug)]
pub(crate) struct ZabLeader {
    pub stage: Stage,
    reason: CampaignReason,
    /// The members that promised the epoch, with the rank of their history.
    promised: BTreeMap<NodeId, Rank>,
    refused: BTreeMap<NodeId, VoteRefusal>,
    /// The rank of the local history, for comparison with the quorum's.
    base: Rank,
    fetch: Option<Fetch>,
    /// The last index of the epoch's initial history.
    pub begins_after: u64,
    /// The write that makes the epoch current here.
    pub own_seq: WriteSeq,
    /// The time of the next retransmission. Reads postpone heartbeats, but not this timer.
    pub next_repeat: Tick,
}

/// The leader's state for one peer.
#[derive(Debug)]
pub(crate) struct Peer {
    /// Replication progress since the peer last reported its history.
    pub session: Option<Progress>,
    /// Whether the session began before the peer's last entry, which requires truncation.
    pub trunc: bool,
    /// Whether the epoch is current on the peer.
    pub settled: bool,
    /// The last index that the peer acknowledged with this epoch as its current epoch.
    pub acked: u64,
    /// The earliest time to request a promise again.
    pub invite_at: Tick,
    /// When NEWLEADER was last sent.
    pub new_leader_sent: Option<Tick>,
    pub last_heard: Tick,
    /// The highest ping round that the peer acknowledged.
    pub round: u64,
    /// The index of the last membership that the peer knows to be active.
    pub active: u64,
    pub commit_sent: u64,
}

/// A newer history that is being fetched.
#[derive(Debug)]
struct Fetch {
    from: NodeId,
    /// The rank of the history being fetched.
    goal: Rank,
    /// The last requested position (index, epoch).
    requested: (u64, u64),
    /// Whether a common position has been found, so that further entries can be appended.
    joined: bool,
}

impl Lead<Zab> {
    /// Returns whether an entry of this epoch is committed, which enables reads and membership
    /// changes.
    pub fn is_established(&self, commit: u64) -> bool {
        self.protocol.stage == Stage::Broadcast && commit > self.protocol.begins_after
    }
}

impl Peer {
    pub fn new(now: Tick) -> Peer {
        Peer {
            session: None,
            trunc: false,
            settled: false,
            acked: 0,
            invite_at: Tick(0),
            new_leader_sent: None,
            last_heard: now,
            round: 0,
            active: 0,
            commit_sent: 0,
        }
    }
}

impl member::Peer for Peer {
    fn last_heard(&self) -> Tick {
        self.last_heard
    }

    fn round(&self) -> u64 {
        self.round
    }

    fn match_index(&self) -> u64 {
        self.acked
    }
}

impl Member<Zab> {
    /// Requests promises for the next epoch.
    pub(super) fn discover(&mut self, reason: CampaignReason) {
        self.abandon(None);
        let should_bump = !is_planted("zab: an epoch is not bumped");
        let epoch = if should_bump {
            self.next_epoch()
        } else {
            self.protocol.accepted.max(self.protocol.seen).max(1)
        };
        self.event(Event::Campaigned { term: epoch, pre: false, reason });
        self.role = Role::Candidate;
        self.set_leader(None);
        (self.protocol.accepted, self.protocol.accepted_from) = (epoch, Some(self.id));
        self.mark_hard_state_dirty();
        self.reset_election_deadline();
        let peers = self.voters().all().into_iter().filter(|&id| id != self.id);
        let leader_state = ZabLeader {
            stage: Stage::Discovery,
            reason,
            promised: BTreeMap::new(),
            refused: BTreeMap::new(),
            base: self.rank(),
            fetch: None,
            begins_after: 0,
            own_seq: WriteSeq(0),
            next_repeat: self.now.plus(self.limits.heartbeat_ms),
        };
        let peers = peers.map(|id| (id, Peer::new(self.now)));
        self.lead =
            Some(Box::new(Lead::new(peers, self.now, self.limits.heartbeat_ms, leader_state)));
        for to in self.voters().all() {
            self.invite(to);
        }
        self.count_promises();
    }

    /// Requests a promise from a peer that has no session.
    pub(super) fn invite(&mut self, to: NodeId) {
        let Some(lead) = &mut self.lead else { return };
        let has_won = lead.protocol.stage != Stage::Discovery;
        let transfer = lead.protocol.reason == CampaignReason::Transfer;
        let Some(peer) = lead.peers.get_mut(&to) else { return };
        if has_won && peer.session.is_some() {
            return;
        }
        self.send(to, Body::LeaderInfo { won: has_won, transfer }, self.hard_seq);
    }

    pub(super) fn on_leader_info(&mut self, from: NodeId, epoch: u64, won: bool, transfer: bool) {
        self.protocol.seen = self.protocol.seen.max(epoch);
        let already_promised =
            epoch == self.protocol.accepted && self.protocol.accepted_from == Some(from);
        if epoch < self.protocol.accepted {
            return self.refuse_epoch(from, epoch, VoteRefusal::OldTerm);
        }
        if epoch == self.protocol.accepted
            && !already_promised
            && !won
            && self.protocol.accepted_from.is_some()
        {
            return self.refuse_epoch(from, epoch, VoteRefusal::AlreadyVoted);
        }
        let is_from_leader = self.detector.leader == Some(from) && self.lead.is_none();
        if !already_promised && !won && !transfer && !is_from_leader && self.is_leader_alive() {
            return self.refuse_epoch(from, epoch, VoteRefusal::LeaderAlive);
        }
        if self.lead.is_some() {
            self.abandon(Some(StandDownReason::LaterTerm { from }));
        }
        if !already_promised {
            (self.protocol.accepted, self.protocol.accepted_from) = (epoch, Some(from));
            self.mark_hard_state_dirty();
            self.set_leader(None);
            self.event(Event::VoteGranted { to: from, term: epoch });
        }
        self.on_leader_message(from);
        // A repeated LEADERINFO means that the leader has no session with this node.
        self.protocol.following.in_sync = false;
        self.request_resync(from);
    }

    /// Reports the local history to the leader to request synchronisation.
    pub(super) fn request_resync(&mut self, leader: NodeId) {
        let last = self.protocol.log.last();
        let pause = self.limits.heartbeat_ms;
        let should_send = self
            .protocol
            .following
            .sync_requested
            .is_none_or(|(time, from)| from != last || self.now.since(time) >= pause);
        if should_send {
            self.protocol.following.sync_requested = Some((self.now, last));
            self.send(leader, Body::AckEpoch(self.rank()), self.all_seq());
        }
    }

    pub(super) fn on_refused(
        &mut self,
        from: NodeId,
        accepted: u64,
        requested_epoch: u64,
        reason: VoteRefusal,
    ) {
        let Some(lead) = self.lead.as_mut().filter(|l| l.peers.contains_key(&from)) else { return };
        if requested_epoch != self.protocol.accepted {
            return;
        }
        self.protocol.seen = self.protocol.seen.max(accepted);
        match lead.protocol.stage {
            // The peer has accepted a later epoch, so retry with a higher one.
            Stage::Discovery if accepted > requested_epoch => {
                let reason = lead.protocol.reason;
                self.discover(reason);
            }
            Stage::Discovery => {
                lead.protocol.refused.insert(from, reason);
                self.count_promises();
            }
            _ if accepted > requested_epoch => {
                self.abandon(Some(StandDownReason::LaterTerm { from }))
            }
            // The peer promised this epoch to a node that can no longer win it.
            _ => {
                if let Some(peer) = lead.peers.get_mut(&from) {
                    peer.session = None;
                }
                self.invite(from);
            }
        }
    }

    /// Handles a peer's promise, which includes the rank of its history.
    pub(super) fn on_ack_epoch(&mut self, from: NodeId, rank: Rank) {
        let Some(lead) = &mut self.lead else { return };
        if lead.protocol.stage != Stage::Discovery {
            return self.begin_session(from, rank);
        }
        lead.protocol.promised.insert(from, rank);
        lead.protocol.refused.remove(&from);
        self.count_promises();
    }

    /// Once a quorum has promised, fetches the newest history or starts synchronisation.
    pub(super) fn count_promises(&mut self) {
        let Some(lead) = self.lead.as_ref().filter(|l| l.protocol.stage == Stage::Discovery) else {
            return;
        };
        if lead.protocol.fetch.is_some() {
            return;
        }
        let is_durable = self.writes.done() >= self.hard_seq;
        let members = &self.protocol.members.now;
        let has_promised =
            |id| if id == self.id { is_durable } else { lead.protocol.promised.contains_key(&id) };
        if !members.is_quorum(has_promised) {
            let departed = self.detector.gone;
            let may_promise = |id| !lead.protocol.refused.contains_key(&id) && departed != Some(id);
            if !lead.protocol.refused.is_empty() && !members.is_quorum(may_promise) {
                self.abandon_discovery();
            }
            return;
        }
        let best = lead.protocol.promised.iter().max_by_key(|(_, rank)| **rank);
        match best {
            Some((&from, &goal))
                if goal > lead.protocol.base
                    && !is_planted("zab: the newest history is not chosen") =>
            {
                self.fetch(from, goal);
            }
            _ => self.synchronise(),
        }
    }

    fn abandon_discovery(&mut self) {
        let Some(lead) = &self.lead else { return };
        let refused = lead.protocol.refused.clone().into_iter().collect();
        let term = self.protocol.accepted;
        self.abandon(None);
        self.detector.on_campaign_lost(false, self.now, &self.limits, &mut self.rng);
        self.event(Event::CampaignLost { term, pre: false, refused });
    }

    fn fetch(&mut self, from: NodeId, goal: Rank) {
        let requested = (self.protocol.log.last(), self.protocol.log.last_term());
        self.event(Event::HistoryBehind { newest: from, last: goal.index, term: goal.term });
        if let Some(lead) = &mut self.lead {
            lead.protocol.fetch = Some(Fetch { from, goal, requested, joined: false });
        }
        self.send_fetch();
    }

    fn send_fetch(&mut self) {
        let Some(fetch) = self.lead.as_ref().and_then(|l| l.protocol.fetch.as_ref()) else {
            return;
        };
        let (to, (index, term)) = (fetch.from, fetch.requested);
        self.send(to, Body::Fetch { index, term }, self.hard_seq);
    }

    /// Sends the prospective leader the history that it lacks.
    pub(super) fn on_fetch(&mut self, from: NodeId, index: u64, term: u64) {
        let (prev_index, prev_term) =
            self.protocol.log.find_match_point(index.min(self.protocol.log.last()), term);
        let start = (self.protocol.log.start(), self.protocol.log.start_term());
        if index < start.0 || (index == start.0 && term != start.1) {
            // The common position has been compacted. The leader abandons the epoch, and fetches
            // the entries after the snapshot in its next campaign.
            if self.snapshots.try_start(from, self.now) {
                self.need_snapshot(from, index + 1);
            }
            let entries = Entries::default();
            let body = Body::History { prev_index, prev_term, entries };
            return self.send(from, body, self.all_seq());
        }
        let max = self.limits.append_bytes_max as u64;
        let entries = self.protocol.log.entries(prev_index + 1, self.protocol.log.last(), max);
        let body = Body::History { prev_index, prev_term, entries };
        self.send(from, body, self.all_seq());
    }

    pub(super) fn on_history(&mut self, from: NodeId, prev: u64, term: u64, entries: Entries) {
        let has_prev = self.protocol.log.term(prev) == Some(term) && prev >= self.protocol.commit;
        let match_point =
            self.protocol.log.find_match_point(prev.min(self.protocol.log.last()), term);
        let Some(fetch) = self.lead.as_mut().and_then(|l| l.protocol.fetch.as_mut()) else {
            return;
        };
        if fetch.from != from {
            return;
        }
        // The peer's log may not reach back far enough, and compaction keeps shortening it.
        if prev > fetch.requested.0
            || (!fetch.joined && !has_prev && match_point >= fetch.requested)
        {
            if let Some(lead) = &mut self.lead {
                lead.protocol.refused.insert(from, VoteRefusal::LogBehind);
            }
            return self.abandon_discovery();
        }
        if !fetch.joined {
            if !has_prev {
                fetch.requested = match_point;
                return self.send_fetch();
            }
            fetch.joined = true;
            if prev < self.protocol.log.last() {
                self.truncate(prev + 1, from);
            }
        }
        self.reset_election_deadline();
        if let Err(problem) = self.append_missing(prev, entries) {
            return self.event(Event::BadMessage { from, problem });
        }
        self.refresh_members(false);
        self.continue_fetch();
    }

    /// Completes the fetch or requests the next part.
    fn continue_fetch(&mut self) {
        let end = (self.protocol.log.last(), self.protocol.log.last_term());
        let Some(lead) = &mut self.lead else { return };
        let Some(fetch) = &mut lead.protocol.fetch else { return };
        if end == (fetch.goal.index, fetch.goal.term) {
            lead.protocol.base = fetch.goal;
            lead.protocol.fetch = None;
            self.event(Event::HistoryTaken { upto: end.0 });
            return self.count_promises();
        }
        if fetch.requested != end {
            fetch.requested = end;
            self.send_fetch();
        }
    }

    pub(super) fn tick_discovery(&mut self) {
        let now = self.now;
        let pause = self.limits.heartbeat_ms;
        if self.writes.done() < self.hard_seq {
            // The local disk is slow. Restarting discovery would only wait for it again.
            return self.reset_election_deadline();
        }
        if now >= self.detector.deadline {
            return self.abandon_discovery();
        }
        let Some(lead) = self.lead.as_mut().filter(|l| now >= l.next_heartbeat) else { return };
        lead.next_heartbeat = now.plus(pause);
        let answered = |id: &NodeId| {
            lead.protocol.promised.contains_key(id) || lead.protocol.refused.contains_key(id)
        };
        let unanswered: Vec<NodeId> =
            lead.peers.keys().filter(|id| !answered(id)).copied().collect();
        unanswered.into_iter().for_each(|id| self.invite(id));
        self.send_fetch();
    }

    /// Starts synchronisation. The leader's history, now the quorum's newest, becomes the epoch's
    /// initial history.
    fn synchronise(&mut self) {
        let now = self.now;
        let last = self.protocol.log.last();
        self.protocol.current = self.protocol.accepted;
        self.mark_hard_state_dirty();
        let own_seq = self.all_seq();
        let Some(lead) = &mut self.lead else { return };
        lead.protocol.stage = Stage::Synchronisation;
        lead.protocol.begins_after = last;
        lead.protocol.own_seq = own_seq;
        lead.quorum_since = now;
        lead.next_heartbeat = now.plus(self.limits.heartbeat_ms);
        lead.protocol.next_repeat = lead.next_heartbeat;
        let promised = std::mem::take(&mut lead.protocol.promised);
        let unanswered: Vec<NodeId> =
            lead.peers.keys().filter(|id| !promised.contains_key(id)).copied().collect();
        for (to, rank) in promised {
            self.begin_session(to, rank);
        }
        unanswered.into_iter().for_each(|to| self.invite(to));
        self.count_settled();
    }
}
