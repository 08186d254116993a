//! Sessions driven by the real client's [`SessionClock`]: safe until the deadline, then in
//! jeopardy, and abandoned when the grace period ends. A client in jeopardy only tries to renew. If
//! the session is still alive, the client keeps what it holds.
//!
//! **Checked here**, by an independent implementation of the rules: a client abandons its session
//! exactly when the grace period ends, unless the cell reports earlier that it has ended; and a
//! client that recovers from jeopardy keeps its position in the lock queue.
//! [`crate::invariants::locks`] and the lease guarantees check that no client relies on a session
//! for too long.

use crate::clients::lock::Lease;
use crate::invariants::oracle::RuleViolation;
use crate::world::World;
use synod_kv_coordination::{SessionClock, SessionState};

/// Longer than a leader election plus the timeout for a lost response.
const GRACE_US: u64 = 5_000_000;
/// Tolerance for the rounding of times to ms.
const ROUNDING_TOLERANCE_US: u64 = 1_000;

/// A session's clock, with the data needed to verify it.
pub(crate) struct GraceClock {
    clock: SessionClock,
    /// Send time of the latest acknowledged renewal, in µs.
    sent: u64,
    ttl: i64,
}

impl GraceClock {
    fn new(sent: u64, ttl: i64) -> GraceClock {
        let clock = SessionClock::new(sent / 1_000, ttl as u64 * 1_000, GRACE_US / 1_000);
        GraceClock { clock, sent, ttl }
    }

    /// Returns the time until which the client relies on the session, in µs.
    fn until(&self) -> u64 {
        self.clock.deadline_ms() * 1_000
    }

    /// Returns when the session must be abandoned, allowing 1% of the TTL for clock drift.
    fn abandon_at(&self) -> u64 {
        self.sent + self.ttl as u64 * 990_000 + GRACE_US
    }
}

impl Lease {
    /// Returns whether the session is in jeopardy: it may or may not be alive.
    pub(crate) fn in_jeopardy(&self, now: u64) -> bool {
        self.until <= now && self.grace_state.is_some()
    }
}

impl World {
    /// Returns whether this seed uses a grace period. Older regression seeds do not, so they stay
    /// reproducible.
    fn has_grace(&self) -> bool {
        matches!(self.scenario.seed % 8, 4 | 5)
    }

    /// Returns the clock for a session requested at `start`, or `None` if it has no grace period.
    pub(crate) fn grace_clock(
        &self,
        start: u64,
        jump_at_start_us: u64,
        ttl: i64,
    ) -> Option<GraceClock> {
        // A measurement across a clock jump is meaningless.
        (self.has_grace() && jump_at_start_us == self.oracle.total_jump_us)
            .then(|| GraceClock::new(start, ttl))
    }

    /// Advances a client's session clock and checks when it expires.
    pub(crate) fn tick_session(&mut self, number: usize) -> Result<(), RuleViolation> {
        let now = self.now;
        let lease = self.clients[number].lock_client.lease.as_mut();
        let Some((id, grace_state)) = lease.and_then(|l| Some((l.id, l.grace_state.as_mut()?)))
        else {
            return Ok(());
        };
        grace_state.clock.tick(now / 1_000);
        let (over, due) =
            (grace_state.clock.state() == SessionState::Expired, grace_state.abandon_at());
        if over && now + ROUNDING_TOLERANCE_US < due {
            let early_ms = (due - now) / 1_000;
            return Err(("grace", format!("session {id} is given up {early_ms} ms early")));
        }
        if !over && now > due + ROUNDING_TOLERANCE_US {
            let late_ms = (now - due) / 1_000;
            return Err((
                "grace",
                format!("session {id} is not given up {late_ms} ms after its grace"),
            ));
        }
        if over {
            self.drop_lease(number);
        }
        Ok(())
    }

    /// Records a successful renewal that was sent at `start`. Returns the new deadline, or `None`
    /// if the session has no grace period.
    pub(crate) fn on_grace_renewal(
        &mut self,
        number: usize,
        start: u64,
        jump_at_start_us: u64,
    ) -> Option<u64> {
        let now = self.now;
        let same = jump_at_start_us == self.oracle.total_jump_us;
        let lease = self.clients[number].lock_client.lease.as_mut()?;
        if !same {
            lease.grace_state = None;
        }
        let grace_state = lease.grace_state.as_mut()?;
        grace_state.clock.on_renewed(start / 1_000, now / 1_000);
        grace_state.sent = grace_state.sent.max(start);
        Some(grace_state.until())
    }

    /// Checks that a client recovering from jeopardy still holds its lock.
    pub(crate) fn check_lock_survived(&mut self, number: usize) -> Result<(), RuleViolation> {
        self.jeopardy_recoveries += 1;
        let Some(taken) = self.clients[number].lock_client.held_lock() else {
            return Ok(());
        };
        let stored = self.oracle.model.get(&taken.entry.key(), i64::MAX);
        if stored.is_none_or(|kv| kv.create_revision != taken.token) {
            let detail =
                format!("client {number} lives, and its lock of token {} is gone", taken.token);
            return Err(("grace", detail));
        }
        Ok(())
    }
}
