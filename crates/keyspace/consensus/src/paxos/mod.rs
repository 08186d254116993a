//! Multi-Paxos (Lamport, "Paxos Made Simple", 2001; van Renesse and Altinbuken, "Paxos Made
//! Moderately Complex", CSUR'15; Chandra, Griesemer and Redstone, "Paxos Made Live", PODC'07).
//!
//! Each node is a proposer, acceptor and learner. A candidate requests promises and accepted values
//! for its ballot (phase 1, `elect.rs`), re-proposes those values and fills holes with no-ops
//! (`recover.rs`). As leader it then skips phase 1. Values are accepted and chosen in any order
//! (`lead.rs`), and applied in slot order (`learn.rs`).
//!
//! **Ballots** are (round, node). An acceptor promises once per round, so a round has one leader
//! and identifies its ballot. The interface's `term` is the round.
//!
//! **Invariants**
//! - Promises and accepted values are durable before they are acknowledged. A leader counts itself
//!   for a slot only when its local write is durable.
//! - A re-proposed value keeps the ballot in which it was *first* proposed ([`Entry::term`]), and a
//!   filled hole takes that of the previous slot. These ballots never decrease with the slot. If
//!   two accepted values violate this order, the one accepted in the earlier ballot cannot have
//!   been chosen (`recover.rs`) and is dropped.
//! - A commit watermark covers only slots that this node accepted in the watermark's ballot. Values
//!   accepted earlier are fetched again.
//! - At most [`WINDOW`] slots are open. A voter change in slot `i` takes effect at slot `i +
//!   WINDOW` (`members.rs`).
//!
//! **Must not know**: other protocols.

mod elect;
mod lead;
mod learn;
mod members;
mod message;
mod ranges;
mod record;
mod recover;
mod slots;
mod snapshot;

#[cfg(test)]
mod tests;

pub use message::{Body, CHOSEN, Message, PrepareRequest, PrepareResponse, Report};
pub use record::Record;

use crate::contract::{
    Entry, EntryKind, Input, Limits, Output, Outputs, Recovered, Refusal, Role, SnapshotMeta,
    WriteSeq,
};
use crate::durable_state;
use crate::entries::Entries;
use crate::event::{CampaignReason, Event, StandDownReason};
use crate::member::{self, Member, ProtocolRules};
use crate::membership::{Change, Membership};
use crate::parts::tally::VoteTally;
use lead::{PaxosLeader, Peer};
use learn::FetchState;
use members::MembershipEras;
use ranges::SlotRanges;
use recover::Recovery;
use slots::{Run, Slots};
use std::sync::Arc;
use synod_base::{NodeId, Tick, is_planted};

/// The maximum number of open slots (Lamport's alpha).
pub const WINDOW: u64 = 1_024;

/// The furthest that an acceptor accepts beyond its commit index. Bounds the values stored after a
/// hole.
const AHEAD_MAX: u64 = 4 * WINDOW;

/// Multi-Paxos-specific member state.
#[derive(Debug)]
pub(crate) struct Paxos {
    // Persistent state; writes may still be pending.
    round: u64,
    promised: Option<NodeId>,
    slots: Slots,
    /// The chosen memberships, each with the slot at which it takes effect.
    eras: MembershipEras,
    /// The effective membership for unchosen slots (`members.rs`).
    members: Arc<Membership>,
    /// The slot of its configuration entry.
    members_slot: u64,

    dirty: Dirty,
    tally: Option<VoteTally>,
    fetching: FetchState,
    recovery: Recovery,
    /// The time at which promise requests were last resent.
    resent_at: Tick,
}

/// The changes to include in this step's record, besides the round and promise.
#[derive(Debug, Default)]
struct Dirty {
    slots: SlotRanges,
    boundary: bool,
}

impl Dirty {
    /// Clears the changes but keeps the allocation.
    fn clear(&mut self) {
        self.boundary = false;
        self.slots.drop_to(u64::MAX);
    }
}

impl Paxos {
    /// Starts a member from recovered state, all of which is treated as durable. A new cell passes
    /// a [`SnapshotMeta`] with the initial membership. Fails if the recovered state is
    /// inconsistent.
    pub fn start(
        id: NodeId,
        limits: Limits,
        seed: u64,
        recovered: Recovered,
        now: Tick,
    ) -> Result<Member<Paxos>, String> {
        let applied = recovered.applied.max(recovered.snapshot.index);
        let replayed = record::replay(recovered)?;
        let start = replayed.start;
        let paxos = Paxos {
            round: replayed.round,
            promised: replayed.promised,
            slots: Slots::new(start.index, start.term),
            members: Arc::new(start.membership.clone()),
            members_slot: u64::MAX,
            eras: MembershipEras::new(&start),
            dirty: Dirty::default(),
            tally: None,
            fetching: FetchState::default(),
            recovery: Recovery::default(),
            resent_at: now,
        };
        let indexes = [start.index, applied.max(start.index), start.index];
        let mut member = Member::new(id, limits, seed, now, indexes, paxos);
        for (slot, (ballot, entry)) in replayed.accepted {
            let chosen = slot <= replayed.commit;
            let entries = entry.into();
            let run = Run { first: slot, entries, ballot, seq: WriteSeq(0), chosen };
            member.protocol.slots.put(run);
        }
        member.advance();
        member.emit_members();
        Ok(member)
    }
}

impl Member<Paxos> {
    /// Accepts values in the current round, optionally marking them as chosen.
    fn accept(&mut self, entries: Entries, chosen: bool) {
        let (Some(first), Some(last)) = (entries.first(), entries.last()) else { return };
        let first = first.index;
        let last = last.index;
        self.protocol.dirty.slots.insert(first, last);
        let ballot = self.protocol.round;
        let seq = self.writes.next_seq();
        self.protocol.slots.put(Run { first, entries, ballot, seq, chosen });
    }

    /// Returns the end of the contiguous durable prefix of `from..=to`.
    fn durable_upto(&self, from: u64, to: u64) -> u64 {
        let done = self.writes.done();
        self.protocol.slots.contiguous_end(from, to, |run| run.seq <= done)
    }

    /// Writes what changed in this step, as one record.
    fn flush(&mut self, out: &mut Outputs) {
        let hard_state = std::mem::take(&mut self.hard_dirty);
        let Dirty { slots, boundary } = &self.protocol.dirty;
        if hard_state || *boundary || !slots.is_empty() {
            let own_slots = &self.protocol.slots;
            let boundary = *boundary;
            let rows = slots.iter().flat_map(|(first, last)| {
                let part = move |r: &Run| r.part(&(first..=last));
                own_slots.runs(first..=last).map(move |r| (r.ballot, part(r)))
            });
            let accepted = rows.collect();
            let start =
                boundary.then(|| self.protocol.boundary(self.protocol.slots.start())).flatten();
            let record = Record {
                round: self.protocol.round,
                promised: self
                    .protocol
                    .promised
                    .filter(|_| !is_planted("paxos: a promise is not persisted")),
                commit: self.protocol.slots.commit(),
                boundary: start.map(Box::new),
                accepted,
            };
            let seq = self.writes.issue(0, self.now);
            out.push(Output::Write { seq, record: crate::Record::Paxos(record) });
            if boundary {
                self.out.push(Output::Forget { upto: self.protocol.slots.start() });
            }
            self.protocol.dirty.clear();
        }
        out.append(&mut self.out);
    }

    fn receive(&mut self, from: NodeId, message: Message) {
        if from == self.id || !from.is_some() {
            return;
        }
        let Message { round, body } = message;
        match body {
            // Neither message advances the round automatically, so a refused request cannot disrupt
            // a live leader.
            Body::Canvass(ask) => return self.on_canvass(from, ask),
            Body::Prepare(ask) => return self.on_prepare(from, round, ask),
            _ => {}
        }
        let from_leader = matches!(
            body,
            Body::Accept { .. }
                | Body::Heartbeat { .. }
                | Body::Committed { .. }
                | Body::Chosen { .. }
                | Body::TimeoutNow
        );
        let is_member = self.protocol.members.contains(from);
        if !is_member
            && !from_leader
            && self.detector.leader != Some(from)
            && self.protocol.tally.is_none()
        {
            return;
        }
        if let Body::CanvassAnswer(response) = body
            && (response.refused.is_none() || round <= self.protocol.round)
        {
            return self.on_canvass_response(from, response);
        }
        if round > self.protocol.round {
            self.become_follower(round, None, Some(StandDownReason::LaterTerm { from }));
        }
        if round < self.protocol.round {
            // The sender may be a stale leader that was partitioned.
            if from_leader || matches!(body, Body::ReadAsk { .. } | Body::Fetch { .. }) {
                self.send(from, Body::OldRound, self.hard_seq);
            }
            return;
        }
        self.receive_current(from, body, from_leader);
    }

    /// Handles a message of the current round.
    fn receive_current(&mut self, from: NodeId, body: Body, from_leader: bool) {
        if from_leader {
            if self.lead.is_some() || self.detector.leader.is_some_and(|l| l != from) {
                return self.event(Event::BadMessage { from, problem: "two leaders in one round" });
            }
            self.on_leader_message(from);
        } else if let Some(p) = self.lead.as_mut().and_then(|l| l.peers.get_mut(&from)) {
            p.last_heard = self.now;
        }
        match body {
            Body::Accept { commit, entries, .. } => self.on_accept(from, commit, &entries),
            Body::Accepted { first, last, reached } => self.on_accepted(from, first, last, reached),
            Body::Promise(report) => self.on_report(from, report, true),
            Body::Report(report) => self.on_report(from, report, false),
            Body::More { from: slot } => self.on_more(from, slot),
            Body::NoPromise(response) => self.on_no_promise(from, response),
            Body::Fetch { from: slot } => self.on_fetch(from, slot),
            Body::Chosen { commit, entries, .. } => self.on_chosen(from, commit, &entries),
            Body::Heartbeat { commit, beat } => self.on_heartbeat(from, commit, beat),
            Body::HeartbeatAnswer { beat, reached } => {
                self.on_heartbeat_response(from, beat, reached);
            }
            Body::Committed { commit } => self.learn_commit(commit),
            Body::ReadAsk { batch } => self.on_read_index_request(from, batch),
            Body::ReadAnswer { batch, index } => self.on_read_index_response(from, batch, index),
            Body::TimeoutNow => self.on_take_over(),
            Body::OldRound | Body::Canvass(_) | Body::CanvassAnswer(_) | Body::Prepare(_) => {}
        }
    }

    fn on_disconnected(&mut self, peer: NodeId) {
        match self.lead.as_mut() {
            Some(lead) => lead.on_disconnect(peer),
            None => self.detector.on_disconnect(peer, self.now, &self.limits, &mut self.rng),
        }
    }

    /// Does the follow-up work after the step's input.
    fn settle(&mut self) {
        if self.lead.is_some() {
            self.choose();
            self.drive_recovery();
            self.drive_proposals();
            self.send_accepts();
            self.drive_transfer();
            self.send_commit();
            self.drive_reads();
            self.leave_if_removed();
        }
        self.request_read_index();
        self.emit_commits();
    }

    fn emit_commits(&mut self) {
        if self.emitted == self.protocol.slots.commit() {
            return;
        }
        let upto = self.durable_upto(self.emitted + 1, self.protocol.slots.commit());
        while self.emitted < upto {
            let entries = self.protocol.slots.batch(self.emitted + 1, upto);
            self.emitted += entries.len() as u64;
            self.out.push(Output::Commit(entries));
        }
    }
}

/// Checks that a leader of `round` could have sent this entry.
fn validate_entry(entry: &Entry, round: u64) -> Result<(), &'static str> {
    if entry.term > round {
        return Err("values from a future ballot");
    }
    let config = entry.kind == EntryKind::Config;
    if config && Membership::decode_entry(entry.data.clone()).is_err() {
        return Err("an unreadable configuration");
    }
    Ok(())
}

impl ProtocolRules for Paxos {
    type Peer = Peer;
    type Lead = PaxosLeader;
    type Body = Body;
    const READS_UNGUARDED: &'static str = "paxos: a read without a barrier";

    fn ballot(&self) -> u64 {
        self.round
    }

    fn members(&self) -> &Arc<Membership> {
        &self.members
    }

    fn first(&self) -> u64 {
        self.slots.start() + 1
    }

    fn last(&self) -> u64 {
        self.slots.last()
    }

    fn commit(&self) -> u64 {
        self.slots.commit()
    }

    fn stage(&self) -> u8 {
        if self.promised.is_some() { durable_state::VOTED } else { durable_state::SEEN }
    }

    fn boundary(&self, index: u64) -> Option<SnapshotMeta> {
        let term = self.slots.term(index)?;
        let (membership, joint_until) = self.eras.after(index);
        Some(SnapshotMeta { index, term, membership, joint_until })
    }

    fn handle_input(m: &mut Member<Paxos>, input: Input) {
        match input {
            Input::Receive { from, message: crate::Message::Paxos(message) } => {
                m.receive(from, message);
            }
            Input::SnapshotInstalled(meta) => m.on_snapshot_installed(meta),
            Input::SnapshotSent { to, installed } => m.on_snapshot_sent(to, installed),
            Input::Disconnected(peer) => m.on_disconnected(peer),
            other => m.report_wrong_protocol(&other),
        }
    }

    fn settle(m: &mut Member<Paxos>) {
        m.settle();
    }

    fn write(m: &mut Member<Paxos>, out: &mut Outputs) {
        m.flush(out);
    }

    fn campaign(m: &mut Member<Paxos>, reason: CampaignReason, pre: bool) {
        m.campaign(reason, pre);
    }

    fn step_down(m: &mut Member<Paxos>, reason: Option<StandDownReason>) {
        m.become_follower(m.protocol.round, None, reason);
    }

    fn recount_votes(m: &mut Member<Paxos>) {
        m.count_promises();
    }

    fn compact(m: &mut Member<Paxos>) {
        m.compact();
    }

    fn tick_leader(m: &mut Member<Paxos>) {
        m.tick_leader();
    }

    fn tick_idle(m: &mut Member<Paxos>) {
        m.tick_fetch();
        m.resend_prepares();
    }

    fn backlog_read(m: &mut Member<Paxos>, to: NodeId, next: u64) {
        m.on_fetch(to, next);
    }

    fn is_ready(m: &Member<Paxos>) -> bool {
        let read_early = is_planted("paxos: a leader reads before its first slot is chosen");
        m.is_first_slot_committed() || (m.role == Role::Leader && read_early)
    }

    fn heartbeat(m: &mut Member<Paxos>, commit: u64) -> u64 {
        let Some(lead) = &mut m.lead else { return 0 };
        lead.heartbeat(m.protocol.round, m.now, commit, &mut m.out)
    }

    /// Multi-Paxos does not require an up-to-date target, but one shortens recovery.
    fn is_caught_up(m: &Member<Paxos>, to: NodeId) -> bool {
        let (commit, Some(lead)) = (m.protocol.slots.commit(), &m.lead) else { return false };
        lead.protocol.is_idle(commit) && lead.peers.get(&to).is_some_and(|p| p.reached >= commit)
    }

    fn next_index(m: &Member<Paxos>) -> u64 {
        m.lead.as_ref().map_or(0, |l| l.protocol.next_slot())
    }

    fn uncommitted_bytes(m: &Member<Paxos>) -> u64 {
        m.lead.as_ref().map_or(0, |l| l.protocol.open_bytes())
    }

    /// Queues the entries until the window has capacity (`drive_proposals`).
    fn append(m: &mut Member<Paxos>, entries: Entries) {
        m.queue(entries);
    }

    fn plan_change(
        m: &Member<Paxos>,
        change: &Change,
        has_context: bool,
    ) -> Result<Membership, Refusal> {
        m.plan(change, has_context)
    }

    fn persisted(m: &Member<Paxos>, _: u64) -> u64 {
        let from = m.persisted.max(m.protocol.slots.start());
        m.durable_upto(from + 1, m.protocol.slots.last())
    }
}

impl member::Body for Body {
    fn with_ballot(self, ballot: u64) -> crate::Message {
        crate::Message::Paxos(Message { round: ballot, body: self })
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
