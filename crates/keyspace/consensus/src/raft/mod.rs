//! Raft (Ongaro and Ousterhout, USENIX ATC'14; Ongaro's thesis, 2014).
//!
//! Includes pre-vote (9.6), check-quorum and leader stickiness (6.2, 4.2.3), pipelined replication
//! (10.2.1), batched quorum reads and leases (6.4), leadership transfer (3.10), learners and joint
//! consensus (4.3). `borrow.rs` adds an extension for partial partitions.
//!
//! **Invariants**
//! - Each step writes at most one journal record (`record.rs`). A message that depends on the term
//!   or vote waits until their record is durable. A leader counts itself for an index only once
//!   that index is durable.
//! - Only an entry of the current term is committed by counting replicas (figure 8).
//! - `commit <= last`, `persisted <= last`.
//! - A configuration takes effect as soon as it is in the log (`members.rs`).
//!
//! `record.rs` describes what may be dropped after `Forget`.
//!
//! **Must not know**: other protocols.

mod borrow;
mod elect;
mod members;
mod message;
mod record;
mod replicate;
mod snapshot;

#[cfg(test)]
mod tests;

pub use crate::parts::recover::RecoverError;
pub use message::{Body, Message, VoteRequest, VoteResponse};
pub use record::{Boundary, HardState, Record};

use crate::contract::{
    Input, Limits, Output, Outputs, Recovered, Refusal, Role, SnapshotMeta, WriteSeq,
};
use crate::durable_state;
use crate::entries::Entries;
use crate::event::{CampaignReason, Event, StandDownReason};
use crate::member::{self, Member, ProtocolRules};
use crate::membership::{Change, Membership};
use crate::parts::history::MembershipHistory;
use crate::parts::log::Log;
use crate::parts::progress::{Phase, Progress};
use crate::parts::recover::restore_log;
use crate::parts::tally::VoteTally;
use borrow::Loan;
use std::sync::Arc;
use synod_base::{NodeId, Tick, is_planted};

/// Raft-specific member state.
#[derive(Debug)]
pub(crate) struct Raft {
    // Persistent state; writes may still be pending.
    term: u64,
    vote: Option<NodeId>,
    commit: u64,
    log: Log,
    history: MembershipHistory,

    /// The write that makes the newest entry durable.
    log_seq: WriteSeq,
    dirty: Dirty,
    tally: Option<VoteTally>,
    /// The voter from which this node is fetching missing entries.
    lender: Option<NodeId>,
}

/// Raft-specific leader state.
#[derive(Debug)]
pub(crate) struct RaftLeader {
    /// The index of the leader's first entry. Reads and membership changes wait until it commits.
    first: u64,
}

/// The changes to include in this step's record, besides the term and vote.
#[derive(Debug, Default)]
struct Dirty {
    entries_from: Option<u64>,
    boundary: Option<Box<Boundary>>,
    forget: bool,
}

impl Raft {
    /// Starts a member from recovered state, all of which is treated as durable. A new cell passes
    /// a [`SnapshotMeta`] with the initial membership.
    pub fn start(
        id: NodeId,
        limits: Limits,
        seed: u64,
        recovered: Recovered,
        now: Tick,
    ) -> Result<Member<Raft>, RecoverError> {
        let applied = recovered.applied.max(recovered.snapshot.index);
        let replayed = record::replay(recovered)?;
        let (log, history) = restore_log(replayed.start, replayed.entries)?;
        let applied = applied.max(log.start());
        let indexes = [log.start(), applied, log.last()];
        let raft = Raft {
            term: replayed.hard.term,
            vote: replayed.hard.vote,
            commit: replayed.hard.commit.max(applied),
            log,
            history,
            log_seq: WriteSeq(0),
            dirty: Dirty::default(),
            tally: None,
            lender: None,
        };
        let mut member = Member::new(id, limits, seed, now, indexes, raft);
        member.emit_members(false);
        Ok(member)
    }
}

impl Member<Raft> {
    /// Appends entries to the log. The caller must have validated any configuration entries.
    fn append(&mut self, entries: Entries) {
        let Some(index) = entries.first().map(|e| e.index) else { return };
        self.protocol.log.append(entries.clone());
        let from = self.protocol.dirty.entries_from.map_or(index, |from| from.min(index));
        self.protocol.dirty.entries_from = Some(from);
        self.protocol.log_seq = self.writes.next_seq();
        for config in entries.configs() {
            if self.protocol.history.record(config).is_ok() {
                self.members_changed(false);
            }
        }
    }

    /// Removes the entries from `from` on.
    fn truncate(&mut self, from: u64) {
        assert!(from > self.protocol.commit, "cannot truncate committed entries");
        self.protocol.log.truncate(from);
        self.persisted = self.persisted.min(from - 1);
        self.writes.cap_at(from - 1);
        self.protocol.dirty.entries_from =
            self.protocol.dirty.entries_from.filter(|&first| first < from);
        if self.protocol.history.truncate(from) {
            self.members_changed(true);
        }
    }

    /// Writes what changed in this step, as one record.
    fn flush(&mut self, out: &mut Outputs) {
        let hard_state_changed = std::mem::take(&mut self.hard_dirty);
        if hard_state_changed
            || self.protocol.dirty.entries_from.is_some()
            || self.protocol.dirty.boundary.is_some()
        {
            let dirty = std::mem::take(&mut self.protocol.dirty);
            let vote = self.protocol.vote.filter(|_| !is_planted("raft: a vote is not persisted"));
            let hard_state_changed =
                HardState { term: self.protocol.term, vote, commit: self.protocol.commit };
            let first = dirty.entries_from.unwrap_or(self.protocol.log.last() + 1);
            let entries = self.protocol.log.entries(first, self.protocol.log.last(), u64::MAX);
            if let Some(b) = dirty.boundary.as_deref().filter(|_| dirty.forget) {
                self.out.push(Output::Forget { upto: b.meta.index });
            }
            let record =
                Record { hard: hard_state_changed, boundary: dirty.boundary, first, entries };
            let seq = self.writes.issue(self.protocol.log.last(), self.now);
            out.push(Output::Write { seq, record: crate::Record::Raft(record) });
        }
        out.append(&mut self.out);
    }

    fn receive(&mut self, from: NodeId, message: Message) {
        if from == self.id || !from.is_some() {
            return;
        }
        let Message { term, body } = message;
        match body {
            // Neither message advances the term automatically, so pre-votes and refused votes
            // cannot disrupt a live leader.
            Body::PreVote(ask) => return self.on_pre_vote(from, term, ask),
            Body::Vote(ask) => return self.on_vote(from, term, ask),
            _ => {}
        }
        // Ignore unknown nodes unless they are the leader, whose configuration may be newer than
        // ours.
        let from_leader = matches!(
            body,
            Body::Append { .. }
                | Body::Heartbeat { .. }
                | Body::Committed { .. }
                | Body::TimeoutNow
        );
        let is_member = self.protocol.history.current().contains(from);
        if !is_member && !from_leader && self.detector.leader != Some(from) {
            return;
        }
        if let Body::PreVoteAnswer(response) = body
            && (response.refused.is_none() || term <= self.protocol.term)
        {
            return self.on_pre_vote_response(from, response);
        }
        if term > self.protocol.term {
            self.become_follower(term, None, Some(StandDownReason::LaterTerm { from }));
        }
        if term < self.protocol.term {
            // The sender may be a stale leader that was partitioned. With pre-vote, it would never
            // learn the new term without this response (the pre-vote deadlock, openraft #1796).
            if from_leader || matches!(body, Body::ReadAsk { .. }) {
                self.send(from, Body::OldTerm, self.hard_seq);
            }
            return;
        }
        self.receive_current(from, body, from_leader);
    }

    /// Handles a message of the current term.
    fn receive_current(&mut self, from: NodeId, body: Body, from_leader: bool) {
        if from_leader {
            if self.role == Role::Leader || self.detector.leader.is_some_and(|l| l != from) {
                return self.event(Event::BadMessage { from, problem: "two leaders in one term" });
            }
            self.on_leader_message(from);
        } else if let Some(p) = self.lead.as_mut().and_then(|l| l.peers.get_mut(&from)) {
            p.last_heard = self.now;
        }
        match body {
            Body::Append { prev_index, prev_term, commit, entries } => {
                self.on_append(from, prev_index, prev_term, commit, entries);
            }
            Body::Appended { matched } => self.on_appended(from, matched),
            Body::Conflict { rejected, hint_index, hint_term } => {
                self.on_conflict(from, rejected, hint_index, hint_term);
            }
            Body::Heartbeat { commit, round } => {
                self.learn_commit(commit);
                self.send(from, Body::HeartbeatAnswer { round }, self.hard_seq);
            }
            Body::HeartbeatAnswer { round } => self.on_heartbeat_response(from, round),
            Body::Committed { commit } => self.learn_commit(commit),
            Body::ReadAsk { batch } => self.on_read_index_request(from, batch),
            Body::ReadAnswer { batch, index } => self.on_read_index_response(from, batch, index),
            Body::VoteAnswer(response) => self.on_vote_response(from, response),
            Body::Borrow { last_index, last_term } => self.on_borrow(from, last_index, last_term),
            Body::Lend { last_index, last_term, prev_index, prev_term, entries } => {
                self.on_lend(from, Loan { last_index, last_term, prev_index, prev_term, entries });
            }
            Body::TimeoutNow => self.on_take_over(),
            Body::OldTerm | Body::PreVoteAnswer(_) | Body::PreVote(_) | Body::Vote(_) => {}
        }
    }

    fn on_disconnected(&mut self, peer: NodeId) {
        if let Some(p) = self.lead.as_mut().and_then(|l| l.peers.get_mut(&peer)) {
            // In-flight appends were probably lost, so probe for the match point.
            if p.phase() == Phase::Replicate {
                p.probe(Tick(0));
            }
        } else {
            self.detector.on_disconnect(peer, self.now, &self.limits, &mut self.rng);
        }
    }

    /// Does the follow-up work after the step's input.
    fn settle(&mut self) {
        if self.lead.is_some() {
            self.advance_commit();
            self.leave_joint();
            self.drive_transfer();
            self.replicate();
            self.drive_reads();
            self.leave_if_removed();
        }
        self.request_read_index();
        self.emit_commits();
    }

    fn emit_commits(&mut self) {
        let upto = self.protocol.commit.min(self.persisted);
        while upto > self.emitted {
            let entries = self.protocol.log.batch(self.emitted + 1, upto);
            self.emitted += entries.len() as u64;
            self.out.push(Output::Commit(entries));
        }
        assert!(self.applied <= self.emitted && self.protocol.commit <= self.protocol.log.last());
    }
}

impl ProtocolRules for Raft {
    type Peer = Progress;
    type Lead = RaftLeader;
    type Body = Body;
    const READS_UNGUARDED: &'static str = "raft: a read without a barrier";

    fn ballot(&self) -> u64 {
        self.term
    }

    fn members(&self) -> &Arc<Membership> {
        self.history.current()
    }

    fn first(&self) -> u64 {
        self.log.first()
    }

    fn last(&self) -> u64 {
        self.log.last()
    }

    fn commit(&self) -> u64 {
        self.commit
    }

    fn stage(&self) -> u8 {
        if self.vote.is_some() { durable_state::VOTED } else { durable_state::SEEN }
    }

    fn boundary(&self, index: u64) -> Option<SnapshotMeta> {
        let term = self.log.term(index)?;
        let membership = self.history.at(index).clone();
        Some(SnapshotMeta { index, term, membership, joint_until: 0 })
    }

    fn handle_input(m: &mut Member<Raft>, input: Input) {
        match input {
            Input::Receive { from, message: crate::Message::Raft(message) } => {
                m.receive(from, message);
            }
            Input::SnapshotInstalled(meta) => m.on_snapshot_installed(meta),
            Input::SnapshotSent { to, installed } => m.on_snapshot_sent(to, installed),
            Input::Disconnected(peer) => m.on_disconnected(peer),
            other => m.report_wrong_protocol(&other),
        }
    }

    fn settle(m: &mut Member<Raft>) {
        m.settle();
    }

    fn write(m: &mut Member<Raft>, out: &mut Outputs) {
        m.flush(out);
    }

    fn campaign(m: &mut Member<Raft>, reason: CampaignReason, pre: bool) {
        m.campaign(reason, pre);
    }

    fn step_down(m: &mut Member<Raft>, reason: Option<StandDownReason>) {
        m.become_follower(m.protocol.term, None, reason);
    }

    fn recount_votes(m: &mut Member<Raft>) {
        m.count_votes();
    }

    fn compact(m: &mut Member<Raft>) {
        m.compact();
    }

    fn tick_leader(m: &mut Member<Raft>) {
        m.tick_leader();
    }

    fn is_ready(m: &Member<Raft>) -> bool {
        let started = m.lead.as_ref().is_some_and(|l| m.protocol.commit >= l.protocol.first);
        started || is_planted("raft: a leader reads before its first commit")
    }

    fn heartbeat(m: &mut Member<Raft>, commit: u64) -> u64 {
        let Some(lead) = &mut m.lead else { return 0 };
        lead.heartbeat(m.protocol.term, m.now, commit, &mut m.out)
    }

    fn is_caught_up(m: &Member<Raft>, to: NodeId) -> bool {
        let peer = m.lead.as_ref().and_then(|l| l.peers.get(&to));
        peer.is_some_and(|p| p.matched() == m.protocol.log.last())
    }

    fn uncommitted_bytes(m: &Member<Raft>) -> u64 {
        m.protocol.log.bytes(m.protocol.commit, m.protocol.log.last())
    }

    fn append(m: &mut Member<Raft>, entries: Entries) {
        m.append(entries);
    }

    fn plan_change(
        m: &Member<Raft>,
        change: &Change,
        has_context: bool,
    ) -> Result<Membership, Refusal> {
        m.plan(change, has_context)
    }

    /// A node whose removal is not known to be committed still campaigns. It may hold the only copy
    /// of that entry, and then nodes with shorter logs can never win (thesis 4.2.2).
    fn is_voter(m: &Member<Raft>) -> bool {
        let Raft { history, commit, .. } = &m.protocol;
        history.current().is_voter(m.id) || history.at(*commit).is_voter(m.id)
    }
}

impl member::Peer for Progress {
    fn last_heard(&self) -> Tick {
        self.last_heard
    }

    fn round(&self) -> u64 {
        self.round
    }

    fn match_index(&self) -> u64 {
        self.matched()
    }
}

impl member::Body for Body {
    fn with_ballot(self, ballot: u64) -> crate::Message {
        crate::Message::Raft(Message { term: ballot, body: self })
    }

    fn read_index_request(batch: u64) -> Body {
        Body::ReadAsk { batch }
    }

    fn read_index_response(batch: u64, index: Option<u64>) -> Body {
        Body::ReadAnswer { batch, index }
    }

    fn take_over() -> Body {
        Body::TimeoutNow
    }
}
