//! Turns the metrics that deployed programs export into values for the ranker.
//!
//! A metric's type is inferred from its name, following Prometheus conventions: a counter becomes a
//! rate, a histogram or summary becomes a mean, and anything else is a gauge.

use crate::service_signals::SERVICE;
use std::collections::BTreeMap;
use synod_promql::{Labels, Matcher, NAME, Sample, Series, SeriesSource};

/// The time range that is read, ms. It holds two scrapes, even if one is late.
const WINDOW_MS: i64 = 35_000;
/// Maximum values of one service, so that one program cannot use up the ranker's series.
const SERVICE_VALUES_MAX: usize = 500;
/// Regex of metric names to ignore: scrape metadata, constants, timestamps and histogram buckets.
const IGNORED_NAMES: &str =
    "up|scrape_.*|.*_(bucket|info|created)|.*(timestamp|start_time|uptime).*";
/// Labels that tell a service's instances apart, and are aggregated away.
const INSTANCE_LABELS: [&str; 5] = [NAME, "job", SERVICE, "task", "instance"];

/// How a value was derived.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Derived {
    /// A counter's increase per second, over all instances.
    Rate,
    /// The mean of recent observations in seconds, over all instances.
    Duration,
    /// The mean of other observations.
    Mean,
    /// A gauge that counts things, on the instance where it is highest.
    Count,
    /// A gauge of seconds or of a ratio, on the instance where it is highest.
    Level,
}

/// A service, and a metric's name with its labels.
pub(crate) type MetricId = (String, String);

fn format_series_name(name: &str, labels: &Labels) -> String {
    let pairs = labels.iter().filter(|(label, _)| !INSTANCE_LABELS.contains(label));
    let pairs: Vec<String> = pairs.map(|(label, value)| format!("{label}={value:?}")).collect();
    if pairs.is_empty() { name.to_owned() } else { format!("{name}{{{}}}", pairs.join(", ")) }
}

/// Returns a counter's increase per second between its last two samples.
fn rate(samples: &[Sample]) -> Option<f64> {
    let [.., before, last] = samples else { return None };
    let increase = if last.value < before.value { last.value } else { last.value - before.value };
    Some(increase * 1e3 / (last.timestamp_ms - before.timestamp_ms) as f64)
}

fn derive(series: &[Series]) -> BTreeMap<(Derived, MetricId), f64> {
    let mut values = BTreeMap::new();
    let mut counts = BTreeMap::new();
    for Series { labels, samples, .. } in series {
        // This also skips stopped instances, whose staleness marker is NaN.
        let Some(last) = samples.last().filter(|last| last.value.is_finite()) else { continue };
        let name = labels.get(NAME);
        let id = |name| (labels.get(SERVICE).to_owned(), format_series_name(name, labels));
        let rate = rate(samples).filter(|rate| rate.is_finite());
        let mut add = |key| {
            if let Some(rate) = rate {
                *values.entry(key).or_default() += rate;
            }
        };
        if name.ends_with("_total") {
            add((Derived::Rate, id(name)));
        } else if let Some(base) = name.strip_suffix("_sum") {
            let derived =
                if base.ends_with("_seconds") { Derived::Duration } else { Derived::Mean };
            add((derived, id(base)));
        } else if let Some(base) = name.strip_suffix("_count") {
            *counts.entry(id(base)).or_insert(0.0) += rate.unwrap_or(0.0);
        } else {
            let is_level = name.ends_with("_seconds") || name.ends_with("_ratio");
            let derived = if is_level { Derived::Level } else { Derived::Count };
            let highest = values.entry((derived, id(name))).or_insert(last.value);
            *highest = highest.max(last.value);
        }
    }
    values.retain(|(derived, id), value| {
        if matches!(derived, Derived::Duration | Derived::Mean) {
            *value /= counts.get(id).copied().unwrap_or(0.0);
        }
        value.is_finite()
    });
    let mut per_service = BTreeMap::<String, usize>::new();
    values.retain(|(_, (service, _)), _| {
        let count = per_service.entry(service.clone()).or_default();
        *count += 1;
        *count <= SERVICE_VALUES_MAX
    });
    values
}

/// Returns the values of the deployed programs' metrics at `at_ms`.
pub(crate) fn read(
    source: &dyn SeriesSource,
    at_ms: i64,
) -> Result<BTreeMap<(Derived, MetricId), f64>, String> {
    let matchers =
        [Matcher::new("job", "=", "deployed")?, Matcher::new(NAME, "!~", IGNORED_NAMES)?];
    Ok(derive(&source.select(&matchers, at_ms - WINDOW_MS, at_ms)?))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn series(name: &str, task: &str, [before, last]: [f64; 2]) -> Series {
        let labels = Labels::new([(NAME, name), (SERVICE, "web"), ("task", task), ("pool", "db")]);
        Series::new(
            labels,
            vec![
                Sample { timestamp_ms: 0, value: before },
                Sample { timestamp_ms: 10_000, value: last },
            ],
        )
    }

    #[test]
    fn metrics_are_derived_by_their_names_and_aggregated_over_instances() {
        let values = derive(&[
            series("misses_total", "0", [10.0, 30.0]),
            series("misses_total", "restarted", [500.0, 10.0]),
            series("wait_seconds_sum", "0", [1.0, 6.0]),
            series("wait_seconds_count", "0", [0.0, 20.0]),
            series("idle_seconds_sum", "0", [1.0, 1.0]),
            series("idle_seconds_count", "0", [4.0, 4.0]),
            series("in_use", "0", [9.0, 2.0]),
            series("in_use", "1", [1.0, 4.0]),
            series("in_use", "stopped", [99.0, f64::NAN]),
        ]);
        let values: Vec<_> =
            values.iter().map(|((how, id), value)| (*how, &*id.1, *value)).collect();
        assert_eq!(
            values,
            [
                (Derived::Rate, r#"misses_total{pool="db"}"#, 3.0),
                (Derived::Duration, r#"wait_seconds{pool="db"}"#, 0.25),
                (Derived::Count, r#"in_use{pool="db"}"#, 4.0),
            ]
        );
    }

    #[test]
    fn one_service_has_a_bounded_number_of_values() {
        let many_series: Vec<Series> =
            (0..900).map(|i| series(&format!("g{i}"), "0", [1.0; 2])).collect();
        assert_eq!(derive(&many_series).len(), SERVICE_VALUES_MAX);
    }
}
