//! Leader election.
//!
//! Follows ZooKeeper's fast leader election. In numbered rounds, nodes in the LOOKING state
//! exchange their history ranks and votes. Each votes for the newest (`current`, last zxid),
//! breaking ties by who started the election and then by the higher ID. Two differences let it
//! elect a leader in a partial partition (OmniPaxos, EuroSys'23): a node votes only for a candidate
//! whose messages it receives *directly*, and only for one with two-way connectivity to a quorum.
//! The newest such candidate reaches a quorum, which agrees on it. If another node has a newer
//! history, discovery fetches it.
//!
//! **Invariants**
//! - Election state is not durable, and safety does not depend on it: this is Zab's pre-vote. Only
//!   the winner requests promises.
//! - A node that has recently heard from its leader refuses, so a rejoining or partially
//!   partitioned node causes no disruption. Losing the connection to the leader ends this period,
//!   except with lease reads, where that would violate the lease.
//! - A node votes for itself only if it is a voter and its journal is not stalled. Every node
//!   responds, because the requester's membership may be newer.

use super::message::{Body, Look};
use super::{Following, Zab};
use crate::contract::{Role, WriteSeq};
use crate::event::{CampaignReason, Event, StandDownReason, VoteRefusal};
use crate::member::Member;
use crate::parts::progress::Phase;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use synod_base::{NodeId, Tick};

/// The local state of an election.
#[derive(Debug)]
pub(super) struct Looking {
    round: u64,
    seq: u64,
    joined: bool,
    /// Each peer's newest notification in this round.
    notifications: BTreeMap<NodeId, Look>,
    refused: BTreeMap<NodeId, VoteRefusal>,
    /// Whether this node has two-way connectivity to a quorum.
    reaches_quorum: bool,
    vote: Option<NodeId>,
    next_send: Tick,
}

impl Member<Zab> {
    /// Starts an election in `round`.
    pub(super) fn start_election(&mut self, reason: CampaignReason, round: u64) {
        self.reset_election_deadline();
        self.role = Role::PreCandidate;
        self.event(Event::Campaigned { term: self.next_epoch(), pre: true, reason });
        self.enter_round(round, reason == CampaignReason::PeerLooks);
        self.notify_all();
        self.tally_notifications();
    }

    fn notify_all(&mut self) {
        for to in self.electors() {
            self.notify(to);
        }
    }

    /// Returns the other known voters and all election participants. A participant's membership may
    /// be newer and need this node's vote.
    fn electors(&self) -> Vec<NodeId> {
        let mut nodes = self.voters().voters_except(self.id);
        let senders = self.protocol.looking.iter().flat_map(|l| l.notifications.keys().copied());
        nodes.extend(senders);
        nodes.sort_unstable();
        nodes.dedup();
        nodes
    }

    fn enter_round(&mut self, round: u64, joined: bool) {
        self.protocol.round = round;
        self.protocol.looking = Some(Looking {
            round,
            seq: 0,
            joined,
            notifications: BTreeMap::new(),
            refused: BTreeMap::new(),
            reaches_quorum: false,
            vote: None,
            next_send: self.now.plus(self.limits.heartbeat_ms),
        });
    }

    /// Returns an epoch higher than any known to be accepted.
    pub(super) fn next_epoch(&self) -> u64 {
        self.protocol.accepted.max(self.protocol.seen) + 1
    }

    fn notify(&mut self, to: NodeId) {
        let rank = self.rank();
        let Some(l) = &mut self.protocol.looking else { return };
        l.seq += 1;
        let notification = Look {
            round: l.round,
            seq: l.seq,
            rank,
            joined: l.joined,
            reaches_quorum: l.reaches_quorum,
            has_heard_receiver: l.notifications.contains_key(&to),
            vote: l.vote,
        };
        self.send(to, Body::Look(notification), WriteSeq(0));
    }

    /// Resends notifications that may have been lost.
    pub(super) fn tick_looking(&mut self) {
        let now = self.now;
        let pause = self.limits.heartbeat_ms;
        let Some(l) = self.protocol.looking.as_mut().filter(|l| now >= l.next_send) else { return };
        l.next_send = now.plus(pause);
        let vote = l.vote;
        let needs_notification = |l: &Looking, id: &NodeId| {
            let reported = l.notifications.get(id);
            // Also notify the preferred candidate, which may have missed the vote.
            !l.refused.contains_key(id)
                && (reported.is_none_or(|s| !s.has_heard_receiver) || vote == Some(*id))
        };
        let mut recipients = self.electors();
        let Some(l) = &self.protocol.looking else { return };
        recipients.retain(|id| needs_notification(l, id));
        recipients.into_iter().for_each(|id| self.notify(id));
    }

    pub(super) fn on_notification(&mut self, from: NodeId, accepted: u64, notification: Look) {
        self.protocol.seen = self.protocol.seen.max(accepted);
        let is_from_leader = self.detector.leader == Some(from) && self.lead.is_none();
        if is_from_leader && accepted >= self.protocol.accepted {
            // The leader is itself looking for a leader, so stop waiting for it.
            self.set_leader(None);
        }
        if self.is_leader_alive() {
            return self.refuse_notification(from, notification.round);
        }
        if self.lead.is_some() {
            // The peer has already been asked for a promise, and is asked again on each heartbeat.
            return;
        }
        let is_new_election = self.protocol.looking.is_none();
        if is_new_election {
            if !self.may_campaign() {
                return self.vote_for_requester(from, notification);
            }
            let term = self.next_epoch();
            let reason = CampaignReason::PeerLooks;
            self.event(Event::Campaigned { term, pre: true, reason });
            self.reset_election_deadline();
            self.role = Role::PreCandidate;
            self.enter_round(notification.round.max(self.protocol.round), true);
        }
        let Some(l) = &mut self.protocol.looking else { return };
        if notification.round > l.round {
            self.enter_round(notification.round, true);
        }
        let Some(l) = &mut self.protocol.looking else { return };
        if notification.round == l.round {
            self.record_notification(from, notification);
        } else {
            self.notify(from);
        }
        if is_new_election {
            self.notify_all();
        }
        self.tally_notifications();
    }

    /// Records a notification of the current round.
    fn record_notification(&mut self, from: NodeId, notification: Look) {
        let Some(l) = &mut self.protocol.looking else { return };
        let previous_seq = l.notifications.get(&from).map(|known| known.seq);
        if previous_seq.is_some_and(|seq| seq >= notification.seq) {
            return;
        }
        l.notifications.insert(from, notification);
        l.refused.remove(&from);
        // The first notification of a round triggers a broadcast anyway.
        if l.seq > 0 && (previous_seq.is_none() || !notification.has_heard_receiver) {
            self.notify(from);
        }
    }

    /// Refuses a notification because a leader is alive.
    fn refuse_notification(&mut self, from: NodeId, round: u64) {
        let term = self.next_epoch();
        let reason = VoteRefusal::LeaderAlive;
        self.event(Event::VoteRefused { to: from, term, pre: true, reason });
        self.send(from, Body::LookRefused { round }, WriteSeq(0));
        if let Some(peer) = self.lead.as_mut().and_then(|l| l.peers.get_mut(&from)) {
            // The peer has lost its leader, so drop its session unless it is receiving a snapshot.
            peer.session.take_if(|s| s.phase() != Phase::Snapshot);
            self.invite(from);
        }
    }

    /// Votes for the requester, because this node cannot campaign or does not know that it is a
    /// voter.
    fn vote_for_requester(&mut self, from: NodeId, request: Look) {
        if request.has_heard_receiver {
            // This is already a response. Responding to it would loop forever.
            return;
        }
        let notification = Look {
            rank: self.rank(),
            joined: true,
            reaches_quorum: false,
            has_heard_receiver: true,
            vote: Some(from),
            ..request
        };
        self.send(from, Body::Look(notification), WriteSeq(0));
    }

    pub(super) fn on_notification_refused(&mut self, from: NodeId, accepted: u64, round: u64) {
        self.protocol.seen = self.protocol.seen.max(accepted);
        let Some(l) = self.protocol.looking.as_mut().filter(|l| l.round == round) else { return };
        l.refused.insert(from, VoteRefusal::LeaderAlive);
        let refused = &l.refused;
        let departed = self.detector.gone;
        let may_vote = |id| !refused.contains_key(&id) && departed != Some(id);
        if self.protocol.members.now.is_quorum(may_vote) {
            return;
        }
        let refused = l.refused.clone().into_iter().collect();
        self.protocol.looking = None;
        self.role = Role::Follower;
        self.detector.on_campaign_lost(true, self.now, &self.limits, &mut self.rng);
        self.event(Event::CampaignLost { term: self.next_epoch(), pre: true, refused });
    }

    /// Updates this node's vote, and starts discovery if it has won.
    fn tally_notifications(&mut self) {
        let id = self.id;
        let local_rank = self.rank();
        let may_campaign = self.may_campaign();
        let Some(l) = &mut self.protocol.looking else { return };
        let notifications = &l.notifications;
        let members = &self.protocol.members.now;
        let has_quorum_connectivity = may_campaign
            && members.is_quorum(|member| {
                member == id
                    || notifications
                        .get(&member)
                        .is_some_and(|notification| notification.has_heard_receiver)
            });
        let candidates =
            notifications.iter().filter(|(_, notification)| notification.reaches_quorum);
        let candidates = candidates.map(|(&member, notification)| {
            (notification.rank, Reverse(notification.joined), member)
        });
        let own_rank = has_quorum_connectivity.then_some((local_rank, Reverse(l.joined), id));
        let vote = candidates.chain(own_rank).max().map(|(_, _, best)| best);
        let has_won = vote == Some(id)
            && members.is_quorum(|member| {
                member == id || notifications.get(&member).is_some_and(|k| k.vote == Some(id))
            });
        if has_won {
            return self.discover(CampaignReason::PreVoteWon);
        }
        if (vote, has_quorum_connectivity) != (l.vote, l.reaches_quorum) {
            (l.vote, l.reaches_quorum) = (vote, has_quorum_connectivity);
            self.notify_all();
        }
    }

    /// Steps down to follower. Reports `reason` if this node was a leader or prospective leader.
    pub(super) fn abandon(&mut self, reason: Option<StandDownReason>) {
        let old_role = self.role;
        self.protocol.looking = None;
        self.role = Role::Follower;
        if let Some(lead) = self.lead.take() {
            if let Some(reason) = reason {
                self.event(Event::StoodDown { term: self.protocol.accepted, reason });
            }
            self.detector.set(None, self.now);
            self.protocol.following = Following::default();
            self.refuse_leader_reads(lead.reads);
        }
        if old_role != Role::Follower {
            self.reset_election_deadline();
        }
    }

    /// Records that a quorum has acknowledged the leader's epoch.
    pub(super) fn epoch_established(&mut self, leader: NodeId) {
        if self.protocol.following.established {
            return;
        }
        self.protocol.following.established = true;
        self.event(Event::FollowsLeader { leader, term: self.protocol.accepted });
        self.settle_transfer(leader);
    }

    /// Refuses a leader's message for `epoch`.
    pub(super) fn refuse_epoch(&mut self, to: NodeId, epoch: u64, reason: VoteRefusal) {
        self.event(Event::VoteRefused { to, term: epoch, pre: false, reason });
        self.send(to, Body::Refused { epoch, reason }, self.hard_seq);
    }
}
