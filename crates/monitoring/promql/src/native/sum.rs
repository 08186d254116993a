//! Compensated summation of histograms (Kahan summation, Neumaier's variant). Counts are usually
//! integers without rounding error, so compensation costs them nothing.

use super::arithmetic::{CombineNotes, join};
use super::{Histogram, IncompatibleLayout};

/// A running sum and its rounding error, both in the same layout.
#[derive(Default)]
pub(crate) struct HistogramSum {
    sum: Histogram,
    compensation: Histogram,
}

/// Returns the rounding error of `sum = a + b`.
fn rounding_error(a: f64, b: f64, sum: f64) -> f64 {
    if !sum.is_finite() {
        0.0
    } else if a.abs() >= b.abs() {
        (a - sum) + b
    } else {
        (b - sum) + a
    }
}

fn add(sum: &mut f64, compensation: &mut f64, value: f64) {
    let next = *sum + value;
    *compensation += rounding_error(*sum, value, next);
    *sum = next;
}

fn add_all(sum: &mut Vec<(i32, f64)>, compensation: &mut Vec<(i32, f64)>, values: &[(i32, f64)]) {
    let mut errors = Vec::new();
    join(sum, values, |index, a, b| {
        let next = a + b;
        match rounding_error(a, b, next) {
            0.0 => {}
            error => errors.push((index, error)),
        }
        next
    });
    join(compensation, &errors, |_, a, b| a + b);
}

impl HistogramSum {
    /// Starts a sum with its first histogram.
    pub(crate) fn new(first: Histogram) -> HistogramSum {
        let compensation = Histogram {
            schema: first.schema,
            zero_threshold: first.zero_threshold,
            bounds: first.bounds.clone(),
            ..Histogram::default()
        };
        HistogramSum { sum: first, compensation }
    }

    pub(crate) fn add(&mut self, other: &Histogram) -> Result<CombineNotes, IncompatibleLayout> {
        let HistogramSum { sum, compensation } = self;
        let (notes, other) = sum.align(other)?;
        compensation.adopt_layout(sum);
        add(&mut sum.count, &mut compensation.count, other.count);
        add(&mut sum.sum, &mut compensation.sum, other.sum);
        add(&mut sum.zero_count, &mut compensation.zero_count, other.zero_count);
        add_all(&mut sum.positive, &mut compensation.positive, &other.positive);
        add_all(&mut sum.negative, &mut compensation.negative, &other.negative);
        Ok(notes)
    }

    pub(crate) fn finish(self) -> Histogram {
        let HistogramSum { mut sum, compensation } = self;
        sum.count += compensation.count;
        sum.sum += compensation.sum;
        sum.add_buckets(&compensation, 1.0);
        sum.compacted()
    }
}
