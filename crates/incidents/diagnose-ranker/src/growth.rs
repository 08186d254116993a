//! Detects steady growth, such as a leak or a queue that is never drained.
//!
//! Comparing with the recent baseline misses such growth, because each step is small. This detector
//! uses the minimum of each period, which ignores peaks and a garbage collector's sawtooth.

/// Number of rounds in a period.
pub(crate) const PERIOD_ROUNDS: usize = 30;
/// Number of consecutive periods whose minima must rise.
pub(crate) const PERIODS: usize = 5;
/// Minimum growth ratios: from one period to the next, and over all periods.
const STEP_MIN: f64 = 1.02;
const TOTAL_MIN: f64 = 1.5;

/// The minima of a series' latest periods.
#[derive(Default)]
pub(crate) struct Growth {
    minima: Vec<f64>,
    /// The minimum of the current period so far, and its number of samples.
    current: Option<(f64, usize)>,
}

impl Growth {
    pub fn add(&mut self, value: f64) {
        let (minimum, samples) = self.current.take().unwrap_or((value, 0));
        if samples + 1 < PERIOD_ROUNDS {
            self.current = Some((minimum.min(value), samples + 1));
            return;
        }
        if self.minima.len() == PERIODS {
            self.minima.remove(0);
        }
        self.minima.push(minimum.min(value));
    }

    /// Returns the first and the last minimum if the series grows steadily by more than `resolution`.
    pub fn steady(&self, resolution: f64) -> Option<(f64, f64)> {
        let [first, .., last] = self.minima[..] else { return None };
        let is_steady = self.minima.len() == PERIODS
            && self.minima.windows(2).all(|pair| pair[1] > pair[0] * STEP_MIN)
            && last + resolution >= (first + resolution) * TOTAL_MIN
            && self.current.is_none_or(|(minimum, _)| minimum >= last);
        is_steady.then_some((first, last))
    }
}
