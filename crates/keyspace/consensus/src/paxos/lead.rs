//! Phase 2 on the leader: proposals, acknowledgements and choosing values.
//!
//! **Invariants**
//! - A slot is proposed only within the window, and only after a quorum of its voters has promised.
//! - A slot is chosen by a quorum of *its* membership, in any order. The leader counts itself only
//!   when its local write is durable.
//! - Unacknowledged values are resent after half an election timeout. A peer that is too far behind
//!   is skipped and fetches the missed values.

use super::message::Body;
use super::ranges::SlotRanges;
use super::slots::{Run, Slots};
use super::{Paxos, WINDOW};
use crate::contract::{Entry, EntryKind, Output, WriteSeq};
use crate::entries::Entries;
use crate::event::Event;
use crate::member::{self, Lead, Member, message_to};
use crate::membership::Membership;
use bytes::Bytes;
use std::collections::{BTreeSet, VecDeque};
use std::ops::RangeInclusive;
use synod_base::{NodeId, Tick, is_planted};

/// Multi-Paxos leader state, created at the end of phase 1.
#[derive(Debug)]
pub(crate) struct PaxosLeader {
    /// The leader's first new slot, or `None` during recovery.
    pub first: Option<u64>,
    /// The next slot to propose.
    pub next: u64,
    /// The last slot to fill with no-ops.
    fill_to: u64,
    /// Recovery does not continue past this slot until it is chosen.
    pub barrier: u64,
    /// The members that have promised this ballot.
    pub promised: BTreeSet<NodeId>,
    /// The members that refused to promise.
    pub refused: BTreeSet<NodeId>,
    /// When recovery last made progress.
    pub last_progress: Tick,
    /// The slots from the commit index up to this one are durably accepted locally.
    local_accepted: u64,
    /// The accounted size of proposed values not yet known to be chosen.
    open_bytes: u64,
    waiting_bytes: u64,
    /// Batches waiting for a free slot in the window.
    waiting: VecDeque<Entries>,
}

/// An unacknowledged `Accept` message.
#[derive(Debug)]
struct Inflight {
    last: u64,
    bytes: u64,
    sent: Tick,
}

/// The leader's state for one peer.
#[derive(Debug)]
pub(crate) struct Peer {
    /// The time of the peer's last message in this round.
    pub last_heard: Tick,
    /// The highest heartbeat that the peer acknowledged.
    pub beat: u64,
    /// All slots up to this one are chosen and durable on the peer.
    pub reached: u64,
    /// The next slot to send.
    next: u64,
    /// The slots beyond the commit index that the peer has accepted in this round.
    accepted: SlotRanges,
    inflights: VecDeque<Inflight>,
    inflight_bytes: u64,
    commit_sent: u64,
}

impl Peer {
    pub fn new(now: Tick) -> Peer {
        Peer {
            last_heard: now,
            beat: 0,
            reached: 0,
            next: 0,
            accepted: SlotRanges::default(),
            inflights: VecDeque::new(),
            inflight_bytes: 0,
            commit_sent: 0,
        }
    }

    /// Removes the in-flight messages whose slots are committed, or accepted contiguously after
    /// `commit`. The rest are resent when the oldest times out.
    fn release_inflights(&mut self, commit: u64) {
        let upto = self.accepted.range_end(commit + 1);
        while let Some(flight) = self.inflights.pop_front_if(|f| f.last <= upto) {
            self.inflight_bytes -= flight.bytes;
        }
    }

    /// Treats all in-flight messages as lost.
    fn reset_inflights(&mut self) {
        self.inflights.clear();
        (self.inflight_bytes, self.next) = (0, 0);
    }
}

impl member::Peer for Peer {
    fn last_heard(&self) -> Tick {
        self.last_heard
    }

    fn round(&self) -> u64 {
        self.beat
    }

    fn match_index(&self) -> u64 {
        self.reached
    }
}

impl PaxosLeader {
    pub fn new(next: u64, promised: BTreeSet<NodeId>, now: Tick) -> PaxosLeader {
        PaxosLeader {
            first: None,
            next,
            fill_to: 0,
            barrier: 0,
            promised,
            refused: BTreeSet::new(),
            last_progress: now,
            local_accepted: 0,
            open_bytes: 0,
            waiting_bytes: 0,
            waiting: VecDeque::new(),
        }
    }

    /// Returns whether a quorum of `members` has promised.
    pub fn is_promised(&self, members: &Membership) -> bool {
        is_planted("paxos: leads without a quorum of promises")
            || members.is_quorum(|id| self.promised.contains(&id))
    }

    /// Returns whether all proposals are chosen and none are queued.
    pub fn is_idle(&self, commit: u64) -> bool {
        self.next <= commit + 1 && self.waiting.is_empty()
    }

    /// Returns the entries waiting for a free slot in the window.
    pub fn waiting(&self) -> impl Iterator<Item = &Entry> {
        self.waiting.iter().flatten()
    }

    /// Returns the slot of the next new proposal.
    pub fn next_slot(&self) -> u64 {
        self.waiting.back().and_then(|batch| batch.last()).map_or(self.next, |e| e.index + 1)
    }

    /// Returns the accounted size of the queued and unchosen proposals.
    pub fn open_bytes(&self) -> u64 {
        self.open_bytes + self.waiting_bytes
    }
}

impl Lead<Paxos> {
    /// Returns whether the peer has accepted `slot` in this round.
    pub fn has_accepted(&self, peer: NodeId, slot: u64) -> bool {
        self.peers.get(&peer).is_some_and(|p| p.accepted.range_end(slot) >= slot)
    }

    pub fn set_peers(&mut self, members: &BTreeSet<NodeId>, id: NodeId, now: Tick) {
        self.peers.retain(|peer, _| members.contains(peer));
        for &peer in members.iter().filter(|&&peer| peer != id) {
            self.peers.entry(peer).or_insert_with(|| Peer::new(now));
        }
        self.commit_dirty = true;
    }

    /// Schedules the peer's in-flight messages for resending.
    pub fn on_disconnect(&mut self, peer: NodeId) {
        if let Some(p) = self.peers.get_mut(&peer) {
            p.reset_inflights();
        }
    }

    /// Starts a heartbeat round. A response proves that the peer still followed this leader after
    /// the round began.
    pub fn heartbeat(&mut self, round: u64, now: Tick, commit: u64, out: &mut Vec<Output>) -> u64 {
        let beat = self.reads.new_round(now);
        for (&to, p) in &mut self.peers {
            p.commit_sent = p.commit_sent.max(commit);
            out.push(message_to(round, to, Body::Heartbeat { commit, beat }, WriteSeq(0)));
        }
        beat
    }
}

/// Returns whether the configuration entry changes the voters.
fn changes_voters(entry: &Entry, voters: &BTreeSet<NodeId>) -> bool {
    Membership::decode_entry(entry.data.clone()).is_ok_and(|(m, _)| m.voters != *voters)
}

impl Member<Paxos> {
    /// Queues a batch until the window has capacity. A configuration entry is always its own batch.
    pub(super) fn queue(&mut self, batch: Entries) {
        let bytes = batch.cost();
        if let Some(lead) = &mut self.lead {
            lead.protocol.waiting_bytes += bytes;
            lead.protocol.waiting.push_back(batch);
        }
    }

    /// Accepts values locally and opens their slots. `send_accepts` sends them to the peers.
    pub(super) fn propose_slots(&mut self, batch: Entries) {
        let Some(first) = batch.first().map(|e| e.index) else { return };
        let chosen = first <= self.protocol.slots.commit();
        if chosen || self.protocol.slots.get(first).is_some_and(|s| s.chosen) {
            // A report showed that this slot is already chosen. Recovery re-proposes one slot at a
            // time, and no later slot is chosen.
            assert_eq!(
                batch.len(),
                1,
                "a batch of several values starts at a slot that is already chosen"
            );
            return self.advance();
        }
        let bytes = batch.cost();
        self.accept(batch, false);
        let Some(lead) = &mut self.lead else { return };
        lead.protocol.open_bytes += bytes;
        lead.commit_dirty = true;
    }

    /// Subtracts newly chosen slots from the uncommitted bytes.
    pub(super) fn release_open_bytes(&mut self, slots: RangeInclusive<u64>) {
        let Some(lead) = &mut self.lead else { return };
        for run in
            self.protocol.slots.runs(slots.clone()).filter(|r| r.is_open(self.protocol.round))
        {
            lead.protocol.open_bytes = lead.protocol.open_bytes.saturating_sub(run.cost(&slots));
        }
    }

    /// Updates the leader state after a snapshot up to `index` was installed.
    pub(super) fn skip_to(&mut self, index: u64) {
        let round = self.protocol.round;
        let commit = self.protocol.slots.commit();
        let Some(lead) = &mut self.lead else { return };
        lead.protocol.next = lead.protocol.next.max(index + 1);
        lead.protocol.last_progress = self.now;
        let slots = commit + 1..=lead.protocol.next - 1;
        let open = self.protocol.slots.runs(slots.clone()).filter(|r| r.is_open(round));
        lead.protocol.open_bytes = open.map(|r| r.cost(&slots)).sum();
        lead.commit_dirty = true;
    }

    pub(super) fn drive_proposals(&mut self) {
        loop {
            let commit = self.protocol.slots.commit();
            let Some(lead) = self.lead.as_ref().filter(|l| l.protocol.first.is_some()) else {
                return;
            };
            let slot = lead.protocol.next;
            // Fill with no-ops so that a voter change takes effect promptly.
            let fill_to = lead.protocol.fill_to.max(self.protocol.eras.last_from());
            if lead.protocol.waiting.is_empty() && slot > fill_to {
                return;
            }
            let voters = self.protocol.eras.at(slot);
            let promised = lead.protocol.is_promised(voters);
            if slot > commit + WINDOW || !promised || !self.may_propose(slot) {
                return;
            }
            // A batch must not span two memberships.
            let end = (commit + WINDOW).min(self.protocol.eras.end_of(slot));
            let noop = |index| {
                let term = self.protocol.round;
                let kind = EntryKind::Noop;
                Entry { index, term, kind, data: Bytes::new() }
            };
            let Some(lead) = &mut self.lead else { return };
            let batch = match lead.protocol.waiting.pop_front() {
                None => (slot..=end.min(fill_to)).map(noop).collect(),
                Some(batch) => {
                    let fit = batch.len().min((end + 1 - slot) as usize);
                    if fit < batch.len() {
                        lead.protocol.waiting.push_front(batch.skip(fit));
                    }
                    let batch = batch.subrange(0..fit);
                    lead.protocol.waiting_bytes -= batch.cost();
                    batch
                }
            };
            if batch.configs().any(|e| changes_voters(e, &voters.voters)) {
                lead.protocol.fill_to = slot + WINDOW;
            }
            lead.protocol.next += batch.len() as u64;
            self.propose_slots(batch);
        }
    }

    /// Sends each peer its unsent open slots, within the in-flight limits.
    pub(super) fn send_accepts(&mut self) {
        let commit = self.protocol.slots.commit();
        let round = self.protocol.round;
        let messages_max = self.limits.inflight_messages_max.max(1);
        let bytes_max = self.limits.inflight_bytes_max as u64;
        let Some(lead) = &mut self.lead else { return };
        let end = lead.protocol.next - 1;
        for (&to, p) in &mut lead.peers {
            while let Some(first) = next_open(&self.protocol.slots, p, end, round) {
                let is_full = p.inflights.len() >= messages_max || p.inflight_bytes >= bytes_max;
                if is_full && !p.inflights.is_empty() {
                    break;
                }
                // A message names only its first slot, so the batch must be contiguous.
                let batch_end =
                    self.protocol.slots.contiguous_end(first, end, |r| r.is_open(round));
                let max = self.limits.append_bytes_max as u64;
                let entries = self.protocol.slots.entries(first, batch_end, max);
                let last = first + entries.len() as u64 - 1;
                let bytes = entries.cost();
                p.inflights.push_back(Inflight { last, bytes, sent: self.now });
                p.inflight_bytes += bytes;
                p.next = last + 1;
                p.commit_sent = p.commit_sent.max(commit);
                let body = Body::Accept { commit, first, entries };
                self.out.push(message_to(round, to, body, WriteSeq(0)));
            }
        }
    }

    pub(super) fn tick_leader(&mut self) {
        self.check_quorum();
        self.check_recovery();
        self.resend_prepares();
        self.resend_accepts();
        let now = self.now;
        let commit = self.protocol.slots.commit();
        let round = self.protocol.round;
        let Some(lead) = &mut self.lead else { return };
        if now >= lead.next_heartbeat {
            lead.next_heartbeat = now.plus(self.limits.heartbeat_ms);
            lead.heartbeat(round, now, commit, &mut self.out);
        }
    }

    /// Schedules open slots for resending to peers that have not acknowledged them in time.
    fn resend_accepts(&mut self) {
        let now = self.now;
        let timeout = self.limits.election_ms / 2;
        let Some(lead) = &mut self.lead else { return };
        for p in lead.peers.values_mut() {
            if p.inflights.front().is_some_and(|f| now.since(f.sent) > timeout) {
                p.reset_inflights();
            }
        }
    }

    pub(super) fn on_heartbeat_response(&mut self, from: NodeId, beat: u64, reached: u64) {
        let commit = self.protocol.slots.commit();
        let Some(lead) = &mut self.lead else { return };
        if beat > lead.reads.round() {
            return self.event(Event::BadMessage {
                from,
                problem: "response to a heartbeat that has not been sent",
            });
        }
        if let Some(p) = lead.peers.get_mut(&from) {
            p.beat = p.beat.max(beat);
            p.reached = p.reached.max(reached.min(commit));
            if lead.protocol.first.is_some() {
                lead.protocol.promised.insert(from);
            }
        }
    }

    pub(super) fn on_accepted(&mut self, from: NodeId, first: u64, last: u64, reached: u64) {
        let commit = self.protocol.slots.commit();
        let Some(lead) = &mut self.lead else { return };
        if last >= lead.protocol.next || first > last {
            return self.event(Event::BadMessage {
                from,
                problem: "acceptance of slots that have not been proposed",
            });
        }
        let Some(p) = lead.peers.get_mut(&from) else { return };
        p.reached = p.reached.max(reached.min(commit));
        if last > commit {
            p.accepted.insert(first, last);
        }
        p.release_inflights(commit);
        if lead.protocol.first.is_some() {
            lead.protocol.promised.insert(from);
        }
        lead.commit_dirty = true;
    }

    /// Advances the commit index over the slots that a quorum of their voters has accepted.
    ///
    /// Each voter has accepted a contiguous range after the commit index. Slots up to the shortest
    /// range of a quorum are chosen. Acceptances beyond a hole count once any quorum has chosen the
    /// hole, so the loop recomputes the ranges from the new commit index.
    pub(super) fn choose(&mut self) {
        let is_dirty = self.lead.as_mut().is_some_and(|l| std::mem::take(&mut l.commit_dirty));
        if !is_dirty {
            return;
        }
        let count_early = is_planted("paxos: a leader counts itself before its own write");
        let done = self.writes.done();
        let round = self.protocol.round;
        let is_accepted = |run: &Run| run.ballot == round && (run.seq <= done || count_early);
        self.advance();
        while let Some(lead) = &mut self.lead {
            let from = self.protocol.slots.commit() + 1;
            lead.protocol.local_accepted = self.protocol.slots.contiguous_end(
                from.max(lead.protocol.local_accepted + 1),
                lead.protocol.next - 1,
                is_accepted,
            );
            let reached = self.protocol.eras.at(from).quorum_value(|id| {
                if id == self.id {
                    lead.protocol.local_accepted
                } else {
                    lead.peers.get(&id).map_or(0, |p| p.accepted.range_end(from))
                }
            });
            // Later slots have different voters.
            let reached = reached.min(self.protocol.eras.end_of(from)).min(lead.protocol.next - 1);
            if reached < from {
                break;
            }
            self.commit_to(reached);
            self.advance();
        }
        let commit = self.protocol.slots.commit();
        for p in self.lead.iter_mut().flat_map(|l| l.peers.values_mut()) {
            p.release_inflights(commit);
            p.accepted.drop_to(commit);
        }
    }

    /// Sends a new commit watermark separately if no message is in flight, so that followers apply
    /// promptly. Follower reads wait for it.
    pub(super) fn send_commit(&mut self) {
        let commit = self.protocol.slots.commit();
        let Some(lead) = &mut self.lead else { return };
        for (&to, p) in &mut lead.peers {
            if p.inflights.is_empty() && commit > p.commit_sent {
                p.commit_sent = commit;
                self.out.push(message_to(
                    self.protocol.round,
                    to,
                    Body::Committed { commit },
                    WriteSeq(0),
                ));
            }
        }
    }
}

/// Returns the next open slot up to `end` that the peer has not accepted and that is not in flight.
fn next_open(slots: &Slots, p: &Peer, end: u64, round: u64) -> Option<u64> {
    let mut slot = p.next.max(slots.commit() + 1);
    while slot <= end {
        slot = p.accepted.range_end(slot) + 1;
        let run = slots.runs(slot..=end).next()?;
        let found = run.first.max(slot);
        if run.is_open(round) && p.accepted.range_end(found) < found {
            return Some(found);
        }
        slot = if run.is_open(round) { found } else { run.last() + 1 };
    }
    None
}
