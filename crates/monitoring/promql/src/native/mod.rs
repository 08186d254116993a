//! Native histograms, with exponential or custom bucket bounds.
//!
//! Buckets are stored as (index, count) pairs. Spans of consecutive indices are used only for
//! encoding (see [`Histogram::spans`]).

mod arithmetic;
mod estimate;
mod sum;
mod text;
mod trim;

pub(crate) use arithmetic::CombineNotes;
pub use arithmetic::IncompatibleLayout;
pub(crate) use sum::HistogramSum;
pub use text::read as read_histogram;

use std::fmt;
use std::sync::Arc;

/// The schema number for custom buckets.
pub const CUSTOM_SCHEMA: i32 = -53;
/// The exponential schemas, whose bounds grow by a factor of 2^(2^-schema).
pub const SCHEMAS: std::ops::RangeInclusive<i32> = -4..=8;
/// Maximum number of buckets in an externally supplied histogram.
pub const BUCKETS_MAX: usize = 10_000;

/// Indicates whether a counter reset occurred since the previous histogram.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum ResetHint {
    /// No information.
    #[default]
    Unknown,
    /// A reset occurred.
    Reset,
    /// No reset occurred.
    NoReset,
    /// The histogram is a gauge.
    Gauge,
}

/// A native histogram.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct Histogram {
    /// The counter reset hint.
    pub hint: ResetHint,
    /// The resolution: bucket `i` ends at 2^(i × 2^-schema). [`CUSTOM_SCHEMA`] selects custom buckets.
    pub schema: i32,
    /// The largest absolute value that falls in the zero bucket.
    pub zero_threshold: f64,
    /// Observations in the zero bucket.
    pub zero_count: f64,
    /// Total number of observations.
    pub count: f64,
    /// Sum of all observations.
    pub sum: f64,
    /// Positive or custom buckets, as (index, count) in ascending order.
    pub positive: Vec<(i32, f64)>,
    /// Negative buckets in the same form, ordered away from zero.
    pub negative: Vec<(i32, f64)>,
    /// Ascending upper bounds of custom buckets. An implicit `+Inf` bucket follows.
    pub bounds: Vec<f64>,
}

#[derive(Clone, Debug, PartialEq)]
pub struct HistogramSample {
    /// Unix time, in ms.
    pub timestamp_ms: i64,
    pub value: Arc<Histogram>,
}

/// A bucket with explicit bounds.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct Bucket {
    /// The lower bound.
    pub lower: f64,
    /// The upper bound.
    pub upper: f64,
    /// Whether the lower bound is inclusive.
    pub lower_inclusive: bool,
    /// Whether the upper bound is inclusive.
    pub upper_inclusive: bool,
    /// The number of observations.
    pub count: f64,
}

/// A run of buckets with consecutive indices.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct BucketSpan {
    /// The starting index for the first span, otherwise the gap after the previous span.
    pub offset: i32,
    /// The number of buckets.
    pub length: u32,
}

/// The error for an invalid histogram.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct InvalidHistogram(pub String);

impl fmt::Display for InvalidHistogram {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for InvalidHistogram {}

fn invalid<T>(reason: impl Into<String>) -> Result<T, InvalidHistogram> {
    Err(InvalidHistogram(reason.into()))
}

/// Returns an exponential bucket's upper bound.
pub(crate) fn bound(index: i32, schema: i32) -> f64 {
    if schema <= 0 {
        let exponent = i64::from(index) << -schema;
        // The last finite bucket extends to the largest float.
        return if exponent == 1_024 { f64::MAX } else { pow2(exponent) };
    }
    let exponent = i64::from(index >> schema);
    let part = index & ((1 << schema) - 1);
    if part == 0 && exponent == 1_024 {
        return f64::MAX;
    }
    let fraction = (f64::from(part) / f64::from(1 << schema)).exp2();
    fraction * pow2(exponent)
}

fn pow2(exponent: i64) -> f64 {
    f64::exp2(exponent.clamp(-2_000, 2_000) as f64)
}

impl Histogram {
    /// Returns whether the histogram has custom buckets.
    pub fn is_custom(&self) -> bool {
        self.schema == CUSTOM_SCHEMA
    }

    /// Returns the number of buckets, excluding the zero bucket.
    pub fn len(&self) -> usize {
        self.positive.len() + self.negative.len()
    }

    /// Returns whether the histogram has no buckets.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the histogram's memory size, measured in float samples.
    pub fn weight(&self) -> usize {
        8 + self.len() + self.bounds.len() / 2
    }

    /// Returns whether the histogram is a staleness marker.
    pub fn is_stale(&self) -> bool {
        crate::is_stale(self.sum)
    }

    /// Validates an externally supplied histogram.
    pub fn check(&self) -> Result<(), InvalidHistogram> {
        if !SCHEMAS.contains(&self.schema) && !self.is_custom() {
            return invalid(format!("unknown schema {}", self.schema));
        }
        if self.len() + self.bounds.len() > BUCKETS_MAX {
            let count = self.len() + self.bounds.len();
            return invalid(format!(
                "the histogram has {count} buckets and bounds; the limit is {BUCKETS_MAX}"
            ));
        }
        for buckets in [&self.positive, &self.negative] {
            if !buckets.is_sorted_by(|a, b| a.0 < b.0) {
                return invalid("the buckets are not in order");
            }
        }
        if self.is_custom() {
            self.check_custom()?;
        } else if !self.bounds.is_empty() {
            return invalid("an exponential schema cannot have custom bucket bounds");
        }
        if !(self.zero_threshold >= 0.0 && self.zero_threshold.is_finite()) {
            return invalid(format!("invalid zero bucket width {}", self.zero_threshold));
        }
        let counts = self.positive.iter().chain(&self.negative).map(|(_, count)| *count);
        let all_counts = counts.chain([self.zero_count]);
        if self.hint != ResetHint::Gauge && all_counts.chain([self.count]).any(|count| count < 0.0)
        {
            return invalid("a bucket has a negative count");
        }
        self.check_count()
    }

    fn check_custom(&self) -> Result<(), InvalidHistogram> {
        let ascending = self.bounds.is_sorted_by(|a, b| a < b);
        if !ascending || self.bounds.iter().any(|bound| !bound.is_finite()) {
            return invalid("the bounds of custom buckets are not ascending numbers");
        }
        let last = self.positive.last().map_or(0, |(index, _)| *index);
        let first = self.positive.first().map_or(0, |(index, _)| *index);
        if first < 0 || last as usize > self.bounds.len() {
            return invalid("a custom bucket's index is outside the list of bucket bounds");
        }
        if !self.negative.is_empty() || self.zero_count != 0.0 || self.zero_threshold != 0.0 {
            return invalid("custom buckets cannot be combined with negative or zero buckets");
        }
        Ok(())
    }

    /// Checks that the buckets add up to the count, allowing for NaN observations, which are in no
    /// bucket.
    fn check_count(&self) -> Result<(), InvalidHistogram> {
        let counts = self.positive.iter().chain(&self.negative).map(|(_, count)| *count);
        let total: f64 = counts.sum::<f64>() + self.zero_count;
        let excess = total - self.count;
        let near = 1e-9 * total.abs().max(self.count.abs());
        if excess > near || !self.sum.is_nan() && excess < -near {
            return invalid(format!(
                "the count is {} observations, but the buckets add up to {total}",
                self.count
            ));
        }
        Ok(())
    }

    /// Iterates over the non-empty buckets in ascending order.
    pub fn buckets(&self) -> impl DoubleEndedIterator<Item = Bucket> + '_ {
        let negative = self.negative.iter().rev().map(|&(index, count)| Bucket {
            lower: -bound(index, self.schema),
            upper: -bound(index.saturating_sub(1), self.schema),
            lower_inclusive: true,
            upper_inclusive: false,
            count,
        });
        let zero = (self.zero_count > 0.0).then_some(Bucket {
            lower: -self.zero_threshold,
            upper: self.zero_threshold,
            lower_inclusive: true,
            upper_inclusive: true,
            count: self.zero_count,
        });
        let positive = self.positive.iter().map(|&(index, count)| Bucket {
            lower: self.upper_bound(index.saturating_sub(1)),
            upper: self.upper_bound(index),
            lower_inclusive: self.is_custom() && index == 0,
            upper_inclusive: true,
            count,
        });
        negative.chain(zero).chain(positive).filter(|bucket| bucket.count != 0.0)
    }

    /// Returns a positive bucket's upper bound.
    fn upper_bound(&self, index: i32) -> f64 {
        match usize::try_from(index) {
            _ if !self.is_custom() => bound(index, self.schema),
            Ok(index) => self.bounds.get(index).copied().unwrap_or(f64::INFINITY),
            Err(_) => f64::NEG_INFINITY,
        }
    }

    /// Encodes these buckets' indices as spans.
    pub fn spans(buckets: &[(i32, f64)]) -> Vec<BucketSpan> {
        let mut spans = Vec::<BucketSpan>::new();
        let mut next = 0i32;
        for (index, _) in buckets {
            match spans.last_mut() {
                Some(last) if *index == next => last.length += 1,
                _ => spans.push(BucketSpan { offset: index.wrapping_sub(next), length: 1 }),
            }
            next = index.wrapping_add(1);
        }
        spans
    }

    /// Validates untrusted spans and expands them to indices.
    pub fn indices(
        spans: impl IntoIterator<Item = BucketSpan>,
    ) -> Result<Vec<i32>, InvalidHistogram> {
        let mut indices = Vec::new();
        let mut next = 0i32;
        for (i, span) in spans.into_iter().enumerate() {
            if i > 0 && span.offset < 0 {
                return invalid("spans overlap");
            }
            if indices.len() + span.length as usize > BUCKETS_MAX || i > BUCKETS_MAX {
                return invalid(format!("more than {BUCKETS_MAX} buckets"));
            }
            let start = next.checked_add(span.offset);
            let end = start.and_then(|start| start.checked_add_unsigned(span.length));
            let (Some(start), Some(end)) = (start, end) else {
                return invalid("bucket index overflow");
            };
            indices.extend(start..end);
            next = end;
        }
        Ok(indices)
    }
}

#[cfg(test)]
mod tests;
