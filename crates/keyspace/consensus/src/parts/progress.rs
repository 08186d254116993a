//! The leader's replication progress for one peer.
//!
//! **Invariants**
//! - `matched < next` (etcd-io/raft #149, raft-rs #557), asserted by every transition.
//! - `matched` only grows, and only by an acknowledgement of this term.
//! - In-flight appends are bounded in number and in bytes.

use std::collections::VecDeque;
use synod_base::Tick;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Phase {
    /// The match point is unknown, so appends go one at a time. A lost probe is retried at
    /// `quiet_until`.
    Probe { quiet_until: Tick },
    /// Appends are pipelined.
    Replicate,
    /// The peer needs a snapshot. Nothing is sent until the transfer ends.
    Snapshot,
}

#[derive(Debug)]
struct Inflight {
    last: u64,
    bytes: u64,
    sent: Tick,
}

#[derive(Debug)]
pub struct Progress {
    matched: u64,
    next: u64,
    phase: Phase,
    inflights: VecDeque<Inflight>,
    inflight_bytes: u64,
    /// The peer reported that its log ends or diverges before the retained log.
    is_behind_log: bool,
    /// The time of the peer's last message in this term.
    pub last_heard: Tick,
    /// The highest heartbeat round that the peer acknowledged.
    pub round: u64,
    /// Commit index last sent to it.
    pub commit_sent: u64,
}

impl Progress {
    /// Optimistically assumes that the peer has all entries up to `last`.
    pub fn new(last: u64, now: Tick) -> Progress {
        Progress {
            matched: 0,
            next: last + 1,
            phase: Phase::Probe { quiet_until: Tick(0) },
            inflights: VecDeque::new(),
            inflight_bytes: 0,
            is_behind_log: false,
            last_heard: now,
            round: 0,
            commit_sent: 0,
        }
    }

    pub fn matched(&self) -> u64 {
        self.matched
    }

    pub fn next(&self) -> u64 {
        self.next
    }

    pub fn phase(&self) -> Phase {
        self.phase
    }

    pub fn is_idle(&self) -> bool {
        self.inflights.is_empty()
    }

    fn check(&self) {
        assert!(
            self.matched < self.next,
            "match index {} is not below next index {}",
            self.matched,
            self.next
        );
    }

    pub fn may_send(&self, now: Tick, messages_max: usize, bytes_max: usize) -> bool {
        match self.phase {
            Phase::Probe { quiet_until } => now >= quiet_until,
            Phase::Replicate => {
                self.inflights.len() < messages_max.max(1)
                    && (self.inflights.is_empty() || self.inflight_bytes < bytes_max as u64)
            }
            Phase::Snapshot => false,
        }
    }

    /// Records that entries up to `last` were sent.
    pub fn sent(&mut self, last: u64, bytes: u64, now: Tick, probe_ms: u64) {
        match &mut self.phase {
            Phase::Probe { quiet_until } => *quiet_until = now.plus(probe_ms),
            Phase::Replicate => {
                self.inflights.push_back(Inflight { last, bytes, sent: now });
                self.inflight_bytes += bytes;
                self.next = last + 1;
            }
            Phase::Snapshot => {}
        }
        self.check();
    }

    /// Records an acknowledgement up to `index`. Returns whether `matched` advanced.
    pub fn on_ack(&mut self, index: u64, log_start: u64) -> bool {
        let advanced = index > self.matched;
        self.matched = self.matched.max(index);
        while let Some(f) = self.inflights.front().filter(|f| f.last <= index) {
            self.inflight_bytes -= f.bytes;
            self.inflights.pop_front();
        }
        match self.phase {
            Phase::Replicate => self.next = self.next.max(self.matched + 1),
            Phase::Probe { .. } => self.replicate(),
            // An acknowledgement from before the snapshot does not end it.
            Phase::Snapshot if self.matched >= log_start => self.replicate(),
            Phase::Snapshot => self.next = self.next.max(self.matched + 1),
        }
        self.check();
        advanced
    }

    /// Probes at the log's start before resorting to a snapshot, because `next` may be a guess from
    /// before the compaction. Returns false if the peer is known to be further behind or is not
    /// being probed.
    pub fn try_start(&mut self, start: u64) -> bool {
        if self.is_behind_log || !matches!(self.phase, Phase::Probe { .. }) {
            return false;
        }
        self.next = self.next.max(start + 1);
        true
    }

    fn replicate(&mut self) {
        self.is_behind_log = false;
        self.phase = Phase::Replicate;
        self.next = self.matched + 1;
        self.clear();
    }

    /// Handles the rejection of an append after `rejected`, with the hint that the logs may match
    /// at `match_hint`. Returns false if the rejection is stale.
    pub fn on_rejected(&mut self, rejected: u64, match_hint: u64, log_start: u64) -> bool {
        if rejected <= self.matched {
            return false;
        }
        match self.phase {
            Phase::Replicate => self.probe(Tick(0)),
            Phase::Probe { .. } if rejected == self.next - 1 => {
                self.is_behind_log |= match_hint < log_start || rejected <= log_start;
                self.next = (match_hint + 1).min(rejected).max(self.matched + 1);
                self.phase = Phase::Probe { quiet_until: Tick(0) };
            }
            _ => return false,
        }
        self.check();
        true
    }

    /// Returns to probing, starting after `matched`.
    pub fn probe(&mut self, quiet_until: Tick) {
        self.phase = Phase::Probe { quiet_until };
        self.next = self.matched + 1;
        self.clear();
    }

    /// Resumes probing after the peer installed a snapshot at `installed`.
    pub fn probe_after(&mut self, installed: u64) {
        self.probe(Tick(0));
        self.is_behind_log = false;
        self.next = self.next.max(installed + 1);
    }

    pub fn snapshot(&mut self) {
        self.phase = Phase::Snapshot;
        self.clear();
    }

    fn clear(&mut self) {
        self.inflights.clear();
        self.inflight_bytes = 0;
    }

    /// Returns whether the oldest in-flight append is older than `ms`.
    pub fn is_overdue(&self, now: Tick, ms: u64) -> bool {
        self.inflights.front().is_some_and(|f| now.since(f.sent) > ms)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use synod_base::Rng;

    /// etcd-io/raft #149, raft-rs #557: a delayed rejection arrives while the leader is probing
    /// again. It must not move the next index below the match index.
    #[test]
    fn late_rejection_does_not_rewind_below_match_index() {
        let mut peer = Progress::new(2, Tick(0));
        assert!(peer.on_ack(2, 0));
        peer.probe(Tick(0));
        assert!(!peer.on_rejected(2, 0, 0), "it is known to hold that");
        assert_eq!((peer.matched(), peer.next()), (2, 3));
        peer.probe_after(6);
        assert!(peer.on_rejected(6, 0, 0));
        assert_eq!((peer.matched(), peer.next()), (2, 3));
    }

    /// The same invariant, for random events in random order.
    #[test]
    fn next_index_always_exceeds_match_index() {
        for seed in 0..2_000 {
            let mut rng = Rng::new(seed);
            let mut peer = Progress::new(rng.below(8), Tick(0));
            for _ in 0..30 {
                let a = rng.below(12);
                let b = rng.below(12);
                let matched = peer.matched();
                match rng.below(8) {
                    0 => peer.sent(a.max(peer.next()), 1, Tick(0), 1),
                    1 => _ = peer.on_ack(a, b),
                    2 | 3 => _ = peer.on_rejected(a, b, rng.below(4)),
                    4 => peer.probe(Tick(0)),
                    5 => peer.probe_after(a),
                    6 => peer.snapshot(),
                    _ => _ = peer.try_start(a),
                }
                assert!(peer.matched() >= matched && peer.next() > peer.matched(), "seed {seed}");
            }
        }
    }
}
