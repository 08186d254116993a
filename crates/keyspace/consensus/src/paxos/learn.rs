//! Acceptors and learners: phase 2 on followers, the commit watermark and catch-up.
//!
//! **Invariants**
//! - An accepted value is durable before it is acknowledged.
//! - The leader's watermark says only that the *leader's* value for a slot is chosen. The local
//!   value is that value if it was accepted in the leader's round. Other values are fetched from
//!   the leader.
//! - A value known to be chosen is stored with a ballot no lower than the one that chose it.
//! - At most one fetch is in progress.

use super::message::Body;
use super::slots::{Run, SlotValue};
use super::{AHEAD_MAX, Paxos, validate_entry};
use crate::contract::{Entry, Role, WriteSeq};
use crate::entries::Entries;
use crate::event::{Event, SnapshotReason};
use crate::member::Member;
use crate::parts::backlog::EntrySource;
use synod_base::{NodeId, Tick, is_planted};

/// The state of fetching missing chosen values.
#[derive(Debug, Default)]
pub(super) struct FetchState {
    /// The highest watermark received from the leader of this round.
    pub leader_commit: u64,
    /// The time of the last fetch attempt.
    requested_at: Option<Tick>,
    /// The local commit index at the last check.
    seen: u64,
}

impl Member<Paxos> {
    pub(super) fn on_accept(&mut self, from: NodeId, commit: u64, entries: &Entries) {
        let Some(first) = entries.first().map(|e| e.index) else { return };
        let capacity = (self.protocol.slots.commit() + AHEAD_MAX + 1).saturating_sub(first);
        let admitted = entries.subrange(0..entries.len().min(capacity as usize));
        if let Some(problem) =
            admitted.iter().find_map(|e| validate_entry(e, self.protocol.round).err())
        {
            return self.event(Event::BadMessage { from, problem });
        }
        let mut after = self.accept_new(&admitted);
        self.learn_commit(commit);
        self.refresh_members();
        if let Some(last) = admitted.last().map(|e| e.index) {
            if is_planted("paxos: a value is acknowledged before it is durable") {
                after = WriteSeq(0);
            }
            let body = Body::Accepted { first, last, reached: self.durable_chosen() };
            self.send(from, body, after.max(self.hard_seq));
        }
    }

    /// Accepts the values not yet accepted in this round. Returns the write that makes all of them
    /// durable.
    fn accept_new(&mut self, entries: &Entries) -> WriteSeq {
        let (Some(first), Some(last)) = (entries.first(), entries.last()) else {
            return WriteSeq(0);
        };
        let first = first.index;
        let last = last.index;
        if first > self.protocol.slots.last() {
            self.accept(entries.clone(), false);
            return self.writes.next_seq();
        }
        let is_stored = |this: &Member<Paxos>, e: &Entry| {
            let is_current = |s: SlotValue| s.chosen || s.ballot == this.protocol.round;
            e.index <= this.protocol.slots.start()
                || this.protocol.slots.get(e.index).is_some_and(is_current)
        };
        let mut position = 0;
        while position < entries.len() {
            let new = entries[position..].iter().take_while(|e| !is_stored(self, e)).count();
            self.accept(entries.subrange(position..position + new), false);
            position += new.max(1);
        }
        self.protocol.slots.runs(first..=last).map(|run| run.seq).max().unwrap_or(WriteSeq(0))
    }

    /// Returns the slot up to which all values are chosen and locally durable.
    pub(super) fn durable_chosen(&self) -> u64 {
        self.emitted.max(self.protocol.slots.start())
    }

    /// Handles the leader's commit watermark.
    pub(super) fn learn_commit(&mut self, commit: u64) {
        self.protocol.fetching.leader_commit = self.protocol.fetching.leader_commit.max(commit);
        let any_ballot = is_planted("paxos: a watermark covers what an earlier ballot accepted");
        while !self.protocol.eras.is_blank()
            && self.protocol.slots.commit() < self.protocol.fetching.leader_commit
        {
            let covers = |run: &&Run| run.chosen || run.ballot == self.protocol.round || any_ballot;
            let Some(run) =
                self.protocol.slots.run(self.protocol.slots.commit() + 1).filter(covers)
            else {
                return;
            };
            self.commit_to(run.last().min(self.protocol.fetching.leader_commit));
            self.advance();
        }
    }

    /// Stores a value that is known to be chosen.
    pub(super) fn learn(&mut self, entry: Entry) {
        let slot = entry.index;
        let commit = self.protocol.slots.commit();
        if slot <= commit || slot > commit + AHEAD_MAX || self.protocol.eras.is_blank() {
            return;
        }
        match self.protocol.slots.get(slot).map(|held| (held.chosen, held.ballot)) {
            Some((true, _)) => {}
            Some((_, ballot)) if ballot == self.protocol.round => {
                self.release_open_bytes(slot..=slot);
                self.protocol.slots.set_chosen(slot);
            }
            _ => self.accept(entry.into(), true),
        }
    }

    /// Advances the commit index over contiguous chosen slots.
    pub(super) fn advance(&mut self) {
        while let Some(run) =
            self.protocol.slots.run(self.protocol.slots.commit() + 1).filter(|r| r.chosen)
        {
            self.commit_to(run.last());
        }
        self.refresh_members();
    }

    /// Commits all slots up to `upto`.
    pub(super) fn commit_to(&mut self, upto: u64) {
        let slots = self.protocol.slots.commit() + 1..=upto;
        self.release_open_bytes(slots.clone());
        for run in self.protocol.slots.runs(slots.clone()) {
            run.part(&slots).configs().for_each(|entry| self.protocol.eras.record(entry));
        }
        self.protocol.slots.set_commit(upto);
        if let Some(lead) = &mut self.lead {
            lead.protocol.last_progress = self.now;
        }
    }

    pub(super) fn on_heartbeat(&mut self, from: NodeId, commit: u64, beat: u64) {
        self.learn_commit(commit);
        let body = Body::HeartbeatAnswer { beat, reached: self.durable_chosen() };
        self.send(from, body, self.hard_seq);
    }

    /// Fetches missing values if the commit index has not advanced since the last check.
    pub(super) fn tick_fetch(&mut self) {
        let Some(leader) = self.detector.leader.filter(|&l| l != self.id) else { return };
        let commit = self.protocol.slots.commit();
        let interval_ms = self.limits.heartbeat_ms;
        let recent = self
            .protocol
            .fetching
            .requested_at
            .is_some_and(|time| self.now.since(time) < interval_ms);
        if self.protocol.fetching.leader_commit <= commit || recent || self.role != Role::Follower {
            return;
        }
        let stuck = self.protocol.fetching.seen == commit;
        self.protocol.fetching.seen = commit;
        self.protocol.fetching.requested_at = Some(self.now);
        if stuck {
            let from = if self.protocol.eras.is_blank() { 0 } else { commit + 1 };
            self.send(leader, Body::Fetch { from }, WriteSeq(0));
        }
    }

    pub(super) fn on_fetch(&mut self, from: NodeId, slot: u64) {
        if self.lead.is_none() || !self.protocol.members.contains(from) {
            return;
        }
        let start = self.protocol.slots.start();
        let commit = self.protocol.slots.commit();
        let max = self.limits.append_bytes_max as u64;
        // Slot 0 requests a snapshot.
        let source = match slot.checked_sub(1) {
            Some(prev) => self.catching_up.source(from, prev, start, &mut self.out),
            None => EntrySource::Memory,
        };
        let entries = match source {
            EntrySource::Journal(window) => window.entries(slot, window.last(), max),
            // The response is sent when the journal read completes.
            EntrySource::Reading => return,
            EntrySource::Memory if slot <= start => {
                let reason = SnapshotReason::BelowLog { next: slot, first: start + 1 };
                return self.send_snapshot(from, reason);
            }
            EntrySource::Memory => self.protocol.slots.entries(slot, commit, max),
        };
        if !entries.is_empty() {
            self.send(from, Body::Chosen { commit, first: slot, entries }, WriteSeq(0));
        }
    }

    pub(super) fn on_chosen(&mut self, from: NodeId, commit: u64, entries: &Entries) {
        let old_commit = self.protocol.slots.commit();
        if let Some(problem) =
            entries.iter().find_map(|e| validate_entry(e, self.protocol.round).err())
        {
            return self.event(Event::BadMessage { from, problem });
        }
        let is_contiguous = entries.first().is_some_and(|e| e.index == old_commit + 1);
        if is_contiguous
            && self.protocol.slots.last() == old_commit
            && !self.protocol.eras.is_blank()
        {
            self.accept(entries.clone(), true);
            self.advance();
        } else {
            for entry in entries {
                self.learn(entry.clone());
                self.advance();
            }
        }
        self.learn_commit(commit);
        let new_commit = self.protocol.slots.commit();
        if new_commit > old_commit && new_commit < self.protocol.fetching.leader_commit {
            self.protocol.fetching.requested_at = Some(self.now);
            self.send(from, Body::Fetch { from: new_commit + 1 }, WriteSeq(0));
        }
    }
}
