//! Linearizable reads. All reads of one turn share one barrier.

use crate::cell::{CellOutput, CellReply, Replica, RequestFailure};
use std::collections::{BTreeMap, BTreeSet};
use synod_base::{Tick, is_planted};
use synod_consensus::{Input, Refusal};
use synod_kv_state::Store;

/// The bit that distinguishes read tickets from proposal tickets.
const READ_TICKET_BIT: u64 = 1 << 63;

/// Reads that wait for a barrier, or for the state to reach it.
#[derive(Default)]
pub(crate) struct PendingReads {
    unsent: Vec<u64>,
    /// Barrier -> the reads that share it.
    waiting: BTreeMap<u64, Vec<u64>>,
    /// Index -> the reads that may proceed once it is applied.
    ready: BTreeMap<u64, Vec<u64>>,
    pending: BTreeMap<u64, Tick>,
    deadlines: BTreeSet<(Tick, u64)>,
    next_barrier: u64,
}

impl PendingReads {
    pub fn len(&self) -> usize {
        self.pending.len()
    }

    fn complete(&mut self, ticket: u64) -> bool {
        match self.pending.remove(&ticket) {
            Some(deadline) => self.deadlines.remove(&(deadline, ticket)),
            None => false,
        }
    }
}

impl<S: Store> Replica<S> {
    pub(crate) fn enqueue_read(&mut self, ticket: u64, out: &mut Vec<CellOutput>) {
        if self.reads.pending.len() >= self.limits.pending_max {
            let result = Err(RequestFailure::Rejected(Refusal::Overloaded));
            out.push(CellOutput::Respond { ticket, result });
            return;
        }
        let deadline = self.now.plus(self.limits.request_timeout_ms);
        self.reads.pending.insert(ticket, deadline);
        self.reads.deadlines.insert((deadline, ticket));
        self.reads.unsent.push(ticket);
    }

    pub(crate) fn flush_reads(&mut self, out: &mut Vec<CellOutput>) {
        if self.reads.unsent.is_empty() || self.status.leader.is_none() {
            return;
        }
        let unsent = std::mem::take(&mut self.reads.unsent);
        self.reads.next_barrier += 1;
        let barrier = READ_TICKET_BIT | self.reads.next_barrier;
        self.reads.waiting.insert(barrier, unsent);
        self.drive(Input::Read { ticket: barrier }, out);
    }

    pub(crate) fn on_reads_ready(
        &mut self,
        barriers: &[u64],
        index: u64,
        out: &mut Vec<CellOutput>,
    ) {
        for barrier in barriers {
            if let Some(tickets) = self.reads.waiting.remove(barrier) {
                self.reads.ready.entry(index).or_default().extend(tickets);
            }
        }
        self.release_reads(out);
    }

    pub(crate) fn release_reads(&mut self, out: &mut Vec<CellOutput>) {
        let applied = self.applied();
        while let Some(entry) = self.reads.ready.first_entry() {
            if *entry.key() > applied && !is_planted("cell: a read does not wait for the state") {
                break;
            }
            for ticket in entry.remove() {
                if self.reads.complete(ticket) {
                    out.push(CellOutput::Respond { ticket, result: Ok(CellReply::ReadReady) });
                }
            }
        }
    }

    pub(crate) fn on_read_rejected(
        &mut self,
        barrier: u64,
        reason: Refusal,
        out: &mut Vec<CellOutput>,
    ) {
        let Some(tickets) = self.reads.waiting.remove(&barrier) else { return };
        if reason == Refusal::Overloaded {
            for ticket in tickets {
                if self.reads.complete(ticket) {
                    let result = Err(RequestFailure::Rejected(reason));
                    out.push(CellOutput::Respond { ticket, result });
                }
            }
        } else {
            // Reads have no side effects, so retry with the next leader.
            self.reads.unsent.extend(tickets);
        }
    }

    pub(crate) fn expire_reads(&mut self, out: &mut Vec<CellOutput>) {
        while let Some(&(deadline, ticket)) = self.reads.deadlines.first() {
            if deadline > self.now {
                break;
            }
            self.reads.complete(ticket);
            out.push(CellOutput::Respond { ticket, result: Err(RequestFailure::TimedOut) });
        }
        let pending = &self.reads.pending;
        self.reads.unsent.retain(|t| pending.contains_key(t));
        self.reads.waiting.retain(|_, tickets| tickets.iter().any(|t| pending.contains_key(t)));
    }
}
