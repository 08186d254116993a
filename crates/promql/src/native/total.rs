//! Compensated summation of histograms (Kahan summation, Neumaier's variant). Counts are usually
//! integers without rounding error, so compensation costs them nothing.

use super::arithmetic::{Remarks, join};
use super::{Histogram, Unlike};

/// A running sum and its rounding error, both in the same layout.
#[derive(Default)]
pub(crate) struct Total {
    sum: Histogram,
    lost: Histogram,
}

/// Returns the rounding error of `sum = a + b`.
fn error(a: f64, b: f64, sum: f64) -> f64 {
    match sum.is_finite() {
        false => 0.0,
        true if a.abs() >= b.abs() => (a - sum) + b,
        true => (b - sum) + a,
    }
}

fn add(sum: &mut f64, lost: &mut f64, value: f64) {
    let next = *sum + value;
    *lost += error(*sum, value, next);
    *sum = next;
}

fn add_all(sum: &mut Vec<(i32, f64)>, lost: &mut Vec<(i32, f64)>, values: &[(i32, f64)]) {
    let mut errors = Vec::new();
    join(sum, values, |index, a, b| {
        let next = a + b;
        match error(a, b, next) {
            0.0 => {}
            error => errors.push((index, error)),
        }
        next
    });
    join(lost, &errors, |_, a, b| a + b);
}

impl Total {
    /// Starts a sum with its first histogram.
    pub(crate) fn new(first: Histogram) -> Total {
        let lost = Histogram {
            schema: first.schema,
            zero_threshold: first.zero_threshold,
            bounds: first.bounds.clone(),
            ..Histogram::default()
        };
        Total { sum: first, lost }
    }

    pub(crate) fn add(&mut self, other: &Histogram) -> Result<Remarks, Unlike> {
        let Total { sum, lost } = self;
        let (remarks, other) = sum.align(other)?;
        lost.follow(sum);
        add(&mut sum.count, &mut lost.count, other.count);
        add(&mut sum.sum, &mut lost.sum, other.sum);
        add(&mut sum.zero_count, &mut lost.zero_count, other.zero_count);
        add_all(&mut sum.positive, &mut lost.positive, &other.positive);
        add_all(&mut sum.negative, &mut lost.negative, &other.negative);
        Ok(remarks)
    }

    pub(crate) fn get(self) -> Histogram {
        let Total { mut sum, lost } = self;
        sum.count += lost.count;
        sum.sum += lost.sum;
        sum.add_buckets(&lost, 1.0);
        sum.compacted()
    }
}
