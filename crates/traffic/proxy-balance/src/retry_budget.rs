//! The retry budget.

use synod_base::Tick;

/// Allowed retries, as a percentage of the in-flight requests or of those in the last [`WINDOW_S`],
/// whichever is larger.
const PERCENT: u64 = 20;
/// Retries that are always allowed per window.
const MIN_RETRIES: u64 = 3;
/// A killed instance fails all its requests at once: half of those in flight, if there were two
/// instances. Recent requests therefore count toward the budget too.
const WINDOW_S: usize = 10;

/// Limits retries so that they cannot multiply the load during an outage.
#[derive(Clone, Debug, Default)]
pub struct RetryBudget {
    /// A ring buffer of request and retry counts per second.
    seconds: [(u64, u64); WINDOW_S],
    /// The latest second in the buffer.
    last: u64,
}

impl RetryBudget {
    fn current_bucket(&mut self, now: Tick) -> &mut (u64, u64) {
        let second = now.0 / 1_000;
        // Clear the buckets of the seconds that have passed, each at most once.
        let from = (self.last + 1).max(second.saturating_sub(WINDOW_S as u64 - 1));
        for passed in from..=second {
            self.seconds[passed as usize % WINDOW_S] = (0, 0);
        }
        self.last = self.last.max(second);
        &mut self.seconds[self.last as usize % WINDOW_S]
    }

    pub fn record_request(&mut self, now: Tick) {
        self.current_bucket(now).0 += 1;
    }

    /// Takes one retry from the budget, given the number of in-flight requests. Returns whether the
    /// retry is allowed.
    pub fn try_retry(&mut self, now: Tick, in_flight: u32) -> bool {
        self.current_bucket(now);
        let (requests, retries) =
            self.seconds.iter().fold((0, 0), |sum, s| (sum.0 + s.0, sum.1 + s.1));
        let allowed = retries < allowed_retries(requests.max(u64::from(in_flight)));
        if allowed {
            self.current_bucket(now).1 += 1;
        }
        allowed
    }
}

fn allowed_retries(requests: u64) -> u64 {
    (requests * PERCENT / 100).max(MIN_RETRIES)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retry_budget_is_20_percent_and_at_least_three() {
        assert_eq!((allowed_retries(100), allowed_retries(8)), (20, 3));
        let mut budget = RetryBudget::default();
        let granted = (0..50).filter(|_| budget.try_retry(Tick(0), 100)).count();
        assert_eq!(granted, 20);
        assert!(!budget.try_retry(Tick(9_999), 100) && budget.try_retry(Tick(10_000), 100));
    }

    #[test]
    fn recent_requests_fund_a_burst_of_retries() {
        let mut budget = RetryBudget::default();
        (0..1_000).for_each(|n| budget.record_request(Tick(50_000 + n)));
        let granted = |budget: &mut RetryBudget, now| {
            (0..500).filter(|_| budget.try_retry(Tick(now), 64)).count()
        };
        assert_eq!(granted(&mut budget.clone(), 51_000), 200);
        assert_eq!(granted(&mut budget, 70_000), 12, "it is forgotten");
    }
}
