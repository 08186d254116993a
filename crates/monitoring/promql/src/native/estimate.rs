//! Estimates quantiles, fractions and variance from a histogram. Observations are assumed to be
//! log-uniform within an exponential bucket and uniform within other buckets.

use super::{Bucket, Histogram};

impl Histogram {
    /// Tightens a bucket's bounds. The zero bucket starts at zero if there are only positive
    /// buckets, and ends there if there are only negative ones. A custom bucket without a lower
    /// bound starts at zero if its upper bound is positive.
    pub(super) fn tighten_bounds(&self, mut bucket: Bucket) -> Bucket {
        if self.is_custom() {
            if bucket.lower == f64::NEG_INFINITY && bucket.upper > 0.0 {
                bucket.lower = 0.0;
            }
        } else if bucket.lower < 0.0 && bucket.upper > 0.0 {
            match (self.negative.is_empty(), self.positive.is_empty()) {
                (true, false) => bucket.lower = 0.0,
                (false, true) => bucket.upper = 0.0,
                _ => {}
            }
        }
        bucket
    }

    pub(super) fn is_linear(&self, bucket: &Bucket) -> bool {
        self.is_custom() || bucket.lower <= 0.0 && bucket.upper >= 0.0
    }

    /// Returns whether some observations were NaN, and so are in no bucket.
    pub(crate) fn has_nan(&self) -> bool {
        let bucket_total = || self.buckets().map(|bucket| bucket.count).sum::<f64>();
        self.sum.is_nan() && !self.is_custom() && bucket_total() < self.count
    }

    pub(crate) fn quantile(&self, q: f64) -> f64 {
        if q < 0.0 {
            return f64::NEG_INFINITY;
        }
        if q > 1.0 {
            return f64::INFINITY;
        }
        if self.count == 0.0 || q.is_nan() {
            return f64::NAN;
        }
        // NaN observations are in no bucket, so with them we must count from below.
        let upwards = self.sum.is_nan() || q < 0.5;
        let mut rank = if upwards { q * self.count } else { (1.0 - q) * self.count };
        let mut count = 0.0;
        let mut last = None;
        let mut reaches_rank = |bucket: Bucket| {
            count += bucket.count;
            last = Some(bucket);
            count >= rank
        };
        let _ = if upwards {
            self.buckets().any(&mut reaches_rank)
        } else {
            self.buckets().rev().any(&mut reaches_rank)
        };
        let Some(bucket) = last.map(|bucket| self.tighten_bounds(bucket)) else { return f64::NAN };
        if self.is_custom() && bucket.lower == f64::NEG_INFINITY {
            return bucket.upper;
        }
        if self.is_custom() && bucket.upper == f64::INFINITY {
            return bucket.lower;
        }
        let count = count.min(self.count);
        if count < rank {
            return if self.sum.is_nan() { f64::NAN } else { bucket.upper };
        }
        rank = if upwards { rank - (count - bucket.count) } else { count - rank };
        self.interpolate(&bucket, rank / bucket.count)
    }

    /// Returns the value below which `share` of a bucket's observations lie.
    fn interpolate(&self, bucket: &Bucket, share: f64) -> f64 {
        if self.is_linear(bucket) {
            return bucket.lower + (bucket.upper - bucket.lower) * share;
        }
        let lower = bucket.lower.abs().log2();
        let upper = bucket.upper.abs().log2();
        if bucket.lower > 0.0 {
            (lower + (upper - lower) * share).exp2()
        } else {
            -(upper + (lower - upper) * (1.0 - share)).exp2()
        }
    }

    /// Returns the fraction of a bucket's observations below `value`, which is in the bucket.
    pub(super) fn fraction_below(&self, bucket: &Bucket, value: f64) -> f64 {
        if self.is_linear(bucket) {
            if bucket.lower == f64::NEG_INFINITY {
                return 1.0;
            }
            return (value - bucket.lower) / (bucket.upper - bucket.lower);
        }
        let lower = bucket.lower.abs().log2();
        let upper = bucket.upper.abs().log2();
        let value_log = value.abs().log2();
        if value > 0.0 {
            (value_log - lower) / (upper - lower)
        } else {
            1.0 - (value_log - upper) / (lower - upper)
        }
    }

    /// Estimates the number of observations below `value`.
    fn rank(&self, value: f64) -> f64 {
        let mut rank = 0f64;
        for bucket in self.buckets().map(|bucket| self.tighten_bounds(bucket)) {
            if bucket.lower >= value {
                return rank.min(self.count);
            }
            if bucket.upper > value {
                let part = bucket.count * self.fraction_below(&bucket, value);
                return (rank + part).min(self.count);
            }
            rank += bucket.count;
        }
        if self.has_nan() { rank } else { self.count }
    }

    pub(crate) fn fraction(&self, lower: f64, upper: f64) -> f64 {
        if self.count == 0.0 || lower.is_nan() || upper.is_nan() {
            return f64::NAN;
        }
        if lower >= upper {
            return 0.0;
        }
        (self.rank(upper) - self.rank(lower)) / self.count
    }

    /// Estimates the variance, placing each observation at its bucket's midpoint.
    pub(crate) fn variance(&self) -> f64 {
        let mean = self.sum / self.count;
        let squared_deviation = |bucket: Bucket| {
            let middle = if self.is_custom() {
                (bucket.lower + bucket.upper) / 2.0
            } else if self.is_linear(&bucket) {
                0.0
            } else {
                (bucket.lower * bucket.upper).sqrt().copysign(bucket.upper)
            };
            bucket.count * (middle - mean) * (middle - mean)
        };
        self.buckets().map(squared_deviation).sum::<f64>() / self.count
    }
}
