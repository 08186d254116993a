//! Queues of reads that wait for a read index, on the leader and on followers.
//!
//! **Invariants**
//! - Rounds increase and a node leads a ballot only once, so (ballot, round) is unique. A response
//!   to an earlier round never confirms a later read (etcd #20418).
//! - A round confirms only reads that arrived before it began, at the commit index of its start. At
//!   most one round is open.
//! - A lease starts when its round was *sent*.

use crate::contract::Limits;
use std::collections::{BTreeMap, VecDeque};
use synod_base::{NodeId, Tick};

/// The number of rounds whose send time is kept for the lease.
const ROUNDS_REMEMBERED_MAX: usize = 64;

/// Reads that share a barrier.
#[derive(Debug, Default)]
pub struct ReadBatch {
    /// Local reads.
    pub tickets: Vec<u64>,
    /// The newest batch number of each follower.
    pub peers: BTreeMap<NodeId, u64>,
}

impl ReadBatch {
    fn is_empty(&self) -> bool {
        self.tickets.is_empty() && self.peers.is_empty()
    }
}

#[derive(Debug)]
struct OpenRound {
    round: u64,
    index: u64,
    batch: ReadBatch,
}

/// Reads on a leader.
#[derive(Debug, Default)]
pub struct LeaderReads {
    waiting: ReadBatch,
    open: Option<OpenRound>,
    round: u64,
    sent: VecDeque<(u64, Tick)>,
    /// Disables the lease for the rest of this ballot.
    pub lease_void: bool,
}

impl LeaderReads {
    pub fn new_round(&mut self, now: Tick) -> u64 {
        self.round += 1;
        if self.sent.len() == ROUNDS_REMEMBERED_MAX {
            self.sent.pop_front();
        }
        self.sent.push_back((self.round, now));
        self.round
    }

    /// Returns the newest round.
    pub fn round(&self) -> u64 {
        self.round
    }

    /// Queues a local read. Returns false if `max` reads are already waiting.
    pub fn push(&mut self, ticket: u64, max: usize) -> bool {
        let open = self.open.as_ref().map_or(0, |o| o.batch.tickets.len());
        let has_capacity = self.waiting.tickets.len() + open < max;
        if has_capacity {
            self.waiting.tickets.push(ticket);
        }
        has_capacity
    }

    /// Queues a follower's batch. Each follower has one outstanding batch, so a new request
    /// replaces the old one.
    pub fn push_peer(&mut self, from: NodeId, batch: u64) {
        self.waiting.peers.insert(from, batch);
    }

    /// Returns whether no reads are waiting.
    pub fn is_idle(&self) -> bool {
        self.open.is_none() && self.waiting.is_empty()
    }

    /// Takes the waiting reads, unless a round is already open.
    pub fn take(&mut self) -> Option<ReadBatch> {
        let ready = self.open.is_none() && !self.waiting.is_empty();
        ready.then(|| std::mem::take(&mut self.waiting))
    }

    /// Opens `round` for `batch` at commit index `index`.
    pub fn open_round(&mut self, round: u64, index: u64, batch: ReadBatch) {
        self.open = Some(OpenRound { round, index, batch });
    }

    /// Takes the open round's batch and read index if `confirmed` holds for the round.
    pub fn take_confirmed(&mut self, confirmed: impl Fn(u64) -> bool) -> Option<(ReadBatch, u64)> {
        let open = self.open.take_if(|o| confirmed(o.round))?;
        Some((open.batch, open.index))
    }

    /// Returns whether the lease is valid, given that a quorum has acknowledged `round`.
    pub fn lease_holds(&self, round: u64, now: Tick, limits: &Limits) -> bool {
        let sent = self.sent.iter().rev().find(|(r, _)| *r <= round);
        let percent = 100u64.saturating_sub(limits.lease_drift_percent);
        let ms = limits.election_ms * percent / 100;
        limits.lease_reads
            && !self.lease_void
            && sent.is_some_and(|&(_, sent_at)| now.since(sent_at) < ms)
    }

    /// Returns all pending batches.
    pub fn into_batches(self) -> impl Iterator<Item = ReadBatch> {
        self.open.map(|o| o.batch).into_iter().chain([self.waiting])
    }
}

/// Reads on a follower, which requests the read index from the leader.
#[derive(Debug, Default)]
pub struct FollowerReads {
    waiting: Vec<u64>,
    pending: Option<PendingBatch>,
    batch: u64,
}

#[derive(Debug)]
struct PendingBatch {
    batch: u64,
    tickets: Vec<u64>,
    sent_at: Tick,
}

impl FollowerReads {
    /// Creates a queue whose batch numbers count from `first`.
    pub fn new(first: u64) -> FollowerReads {
        FollowerReads { batch: first, ..FollowerReads::default() }
    }

    /// Queues a read. Returns false if `max` reads are already waiting.
    pub fn push(&mut self, ticket: u64, max: usize) -> bool {
        let pending = self.pending.as_ref().map_or(0, |a| a.tickets.len());
        let has_capacity = self.waiting.len() + pending < max;
        if has_capacity {
            self.waiting.push(ticket);
        }
        has_capacity
    }

    /// Starts a batch and returns its number, if reads are waiting and no batch is outstanding.
    pub fn start_batch(&mut self, now: Tick) -> Option<u64> {
        if self.pending.is_some() || self.waiting.is_empty() {
            return None;
        }
        let tickets = std::mem::take(&mut self.waiting);
        self.batch += 1;
        self.pending = Some(PendingBatch { batch: self.batch, tickets, sent_at: now });
        Some(self.batch)
    }

    /// Returns the outstanding batch if its response is overdue.
    pub fn retry(&mut self, now: Tick, timeout_ms: u64) -> Option<u64> {
        let pending = self.pending.as_mut().filter(|a| now.since(a.sent_at) >= timeout_ms)?;
        pending.sent_at = now;
        Some(pending.batch)
    }

    /// Takes the reads of `batch` if it is the outstanding batch.
    pub fn complete(&mut self, batch: u64) -> Option<Vec<u64>> {
        Some(self.pending.take_if(|a| a.batch == batch)?.tickets)
    }

    /// Takes all pending reads.
    pub fn take(&mut self) -> Vec<u64> {
        let mut tickets = self.pending.take().map_or(Vec::new(), |a| a.tickets);
        tickets.append(&mut self.waiting);
        tickets
    }
}
