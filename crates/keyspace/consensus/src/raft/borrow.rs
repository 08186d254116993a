//! Lets a pre-candidate with a stale log copy entries from a voter that refused it.
//!
//! Plain Raft elects no leader if the only node that reaches a majority lacks an entry
//! ("constrained election": OmniPaxos, EuroSys'23, section 2). So a node whose pre-vote is refused
//! because of its log fetches the missing entries from that voter and campaigns again.
//!
//! **Why it is safe.** Let lender X's last entry have term T, and candidate C's an earlier term.
//! X's log is a prefix of the log of T's leader that reaches into T, and that leader had every
//! entry committed before T (leader completeness). So C's divergent entries are uncommitted, and
//! can never commit, because a majority has left their term. If the last terms are equal, C's log
//! is a prefix of X's. Entries are copied only after a matching position, so log matching holds.
//! Copying acknowledges nothing.
//!
//! **Invariants**
//! - A node borrows only while it knows no leader, from one voter at a time, and only from a newer
//!   log.
//! - Borrowing advances the commit index only through a snapshot. A lender that has compacted the
//!   missing entries sends one, with one transfer at a time.

use super::Raft;
use super::message::Body;
use crate::contract::{Output, WriteSeq};
use crate::entries::Entries;
use crate::event::{Event, SnapshotReason};
use crate::member::Member;
use synod_base::NodeId;

/// The contents of a `Lend` message.
pub(super) struct Loan {
    pub last_index: u64,
    pub last_term: u64,
    pub prev_index: u64,
    pub prev_term: u64,
    pub entries: Entries,
}

impl Member<Raft> {
    /// Starts fetching entries from `from`, which refused a pre-vote because the local log is
    /// behind.
    pub(super) fn borrow_from(&mut self, from: NodeId) {
        if self.detector.leader.is_none() && self.protocol.lender.replace(from) != Some(from) {
            self.request_loan(from, self.protocol.log.last(), self.protocol.log.last_term());
        }
    }

    fn request_loan(&mut self, from: NodeId, last_index: u64, last_term: u64) {
        self.send(from, Body::Borrow { last_index, last_term }, WriteSeq(0));
    }

    pub(super) fn on_borrow(&mut self, from: NodeId, last_index: u64, last_term: u64) {
        if self.lead.is_some() {
            return;
        }
        if last_index < self.protocol.log.start() {
            if !self.snapshots.try_start(from, self.now) {
                return;
            }
            let next = last_index + 1;
            let first = self.protocol.log.first();
            let reason = SnapshotReason::BelowLog { next, first };
            self.event(Event::SnapshotNeeded { to: from, reason });
            self.catching_up.begin(from, self.protocol.log.start(), self.protocol.log.start_term());
            return self.out.push(Output::NeedSnapshot { to: from });
        }
        let (prev_index, prev_term) = self.protocol.log.find_match_point(last_index, last_term);
        let max = self.limits.append_bytes_max as u64;
        let entries = self.protocol.log.entries(prev_index + 1, self.protocol.log.last(), max);
        let last_index = self.protocol.log.last();
        let last_term = self.protocol.log.last_term();
        let body = Body::Lend { last_index, last_term, prev_index, prev_term, entries };
        self.send(from, body, WriteSeq(0));
    }

    pub(super) fn on_lend(&mut self, from: NodeId, loan: Loan) {
        let newer = (loan.last_term, loan.last_index)
            > (self.protocol.log.last_term(), self.protocol.log.last());
        let is_expected = self.detector.leader.is_none() && self.protocol.lender == Some(from);
        if !is_expected || !newer || loan.prev_index < self.protocol.log.start() {
            return;
        }
        if let Err(problem) = self.check_append(loan.prev_term, &loan.entries) {
            return self.event(Event::BadMessage { from, problem });
        }
        if self.protocol.log.term(loan.prev_index) != Some(loan.prev_term) {
            let probe_index = loan.prev_index.saturating_sub(1).min(self.protocol.log.last());
            let (index, term) = self.protocol.log.find_match_point(probe_index, loan.prev_term);
            return self.request_loan(from, index, term);
        }
        let Some(last) = loan.entries.last().map(|e| e.index) else { return };
        self.append_missing(from, &loan.entries);
        self.event(Event::Borrowed { from, upto: last });
        if last < loan.last_index {
            self.request_loan(from, self.protocol.log.last(), self.protocol.log.last_term());
        }
    }
}
