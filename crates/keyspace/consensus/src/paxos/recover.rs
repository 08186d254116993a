//! Recovery between phases 1 and 2: re-proposes values accepted in earlier ballots and fills holes
//! with no-ops.
//!
//! For each slot, the value with the highest ballot wins (Paxos). Across slots, let `a < b` hold
//! values first proposed in ballots `p(a) > p(b)`. One leader's proposals never decrease in `p`, so
//! the two values were accepted in different ballots. The leader of the later ballot knew every
//! previously chosen value. Had the earlier ballot's value been chosen, that leader would have
//! re-proposed it and kept the order. So that value was never chosen, and is dropped.
//!
//! **Invariants**
//! - Nothing is proposed until a quorum of every known membership has promised and reported.
//!   Recovery pauses at a re-proposed configuration until it is chosen and its members have also
//!   promised, because they may have accepted values unknown to all earlier members.
//! - The leader's new values follow the recovered ones. The first is a no-op.
//! - A stalled recovery is abandoned, because its heartbeats prevent other nodes from campaigning.

use super::Paxos;
use super::lead::{PaxosLeader, Peer};
use super::message::Body;
use crate::contract::{Entry, EntryKind, Role, WriteSeq};
use crate::event::{Event, StandDownReason};
use crate::member::{Lead, Member};
use bytes::Bytes;
use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Unbounded};
use synod_base::{NodeId, is_planted};

/// The values reported with promises.
#[derive(Debug, Default)]
pub(super) struct Recovery {
    /// The highest ballot and its value, by slot.
    values: BTreeMap<u64, (u64, Entry)>,
    /// The next slot of each incomplete report.
    pub reporting: BTreeMap<NodeId, u64>,
}

impl Recovery {
    pub fn record(&mut self, ballot: u64, entry: Entry) {
        let keep = if is_planted("paxos: a value of a lower ballot is proposed again") {
            |old: u64, new: u64| old <= new
        } else {
            |old: u64, new: u64| old >= new
        };
        let keeps_existing = self.values.get(&entry.index).is_some_and(|(b, _)| keep(*b, ballot));
        if !keeps_existing {
            self.values.insert(entry.index, (ballot, entry));
        }
    }

    fn last(&self) -> u64 {
        self.values.last_key_value().map_or(0, |(slot, _)| *slot)
    }

    /// Drops the values below `next` and those that cannot have been chosen, and returns the number
    /// of the latter. `term` is the ballot of slot `next - 1`.
    fn prune(&mut self, next: u64, term: u64) -> usize {
        self.values = self.values.split_off(&next);
        if is_planted("paxos: values of earlier ballots are reordered") {
            return 0;
        }
        let before = self.values.len();
        let mut by_ballot: Vec<(u64, u64)> =
            self.values.iter().map(|(slot, (ballot, _))| (*ballot, *slot)).collect();
        by_ballot.sort_unstable_by(|a, b| b.cmp(a));
        let mut kept_terms: BTreeMap<u64, u64> = BTreeMap::new();
        for (_, slot) in by_ballot {
            let Some((_, entry)) = self.values.get(&slot) else { continue };
            let prev_term = kept_terms.range(..slot).next_back().map_or(term, |(_, term)| *term);
            let next_term =
                kept_terms.range((Excluded(slot), Unbounded)).next().map(|(_, term)| *term);
            if entry.term >= prev_term && next_term.is_none_or(|next_term| entry.term <= next_term)
            {
                kept_terms.insert(slot, entry.term);
            } else {
                self.values.remove(&slot);
            }
        }
        before - self.values.len()
    }
}

impl Member<Paxos> {
    /// Starts recovery after a quorum has promised. The node becomes the leader when recovery
    /// completes.
    pub(super) fn recover(&mut self) {
        let Some(poll) = self.protocol.tally.take() else { return };
        let commit = self.protocol.slots.commit();
        // Include the local acceptor's values.
        let local_values =
            self.protocol.slots.range(commit + 1, self.protocol.slots.last(), u64::MAX).0;
        let local_values: Vec<(u64, Entry)> = local_values
            .into_iter()
            .map(|s| (if s.chosen { u64::MAX } else { s.ballot }, s.entry.clone()))
            .collect();
        local_values
            .into_iter()
            .for_each(|(ballot, entry)| self.protocol.recovery.record(ballot, entry));
        self.role = Role::Candidate;
        let peer_ids = self.protocol.members.all().into_iter().filter(|&id| id != self.id);
        let peers = peer_ids.map(|id| (id, Peer::new(self.now)));
        let leader_state = PaxosLeader::new(commit + 1, poll.granted, self.now);
        self.lead =
            Some(Box::new(Lead::new(peers, self.now, self.limits.heartbeat_ms, leader_state)));
    }

    /// Resends requests to voters that have not promised. Messages may be lost, and recovery may
    /// discover new members.
    pub(super) fn resend_prepares(&mut self) {
        if self.now < self.protocol.resent_at.plus(self.limits.heartbeat_ms) {
            return;
        }
        self.protocol.resent_at = self.now;
        let voters = self.protocol.members.voters_except(self.id).into_iter();
        let unanswered: Vec<NodeId> = match (&self.lead, &self.protocol.tally) {
            (Some(lead), _) if lead.protocol.first.is_none() => {
                voters.filter(|id| !lead.protocol.promised.contains(id)).collect()
            }
            (None, Some(poll)) if self.role == Role::Candidate => {
                let responded =
                    |id: &NodeId| poll.granted.contains(id) || poll.refused.contains_key(id);
                voters.filter(|id| !responded(id)).collect()
            }
            _ => return,
        };
        for to in unanswered {
            match self.protocol.recovery.reporting.get(&to) {
                // Resume an incomplete report instead of restarting it.
                Some(&from) => self.send(to, Body::More { from }, WriteSeq(0)),
                None => self.request_promise(to, false),
            }
        }
    }

    /// Abandons a recovery that has made no progress for longer than a disk may stall. Another
    /// candidate may not need the unresponsive voters.
    pub(super) fn check_recovery(&mut self) {
        let timeout_ms = self.limits.disk_stall_ms.max(4 * self.limits.election_ms);
        let now = self.now;
        let Some(lead) = self.lead.as_ref().filter(|l| l.protocol.first.is_none()) else { return };
        if now.since(lead.protocol.last_progress.max(lead.quorum_since)) < timeout_ms {
            return;
        }
        let slot = self.protocol.slots.commit() + 1;
        let promised = self.protocol.members.is_quorum(|id| lead.protocol.promised.contains(&id));
        let answered = |id: &NodeId| {
            if promised {
                lead.has_accepted(*id, slot)
            } else {
                lead.protocol.promised.contains(id)
            }
        };
        let voters = self.protocol.members.voters_except(self.id).into_iter();
        let missing = voters.filter(|id| !answered(id)).collect();
        self.become_follower(
            self.protocol.round,
            None,
            Some(StandDownReason::RecoveryStuck { slot, missing }),
        );
    }

    /// Re-proposes as many recovered values as allowed, and becomes the leader when done.
    pub(super) fn drive_recovery(&mut self) {
        let Some(lead) = self.lead.as_ref().filter(|l| l.protocol.first.is_none()) else { return };
        if !lead.protocol.is_promised(&self.protocol.members) {
            return;
        }
        let from = lead.protocol.next.max(self.protocol.slots.commit() + 1);
        let commit = self.protocol.slots.commit();
        let mut barrier = lead.protocol.barrier;
        let mut term = self.term_before(from);
        let dropped = self.protocol.recovery.prune(from, term);
        let mut next = from;
        let last = self.protocol.recovery.last();
        let mut holes = 0;
        let hole_is_skipped = is_planted("paxos: a hole is not filled");
        while next <= last && next <= commit + super::WINDOW && barrier <= commit {
            let value = self.protocol.recovery.values.remove(&next).map(|(_, entry)| entry);
            let hole = value.is_none();
            let noop = Entry { index: next, term, kind: EntryKind::Noop, data: Bytes::new() };
            let entry = value.unwrap_or(noop);
            term = entry.term;
            if entry.kind == EntryKind::Config {
                barrier = next;
            }
            holes += u64::from(hole);
            if !(hole && hole_is_skipped) {
                self.propose_slots(entry.into());
            }
            next += 1;
        }
        if next > from || dropped > 0 {
            self.event(Event::Recovered {
                term: self.protocol.round,
                from,
                to: next - 1,
                holes,
                dropped,
            });
        }
        let Some(lead) = &mut self.lead else { return };
        (lead.protocol.next, lead.protocol.barrier) = (next, barrier);
        if next > last && barrier <= commit {
            self.start_leading(next);
        }
    }

    /// Returns the ballot in which slot `next - 1` was first proposed.
    fn term_before(&self, next: u64) -> u64 {
        self.protocol.slots.term(next - 1).unwrap_or(0)
    }

    fn start_leading(&mut self, first: u64) {
        let Some(lead) = &mut self.lead else { return };
        lead.protocol.first = Some(first);
        self.role = Role::Leader;
        self.protocol.recovery = Recovery::default();
        self.set_leader(Some(self.id));
        self.event(Event::BecameLeader { term: self.protocol.round, index: first });
        self.append_own(EntryKind::Noop, Bytes::new());
    }
}
