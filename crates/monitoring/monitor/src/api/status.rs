//! The `/api/v1/status/…` endpoints.

use crate::api::json::{ApiError, text, write_list};
use crate::api::params::Params;
use crate::monitor::{Monitor, lock_ignoring_poison};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;
use std::sync::atomic::Ordering;
use std::time::SystemTime;
use synod_promql::{NAME, format_duration};

/// Default length of each list in `status/tsdb`.
const DEFAULT_TOP_ENTRIES: usize = 10;

/// Returns the most frequent item and its count.
fn most_frequent<'a>(values: impl Iterator<Item = &'a str>) -> (String, u64) {
    let mut counts = BTreeMap::new();
    values.for_each(|value| *counts.entry(value).or_insert(0) += 1);
    let max = counts.into_iter().max_by_key(|(_, count)| *count).unwrap_or_default();
    (max.0.to_owned(), max.1)
}

impl Monitor {
    /// Returns the number of series in memory, the series limit, and the number of rejected new
    /// series.
    pub fn series_usage(&self) -> (u64, u64, u64) {
        let count = self.head().stats().series as u64;
        (count, self.0.settings.limits.series as u64, self.metrics().series_rejected.get())
    }

    /// Returns the in-memory metric with the most series and that metric's label with the most
    /// values, each with its count. Scans all series.
    pub fn top_cardinality(&self) -> [(String, u64); 2] {
        let series = self.head().labels_of(&[], i64::MIN, i64::MAX);
        let metric = most_frequent(series.iter().map(|labels| labels.get(NAME)));
        let metric_series = series.iter().filter(|labels| labels.get(NAME) == metric.0);
        let pairs: BTreeSet<(&str, &str)> =
            metric_series.flat_map(|labels| labels.iter()).collect();
        let label = most_frequent(pairs.into_iter().map(|(name, _)| name));
        [metric, label]
    }

    pub(crate) fn runtime_info(&self) -> String {
        let (loaded, reloaded_at) = *lock_ignoring_poison(&self.0.reload_status);
        let cwd = std::env::current_dir().unwrap_or_default().display().to_string();
        format!(
            "{{\"startTime\":\"{}\",\"CWD\":{},\"serverTime\":\"{}\",\"reloadConfigSuccess\":{loaded},\
             \"lastConfigTime\":\"{}\",\"corruptionCount\":0,\"timeSeriesCount\":{},\
             \"storageRetention\":{}}}",
            humantime::format_rfc3339_seconds(self.0.started),
            text(&cwd),
            humantime::format_rfc3339_millis(SystemTime::now()),
            humantime::format_rfc3339_seconds(reloaded_at),
            self.head().stats().series,
            text(&self.retention()),
        )
    }

    /// Formats the retention as Prometheus does: a time, and a size if one is set.
    fn retention(&self) -> String {
        let limits = self.limits();
        let time = format_duration(limits.retention);
        match limits.retention_bytes {
            0 => time,
            bytes => format!("{time} or {}", format_size(bytes)),
        }
    }

    pub(crate) fn flags(&self) -> String {
        let s = &self.0.settings;
        let limits = self.limits();
        let flags = [
            ("query.lookback-delta", format_duration(s.query.lookback)),
            ("query.max-samples", s.query.samples.to_string()),
            ("query.timeout", format_duration(s.query_timeout.as_millis() as i64)),
            ("storage.tsdb.path", s.dir.display().to_string()),
            ("storage.tsdb.retention.size", format_size(limits.retention_bytes)),
            ("storage.tsdb.retention.time", format_duration(limits.retention)),
        ];
        let pairs = flags.map(|(name, value)| format!("\"{name}\":{}", text(&value)));
        format!("{{{}}}", pairs.join(","))
    }

    pub(crate) fn tsdb_status(&self, form: &Params) -> Result<String, ApiError> {
        let max = match form.get("limit") {
            None => DEFAULT_TOP_ENTRIES,
            Some(limit) => limit
                .parse()
                .ok()
                .filter(|n| *n > 0)
                .ok_or_else(|| ApiError::bad_data("limit must be a positive number"))?,
        };
        let head = self.head();
        let stats = head.stats();
        let mut names = BTreeMap::new();
        let mut pairs = BTreeMap::new();
        for labels in head
            .labels_of(&[], i64::MIN, i64::MAX)
            .into_iter()
            .filter(|labels| form.scope().includes(labels))
        {
            *names.entry(labels.get(NAME).to_owned()).or_insert(0) += 1;
            for (name, value) in labels.iter() {
                *pairs.entry((name.to_owned(), value.to_owned())).or_insert(0usize) += 1;
            }
        }
        let mut values = BTreeMap::new();
        let mut bytes = BTreeMap::new();
        for ((name, value), series) in &pairs {
            *values.entry(name.clone()).or_insert(0) += 1;
            *bytes.entry(name.clone()).or_insert(0) += value.len() * series;
        }
        let pairs = pairs.into_iter().map(|((n, v), series)| (format!("{n}={v}"), series));
        Ok(format!(
            "{{\"headStats\":{{\"numSeries\":{},\"numLabelPairs\":{},\"chunkCount\":{},\"minTime\":{},\
             \"maxTime\":{}}},\"seriesCountByMetricName\":{},\"labelValueCountByLabelName\":{},\
             \"memoryInBytesByLabelName\":{},\"seriesCountByLabelValuePair\":{},\
             \"samplesTaken\":{},\"chunkBytes\":{}}}",
            stats.series,
            stats.pairs,
            stats.chunks,
            stats.oldest,
            stats.newest,
            top(names, max),
            top(values, max),
            top(bytes, max),
            top(pairs, max),
            self.0.ingested.load(Ordering::Relaxed),
            stats.chunk_bytes,
        ))
    }
}

/// Serialises the `max` largest entries as a JSON list of names and values.
fn top(counts: impl IntoIterator<Item = (String, usize)>, max: usize) -> String {
    let mut counts: Vec<(String, usize)> = counts.into_iter().collect();
    counts.sort_by(|a, b| b.1.cmp(&a.1).then_with(|| a.0.cmp(&b.0)));
    let mut out = String::new();
    write_list(&mut out, counts.iter().take(max), |out, (name, value)| {
        let _ = write!(out, "{{\"name\":{},\"value\":{value}}}", text(name));
    });
    out
}

/// Formats a size in the largest unit that divides it evenly.
fn format_size(bytes: u64) -> String {
    let units = ["B", "KiB", "MiB", "GiB", "TiB", "PiB", "EiB"];
    let power = if bytes == 0 { 0 } else { (bytes.trailing_zeros() / 10) as usize };
    let power = power.min(units.len() - 1);
    format!("{}{}", bytes >> (10 * power), units[power])
}

/// Returns the build information. It omits `features`, which would make Grafana detect a different
/// product.
pub(crate) fn build_info() -> String {
    let version = env!("CARGO_PKG_VERSION");
    format!(
        "{{\"version\":\"3.0.0\",\"revision\":\"synod-{version}\",\"branch\":\"\",\"buildUser\":\"\",\
         \"buildDate\":\"\",\"goVersion\":\"\"}}"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_use_the_largest_exact_unit() {
        let formatted = [0, 1_000, 1 << 10, 1 << 30, 3 << 29, 5 << 40].map(format_size);
        assert_eq!(formatted, ["0B", "1000B", "1KiB", "1GiB", "1536MiB", "5TiB"]);
    }
}
