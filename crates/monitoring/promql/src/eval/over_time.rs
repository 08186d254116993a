//! Range functions over float samples.

use super::Sample;

/// A compensated sum (Kahan summation, Neumaier's variant).
#[derive(Clone, Copy, Default)]
pub(super) struct KahanSum {
    sum: f64,
    compensation: f64,
}

impl KahanSum {
    pub(super) fn add(&mut self, value: f64) {
        let next = self.sum + value;
        if next.is_infinite() {
            self.compensation = 0.0;
        } else if self.sum.abs() >= value.abs() {
            self.compensation += (self.sum - next) + value;
        } else {
            self.compensation += (value - next) + self.sum;
        }
        self.sum = next;
    }

    pub(super) fn get(self) -> f64 {
        self.sum + self.compensation
    }

    pub(super) fn total(values: impl IntoIterator<Item = f64>) -> f64 {
        let mut sum = KahanSum::default();
        values.into_iter().for_each(|v| sum.add(v));
        sum.get()
    }
}

fn values(window: &[Sample]) -> impl Iterator<Item = f64> {
    window.iter().map(|s| s.value)
}

/// Returns the mean, computed incrementally if the sum would overflow.
pub(super) fn mean(values: &[f64]) -> f64 {
    let sum = KahanSum::total(values.iter().copied());
    if sum.is_finite() || values.iter().any(|v| !v.is_finite()) {
        return sum / values.len() as f64;
    }
    let mut mean = 0.0;
    for (i, v) in values.iter().enumerate() {
        mean += v / (i + 1) as f64 - mean / (i + 1) as f64;
    }
    mean
}

/// Returns the population variance (Welford's algorithm).
pub(super) fn variance(values: impl IntoIterator<Item = f64>) -> f64 {
    let mut n = 0.0;
    let mut mean = KahanSum::default();
    let mut squares = KahanSum::default();
    for v in values {
        n += 1.0;
        let delta = v - mean.get();
        mean.add(delta / n);
        squares.add(delta * (v - mean.get()));
    }
    squares.get() / n
}

/// Returns the `q`-quantile, interpolating between the nearest ranks.
pub(super) fn quantile(q: f64, mut values: Vec<f64>) -> f64 {
    if values.is_empty() || q.is_nan() {
        return f64::NAN;
    }
    if q < 0.0 {
        return f64::NEG_INFINITY;
    }
    if q > 1.0 {
        return f64::INFINITY;
    }
    // NaN counts as smaller than all numbers.
    values.sort_by(|a, b| match (a.is_nan(), b.is_nan()) {
        (true, true) => std::cmp::Ordering::Equal,
        (true, false) => std::cmp::Ordering::Less,
        (false, true) => std::cmp::Ordering::Greater,
        _ => a.total_cmp(b),
    });
    let rank = q * (values.len() - 1) as f64;
    let lower = rank.floor();
    let upper = (lower as usize + 1).min(values.len() - 1);
    let weight = rank - lower;
    if weight == 0.0 {
        // Skip interpolation, which would turn infinities into NaN.
        return values[lower as usize];
    }
    values[lower as usize] * (1.0 - weight) + values[upper] * weight
}

/// Computes `rate`, `increase` or `delta`: the change within the window, extrapolated to each
/// boundary that the series appears to reach.
pub(super) fn extrapolated_rate(
    window: &[Sample],
    end: i64,
    range: i64,
    counter: bool,
    per_second: bool,
) -> Option<f64> {
    let first = window.first()?;
    let last = window.last()?;
    if window.len() < 2 {
        return None;
    }
    let mut result = last.value - first.value;
    if counter {
        for pair in window.windows(2) {
            if pair[1].value < pair[0].value {
                result += pair[0].value;
            }
        }
    }
    // Do not extrapolate a counter below zero.
    let zero = (counter && result > 0.0 && first.value >= 0.0).then(|| first.value / result);
    let span =
        SampleSpan { first: first.timestamp_ms, last: last.timestamp_ms, count: window.len() };
    Some(result * span.extrapolation(end, range, zero, per_second))
}

/// The time span and count of a window's samples.
pub(super) struct SampleSpan {
    pub(super) first: i64,
    pub(super) last: i64,
    pub(super) count: usize,
}

impl SampleSpan {
    /// Returns the factor that extrapolates the first-to-last difference to the whole window.
    /// `zero` is how long before the first sample the counter was zero, as a fraction of the
    /// sampled span.
    pub(super) fn extrapolation(
        &self,
        end: i64,
        range: i64,
        zero: Option<f64>,
        per_second: bool,
    ) -> f64 {
        let seconds = |ms: i64| ms as f64 / 1_000.0;
        let sampled = seconds(self.last - self.first);
        let spacing = sampled / (self.count - 1) as f64;
        let mut to_start = seconds(self.first - (end - range));
        let mut to_end = seconds(end - self.last);
        let threshold = spacing * 1.1;
        if to_start >= threshold {
            to_start = spacing / 2.0;
        }
        if let Some(zero) = zero {
            to_start = to_start.min(sampled * zero);
        }
        if to_end >= threshold {
            to_end = spacing / 2.0;
        }
        let factor = (sampled + to_start + to_end) / sampled;
        if per_second { factor / seconds(range) } else { factor }
    }
}

/// Computes `irate` or `idelta` from the last two samples.
pub(super) fn instant_rate(window: &[Sample], rate: bool) -> Option<f64> {
    let [.., before, last] = window else { return None };
    let elapsed_ms = last.timestamp_ms - before.timestamp_ms;
    if elapsed_ms == 0 {
        return None;
    }
    let value =
        if rate && last.value < before.value { last.value } else { last.value - before.value };
    Some(if rate { value / (elapsed_ms as f64 / 1_000.0) } else { value })
}

/// Returns the least-squares slope per second and the value at `origin`.
pub(super) fn linear_regression(window: &[Sample], origin: i64) -> Option<(f64, f64)> {
    if window.len() < 2 {
        return None;
    }
    let first = window[0].value;
    if values(window).all(|v| v == first) {
        return first.is_finite().then_some((0.0, first)).or(Some((f64::NAN, f64::NAN)));
    }
    let n = window.len() as f64;
    // Use a single pass, because windows overlap and each sample is in many.
    let mut sums = [(); 4].map(|()| KahanSum::default());
    for sample in window {
        let x = (sample.timestamp_ms - origin) as f64 / 1_000.0;
        let y = sample.value;
        sums.iter_mut().zip([x, y, x * y, x * x]).for_each(|(sum, term)| sum.add(term));
    }
    let [sum_x, sum_y, sum_xy, sum_xx] = sums.map(|sum| sum.get());
    let covariance = sum_xy - sum_x * sum_y / n;
    let spread = sum_xx - sum_x * sum_x / n;
    let slope = covariance / spread;
    Some((slope, sum_y / n - slope * sum_x / n))
}

/// Returns the area under a series, in value-seconds. Strategy 0 uses the left sample of each pair,
/// 1 the right, and any other the trapezoid. NaN counts as 0.
pub(super) fn integral(window: &[Sample], strategy: Option<f64>) -> f64 {
    let value = |s: &Sample| if s.value.is_nan() { 0.0 } else { s.value };
    let mut sum = KahanSum::default();
    for pair in window.windows(2) {
        let a = value(&pair[0]);
        let b = value(&pair[1]);
        let seconds = (pair[1].timestamp_ms - pair[0].timestamp_ms) as f64 / 1_000.0;
        match strategy {
            Some(0.0) => sum.add(a * seconds),
            Some(1.0) => sum.add(b * seconds),
            // Add the halves separately, so that a small one is not lost to rounding.
            _ => {
                sum.add(a / 2.0 * seconds);
                sum.add(b / 2.0 * seconds);
            }
        }
    }
    sum.get()
}

/// Applies Holt's linear method. Both factors are between 0 and 1.
pub(super) fn holt_smoothing(window: &[Sample], factor: f64, trend_factor: f64) -> Option<f64> {
    let [first, second, ..] = window else { return None };
    let mut before = 0.0;
    let mut level = first.value;
    let mut trend = second.value - first.value;
    for (i, sample) in window.iter().enumerate().skip(1) {
        let scaled = factor * sample.value;
        if i > 1 {
            trend = trend_factor * (level - before) + (1.0 - trend_factor) * trend;
        }
        (before, level) = (level, scaled + (1.0 - factor) * (level + trend));
    }
    Some(level)
}

/// Evaluates a range function that has no other parameters.
pub(super) fn simple_over_time(name: &str, window: &[Sample]) -> Option<f64> {
    let all_values = || values(window).collect::<Vec<f64>>();
    let last = window.last()?;
    let count_pairs = |differs: fn(f64, f64) -> bool| {
        window.windows(2).filter(|p| differs(p[0].value, p[1].value)).count() as f64
    };
    // Any number replaces NaN.
    let best = |better: fn(f64, f64) -> bool| {
        let mut best = window[0];
        for s in window {
            if better(s.value, best.value) || best.value.is_nan() {
                best = *s;
            }
        }
        best
    };
    let time = |s: Sample| s.timestamp_ms as f64 / 1_000.0;
    Some(match name {
        "avg_over_time" => mean(&all_values()),
        "sum_over_time" => KahanSum::total(values(window)),
        "count_over_time" => window.len() as f64,
        "min_over_time" => best(|a, b| a < b).value,
        "max_over_time" => best(|a, b| a > b).value,
        "ts_of_min_over_time" => time(best(|a, b| a <= b)),
        "ts_of_max_over_time" => time(best(|a, b| a >= b)),
        "ts_of_first_over_time" => time(window[0]),
        "ts_of_last_over_time" => time(*last),
        "stddev_over_time" => variance(values(window)).sqrt(),
        "stdvar_over_time" => variance(values(window)),
        "last_over_time" => last.value,
        "first_over_time" => window[0].value,
        "present_over_time" => 1.0,
        "changes" => count_pairs(|a, b| a != b && !(a.is_nan() && b.is_nan())),
        "resets" => count_pairs(|a, b| b < a),
        "mad_over_time" if values(window).any(f64::is_nan) => f64::NAN,
        "mad_over_time" => {
            let median = quantile(0.5, all_values());
            quantile(0.5, values(window).map(|v| (v - median).abs()).collect())
        }
        _ => return None,
    })
}
