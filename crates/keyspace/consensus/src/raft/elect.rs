//! Elections: terms, votes, pre-votes, stickiness, check-quorum.
//!
//! **Invariants**
//! - A node casts one vote per term, durable before it is sent. A candidate counts its own vote
//!   only when durable.
//! - A voter that has recently heard from a leader refuses votes and pre-votes and keeps its term,
//!   unless the request is flagged as a leadership transfer or the candidate *is* that leader.
//!   Losing the connection to the leader ends this period, except with lease reads, where that
//!   would violate the lease.
//! - A node campaigns only if it is a voter and its journal is not stalled.
//! - Every node responds to vote requests regardless of its role, because its configuration may be
//!   older than the candidate's.

use super::message::{Body, VoteRequest, VoteResponse};
use super::{Raft, RaftLeader};
use crate::contract::{EntryKind, Role, WriteSeq};
use crate::event::{CampaignReason, Event, StandDownReason, VoteRefusal};
use crate::member::{Lead, Member};
use crate::parts::progress::Progress;
use crate::parts::tally::VoteTally;
use bytes::Bytes;
use synod_base::{NodeId, is_planted};

impl Member<Raft> {
    /// Requests votes, or pre-votes if `pre` is set.
    pub(super) fn campaign(&mut self, reason: CampaignReason, pre: bool) {
        self.reset_election_deadline();
        let term = self.protocol.term + 1;
        self.event(Event::Campaigned { term, pre, reason });
        self.protocol.tally = Some(VoteTally::new(term, self.id));
        self.protocol.lender = None;
        if pre {
            self.role = Role::PreCandidate;
        } else {
            self.role = Role::Candidate;
            (self.protocol.term, self.protocol.vote) = (term, Some(self.id));
            self.set_leader(None);
            self.mark_hard_state_dirty();
        }
        let request = VoteRequest {
            term,
            last_index: self.protocol.log.last(),
            last_term: self.protocol.log.last_term(),
            transfer: reason == CampaignReason::Transfer,
        };
        // Wait until the local vote is durable, so that a restarted node cannot campaign twice in
        // one term with different logs.
        let after = if pre { WriteSeq(0) } else { self.hard_seq };
        for to in self.protocol.history.current().voters_except(self.id) {
            let body = if pre { Body::PreVote(request) } else { Body::Vote(request) };
            self.send(to, body, after);
        }
        self.count_votes();
    }

    /// Checks whether this node would vote for `from`, ignoring any vote already cast.
    fn check_candidate(&self, from: NodeId, request: &VoteRequest) -> Result<(), VoteRefusal> {
        if !request.transfer && self.is_leader_alive() && self.detector.leader != Some(from) {
            return Err(VoteRefusal::LeaderAlive);
        }
        if (request.last_term, request.last_index)
            < (self.protocol.log.last_term(), self.protocol.log.last())
        {
            return Err(VoteRefusal::LogBehind);
        }
        Ok(())
    }

    pub(super) fn on_pre_vote(&mut self, from: NodeId, _term: u64, request: VoteRequest) {
        let verdict = if request.term <= self.protocol.term {
            Err(VoteRefusal::OldTerm)
        } else {
            self.check_candidate(from, &request)
        };
        if let Err(reason) = verdict {
            self.event(Event::VoteRefused { to: from, term: request.term, pre: true, reason });
        }
        // The response carries our term, from which a stale candidate catches up.
        let response = VoteResponse { term: request.term, refused: verdict.err() };
        self.send(from, Body::PreVoteAnswer(response), self.hard_seq);
    }

    pub(super) fn on_vote(&mut self, from: NodeId, term: u64, request: VoteRequest) {
        if request.term != term {
            return self
                .event(Event::BadMessage { from, problem: "vote request with a mismatched term" });
        }
        let mut verdict = Ok(());
        if term < self.protocol.term {
            verdict = Err(VoteRefusal::OldTerm);
        } else if !request.transfer && self.is_leader_alive() && self.detector.leader != Some(from)
        {
            verdict = Err(VoteRefusal::LeaderAlive);
        } else {
            if term > self.protocol.term {
                self.become_follower(term, None, Some(StandDownReason::LaterTerm { from }));
            }
            let already_voted =
                self.protocol.vote.is_some_and(|v| v != from) || self.detector.leader.is_some();
            if already_voted {
                verdict = Err(VoteRefusal::AlreadyVoted);
            } else if self.protocol.vote.is_none() && !is_planted("raft: any log gets a vote") {
                verdict = self.check_candidate(from, &request);
            }
        }
        match verdict {
            Ok(()) if self.protocol.vote.is_none() => {
                self.protocol.vote = Some(from);
                self.mark_hard_state_dirty();
                self.reset_election_deadline();
                self.event(Event::VoteGranted { to: from, term });
            }
            Ok(()) => {}
            Err(reason) => self.event(Event::VoteRefused { to: from, term, pre: false, reason }),
        }
        self.send(
            from,
            Body::VoteAnswer(VoteResponse { term, refused: verdict.err() }),
            self.hard_seq,
        );
    }

    pub(super) fn on_pre_vote_response(&mut self, from: NodeId, response: VoteResponse) {
        let is_behind = response.refused == Some(VoteRefusal::LogBehind);
        if is_behind && self.protocol.tally.as_ref().is_some_and(|p| p.term == response.term) {
            self.borrow_from(from);
        }
        self.record_vote(Role::PreCandidate, from, response);
    }

    pub(super) fn on_vote_response(&mut self, from: NodeId, response: VoteResponse) {
        self.record_vote(Role::Candidate, from, response);
    }

    fn record_vote(&mut self, role: Role, from: NodeId, response: VoteResponse) {
        let current_tally =
            self.protocol.tally.as_mut().filter(|p| p.term == response.term && self.role == role);
        let Some(poll) = current_tally else { return };
        poll.record(from, response.refused);
        self.count_votes();
    }

    pub(super) fn count_votes(&mut self) {
        let Some(poll) = &self.protocol.tally else { return };
        let members = self.protocol.history.current();
        if is_planted("raft: leads without a quorum of votes")
            && poll.granted.len() * 2 + 2 > members.all().len()
            && self.role == Role::Candidate
        {
            return self.become_leader();
        }
        let is_own_vote_durable =
            self.role == Role::PreCandidate || self.writes.done() >= self.hard_seq;
        if is_own_vote_durable && poll.is_won(members) {
            return match self.role {
                Role::PreCandidate => self.campaign(CampaignReason::PreVoteWon, false),
                _ => self.become_leader(),
            };
        }
        if poll.is_lost(members, self.detector.gone) {
            self.abandon_campaign();
        }
    }

    /// Abandons a campaign that cannot win and schedules the next.
    fn abandon_campaign(&mut self) {
        let Some(poll) = self.protocol.tally.take() else { return };
        let pre = self.role == Role::PreCandidate;
        self.role = Role::Follower;
        self.detector.on_campaign_lost(pre, self.now, &self.limits, &mut self.rng);
        let refused = poll.refused.into_iter().collect();
        self.event(Event::CampaignLost { term: poll.term, pre, refused });
    }

    fn become_leader(&mut self) {
        self.protocol.tally = None;
        self.role = Role::Leader;
        let last = self.protocol.log.last();
        let peer_ids =
            self.protocol.history.current().all().into_iter().filter(|&id| id != self.id);
        let peers = peer_ids.map(|id| (id, Progress::new(last, self.now)));
        let leader_state = RaftLeader { first: last + 1 };
        self.lead =
            Some(Box::new(Lead::new(peers, self.now, self.limits.heartbeat_ms, leader_state)));
        self.set_leader(Some(self.id));
        self.event(Event::BecameLeader { term: self.protocol.term, index: last + 1 });
        self.append_own(EntryKind::Noop, Bytes::new());
    }

    /// Becomes a follower in `term`, of `leader` if known. Reports `reason` if this node was a
    /// leader or candidate.
    pub(super) fn become_follower(
        &mut self,
        term: u64,
        leader: Option<NodeId>,
        reason: Option<StandDownReason>,
    ) {
        let old_role = self.role;
        if let (Role::Leader | Role::Candidate, Some(reason)) = (old_role, reason) {
            self.event(Event::StoodDown { term: self.protocol.term, reason });
        }
        self.protocol.tally = None;
        self.role = Role::Follower;
        if term > self.protocol.term {
            (self.protocol.term, self.protocol.vote) = (term, None);
            self.mark_hard_state_dirty();
            self.set_leader(None);
        }
        if let Some(lead) = self.lead.take() {
            self.set_leader(None);
            self.refuse_leader_reads(lead.reads);
        }
        if leader.is_some() {
            self.set_leader(leader);
        }
        if old_role != Role::Follower {
            self.reset_election_deadline();
        }
    }
}
