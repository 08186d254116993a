//! Scores how far each series deviates from its baseline.
//!
//! Values are compared as logarithms, so a change is a ratio. Each additional point means twice the
//! change relative to the series' usual spread.

use crate::signal::{Kind, Thresholds};
use std::collections::{BTreeMap, BTreeSet};

const MEDIAN: f64 = 0.5;
/// Minimum number of past samples needed for a baseline.
const BASELINE_SAMPLES_MIN: usize = 3;
/// The spread assumed for a constant series.
const SPREAD_MIN: f64 = 0.05;
/// The spread assumed for a series that was absent.
const ABSENT_SPREAD: f64 = 0.25;
/// Minimum number of series with the same name needed to pool their spread.
const POOL_MIN: usize = 5;
/// The weight of traffic, and of a fall in a resource. Both are more often effects than causes.
const WEAK_WEIGHT: f64 = 0.5;
/// The points above which a symptom counts as client impact.
const IMPACT_POINTS: f64 = 1.0;

/// The samples of one measurement. A sample that is not finite is a gap.
#[derive(Clone, Copy, Debug)]
pub struct Series<'a> {
    /// The service.
    pub owner: &'a str,
    /// The instance, or `None` if the series describes the whole service.
    pub instance: Option<&'a str>,
    /// The metric.
    pub name: &'a str,
    /// Series with the same owner and family, such as two percentiles, are redundant and count
    /// once.
    pub family: &'a str,
    /// The kind of measurement.
    pub kind: Kind,
    /// Its absolute bounds.
    pub thresholds: Thresholds,
    /// Samples of normal operation.
    pub past: &'a [f64],
    /// Samples from shortly before `now`.
    pub before: &'a [f64],
    /// The latest samples.
    pub now: &'a [f64],
}

/// A series that deviates from its baseline.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct Deviation {
    /// The index of the series.
    pub series: usize,
    /// The strength of the deviation.
    pub points: f64,
    /// The current value.
    pub now: f64,
    /// The usual value, if the series has enough history.
    pub baseline: Option<f64>,
    /// Whether the deviation affects the service's clients.
    pub affects_clients: bool,
}

/// Returns the points of a steady value that has grown by this factor.
pub fn surprise(factor: f64) -> f64 {
    (factor.max(1.0).ln() / SPREAD_MIN).hypot(1.0).log2()
}

fn sort_finite(samples: &[f64]) -> Vec<f64> {
    let mut values: Vec<f64> =
        samples.iter().filter(|x| x.is_finite()).map(|x| x.max(0.0)).collect();
    values.sort_unstable_by(f64::total_cmp);
    values
}

fn quantile(sorted: &[f64], q: f64) -> Option<f64> {
    let last = sorted.len().checked_sub(1)?;
    let position = q * last as f64;
    let low = sorted[position as usize];
    let high = sorted[last.min(position as usize + 1)];
    Some(low + (high - low) * position.fract())
}

/// The medians of a series' windows.
struct Summary {
    now: f64,
    before: Option<f64>,
    baseline: Option<f64>,
    /// Added before taking logarithms, so that changes near zero are not huge ratios.
    offset: f64,
    /// The distance from `baseline` that past samples rarely exceeded.
    distance: f64,
    /// The share of the latest samples that are not gaps.
    coverage: f64,
}

impl Summary {
    fn new(series: &Series<'_>) -> Option<Summary> {
        let past = sort_finite(series.past);
        let before = sort_finite(series.before);
        let latest = sort_finite(series.now);
        let current = quantile(&latest, MEDIAN)?;
        let baseline = quantile(&past, MEDIAN).filter(|_| past.len() >= BASELINE_SAMPLES_MIN);
        let offset = match series.kind {
            Kind::Latency => 0.001,
            Kind::Errors => 0.01,
            Kind::Log => (baseline.unwrap_or(0.0) / 10.0).max(0.02),
            Kind::Traffic | Kind::Demand | Kind::Detail | Kind::Other => {
                let mean = past.iter().sum::<f64>() / past.len().max(1) as f64;
                let sizes = [baseline.unwrap_or(0.0), mean, current];
                sizes.into_iter().find(|size| *size > 0.0).unwrap_or(1.0) / 10.0
            }
        };
        let offset = offset.max(series.thresholds.resolution);
        let center = baseline.unwrap_or(current) + offset;
        let distances: Vec<f64> = past.iter().map(|x| ((x + offset) / center).ln().abs()).collect();
        // Rare log statements come in bursts, which must not widen the spread.
        let q = if series.kind == Kind::Log { 0.9 } else { 0.95 };
        Some(Summary {
            now: current,
            before: quantile(&before, MEDIAN),
            baseline,
            offset,
            distance: quantile(&sort_finite(&distances), q).unwrap_or(0.0),
            coverage: latest.len() as f64 / series.now.len() as f64,
        })
    }

    fn log_ratio_to(&self, value: f64) -> f64 {
        ((self.now + self.offset) / (value + self.offset)).ln()
    }

    /// Returns the smaller of the changes from `baseline` and from the preceding window, so that an
    /// old problem does not mask a new one.
    fn recent_change(&self, baseline: f64) -> f64 {
        let long_term = self.log_ratio_to(baseline);
        match self.before.map(|before| self.log_ratio_to(before)) {
            Some(short) if short * long_term <= 0.0 => 0.0,
            Some(short) if short.abs() < long_term.abs() => short,
            _ => long_term,
        }
    }
}

/// Returns the lower median of each group that has enough values to be pooled.
fn medians<K: Ord>(values: impl Iterator<Item = (K, f64)>) -> BTreeMap<K, f64> {
    let mut groups: BTreeMap<K, Vec<f64>> = BTreeMap::new();
    values.for_each(|(key, value)| groups.entry(key).or_default().push(value));
    let large_groups = groups.into_iter().filter(|(_, members)| members.len() >= POOL_MIN);
    large_groups
        .map(|(key, members)| (key, sort_finite(&members)[(members.len() - 1) / 2]))
        .collect()
}

/// Returns the series that have changed in a direction that matters.
pub(crate) fn deviations(all_series: &[Series<'_>]) -> Vec<Deviation> {
    let summaries = all_series
        .iter()
        .enumerate()
        .filter_map(|(i, source)| Some((i, source, Summary::new(source)?)));
    let summaries: Vec<(usize, &Series<'_>, Summary)> = summaries.collect();
    // A short history may be calm by chance, so a series' spread is at least the median of all
    // series with the same name.
    let with_past =
        summaries.iter().filter(|(_, source, s)| s.baseline.is_some() && source.kind != Kind::Log);
    let pooled = medians(with_past.map(|(_, source, s)| (source.name, s.distance)));
    let with_baseline = summaries.iter().filter(|(_, _, s)| s.baseline.is_some());
    let with_baseline: BTreeSet<(&str, bool)> =
        with_baseline.map(|(_, source, _)| (source.owner, source.kind == Kind::Detail)).collect();
    let score = |(index, series, summary): &(usize, &Series<'_>, Summary)| {
        let Summary { now, baseline: usual, .. } = *summary;
        let exceeds_ceiling = now >= series.thresholds.ceiling;
        let (moved, spread) = match usual {
            _ if exceeds_ceiling => (summary.log_ratio_to(0.0), SPREAD_MIN),
            Some(usual) => {
                let distance = summary.distance.max(*pooled.get(series.name).unwrap_or(&0.0));
                (summary.recent_change(usual), SPREAD_MIN + distance / 2.0)
            }
            // If the service has history but this log statement or metric does not, treat it as
            // previously absent.
            None if series.kind.is_heterogeneous()
                && series.instance.is_some()
                && with_baseline.contains(&(series.owner, series.kind == Kind::Detail)) =>
            {
                (summary.log_ratio_to(0.0), ABSENT_SPREAD)
            }
            None => return None,
        };
        let weight = match series.kind {
            Kind::Latency | Kind::Errors | Kind::Demand if moved < 0.0 => return None,
            Kind::Traffic => WEAK_WEIGHT,
            Kind::Detail | Kind::Other if moved < 0.0 => WEAK_WEIGHT,
            _ => 1.0,
        };
        // Unlike clamping at zero, `hypot` preserves the order of weak deviations.
        let points = (moved / spread).hypot(1.0).log2() * weight * summary.coverage;
        let harms = series.kind.is_symptom() && series.instance.is_none() && points > IMPACT_POINTS;
        (points > 0.0).then_some(Deviation {
            series: *index,
            points,
            now,
            baseline: usual,
            affects_clients: harms,
        })
    };
    summaries.iter().filter_map(score).collect()
}
