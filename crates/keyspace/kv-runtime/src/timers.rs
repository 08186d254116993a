//! Timers that share wakeups, which are most of an idle node's CPU time.

use crate::ticks::TICK;
use std::sync::LazyLock;
use std::time::{Duration, SystemTime};
use tokio::time::{Instant, Interval, MissedTickBehavior};

/// Sleeps until the next multiple of `period`, counted from one instant for the whole process. All
/// polling loops that are due then run in one wakeup. That instant is a full minute of the system
/// clock, to which the job agent's loops keep as well.
pub async fn sleep_aligned(period: Duration) {
    tokio::time::sleep_until(next_aligned(period)).await;
}

/// Returns a ticker whose first tick is due at once, and whose others share the wakeups of
/// [`sleep_aligned`].
pub fn aligned_interval(period: Duration) -> Interval {
    tokio::time::interval_at(next_aligned(period) - period, period)
}

fn next_aligned(period: Duration) -> Instant {
    static ORIGIN: LazyLock<Instant> = LazyLock::new(|| {
        let now = Instant::now();
        let clock = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
        now.checked_sub(Duration::new(clock.as_secs() % 60, clock.subsec_nanos())).unwrap_or(now)
    });
    let origin = *ORIGIN;
    origin + next_multiple(origin.elapsed(), period)
}

fn next_multiple(elapsed: Duration, period: Duration) -> Duration {
    let into_period = elapsed.as_nanos() % period.as_nanos().max(1);
    elapsed + period - Duration::from_nanos(into_period as u64)
}

/// The core's timer. It fires every [`TICK`], unless a tick is postponed.
pub(crate) struct TickTimer {
    ticker: Interval,
    postponed_until: Option<Instant>,
}

impl TickTimer {
    pub fn new() -> TickTimer {
        let mut ticker = tokio::time::interval(TICK);
        ticker.set_missed_tick_behavior(MissedTickBehavior::Skip);
        TickTimer { ticker, postponed_until: None }
    }

    /// Waits for the next tick, and returns when it was due. Cancel-safe.
    pub async fn tick(&mut self) -> Instant {
        let due = self.ticker.tick().await;
        self.postponed_until = None;
        due
    }

    /// Schedules the next tick one [`TICK`] from now.
    pub fn restart(&mut self) {
        self.ticker.reset();
        self.postponed_until = None;
    }

    /// Schedules the next tick `interval` from now.
    pub fn postpone(&mut self, interval: Duration) {
        self.ticker.reset_at(*self.postponed_until.insert(Instant::now() + interval));
    }

    /// Takes a postponed tick without waiting for it, and returns when it was due.
    pub fn take_postponed(&mut self) -> Option<Instant> {
        let due = self.postponed_until?;
        self.restart();
        Some(due)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn loops_with_different_phases_wake_together() {
        let ms = Duration::from_millis;
        for (elapsed, period) in [(300, 100), (399, 100), (201, 200)] {
            assert_eq!(next_multiple(ms(elapsed), ms(period)), ms(400));
        }
    }

    #[tokio::test]
    async fn postponed_tick_is_taken_only_once() {
        let mut timer = TickTimer::new();
        assert_eq!(timer.take_postponed(), None);
        timer.postpone(Duration::from_secs(3_600));
        let due = timer.take_postponed().unwrap();
        assert_eq!(timer.take_postponed(), None);
        assert!(timer.tick().await < due);
    }
}
