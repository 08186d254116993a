//! `histogram_quantile` and `histogram_fraction` for classic histograms, whose `le` label holds the
//! upper bound.

use super::{ABSENT, Column, is_stale};
use crate::labels::{Labels, NAME};
use std::collections::{BTreeMap, BTreeSet};

/// Relative difference between adjacent buckets that is treated as a rounding error.
const SMALL_DELTA: f64 = 1e-12;

/// Returns the quantile at each step for each histogram (series that differ only in `le`). Also
/// returns the metric names whose counts decreased by more than rounding error.
pub(super) fn quantiles(q: &[f64], columns: Vec<Column>) -> (Vec<Column>, BTreeSet<String>) {
    let mut non_monotonic = BTreeSet::new();
    let found = map_histograms(q.len(), columns, &mut non_monotonic, |step, buckets| {
        quantile(q[step], buckets)
    });
    (found, non_monotonic)
}

/// Returns the fraction of each histogram's observations between two values.
pub(super) fn fractions(lower: &[f64], upper: &[f64], columns: Vec<Column>) -> Vec<Column> {
    let non_monotonic = &mut BTreeSet::new();
    map_histograms(lower.len(), columns, non_monotonic, |step, buckets| {
        fraction(lower[step], upper[step], buckets)
    })
}

/// Calls `compute` for each histogram and step, with (upper bound, cumulative count) pairs sorted
/// by bound.
fn map_histograms(
    steps: usize,
    columns: Vec<Column>,
    non_monotonic: &mut BTreeSet<String>,
    compute: impl Fn(usize, Vec<(f64, f64)>) -> f64,
) -> Vec<Column> {
    let mut order: Vec<Labels> = Vec::new();
    let mut groups: BTreeMap<Labels, Vec<(f64, Vec<f64>)>> = BTreeMap::new();
    for column in columns {
        let Ok(bound) = bound(column.labels.get("le")) else { continue };
        let labels = column.labels.without(&["le".into()]);
        let group = groups.entry(labels.clone()).or_insert_with(|| {
            order.push(labels);
            Vec::new()
        });
        group.push((bound, column.values));
    }
    let to_column = |labels: Labels| {
        let buckets = groups.remove(&labels).unwrap_or_default();
        let mut decreased = false;
        let value_at = |step: usize| {
            let present = buckets.iter().map(|(bound, values)| (*bound, values[step]));
            let present: Vec<(f64, f64)> = present.filter(|(_, count)| !is_stale(*count)).collect();
            if present.is_empty() {
                ABSENT
            } else {
                compute(step, normalize_buckets(present, &mut decreased))
            }
        };
        let values = (0..steps).map(value_at).collect();
        if decreased {
            non_monotonic.insert(labels.get(NAME).to_owned());
        }
        Column::new(labels.without_name(), values)
    };
    order.into_iter().map(to_column).filter(|c| !c.is_empty()).collect()
}

/// Sorts buckets by bound, merges duplicates and makes the counts monotonic.
fn normalize_buckets(mut buckets: Vec<(f64, f64)>, decreased: &mut bool) -> Vec<(f64, f64)> {
    buckets.sort_by(|a, b| a.0.total_cmp(&b.0));
    buckets.dedup_by(|next, kept| {
        let is_duplicate = next.0 == kept.0;
        if is_duplicate {
            kept.1 += next.1;
        }
        is_duplicate
    });
    *decreased |= ensure_monotonic(&mut buckets);
    buckets
}

pub(super) fn bound(text: &str) -> Result<f64, std::num::ParseFloatError> {
    match text {
        "+Inf" => Ok(f64::INFINITY),
        other => other.parse(),
    }
}

/// Returns the observation count, if it is non-zero and there is a `+Inf` bucket.
fn total(buckets: &[(f64, f64)]) -> Option<f64> {
    let &(last, total) = buckets.last()?;
    (last == f64::INFINITY && total != 0.0).then_some(total)
}

fn fraction(lower: f64, upper: f64, buckets: Vec<(f64, f64)>) -> f64 {
    let Some(total) = total(&buckets) else { return f64::NAN };
    if lower.is_nan() || upper.is_nan() {
        return f64::NAN;
    }
    if lower >= upper {
        return 0.0;
    }
    (rank(upper, &buckets, total) - rank(lower, &buckets, total)) / total
}

/// Estimates the number of observations up to `value` by interpolation.
fn rank(value: f64, buckets: &[(f64, f64)], total: f64) -> f64 {
    let mut lower_bucket = (if buckets[0].0 > 0.0 { 0.0 } else { f64::NEG_INFINITY }, 0.0);
    if value <= lower_bucket.0 {
        return 0.0;
    }
    for &(bound, count) in buckets {
        if value < bound && lower_bucket.0 == f64::NEG_INFINITY {
            return count;
        }
        if value < bound {
            return lower_bucket.1
                + (count - lower_bucket.1) * (value - lower_bucket.0) / (bound - lower_bucket.0);
        }
        lower_bucket = (bound, count);
    }
    total
}

fn quantile(q: f64, buckets: Vec<(f64, f64)>) -> f64 {
    if q.is_nan() {
        return f64::NAN;
    }
    if q < 0.0 {
        return f64::NEG_INFINITY;
    }
    if q > 1.0 {
        return f64::INFINITY;
    }
    let Some(total) = total(&buckets).filter(|_| buckets.len() > 1) else { return f64::NAN };
    let rank = q * total;
    let index = buckets.partition_point(|(_, count)| *count < rank).min(buckets.len() - 1);
    if index == buckets.len() - 1 {
        return buckets[index - 1].0;
    }
    let (upper, count) = buckets[index];
    if index == 0 {
        return if upper <= 0.0 { upper } else { upper * (rank / count) };
    }
    let (lower, below) = buckets[index - 1];
    lower + (upper - lower) * ((rank - below) / (count - below))
}

/// Makes cumulative counts monotonic, which non-atomic scrapes and rounding can break. Returns
/// whether a count decreased by more than rounding error.
fn ensure_monotonic(buckets: &mut [(f64, f64)]) -> bool {
    let mut previous = match buckets.first() {
        Some(first) => first.1,
        None => return false,
    };
    let mut decreased = false;
    for bucket in &mut buckets[1..] {
        let count = bucket.1;
        let is_close =
            (count - previous).abs() <= SMALL_DELTA * (count.abs() + previous.abs()).min(f64::MAX);
        if is_close || count < previous {
            decreased |= !is_close;
            bucket.1 = previous;
        } else {
            previous = count;
        }
    }
    decreased
}
