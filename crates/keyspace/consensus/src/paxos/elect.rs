//! Phase 1: pre-votes (canvass), ballots, promises and leader stickiness.
//!
//! **Invariants**
//! - An acceptor makes one promise per round, durable before it is sent. A candidate counts its own
//!   promise only when durable.
//! - A voter that has recently heard from a leader refuses, unless that leader is transferring
//!   leadership to the candidate or *is* the candidate. Refusing a promise is always safe.
//! - A promise counts only when its whole report has arrived: every value accepted above the
//!   candidate's commit watermark. An acceptor that has compacted some of these refuses and sends a
//!   snapshot instead.
//! - Chosen values that the candidate learns may add members. The candidate then also needs a
//!   quorum of the new membership.

use super::lead::PaxosLeader;
use super::message::{Body, CHOSEN, PrepareRequest, PrepareResponse, Report};
use super::recover::Recovery;
use super::slots::SlotValue;
use super::{Paxos, validate_entry};
use crate::contract::{Role, WriteSeq};
use crate::event::{CampaignReason, Event, SnapshotReason, StandDownReason, VoteRefusal};
use crate::member::Member;
use crate::parts::tally::VoteTally;
use synod_base::{NodeId, is_planted};

impl Member<Paxos> {
    /// Requests promises, or pre-votes if `pre` is set.
    pub(super) fn campaign(&mut self, reason: CampaignReason, pre: bool) {
        self.reset_election_deadline();
        let round = self.protocol.round + 1;
        self.event(Event::Campaigned { term: round, pre, reason });
        self.protocol.tally = Some(VoteTally::new(round, self.id));
        self.protocol.recovery = Recovery::default();
        if pre {
            self.role = Role::PreCandidate;
        } else {
            self.role = Role::Candidate;
            (self.protocol.round, self.protocol.promised) = (round, Some(self.id));
            self.set_leader(None);
            self.mark_hard_state_dirty();
        }
        let transfer = reason == CampaignReason::Transfer;
        for to in self.protocol.members.voters_except(self.id) {
            self.request_promise(to, transfer);
        }
        self.count_promises();
    }

    pub(super) fn request_promise(&mut self, to: NodeId, transfer: bool) {
        let round = self.protocol.round + u64::from(self.role == Role::PreCandidate);
        let request = PrepareRequest { round, commit: self.protocol.slots.commit(), transfer };
        match self.role {
            Role::PreCandidate => self.send(to, Body::Canvass(request), WriteSeq(0)),
            // Wait until the local promise is durable, so that a ballot is never reused.
            _ => self.send(to, Body::Prepare(request), self.hard_seq),
        }
    }

    /// Checks whether this node would promise `from`, ignoring promises already made.
    fn check_candidate(
        &mut self,
        from: NodeId,
        request: &PrepareRequest,
    ) -> Result<(), VoteRefusal> {
        if !request.transfer && self.is_leader_alive() && self.detector.leader != Some(from) {
            return Err(VoteRefusal::LeaderAlive);
        }
        self.check_retained(from, request.commit + 1)
    }

    /// Checks that the slots from `next` on are retained. If not, sends `from` a snapshot.
    fn check_retained(&mut self, from: NodeId, next: u64) -> Result<(), VoteRefusal> {
        let first = self.protocol.slots.start() + 1;
        if next >= first {
            return Ok(());
        }
        self.send_snapshot(from, SnapshotReason::BelowLog { next, first });
        Err(VoteRefusal::LogBehind)
    }

    pub(super) fn on_canvass(&mut self, from: NodeId, request: PrepareRequest) {
        let verdict = if request.round <= self.protocol.round {
            Err(VoteRefusal::OldTerm)
        } else {
            self.check_candidate(from, &request)
        };
        if let Err(reason) = verdict {
            self.event(Event::VoteRefused { to: from, term: request.round, pre: true, reason });
        }
        let response = PrepareResponse { round: request.round, refused: verdict.err() };
        self.send(from, Body::CanvassAnswer(response), self.hard_seq);
    }

    pub(super) fn on_prepare(&mut self, from: NodeId, round: u64, request: PrepareRequest) {
        if request.round != round {
            return self.event(Event::BadMessage {
                from,
                problem: "prepare request with a mismatched round",
            });
        }
        let verdict = if round < self.protocol.round {
            Err(VoteRefusal::OldTerm)
        } else {
            self.check_candidate(from, &request)
        };
        let verdict = verdict.and_then(|()| {
            if round > self.protocol.round {
                self.become_follower(round, None, Some(StandDownReason::LaterTerm { from }));
            }
            let promised_other = self.protocol.promised.is_some_and(|p| p != from);
            let has_other_leader = self.detector.leader.is_some_and(|l| l != from);
            if promised_other || has_other_leader { Err(VoteRefusal::AlreadyVoted) } else { Ok(()) }
        });
        if let Err(reason) = verdict {
            self.event(Event::VoteRefused { to: from, term: round, pre: false, reason });
            let response = PrepareResponse { round, refused: Some(reason) };
            return self.send(from, Body::NoPromise(response), self.hard_seq);
        }
        if self.protocol.promised.is_none() {
            self.protocol.promised = Some(from);
            self.mark_hard_state_dirty();
            self.reset_election_deadline();
            self.event(Event::VoteGranted { to: from, term: round });
        }
        let report = self.report(request.commit + 1);
        self.send(from, Body::Promise(report), self.hard_seq);
    }

    /// Returns the accepted values from slot `from` on that fit in one message.
    fn report(&self, from: u64) -> Report {
        let max = self.limits.append_bytes_max as u64;
        let (held, next) = self.protocol.slots.range(from, self.protocol.slots.last(), max);
        let to_report = |s: SlotValue| (if s.chosen { CHOSEN } else { s.ballot }, s.entry.clone());
        Report { accepted: held.into_iter().map(to_report).collect(), next }
    }

    pub(super) fn on_more(&mut self, from: NodeId, slot: u64) {
        if self.protocol.promised != Some(from) {
            return;
        }
        if let Err(reason) = self.check_retained(from, slot) {
            // Slots were compacted since the report began, so it cannot be completed.
            let round = self.protocol.round;
            self.event(Event::VoteRefused { to: from, term: round, pre: false, reason });
            let response = PrepareResponse { round, refused: Some(reason) };
            return self.send(from, Body::NoPromise(response), self.hard_seq);
        }
        let report = self.report(slot);
        self.send(from, Body::Report(report), self.hard_seq);
    }

    pub(super) fn on_canvass_response(&mut self, from: NodeId, response: PrepareResponse) {
        let is_same_round = |p: &&mut VoteTally| p.term == response.round;
        if self.role != Role::PreCandidate {
            return;
        }
        let Some(poll) = self.protocol.tally.as_mut().filter(is_same_round) else { return };
        poll.record(from, response.refused);
        self.count_promises();
    }

    pub(super) fn on_no_promise(&mut self, from: NodeId, response: PrepareResponse) {
        let Some(reason) = response.refused.filter(|_| response.round == self.protocol.round)
        else {
            return;
        };
        self.protocol.recovery.reporting.remove(&from);
        if let Some(lead) = self.lead.as_mut().filter(|l| l.protocol.first.is_none()) {
            // This round cannot continue without a quorum of the newly discovered members. The next
            // round may succeed.
            lead.protocol.refused.insert(from);
            let PaxosLeader { promised, refused, .. } = &lead.protocol;
            if !self
                .protocol
                .members
                .is_quorum(|id| promised.contains(&id) || !refused.contains(&id))
            {
                let refused = refused.iter().copied().collect();
                self.become_follower(
                    self.protocol.round,
                    None,
                    Some(StandDownReason::NoPromise { refused }),
                );
            }
            return;
        }
        if self.role == Role::Candidate {
            if let Some(poll) = &mut self.protocol.tally {
                poll.record(from, Some(reason));
            }
            self.count_promises();
        }
    }

    /// Handles one part of a promise's report.
    pub(super) fn on_report(&mut self, from: NodeId, report: Report, is_promise: bool) {
        let recovering = self.lead.as_ref().is_some_and(|l| l.protocol.first.is_none());
        if self.protocol.tally.is_none() && !recovering {
            return;
        }
        // A continuation without the promise would leave a gap, and a duplicate promise would
        // restart the report.
        let expected_slot = self.protocol.recovery.reporting.get(&from).copied();
        let continues = expected_slot.is_some()
            && expected_slot == report.accepted.first().map(|(_, e)| e.index);
        if is_promise == expected_slot.is_some() || (!is_promise && !continues) {
            return;
        }
        for (ballot, entry) in report.accepted {
            if let Err(problem) = validate_entry(&entry, self.protocol.round) {
                return self.event(Event::BadMessage { from, problem });
            }
            if ballot == CHOSEN && entry.index <= self.protocol.slots.commit() + super::AHEAD_MAX {
                self.learn(entry);
                self.advance();
            } else if entry.index > self.protocol.slots.commit() {
                self.protocol.recovery.record(ballot, entry);
            }
        }
        match report.next.filter(|_| !is_planted("paxos: a partial report is treated as complete"))
        {
            Some(slot) => {
                self.protocol.recovery.reporting.insert(from, slot);
                self.reset_election_deadline();
                self.send(from, Body::More { from: slot }, WriteSeq(0));
            }
            None => {
                self.protocol.recovery.reporting.remove(&from);
                if let Some(poll) = &mut self.protocol.tally {
                    poll.record(from, None);
                }
                if let Some(lead) = &mut self.lead {
                    lead.protocol.promised.insert(from);
                    lead.protocol.refused.remove(&from);
                }
            }
        }
        if let Some(lead) = &mut self.lead {
            lead.protocol.last_progress = self.now;
        }
        self.count_promises();
    }

    pub(super) fn count_promises(&mut self) {
        let Some(poll) = &self.protocol.tally else { return };
        if is_planted("paxos: leads without a quorum of promises")
            && self.role == Role::Candidate
            && poll.granted.len() * 2 + 2 > self.protocol.members.all().len()
        {
            return self.recover();
        }
        let own_durable = self.role == Role::PreCandidate || self.writes.done() >= self.hard_seq;
        if own_durable && poll.is_won(&self.protocol.members) {
            return match self.role {
                Role::PreCandidate => self.campaign(CampaignReason::PreVoteWon, false),
                _ => self.recover(),
            };
        }
        if poll.is_lost(&self.protocol.members, self.detector.gone) {
            self.abandon_campaign();
        }
    }

    /// Abandons a campaign that cannot win and schedules the next.
    fn abandon_campaign(&mut self) {
        let Some(poll) = self.protocol.tally.take() else { return };
        let pre = self.role == Role::PreCandidate;
        self.role = Role::Follower;
        self.protocol.recovery = Recovery::default();
        self.detector.on_campaign_lost(pre, self.now, &self.limits, &mut self.rng);
        let refused = poll.refused.into_iter().collect();
        self.event(Event::CampaignLost { term: poll.term, pre, refused });
    }

    /// Becomes a follower in `round`, of `leader` if known. Reports `reason` if this node was a
    /// leader or candidate.
    pub(super) fn become_follower(
        &mut self,
        round: u64,
        leader: Option<NodeId>,
        reason: Option<StandDownReason>,
    ) {
        let old_role = self.role;
        if let (Role::Leader | Role::Candidate, Some(reason)) = (old_role, reason) {
            self.event(Event::StoodDown { term: self.protocol.round, reason });
        }
        self.protocol.tally = None;
        self.protocol.recovery = Recovery::default();
        self.role = Role::Follower;
        if round > self.protocol.round {
            (self.protocol.round, self.protocol.promised) = (round, None);
            self.protocol.fetching.leader_commit = 0;
            self.mark_hard_state_dirty();
            self.set_leader(None);
        }
        if let Some(lead) = self.lead.take() {
            self.refresh_members();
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
