//! Pauses between attempts to reach the cluster. They are random, so that clients that lost it together
//! do not come back in step.

use std::time::Duration;

/// The mean of the first pauses.
const FIRST: Duration = Duration::from_millis(100);
/// The largest mean.
const LONGEST: Duration = Duration::from_secs(1);

/// A random time between half of `mean` and one and a half times `mean`.
pub(crate) fn jittered(mean: Duration) -> Duration {
    let random = getrandom::u32().unwrap_or(u32::MAX / 2);
    mean.mul_f64(0.5 + f64::from(random) / f64::from(u32::MAX))
}

/// The mean pause after `failures` failed attempts in a row. It doubles each time that all `endpoints`
/// have been tried, as long as trying all of them once fits into `round`.
pub(crate) fn mean_pause(failures: u32, endpoints: usize, round: Duration) -> Duration {
    let endpoints = u32::try_from(endpoints).unwrap_or(u32::MAX).max(1);
    let longest = (round / endpoints).clamp(FIRST, LONGEST);
    FIRST.saturating_mul(2_u32.saturating_pow(failures / endpoints)).min(longest)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn pauses_double_after_each_round_up_to_a_limit() {
        let ms =
            |failures, round| mean_pause(failures, 3, Duration::from_millis(round)).as_millis();
        assert_eq!([1, 2, 3, 6, u32::MAX].map(|n| ms(n, 60_000)), [100, 100, 200, 400, 1_000]);
        assert_eq!(ms(50, 900), 300, "a short session tries all endpoints in time");
        assert_eq!(ms(50, 0), 100);
    }

    #[test]
    fn pauses_are_spread_around_their_mean() {
        let pauses: BTreeSet<Duration> = (0..100).map(|_| jittered(FIRST)).collect();
        assert!(pauses.len() > 50);
        assert!(pauses.iter().all(|pause| (50..=150).contains(&pause.as_millis())));
    }
}
