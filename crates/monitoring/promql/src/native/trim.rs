//! The trim operators `</` and `>/`, which remove a histogram's observations above or below a
//! value. A bucket that contains the value is interpolated, as for a quantile. The sum is then
//! estimated from the remaining buckets' midpoints.

use super::{Bucket, Histogram};

/// The remainder of a trimmed bucket: its count and representative value.
struct Remainder {
    count: f64,
    midpoint: f64,
}

const EMPTY: Remainder = Remainder { count: 0.0, midpoint: 0.0 };

impl Histogram {
    /// Removes the observations above `cutoff` if `above` is set, otherwise those below.
    pub(crate) fn trimmed(self, cutoff: f64, above: bool) -> Histogram {
        let before = self.compacted();
        let mut after = before.clone();
        let mut sum = 0.0;
        let mut changed = false;
        let mut apply_remainder = |count: &mut f64, left: Remainder| {
            changed |= left.count != *count;
            *count = left.count;
            sum += left.count * left.midpoint;
        };
        let bucket = |lower, upper, count| Bucket {
            lower,
            upper,
            lower_inclusive: true,
            upper_inclusive: true,
            count,
        };
        for (index, count) in &mut after.negative {
            let lower = -before.upper_bound(*index);
            let upper = -before.upper_bound(index.saturating_sub(1));
            apply_remainder(count, before.remainder(&bucket(lower, upper, *count), cutoff, above));
        }
        if before.zero_count != 0.0 {
            let zero_threshold = before.zero_threshold;
            let zero =
                before.tighten_bounds(bucket(-zero_threshold, zero_threshold, before.zero_count));
            apply_remainder(&mut after.zero_count, before.remainder(&zero, cutoff, above));
        }
        for (index, count) in &mut after.positive {
            let lower = before.upper_bound(index.saturating_sub(1));
            let upper = before.upper_bound(*index);
            apply_remainder(count, before.remainder(&bucket(lower, upper, *count), cutoff, above));
        }
        if !changed {
            return before;
        }
        let counts = after.positive.iter().chain(&after.negative).map(|(_, count)| *count);
        after.count = counts.sum::<f64>() + after.zero_count;
        after.sum = sum;
        after.compacted()
    }

    fn remainder(&self, bucket: &Bucket, cutoff: f64, above: bool) -> Remainder {
        let Bucket { lower, upper, count, .. } = *bucket;
        let is_linear = self.is_linear(bucket);
        if if above { upper <= cutoff } else { lower >= cutoff } {
            return Remainder { count, midpoint: midpoint(lower, upper, is_linear) };
        }
        if !(lower < cutoff && cutoff < upper) {
            return EMPTY;
        }
        if lower.is_infinite() || upper.is_infinite() {
            return trim_unbounded(bucket, cutoff, above);
        }
        let count_below = count * self.fraction_below(bucket, cutoff);
        if above {
            Remainder { count: count_below, midpoint: midpoint(lower, cutoff, is_linear) }
        } else {
            Remainder { count: count - count_below, midpoint: midpoint(cutoff, upper, is_linear) }
        }
    }
}

/// Trims an unbounded bucket. Its observations count as infinitely far away, except that a bucket
/// with a positive upper bound starts at zero, as for quantiles.
fn trim_unbounded(bucket: &Bucket, cutoff: f64, above: bool) -> Remainder {
    let Bucket { lower, upper, count, .. } = *bucket;
    let from_zero = lower.is_infinite() && upper.is_finite() && upper > 0.0;
    match above {
        true if from_zero && cutoff > 0.0 => {
            Remainder { count: count * cutoff / upper, midpoint: cutoff / 2.0 }
        }
        true if upper <= 0.0 => Remainder { count, midpoint: cutoff },
        false if from_zero && cutoff >= 0.0 => {
            Remainder { count: count * (1.0 - cutoff / upper), midpoint: (cutoff + upper) / 2.0 }
        }
        false if lower.is_finite() => Remainder { count, midpoint: cutoff },
        _ => EMPTY,
    }
}

fn midpoint(lower: f64, upper: f64, is_linear: bool) -> f64 {
    match (lower.is_finite(), upper.is_finite()) {
        (true, true) if is_linear => (lower + upper) / 2.0,
        (true, true) => (lower * upper).sqrt().copysign(upper),
        (false, true) if upper > 0.0 => upper / 2.0,
        (false, true) => upper,
        (true, false) => lower,
        (false, false) => 0.0,
    }
}
