//! The phi accrual failure detector (Hayashibara, Défago, Yared and Katayama, SRDS'04), which
//! derives a suspicion level from past heartbeat intervals.
//!
//! It models recent intervals as normally distributed. If P is the probability that the next
//! heartbeat arrives later than now, phi = -log10 P. Under that model, a threshold of 8 gives one
//! false positive in 10^8. Real intervals deviate from the model, which the options compensate for.

use std::collections::VecDeque;

/// The failure detector's options.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct PhiOptions {
    /// The number of intervals in the sliding window.
    pub window: usize,
    /// The phi at which the sender becomes suspected.
    pub threshold: f64,
    /// The minimum standard deviation in milliseconds. Clocks and schedulers have more jitter than
    /// a quiet period suggests.
    pub min_deviation_ms: f64,
    /// The extra silence to tolerate in milliseconds, for garbage collection pauses or network
    /// delays.
    pub acceptable_pause_ms: f64,
    /// The assumed interval before any is observed, in milliseconds.
    pub first_interval_ms: f64,
}

impl Default for PhiOptions {
    fn default() -> PhiOptions {
        PhiOptions {
            window: 100,
            threshold: 8.0,
            min_deviation_ms: 50.0,
            acceptable_pause_ms: 200.0,
            first_interval_ms: 1_000.0,
        }
    }
}

/// Phi when a heartbeat is due, including the acceptable pause: -log10(0.5), rounded up.
const PHI_WHEN_DUE: f64 = 0.302;
/// The minimum number of intervals for a reliable estimate.
const MIN_SAMPLES: usize = 10;
/// After this many consecutive suspicious gaps, the sender's rate has changed and its history is
/// discarded.
const RESET_AFTER_SUSPICIONS: u32 = 3;

/// A failure detector for one sender. Times are milliseconds of one monotonic clock.
#[derive(Clone, Debug)]
pub struct PhiDetector {
    options: PhiOptions,
    intervals: VecDeque<u64>,
    sum: u64,
    sum_of_squares: u128,
    last_ms: Option<u64>,
    /// The number of consecutive suspicious gaps.
    suspicions: u32,
}

impl PhiDetector {
    /// Creates a detector that has seen no heartbeats.
    pub fn new(options: PhiOptions) -> PhiDetector {
        let intervals = VecDeque::new();
        PhiDetector { options, intervals, sum: 0, sum_of_squares: 0, last_ms: None, suspicions: 0 }
    }

    /// Records a heartbeat. A gap that made the sender suspected is not added to the window.
    pub fn record_heartbeat(&mut self, now_ms: u64) {
        self.suspicions = if self.is_suspect(now_ms) { self.suspicions + 1 } else { 0 };
        if self.suspicions == RESET_AFTER_SUSPICIONS {
            self.intervals.clear();
            (self.sum, self.sum_of_squares, self.suspicions) = (0, 0, 0);
        }
        let is_valid_sample = self.suspicions == 0;
        if let Some(last) = self.last_ms.replace(now_ms).filter(|_| is_valid_sample) {
            let interval = now_ms.saturating_sub(last);
            self.intervals.push_back(interval);
            self.sum += interval;
            self.sum_of_squares += u128::from(interval).pow(2);
        }
        while self.intervals.len() > self.options.window.max(1) {
            let Some(old) = self.intervals.pop_front() else { break };
            self.sum -= old;
            self.sum_of_squares -= u128::from(old).pow(2);
        }
    }

    /// Excludes a stall of the listener, which lasted `stall_ms` until now, from the sender's
    /// silence.
    pub fn exclude_stall(&mut self, stall_ms: u64, now_ms: u64) {
        if let Some(last) = &mut self.last_ms {
            *last = last.saturating_add(stall_ms).min(now_ms.max(*last));
        }
    }

    /// Returns the mean heartbeat interval in milliseconds.
    pub fn mean_interval_ms(&self) -> u64 {
        self.distribution().0.round() as u64
    }

    /// Returns the mean and standard deviation of the intervals, in milliseconds. With too few
    /// samples, pads them with `first_interval_ms` and uses a deviation of at least a quarter of
    /// the mean.
    fn distribution(&self) -> (f64, f64) {
        let min_deviation = self.options.min_deviation_ms.max(1e-3);
        let seen = self.intervals.len();
        let padding = MIN_SAMPLES.min(self.options.window).saturating_sub(seen) as f64;
        let count = seen as f64 + padding;
        let first = self.options.first_interval_ms;
        let mean = (self.sum as f64 + padding * first) / count.max(1.0);
        let squares = self.sum_of_squares as f64 + padding * first * first;
        let deviation = (squares / count.max(1.0) - mean * mean).max(0.0).sqrt().max(min_deviation);
        (mean, if padding > 0.0 { deviation.max(mean / 4.0) } else { deviation })
    }

    /// Returns the suspicion level, or 0 before the first heartbeat.
    pub fn phi(&self, now_ms: u64) -> f64 {
        self.lateness(now_ms).map_or(0.0, minus_log10_of_tail)
    }

    /// Returns how overdue the next heartbeat is, in standard deviations.
    fn lateness(&self, now_ms: u64) -> Option<f64> {
        let (mean, deviation) = self.distribution();
        let silence = now_ms.saturating_sub(self.last_ms?) as f64;
        Some((silence - mean - self.options.acceptable_pause_ms) / deviation)
    }

    /// Returns whether the sender is suspected to have failed.
    pub fn is_suspect(&self, now_ms: u64) -> bool {
        let threshold = self.options.threshold;
        // Skip the integration in the common case that the sender is not late.
        let below_threshold = |y: f64| y <= 0.0 && threshold > PHI_WHEN_DUE;
        !self.lateness(now_ms).is_none_or(below_threshold) && self.phi(now_ms) >= threshold
    }

    /// Returns when the sender becomes suspected if no heartbeat arrives.
    pub fn suspect_at_ms(&self) -> Option<u64> {
        let last = self.last_ms?;
        // Phi increases with time, so binary search for the threshold.
        let mut low = last;
        let mut high = last.saturating_add(1);
        while !self.is_suspect(high) && high < last.saturating_add(1 << 40) {
            high = last.saturating_add((high - last) * 2);
        }
        while low + 1 < high {
            let middle = low + (high - low) / 2;
            if self.is_suspect(middle) { high = middle } else { low = middle }
        }
        Some(high)
    }
}

/// -log10 of the probability that a normal variable is more than `y` deviations
/// above its mean.
fn minus_log10_of_tail(y: f64) -> f64 {
    if y < 5.0 {
        return -tail(y).log10();
    }
    // The probability soon underflows, so use the asymptotic expansion.
    let correction = 1.0 - 1.0 / (y * y) + 3.0 / y.powi(4) - 15.0 / y.powi(6);
    let density = y * y / 2.0 + (2.0 * std::f64::consts::PI).ln() / 2.0;
    (density + y.ln() - correction.ln()) / std::f64::consts::LN_10
}

/// Returns the normal tail probability for `y` below 5, by Simpson's rule.
fn tail(y: f64) -> f64 {
    if y <= -8.0 {
        return 1.0;
    }
    let density = |x: f64| (-x * x / 2.0).exp() / (2.0 * std::f64::consts::PI).sqrt();
    const STEPS: u32 = 200;
    let width = (10.0 - y) / f64::from(STEPS);
    let weight = |i: u32| match i {
        0 | STEPS => 1.0,
        i if i % 2 == 1 => 4.0,
        _ => 2.0,
    };
    let sum: f64 = (0..=STEPS).map(|i| weight(i) * density(y + f64::from(i) * width)).sum();
    (sum * width / 3.0).min(1.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn regular(interval_ms: u64, count: u64, options: PhiOptions) -> PhiDetector {
        let mut phi = PhiDetector::new(options);
        (0..count).for_each(|i| phi.record_heartbeat(i * interval_ms));
        phi
    }

    #[test]
    fn normal_distribution_tail_matches_known_values() {
        for (y, p) in [(-3.0, 0.998_650), (0.0, 0.5), (1.0, 0.158_655), (3.0, 1.349_898e-3)] {
            assert!((tail(y) / p - 1.0).abs() < 1e-4, "{y}: {}", tail(y));
        }
        // Known values on both sides of the switch between approximations.
        for (y, p) in [(4.0, 3.167_124e-5_f64), (5.0, 2.866_516e-7), (6.0, 9.865_876e-10)] {
            let log = minus_log10_of_tail(y);
            assert!((log + p.log10()).abs() < 2e-3, "{y}: {log}");
        }
        let discontinuity = minus_log10_of_tail(5.0) - minus_log10_of_tail(4.999_999);
        assert!(discontinuity.abs() < 1e-3, "{discontinuity}");
    }

    #[test]
    fn phi_grows_with_silence_and_adapts_to_interval() {
        let options = PhiOptions::default();
        assert_eq!(PhiDetector::new(options).phi(1_000_000), 0.0, "no report has arrived yet");
        for every in [100, 1_000] {
            let phi = regular(every, 50, options);
            let last = 49 * every;
            let mut before = -1.0;
            for silence in (0..20 * every).step_by(10) {
                let now = phi.phi(last + silence);
                assert!(now >= before, "{every} {silence}: {now} after {before}");
                before = now;
            }
            let delay_ms = phi.suspect_at_ms().expect("the detector has a deadline") - last;
            // The interval, plus the acceptable pause, plus 5.6 standard deviations.
            let expected = every + 200 + 281;
            assert!(delay_ms.abs_diff(expected) <= 2, "{every}: {delay_ms}, not {expected}");
            assert!(!phi.is_suspect(last + delay_ms - 1) && phi.is_suspect(last + delay_ms));
        }
    }

    #[test]
    fn irregular_sender_gets_more_time() {
        let options = PhiOptions::default();
        let mut phi = PhiDetector::new(options);
        let mut now = 0;
        for i in 0..100 {
            now += if i % 2 == 0 { 20 } else { 380 };
            phi.record_heartbeat(now);
        }
        let delay_ms = phi.suspect_at_ms().expect("the detector has a deadline") - now;
        let steady =
            regular(200, 100, options).suspect_at_ms().expect("the detector has a deadline")
                - 99 * 200;
        assert!(delay_ms > steady + 500, "{delay_ms} {steady}");
    }

    /// Models manual renewals about every twenty seconds.
    #[test]
    fn few_samples_do_not_imply_steady_interval() {
        let options = PhiOptions { first_interval_ms: 30_000.0, ..PhiOptions::default() };
        let mut phi = PhiDetector::new(options);
        let mut now = 0;
        for interval in [20_000, 23_000, 18_000, 24_000, 19_000, 25_000, 22_000] {
            now += interval;
            assert!(!phi.is_suspect(now), "after {interval}");
            phi.record_heartbeat(now);
        }
        assert!(phi.is_suspect(now + 70_000));
    }

    #[test]
    fn suspicious_silence_does_not_desensitize_detector() {
        let mut phi = regular(100, 100, PhiOptions::default());
        let before = phi.suspect_at_ms().expect("the detector has a deadline") - 9_900;
        phi.record_heartbeat(60_000);
        phi.record_heartbeat(60_100);
        let after = phi.suspect_at_ms().expect("the detector has a deadline") - 60_100;
        assert!(after.abs_diff(before) <= 1, "{before} {after}");
    }

    #[test]
    fn detector_learns_new_interval() {
        let mut phi = regular(100, 100, PhiOptions::default());
        (1..=20).for_each(|i| phi.record_heartbeat(9_900 + i * 5_000));
        assert!(!phi.is_suspect(9_900 + 21 * 5_000));
    }

    #[test]
    fn only_the_latest_intervals_count() {
        let mut phi = regular(1_000, 100, PhiOptions { window: 10, ..PhiOptions::default() });
        let started = 99_000;
        (1..=10).for_each(|i| phi.record_heartbeat(started + i * 100));
        let delay_ms =
            phi.suspect_at_ms().expect("the detector has a deadline") - (started + 1_000);
        assert!(delay_ms.abs_diff(100 + 200 + 281) <= 2, "{delay_ms}");
    }
}
