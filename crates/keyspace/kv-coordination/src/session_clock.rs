//! The client's view of whether its session, and the locks it holds, are still valid.
//!
//! The client measures the TTL from when it *sent* an acknowledged renewal, and the server from the
//! later commit, so the client's deadline comes first. From that deadline until the grace period
//! ends, the session is in jeopardy. The servers may be electing a leader, which preserves each
//! session's remaining time, so the session may still be alive (Burrows, OSDI'06, section 2.8).

use synod_base::is_planted;

/// The maximum tolerated difference between two clocks' rates, in percent.
pub const DRIFT_MAX_PERCENT: u64 = 1;

/// The time reserved for retrying a renewal, unless the TTL is too short. It outlasts a reconnect
/// or a leader election.
const RETRY_RESERVE_MS: u64 = 4_000;

/// The client's view of a session's liveness.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SessionState {
    /// The session is alive and its locks are held.
    Safe,
    /// The session may have expired. Do not rely on it.
    Jeopardy,
    /// The session has ended.
    Expired,
}

/// The client's side of one session. Times are milliseconds of one monotonic clock.
#[derive(Clone, Debug)]
pub struct SessionClock {
    ttl_ms: u64,
    grace_ms: u64,
    /// The maximum interval between renewals.
    heartbeat_ms: u64,
    /// The send time of the latest acknowledged renewal.
    renewed_ms: u64,
    state: SessionState,
}

impl SessionClock {
    /// Creates the clock of a session whose open request was sent at `sent_ms`.
    pub fn new(sent_ms: u64, ttl_ms: u64, grace_ms: u64) -> SessionClock {
        let heartbeat_ms = u64::MAX;
        let state = SessionState::Safe;
        SessionClock { ttl_ms, grace_ms, heartbeat_ms, renewed_ms: sent_ms, state }
    }

    /// Limits the interval between renewals, for a failure detector that uses them as heartbeats.
    pub fn with_heartbeat(self, heartbeat_ms: u64) -> SessionClock {
        SessionClock { heartbeat_ms: heartbeat_ms.max(1), ..self }
    }

    /// Returns the last reported state.
    pub fn state(&self) -> SessionState {
        self.state
    }

    pub fn ttl_ms(&self) -> u64 {
        self.ttl_ms
    }

    /// Returns the time until which the session is safe without another renewal.
    pub fn deadline_ms(&self) -> u64 {
        let margin = self.ttl_ms * DRIFT_MAX_PERCENT / 100;
        self.renewed_ms.saturating_add(self.ttl_ms - margin)
    }

    /// Returns the end of the grace period.
    pub fn grace_ends_ms(&self) -> u64 {
        self.deadline_ms().saturating_add(self.grace_ms)
    }

    /// Returns the time reserved for retries: a third of the TTL, or more for a short TTL. Renewing
    /// late keeps idle sessions cheap.
    fn reserve_ms(&self) -> u64 {
        RETRY_RESERVE_MS.clamp(self.ttl_ms / 3, 2 * self.ttl_ms / 3)
    }

    /// Returns when to send the next renewal after a successful one.
    pub fn renew_at_ms(&self) -> u64 {
        self.renewed_ms + (self.ttl_ms - self.reserve_ms()).min(self.heartbeat_ms)
    }

    /// Moves [`SessionClock::renew_at_ms`] back to a multiple of the interval between renewals. The
    /// multiples are those of another clock, which is `offset_ms` ahead of this one.
    pub fn aligned_renewal_ms(&self, offset_ms: u64) -> u64 {
        let due_ms = self.renew_at_ms();
        let interval_ms = (due_ms - self.renewed_ms).max(1);
        due_ms - (due_ms + offset_ms) % interval_ms
    }

    /// Returns the timeout of one renewal attempt, chosen so that several fit before the deadline.
    pub fn attempt_timeout_ms(&self) -> u64 {
        (self.reserve_ms() / 4).max(250)
    }

    /// Returns the next time at which [`SessionClock::tick`] may change the state.
    pub fn next_tick_ms(&self) -> Option<u64> {
        match self.state {
            SessionState::Safe => Some(self.deadline_ms()),
            SessionState::Jeopardy => Some(self.grace_ends_ms()),
            SessionState::Expired => None,
        }
    }

    /// Records a renewal sent at `sent_ms` and acknowledged at `now_ms`. Returns the new state if
    /// it changed.
    pub fn on_renewed(&mut self, sent_ms: u64, now_ms: u64) -> Option<SessionState> {
        if self.state == SessionState::Expired {
            return None;
        }
        let from_response = is_planted("session: a renewal is timed from its response");
        self.renewed_ms = self.renewed_ms.max(if from_response { now_ms } else { sent_ms });
        // A response that took longer than the TTL proves nothing about the present.
        if now_ms < self.deadline_ms() {
            self.transition(SessionState::Safe)
        } else {
            self.tick(now_ms)
        }
    }

    /// Records that the server does not know the session. Returns the new state if it changed.
    pub fn on_not_found(&mut self) -> Option<SessionState> {
        self.transition(SessionState::Expired)
    }

    /// Advances the time. Returns the new state if it changed.
    pub fn tick(&mut self, now_ms: u64) -> Option<SessionState> {
        if self.state == SessionState::Expired || now_ms < self.deadline_ms() {
            return None;
        }
        let is_expired = now_ms >= self.grace_ends_ms() || is_planted("session: no grace is given");
        self.transition(if is_expired { SessionState::Expired } else { SessionState::Jeopardy })
    }

    fn transition(&mut self, to: SessionState) -> Option<SessionState> {
        (std::mem::replace(&mut self.state, to) != to).then_some(to)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn aligned_sessions_renew_together_and_never_later() {
        for opened_ms in [10_000, 10_001, 11_999] {
            let mut clock = SessionClock::new(0, 6_000, 0);
            let first = clock.aligned_renewal_ms(opened_ms);
            assert_eq!(opened_ms + first, 12_000);

            clock.on_renewed(first + 3, first + 120);
            assert_eq!(opened_ms + clock.aligned_renewal_ms(opened_ms), 14_000);
        }
    }
}
