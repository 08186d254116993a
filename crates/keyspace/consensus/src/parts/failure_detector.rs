//! Leader failure detection and the election timeout.

use crate::contract::Limits;
use synod_base::{NodeId, Rng, Tick};

/// Early retries of an election after the leader's connection dropped.
const EAGER_RETRIES: u8 = 3;

/// The half-life of a recorded leader silence, in milliseconds.
const SILENCE_HALF_LIFE_MS: u64 = 30_000;
/// The maximum adaptive timeout, in election timeouts. Jitter adds up to the same again.
const TIMEOUT_FACTOR_MAX: u64 = 4;

/// One node's view of the leader.
#[derive(Debug)]
pub struct LeaderDetector {
    pub leader: Option<NodeId>,
    /// When the leader was last heard; `None` if never in this ballot.
    pub last_heard: Option<Tick>,
    /// Whether the connection to the leader has dropped since then.
    pub dropped: bool,
    /// The leader whose connection dropped. Campaigns do not wait for its vote.
    pub gone: Option<NodeId>,
    /// The number of early election retries left after a disconnect.
    pub eager: u8,
    /// The election deadline.
    pub deadline: Tick,
    started: Tick,
    /// The longest recent leader silence (duration in ms, time recorded). Overloaded machines pause
    /// occasionally, and an election does not help them.
    silence: (u64, Tick),
}

impl LeaderDetector {
    pub fn new(now: Tick) -> LeaderDetector {
        LeaderDetector {
            leader: None,
            last_heard: None,
            dropped: false,
            gone: None,
            eager: 0,
            deadline: now,
            started: now,
            silence: (0, now),
        }
    }

    /// Records a leader silence that ended or caused a timeout.
    pub fn note_silence(&mut self, ms: u64, now: Tick) {
        if ms >= self.decayed_silence(now) {
            self.silence = (ms, now);
        }
    }

    fn decayed_silence(&self, now: Tick) -> u64 {
        let (ms, recorded) = self.silence;
        ms.checked_shr((now.since(recorded) / SILENCE_HALF_LIFE_MS) as u32).unwrap_or(0)
    }

    /// Resets the deadline to twice the recent silence, clamped, plus jitter (adaptive failure
    /// detection; Chen, Toueg and Aguilera, DSN'00).
    pub fn reset_deadline(&mut self, now: Tick, limits: &Limits, rng: &mut Rng) {
        let minimum = limits.election_ms;
        let ms = (2 * self.decayed_silence(now)).clamp(minimum, TIMEOUT_FACTOR_MAX * minimum);
        self.deadline = now.plus(ms + rng.below(ms));
    }

    /// Returns whether voting for another node would disrupt a live leader or violate its lease.
    pub fn is_leader_alive(&self, now: Tick, limits: &Limits) -> bool {
        if limits.lease_reads {
            return self.is_lease_bound(now, limits);
        }
        let recent = |since: Tick| now.since(since) < limits.election_ms;
        self.leader.is_some() && !self.dropped && self.last_heard.is_some_and(recent)
    }

    /// Returns whether a lease granted by this node may still be valid. If so, the node neither
    /// votes nor campaigns (Raft thesis, 6.4.1), even if the connection dropped.
    pub fn is_lease_bound(&self, now: Tick, limits: &Limits) -> bool {
        limits.lease_reads && now < self.lease_expiry(limits)
    }

    fn lease_expiry(&self, limits: &Limits) -> Tick {
        // This node may have granted a lease just before it restarted.
        self.last_heard.unwrap_or(self.started).plus(limits.election_ms)
    }

    /// Returns the time since the leader's last message, in milliseconds.
    pub fn silent_ms(&self, now: Tick) -> u64 {
        self.last_heard.map_or(u64::MAX, |t| now.since(t))
    }

    /// Sets the leader and returns whether it changed.
    pub fn set(&mut self, leader: Option<NodeId>, now: Tick) -> bool {
        if self.leader == leader {
            return false;
        }
        self.leader = leader;
        self.last_heard = leader.map(|_| now).or(self.last_heard);
        self.dropped = false;
        if leader.is_some() {
            (self.eager, self.gone) = (0, None);
        }
        true
    }

    /// Records a message from the leader.
    pub fn on_message(&mut self, now: Tick) {
        if let Some(before) = self.last_heard {
            self.note_silence(now.since(before), now);
        }
        self.last_heard = Some(now);
        (self.dropped, self.gone) = (false, None);
    }

    /// Handles a dropped connection. If `peer` is the leader, shortens the election timeout.
    pub fn on_disconnect(&mut self, peer: NodeId, now: Tick, limits: &Limits, rng: &mut Rng) {
        if self.leader != Some(peer) || self.dropped {
            return;
        }
        self.dropped = true;
        self.gone = Some(peer);
        self.eager = EAGER_RETRIES;
        let from = if limits.lease_reads { now.max(self.lease_expiry(limits)) } else { now };
        let early_deadline = from.plus(rng.below(limits.heartbeat_ms.max(1)));
        self.deadline = self.deadline.min(early_deadline);
    }

    /// Sets the deadline after a lost campaign. Retries early after a split vote, or while peers
    /// have yet to notice the leader's disconnection.
    pub fn on_campaign_lost(&mut self, pre: bool, now: Tick, limits: &Limits, rng: &mut Rng) {
        if self.eager > 0 && (self.dropped || !pre) {
            self.eager -= 1;
            let hb = limits.heartbeat_ms.max(1);
            self.deadline = now.plus(hb / 2 + rng.below(2 * hb));
        } else {
            self.reset_deadline(now, limits, rng);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_silence_temporarily_extends_election_timeout() {
        let limits = Limits::default();
        let mut rng = Rng::new(1);
        let mut wait = |watch: &mut LeaderDetector, now: u64| {
            watch.reset_deadline(Tick(now), &limits, &mut rng);
            watch.deadline.0 - now
        };
        let e = limits.election_ms;
        let mut watch = LeaderDetector::new(Tick(0));
        watch.set(Some(NodeId(1)), Tick(0));
        for now in (0..1_000).step_by(20) {
            watch.on_message(Tick(now));
            assert!((e..2 * e).contains(&wait(&mut watch, now)));
        }
        watch.on_message(Tick(980 + e));
        assert!((2 * e..4 * e).contains(&wait(&mut watch, 980 + e)));
        watch.note_silence(100 * e, Tick(1_200));
        assert!(
            (TIMEOUT_FACTOR_MAX * e..2 * TIMEOUT_FACTOR_MAX * e).contains(&wait(&mut watch, 1_200))
        );
        let later_ms = 1_200 + 10 * SILENCE_HALF_LIFE_MS;
        assert!((e..2 * e).contains(&wait(&mut watch, later_ms)));
    }
}
