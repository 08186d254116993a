//! Decides when the core's clock ticks next, and which periodic work is due.
//!
//! Wakeups are most of an idle member's CPU time, so a member that exchanges only heartbeats ticks
//! once per heartbeat, and a follower does so when the heartbeat wakes it. Any other input, a missing
//! heartbeat or a late tick restores the full rate, which elections and the detection of CPU
//! starvation need. A member without peers has no heartbeats, and ticks only for its own timers.

use std::time::Duration;
use synod_base::Tick;
use synod_consensus::Limits;
use synod_kv_replica::{CellOutput, PeerMessage};

pub(crate) const TICK: Duration = Duration::from_millis(5);
/// The interval at which the full status is published.
pub(crate) const STATUS_INTERVAL: Duration = Duration::from_millis(50);
const LINK_REFRESH_INTERVAL: Duration = Duration::from_millis(500);
/// The longest interval between a leader's ticks, and so the most that its timers are delayed.
const IDLE_TICK_MAX: Duration = Duration::from_millis(20);
/// How long the full rate lasts after an input.
const BUSY_MS: u64 = 100;
/// The same for a member without peers, whose requests wait for no reply.
const LONE_BUSY_MS: u64 = 10;
/// How long the full rate lasts after a late tick.
const LATE_MS: u64 = 1_000;
/// Without peers, it lasts this many times the delay. Starvation is then still measured at the full
/// rate, but an occasional delay is cheap.
const LONE_LATE_FACTOR: u64 = 10;

pub(crate) struct TickSchedule {
    idle_interval: Duration,
    lone_interval: Duration,
    /// Whether this is the only member, and has no work that advances with each tick.
    is_alone: bool,
    full_rate_until: Tick,
    /// Whether the leader has sent a heartbeat since the last tick.
    has_heartbeat: bool,
    next_status: Tick,
    next_link_refresh: Tick,
}

impl TickSchedule {
    pub fn new(&Limits { heartbeat_ms, election_ms, .. }: &Limits) -> TickSchedule {
        TickSchedule {
            // The clock of leases does not count a gap of `election_ms` or more in full.
            lone_interval: Duration::from_millis(election_ms / 3).clamp(TICK, STATUS_INTERVAL),
            is_alone: false,
            idle_interval: Duration::from_millis(heartbeat_ms).clamp(TICK, IDLE_TICK_MAX),
            full_rate_until: Tick(0),
            has_heartbeat: false,
            next_status: Tick(0),
            next_link_refresh: Tick(0),
        }
    }

    /// Records an input other than a heartbeat. Returns whether the member was idle until now.
    pub fn on_activity(&mut self, now: Tick) -> bool {
        let was_idle = now >= self.full_rate_until;
        let busy_ms = if self.is_alone { LONE_BUSY_MS } else { BUSY_MS };
        self.full_rate_until = self.full_rate_until.max(now.plus(busy_ms));
        was_idle
    }

    pub fn set_alone(&mut self, is_alone: bool) {
        self.is_alone = is_alone;
    }

    pub fn on_late_tick(&mut self, now: Tick, late: Duration) {
        let lone_ms = (late.as_millis() as u64).saturating_mul(LONE_LATE_FACTOR).min(LATE_MS);
        let until = now.plus(if self.is_alone { lone_ms } else { LATE_MS });
        self.full_rate_until = self.full_rate_until.max(until);
    }

    /// Records a heartbeat that this member sent as the leader, or received as a follower.
    pub fn on_heartbeat(&mut self) {
        self.has_heartbeat = true;
    }

    /// Called after each tick. Returns the time until the next one, if that is not [`TICK`].
    pub fn idle_interval(&mut self, now: Tick, is_leader: bool) -> Option<Duration> {
        let is_idle = std::mem::take(&mut self.has_heartbeat) && now >= self.full_rate_until;
        if self.is_alone && is_leader {
            return (now >= self.full_rate_until).then_some(self.lone_interval);
        }
        // A follower's timer should fire only if the next heartbeat is late.
        let slack = if is_leader { Duration::ZERO } else { TICK };
        is_idle.then_some(self.idle_interval + slack)
    }

    pub fn is_status_due(&mut self, now: Tick) -> bool {
        take_due(&mut self.next_status, STATUS_INTERVAL, now)
    }

    pub fn is_link_refresh_due(&mut self, now: Tick) -> bool {
        take_due(&mut self.next_link_refresh, LINK_REFRESH_INTERVAL, now)
    }
}

pub(crate) fn is_heartbeat(message: &PeerMessage) -> bool {
    matches!(message, PeerMessage::Consensus(message) if message.is_heartbeat())
}

pub(crate) fn sends_heartbeat(output: &CellOutput) -> bool {
    matches!(output, CellOutput::Send { message, .. } if is_heartbeat(message))
}

fn take_due(next: &mut Tick, interval: Duration, now: Tick) -> bool {
    let is_due = now >= *next;
    if is_due {
        *next = now.plus(interval.as_millis() as u64);
    }
    is_due
}

#[cfg(test)]
mod tests {
    use super::*;

    fn schedule(heartbeat_ms: u64) -> TickSchedule {
        let election_ms = 3 * heartbeat_ms;
        TickSchedule::new(&Limits { heartbeat_ms, election_ms, ..Limits::default() })
    }

    #[test]
    fn lone_leader_slows_down_without_heartbeats() {
        for (heartbeat_ms, interval) in [(10, Duration::from_millis(10)), (100, STATUS_INTERVAL)] {
            let mut schedule = schedule(heartbeat_ms);
            schedule.set_alone(true);
            assert_eq!(schedule.idle_interval(Tick(0), false), None, "it must elect itself");
            schedule.on_activity(Tick(0));
            assert_eq!(schedule.idle_interval(Tick(LONE_BUSY_MS - 1), true), None);
            assert_eq!(schedule.idle_interval(Tick(LONE_BUSY_MS), true), Some(interval));
            schedule.on_late_tick(Tick(20), TICK);
            assert_eq!(schedule.idle_interval(Tick(69), true), None);
            assert_eq!(schedule.idle_interval(Tick(70), true), Some(interval));
            schedule.on_late_tick(Tick(100), Duration::from_secs(5));
            assert_eq!(schedule.idle_interval(Tick(99 + LATE_MS), true), None);
            schedule.set_alone(false);
            assert_eq!(schedule.idle_interval(Tick(100 + LATE_MS), true), None);
        }
    }

    fn interval_after_heartbeat(schedule: &mut TickSchedule, now: u64) -> Option<Duration> {
        schedule.on_heartbeat();
        schedule.idle_interval(Tick(now), true)
    }

    #[test]
    fn ticks_slow_down_only_while_heartbeats_arrive() {
        let mut schedule = schedule(10);
        assert_eq!(interval_after_heartbeat(&mut schedule, 5), Some(Duration::from_millis(10)));
        assert_eq!(schedule.idle_interval(Tick(15), true), None);
        schedule.on_heartbeat();
        assert_eq!(schedule.idle_interval(Tick(20), false), Some(Duration::from_millis(15)));
        assert_eq!(interval_after_heartbeat(&mut self::schedule(1_000), 5), Some(IDLE_TICK_MAX));
    }

    #[test]
    fn activity_and_late_ticks_restore_the_full_rate() {
        let mut schedule = schedule(20);
        assert!(schedule.on_activity(Tick(0)));
        assert_eq!(interval_after_heartbeat(&mut schedule, BUSY_MS - 1), None);
        assert!(interval_after_heartbeat(&mut schedule, BUSY_MS).is_some());

        schedule.on_late_tick(Tick(200), TICK);
        assert!(!schedule.on_activity(Tick(210)));
        assert_eq!(interval_after_heartbeat(&mut schedule, 199 + LATE_MS), None);
        assert!(interval_after_heartbeat(&mut schedule, 200 + LATE_MS).is_some());
    }
}
