//! Histogram arithmetic and counter reset detection. Operands with different resolutions are first
//! converted to the coarser layout.

use super::{CUSTOM_SCHEMA, Histogram, ResetHint, bound};
use std::borrow::Cow;

/// The error for combining exponential buckets with custom buckets.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct IncompatibleLayout;

/// Conditions that arose in an addition and need an annotation.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct CombineNotes {
    /// The reset hints conflict: one operand was reset and the other was not.
    pub hint_conflict: bool,
    /// The custom bounds differed, so only the common ones remain.
    pub bounds_reduced: bool,
}

/// Maps a bucket index to a schema that is `shift` levels coarser.
fn coarser_index(index: i32, shift: u32) -> i32 {
    // A larger shift would also leave only the sign.
    (index.wrapping_sub(1) >> shift.min(31)).wrapping_add(1)
}

/// Sums buckets with equal indices. The input must be sorted.
fn sum_by_index(buckets: impl IntoIterator<Item = (i32, f64)>) -> Vec<(i32, f64)> {
    let mut sums: Vec<(i32, f64)> = Vec::new();
    for (index, count) in buckets {
        match sums.last_mut() {
            Some(last) if last.0 == index => last.1 += count,
            _ => sums.push((index, count)),
        }
    }
    sums
}

/// Merges `others` into `to`, combining counts with `combine`. Works in place when the indices
/// match, as they usually do within a series.
pub(super) fn join(
    to: &mut Vec<(i32, f64)>,
    others: &[(i32, f64)],
    mut combine: impl FnMut(i32, f64, f64) -> f64,
) {
    if to.len() == others.len() && to.iter().zip(others).all(|(a, b)| a.0 == b.0) {
        to.iter_mut().zip(others).for_each(|(a, b)| a.1 = combine(a.0, a.1, b.1));
    } else if !others.is_empty() {
        *to = merge_buckets(to, others, combine);
    }
}

fn merge_buckets(
    a: &[(i32, f64)],
    b: &[(i32, f64)],
    mut combine: impl FnMut(i32, f64, f64) -> f64,
) -> Vec<(i32, f64)> {
    let mut merged = Vec::with_capacity(a.len().max(b.len()));
    let mut a = a.iter().peekable();
    let mut b = b.iter().peekable();
    loop {
        let left = a.peek().map(|x| x.0);
        let right = b.peek().map(|x| x.0);
        let index = match (left, right) {
            (None, None) => return merged,
            (Some(x), Some(y)) => x.min(y),
            (Some(x), None) | (None, Some(x)) => x,
        };
        let left = a.next_if(|x| x.0 == index).map_or(0.0, |x| x.1);
        let right = b.next_if(|x| x.0 == index).map_or(0.0, |x| x.1);
        merged.push((index, combine(index, left, right)));
    }
}

/// Returns the bounds common to both.
fn common_bounds(a: &[f64], b: &[f64]) -> Vec<f64> {
    a.iter().filter(|bound| b.binary_search_by(|x| x.total_cmp(bound)).is_ok()).copied().collect()
}

impl Histogram {
    /// Reduces the resolution to `schema`. Does nothing unless that is a coarser exponential
    /// schema.
    pub fn reduce_resolution(mut self, schema: i32) -> Histogram {
        if self.schema > schema && self.schema != CUSTOM_SCHEMA && schema != CUSTOM_SCHEMA {
            let shift = self.schema.abs_diff(schema);
            for buckets in [&mut self.positive, &mut self.negative] {
                *buckets = sum_by_index(
                    buckets.iter().map(|(i, count)| (coarser_index(*i, shift), *count)),
                );
            }
            self.schema = schema;
        }
        self
    }

    /// Merges custom buckets into `bounds`, a subset of the current bounds.
    fn with_bounds(mut self, bounds: &[f64]) -> Histogram {
        let map_index = |index: i32| match self.bounds.get(index.max(0) as usize) {
            Some(bound) => bounds.partition_point(|b| b < bound) as i32,
            None => bounds.len() as i32,
        };
        self.positive =
            sum_by_index(self.positive.iter().map(|(i, count)| (map_index(*i), *count)));
        self.bounds = bounds.to_vec();
        self
    }

    /// Returns the zero bucket's count and threshold after widening to `threshold`. It widens
    /// further to avoid splitting a non-empty bucket.
    fn widened_zero(&self, threshold: f64) -> (f64, f64) {
        let mut zero_width = threshold;
        loop {
            let mut count = self.zero_count;
            let before = zero_width;
            for buckets in [&self.positive, &self.negative] {
                let inner = |index: i32| bound(index.saturating_sub(1), self.schema);
                for &(index, bucket_count) in buckets.iter().take_while(|b| inner(b.0) < zero_width)
                {
                    count += bucket_count;
                    let outer = bound(index, self.schema);
                    if outer > zero_width {
                        if bucket_count != 0.0 {
                            zero_width = outer;
                        }
                        break;
                    }
                }
            }
            if zero_width == before {
                return (count, zero_width);
            }
        }
    }

    /// Widens the zero bucket to at least `threshold`.
    fn widen_zero(&mut self, threshold: f64) {
        if threshold <= self.zero_threshold || self.is_custom() {
            return;
        }
        (self.zero_count, self.zero_threshold) = self.widened_zero(threshold);
        let zero_width = self.zero_threshold;
        let schema = self.schema;
        self.positive.retain(|(index, _)| bound(*index, schema) > zero_width);
        self.negative.retain(|(index, _)| bound(*index, schema) > zero_width);
    }

    /// Adds `other` multiplied by `factor`.
    fn add_scaled(
        &mut self,
        other: &Histogram,
        factor: f64,
    ) -> Result<CombineNotes, IncompatibleLayout> {
        let (notes, other) = self.align(other)?;
        self.count += other.count * factor;
        self.sum += other.sum * factor;
        self.add_buckets(&other, factor);
        Ok(notes)
    }

    /// Converts `self` to a layout that fits both, and returns `other` in that layout.
    pub(super) fn align<'a>(
        &mut self,
        other: &'a Histogram,
    ) -> Result<(CombineNotes, Cow<'a, Histogram>), IncompatibleLayout> {
        if self.is_custom() != other.is_custom() {
            return Err(IncompatibleLayout);
        }
        let mut notes =
            CombineNotes { hint_conflict: self.join_hint(other.hint), ..CombineNotes::default() };
        if self.is_custom() && self.bounds != other.bounds {
            let bounds = common_bounds(&self.bounds, &other.bounds);
            *self = std::mem::take(self).with_bounds(&bounds);
            notes.bounds_reduced = true;
            return Ok((notes, Cow::Owned(other.clone().with_bounds(&bounds))));
        }
        if self.schema == other.schema && self.zero_threshold == other.zero_threshold {
            return Ok((notes, Cow::Borrowed(other)));
        }
        // Widening one zero bucket may force the other to widen again.
        let mut other = other.clone();
        while self.zero_threshold != other.zero_threshold {
            other.widen_zero(self.zero_threshold);
            self.widen_zero(other.zero_threshold);
        }
        let schema = self.schema.min(other.schema);
        *self = std::mem::take(self).reduce_resolution(schema);
        Ok((notes, Cow::Owned(other.reduce_resolution(schema))))
    }

    /// Adopts the layout of `other`, which must not be finer.
    pub(super) fn adopt_layout(&mut self, other: &Histogram) {
        if self.bounds != other.bounds {
            *self = std::mem::take(self).with_bounds(&other.bounds);
        }
        if self.zero_threshold != other.zero_threshold {
            let zero_width = other.zero_threshold;
            let schema = self.schema;
            for buckets in [&mut self.positive, &mut self.negative] {
                let absorbed =
                    buckets.partition_point(|(index, _)| bound(*index, schema) <= zero_width);
                self.zero_count += buckets.drain(..absorbed).map(|(_, count)| count).sum::<f64>();
            }
            self.zero_threshold = zero_width;
        }
        if self.schema != other.schema {
            *self = std::mem::take(self).reduce_resolution(other.schema);
        }
    }

    pub(super) fn add_buckets(&mut self, other: &Histogram, factor: f64) {
        self.zero_count += other.zero_count * factor;
        join(&mut self.positive, &other.positive, |_, a, b| a + b * factor);
        join(&mut self.negative, &other.negative, |_, a, b| a + b * factor);
    }

    /// Combines the reset hints for a sum. Returns whether they conflict.
    fn join_hint(&mut self, other: ResetHint) -> bool {
        use ResetHint::{Gauge, Unknown};
        let (joined, collision) = match (self.hint, other) {
            (a, b) if a == b => (a, false),
            (Gauge, _) | (_, Gauge) => (Gauge, false),
            (Unknown, _) | (_, Unknown) => (Unknown, false),
            _ => (Unknown, true),
        };
        self.hint = joined;
        collision
    }

    /// Returns the sum or difference, or `None` if only one operand has custom buckets.
    pub fn combine(mut self, other: &Histogram, subtract: bool) -> Option<Histogram> {
        self.add_scaled(other, if subtract { -1.0 } else { 1.0 }).ok().map(|_| self)
    }

    pub(crate) fn add(&mut self, other: &Histogram) -> Result<CombineNotes, IncompatibleLayout> {
        self.add_scaled(other, 1.0)
    }

    pub(crate) fn subtract(
        &mut self,
        other: &Histogram,
    ) -> Result<CombineNotes, IncompatibleLayout> {
        self.add_scaled(other, -1.0)
    }

    /// Applies a function to every count and to the sum.
    fn map_counts(&mut self, transform: impl Fn(f64) -> f64) {
        let buckets = self.positive.iter_mut().chain(&mut self.negative).map(|(_, count)| count);
        let counts = buckets.chain([&mut self.zero_count, &mut self.count, &mut self.sum]);
        counts.for_each(|count| *count = transform(*count));
    }

    /// Returns whether all counts and the sum are finite.
    pub(crate) fn is_finite(&self) -> bool {
        let mut buckets = self.positive.iter().chain(&self.negative).map(|(_, count)| *count);
        let totals = [self.zero_count, self.count, self.sum];
        totals.iter().all(|v| v.is_finite()) && buckets.all(f64::is_finite)
    }

    pub(crate) fn scaled(mut self, factor: f64) -> Histogram {
        self.map_counts(|count| count * factor);
        if factor < 0.0 {
            self.hint = ResetHint::Gauge;
        }
        self
    }

    pub(crate) fn divided(mut self, divisor: f64) -> Histogram {
        self.map_counts(|count| count / divisor);
        if divisor == 0.0 {
            self.positive.clear();
            self.negative.clear();
        } else if divisor < 0.0 {
            self.hint = ResetHint::Gauge;
        }
        self
    }

    /// Removes empty buckets.
    pub fn compacted(mut self) -> Histogram {
        self.positive.retain(|(_, count)| *count != 0.0);
        self.negative.retain(|(_, count)| *count != 0.0);
        self
    }

    /// Returns whether both have the same observations in the same buckets.
    pub fn same_data(&self, other: &Histogram) -> bool {
        let same_float = |a: f64, b: f64| a == b || a.is_nan() && b.is_nan();
        let non_empty = |buckets: &[(i32, f64)]| -> Vec<(i32, f64)> {
            buckets.iter().filter(|(_, count)| *count != 0.0).copied().collect()
        };
        self.schema == other.schema
            && self.bounds == other.bounds
            && self.zero_threshold == other.zero_threshold
            && same_float(self.zero_count, other.zero_count)
            && same_float(self.count, other.count)
            && same_float(self.sum, other.sum)
            && non_empty(&self.positive) == non_empty(&other.positive)
            && non_empty(&self.negative) == non_empty(&other.negative)
    }

    /// Returns whether the counter was reset since `before`.
    pub fn is_reset_since(&self, before: &Histogram) -> bool {
        match self.hint {
            ResetHint::Reset => return true,
            ResetHint::NoReset => return false,
            _ => {}
        }
        let finer = self.schema > before.schema || self.zero_threshold < before.zero_threshold;
        if self.count < before.count || self.is_custom() != before.is_custom() {
            return true;
        }
        if self.is_custom() {
            let bounds = common_bounds(&self.bounds, &before.bounds);
            let now = self.clone().with_bounds(&bounds);
            let before = before.clone().with_bounds(&bounds);
            return any_decreased(&now.positive, &before.positive);
        }
        if finer {
            return true;
        }
        let mut before = before.clone();
        before.widen_zero(self.zero_threshold);
        // The threshold ends up wider only if a non-empty bucket would be split.
        if before.zero_threshold != self.zero_threshold || self.zero_count < before.zero_count {
            return true;
        }
        let before = before.reduce_resolution(self.schema);
        any_decreased(&self.positive, &before.positive)
            || any_decreased(&self.negative, &before.negative)
    }
}

/// Returns whether any bucket's count decreased.
fn any_decreased(now: &[(i32, f64)], before: &[(i32, f64)]) -> bool {
    before.iter().any(|(index, count)| {
        let found = now.binary_search_by_key(index, |(i, _)| *i);
        found.map_or(0.0, |pos| now[pos].1) < *count
    })
}
