//! Exponential backoff with jitter, so that clients that lost the cluster together do not reconnect
//! in lockstep.

use std::time::Duration;

/// Initial mean delay.
const INITIAL_DELAY: Duration = Duration::from_millis(100);
/// Maximum mean delay.
const MAX_DELAY: Duration = Duration::from_secs(1);

/// Returns a random duration between 0.5 and 1.5 times `mean`.
pub(crate) fn jittered(mean: Duration) -> Duration {
    let random = getrandom::u32().unwrap_or(u32::MAX / 2);
    mean.mul_f64(0.5 + f64::from(random) / f64::from(u32::MAX))
}

/// Returns the mean delay after `failures` consecutive failures. The delay doubles after each pass
/// over all `endpoints`, as long as one pass fits into `round`.
pub(crate) fn mean_delay(failures: u32, endpoints: usize, round: Duration) -> Duration {
    let endpoints = u32::try_from(endpoints).unwrap_or(u32::MAX).max(1);
    let max_delay = (round / endpoints).clamp(INITIAL_DELAY, MAX_DELAY);
    INITIAL_DELAY.saturating_mul(2_u32.saturating_pow(failures / endpoints)).min(max_delay)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn backoff_doubles_each_round_up_to_limit() {
        let ms =
            |failures, round| mean_delay(failures, 3, Duration::from_millis(round)).as_millis();
        assert_eq!([1, 2, 3, 6, u32::MAX].map(|n| ms(n, 60_000)), [100, 100, 200, 400, 1_000]);
        assert_eq!(ms(50, 900), 300, "a short session tries all endpoints in time");
        assert_eq!(ms(50, 0), 100);
    }

    #[test]
    fn backoff_is_jittered_around_its_mean() {
        let pauses: BTreeSet<Duration> = (0..100).map(|_| jittered(INITIAL_DELAY)).collect();
        assert!(pauses.len() > 50);
        assert!(pauses.iter().all(|pause| (50..=150).contains(&pause.as_millis())));
    }
}
