//! Rate-limits attempts to join with a bad token.

use std::collections::BTreeMap;
use std::net::IpAddr;

/// Maximum attempts with a bad token from one address, in one window.
const FAILURES_MAX: u32 = 10;
const WINDOW_MS: u64 = 60_000;
/// Maximum addresses that are counted separately. The others share one count.
const ADDRESSES_MAX: usize = 4_096;

/// The failed attempts of the current window.
#[derive(Default)]
pub(super) struct Attempts {
    started_ms: u64,
    failures: BTreeMap<Option<IpAddr>, u32>,
}

impl Attempts {
    fn slot(&mut self, from: IpAddr, now_ms: u64) -> Option<IpAddr> {
        if now_ms.abs_diff(self.started_ms) >= WINDOW_MS {
            *self = Attempts { started_ms: now_ms, failures: BTreeMap::new() };
        }
        let has_own_slot =
            self.failures.len() < ADDRESSES_MAX || self.failures.contains_key(&Some(from));
        has_own_slot.then_some(from)
    }

    /// Returns whether an address has used up its attempts.
    pub fn is_rate_limited(&mut self, from: IpAddr, now_ms: u64) -> bool {
        let slot = self.slot(from, now_ms);
        self.failures.get(&slot).is_some_and(|count| *count >= FAILURES_MAX)
    }

    /// Counts an attempt with a bad token.
    pub fn record_failure(&mut self, from: IpAddr, now_ms: u64) {
        let slot = self.slot(from, now_ms);
        *self.failures.entry(slot).or_default() += 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rate_limit_is_per_address_and_resets_with_the_window() {
        let mut attempts = Attempts::default();
        let address = |n: u32| IpAddr::from(n.to_be_bytes());
        for _ in 0..FAILURES_MAX {
            assert!(!attempts.is_rate_limited(address(0), 1));
            attempts.record_failure(address(0), 1);
        }
        assert!(
            attempts.is_rate_limited(address(0), 2) && !attempts.is_rate_limited(address(1), 2)
        );
        (1..10_000).for_each(|n| attempts.record_failure(address(n), 3));
        assert_eq!(attempts.failures.len(), ADDRESSES_MAX + 1);
        assert!(!attempts.is_rate_limited(address(0), WINDOW_MS));
    }
}
