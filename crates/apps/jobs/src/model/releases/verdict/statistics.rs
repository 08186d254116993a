//! A sequential test, and the estimates that it needs. No slice may be empty.

/// The shares of its capital that each bettor stakes. Small stakes win on rare errors.
const STAKES: [f64; 5] = [0.03, 0.1, 0.3, 0.6, 0.9];
/// Keeps a capital finite.
const LOG_CAPITAL_MAX: f64 = 100.0;

pub(super) fn mean(values: &[f64]) -> f64 {
    values.iter().sum::<f64>() / values.len() as f64
}

/// Returns the value below which a share of the values lie. The share is less than 1.
pub(super) fn quantile(mut values: Vec<f64>, share: f64) -> f64 {
    let index = (values.len() as f64 * share) as usize;
    *values.select_nth_unstable_by(index, f64::total_cmp).1
}

/// Returns a lower bound on the median, at two standard deviations.
pub(super) fn lowest_median(values: Vec<f64>) -> f64 {
    let share = 0.5 - 1.0 / (values.len() as f64).sqrt();
    quantile(values, share.max(0.0))
}

/// Returns an upper bound on the median of at least two values, at one standard deviation.
pub(super) fn highest_median(values: Vec<f64>) -> f64 {
    let share = 0.5 + 0.5 / (values.len() as f64).sqrt();
    quantile(values, share)
}

/// Returns Wilson's upper bound on a share, at two standard deviations.
pub(super) fn upper_bound(share: f64, count: f64) -> f64 {
    let deviation = (share * (1.0 - share) / count + 1.0 / count / count).sqrt();
    (share + 2.0 / count + 2.0 * deviation) / (1.0 + 4.0 / count)
}

/// Returns the mean capital of bettors who start with 1, and bet that each score exceeds `limit`.
///
/// If no score's expectation, given the earlier ones, exceeds the limit, the capital is a non-negative
/// supermartingale. By Ville's inequality, the chance that it *ever* reaches `n` is at most `1 / n`, so
/// callers may look after every score.
pub(super) fn capital(scores: &[f64], limit: f64) -> f64 {
    let capitals = STAKES.map(|stake| {
        let gains = scores.iter().map(|score| (1.0 + stake * (score / limit - 1.0)).ln());
        gains.sum::<f64>().min(LOG_CAPITAL_MAX).exp()
    });
    mean(&capitals)
}

#[cfg(test)]
mod tests {
    use super::*;
    use synod_base::Rng;

    #[test]
    fn looking_after_every_score_keeps_the_error_rate() {
        let is_ever_rejected = |seed: &u64| {
            let mut rng = Rng::new(*seed);
            let scores = Vec::from_iter((0..60).map(|_| if rng.one_in(5) { 1.0 } else { 0.0 }));
            (1..=scores.len()).any(|seen| capital(&scores[..seen], 0.2) >= 10.0)
        };

        let rejected = (0..400).filter(is_ever_rejected).count();

        assert!((1..=40).contains(&rejected), "{rejected} of 400");
    }
}
