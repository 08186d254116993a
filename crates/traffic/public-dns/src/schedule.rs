//! Decides when a provider is called. Times are in seconds of a steady clock.

/// The time between two checks of an unchanged zone, and the longest backoff.
const CHECK_S: u64 = 60;
/// The longest backoff after a change. One host that keeps failing must not delay the others' failover.
const CHANGED_S: u64 = 5;

/// The attempts at one zone.
#[derive(Default)]
pub struct Schedule {
    ended_at: u64,
    failures: u32,
}

impl Schedule {
    pub fn record(&mut self, has_failed: bool, now: u64) {
        self.ended_at = now;
        self.failures = if has_failed { self.failures.saturating_add(1) } else { 0 };
    }

    /// `has_changed` says that something else is wanted than in the last attempt.
    pub fn is_due(&self, has_changed: bool, now: u64) -> bool {
        let delay = match (self.failures, has_changed) {
            (0, true) => 0,
            (0, false) => CHECK_S,
            (failures, true) => 2u64.saturating_pow(failures).min(CHANGED_S),
            (failures, false) => 2u64.saturating_pow(failures).min(CHECK_S),
        };
        now >= self.ended_at + delay
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failures_back_off_until_a_success() {
        let mut schedule = Schedule::default();
        for (has_failed, expected) in
            [(true, [2, 2]), (true, [4, 4]), (true, [8, 5]), (false, [60, 0])]
        {
            schedule.record(has_failed, 0);
            let delay = |has_changed| (0..99).find(|now| schedule.is_due(has_changed, *now));
            assert_eq!([false, true].map(delay), expected.map(Some));
        }
    }
}
