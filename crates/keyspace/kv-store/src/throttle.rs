//! Throttles commits while flushing and compaction are behind.
//!
//! **Why**: blocking a commit until they catch up would stall the thread that responds to peers for
//! seconds, and the node would appear dead. Gradual throttling gives the workers time without any
//! long stall.

use std::time::Duration;

/// The number of level 0 runs up to which commits are not throttled. Every read checks each run.
const UNTHROTTLED_RUNS_MAX: usize = 12;
/// Maximum sealed memtables before commits block on a flush.
pub(crate) const SEALED_MAX: usize = 3;
/// The base write rate, which each throttling step halves.
const BASE_BYTES_PER_S: u64 = 128 << 20;
/// The maximum number of throttling steps.
const STEPS_MAX: u32 = 7;
/// The maximum delay per commit, well below the election timeout.
const DELAY_MAX: Duration = Duration::from_millis(40);
/// The maximum accumulated delay.
const PENDING_DELAY_MAX: Duration = Duration::from_secs(1);

/// The commit throttle.
#[derive(Debug, Default)]
pub(crate) struct WriteThrottle {
    /// The delay that earlier commits have accrued but not yet waited for.
    pending_delay: Duration,
}

/// Returns the number of throttling steps.
fn throttle_steps(runs: usize, sealed: usize) -> u32 {
    let by_sealed = match sealed {
        0 | 1 => 0,
        2 => 2,
        _ => 5,
    };
    by_sealed.max(runs.saturating_sub(UNTHROTTLED_RUNS_MAX).min(STEPS_MAX as usize) as u32)
}

/// Returns whether deferrable work should pause. This triggers shortly before throttling, so that
/// the workers can catch up with commits, but no earlier, so that removals continue under sustained
/// load.
pub(crate) fn is_behind(runs: usize, sealed: usize) -> bool {
    sealed > 0 || runs > UNTHROTTLED_RUNS_MAX - 2
}

impl WriteThrottle {
    /// Returns the delay for a commit of `bytes` bytes.
    pub(crate) fn delay(&mut self, bytes: u64, runs: usize, sealed: usize) -> Duration {
        let steps = throttle_steps(runs, sealed);
        if steps == 0 {
            self.pending_delay = Duration::ZERO;
            return Duration::ZERO;
        }
        let rate = BASE_BYTES_PER_S >> steps;
        self.pending_delay += Duration::from_nanos(bytes.saturating_mul(1_000_000_000) / rate);
        self.pending_delay = self.pending_delay.min(PENDING_DELAY_MAX);
        // Shorter delays are not worth a sleep.
        if self.pending_delay < Duration::from_millis(1) {
            return Duration::ZERO;
        }
        let wait = self.pending_delay.min(DELAY_MAX);
        self.pending_delay -= wait;
        wait
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commit_throttling_increases_gradually() {
        let second = |runs, sealed| {
            let mut pace = WriteThrottle::default();
            let mut waited = Duration::ZERO;
            for _ in 0..64 {
                waited += pace.delay(64 << 10, runs, sealed);
            }
            waited.as_millis()
        };
        // Each call writes 4 MiB.
        assert_eq!(second(UNTHROTTLED_RUNS_MAX, 1), 0);
        assert_eq!(second(UNTHROTTLED_RUNS_MAX + 1, 0), 62);
        assert_eq!(second(UNTHROTTLED_RUNS_MAX + 4, 0), 500);
        assert_eq!(second(UNTHROTTLED_RUNS_MAX, SEALED_MAX), 1_000);
        // The delay per commit is capped, however far the workers lag.
        assert_eq!(second(1_000, 0), 64 * DELAY_MAX.as_millis());
    }

    #[test]
    fn throttling_debt_resets_when_workers_catch_up() {
        let mut pace = WriteThrottle::default();
        assert_eq!(pace.delay(64 << 20, UNTHROTTLED_RUNS_MAX + 3, 0), DELAY_MAX);
        assert_eq!(pace.delay(1, UNTHROTTLED_RUNS_MAX + 3, 0), DELAY_MAX);
        assert_eq!(pace.delay(1, UNTHROTTLED_RUNS_MAX, 0), Duration::ZERO);
        assert_eq!(pace.delay(1, UNTHROTTLED_RUNS_MAX + 3, 0), Duration::ZERO);
    }

    #[test]
    fn removals_pause_before_commits_are_throttled() {
        assert!(
            is_behind(UNTHROTTLED_RUNS_MAX - 1, 0)
                && throttle_steps(UNTHROTTLED_RUNS_MAX - 1, 0) == 0
        );
        assert!(is_behind(0, 1) && throttle_steps(0, 1) == 0);
        assert!(!is_behind(UNTHROTTLED_RUNS_MAX - 2, 0));
    }
}
