//! Converts the scraped pages of one target into samples.

use crate::api::json::format_scientific;
use crate::config::ScrapeLimits;
use crate::monitor::{Monitor, now_ms};
use crate::relabel::relabel;
use crate::scrape::cache::{ScrapeCache, Slot};
use crate::scrape::exposition::{self, LineVisitor, SampleLine, parse_exemplar, parse_label_pairs};
use crate::scrape::protobuf::ScrapedHistogram;
use crate::scrape::targets::Target;
use bytes::Bytes;
use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;
use synod_promql::{Histogram, Labels, NAME, SCHEMAS, STALE};
use synod_tsdb::{AppendError, Exemplar, SeriesId};

/// Metric that shows whether a cluster node responded, labelled with the node's name.
const NODE_STATUS: &str = "node_status";

/// A scraped response body and its format.
pub(crate) struct ScrapedPage {
    pub text: Bytes,
    pub openmetrics: bool,
    /// Native histograms, which the text cannot represent.
    pub histograms: Vec<ScrapedHistogram>,
}

/// A parsed sample.
struct Row<'a> {
    /// Slot in the scrape cache, or `None` for a new line.
    slot: Option<Slot>,
    series: &'a str,
    value: f64,
    timestamp_ms: Option<i64>,
}

/// A visitor that collects the rows of a page.
struct RowCollector<'a, 'b> {
    cache: &'b ScrapeCache,
    /// Cache slot of the previous line.
    slot: Option<Slot>,
    rows: Vec<Row<'a>>,
    /// Exemplars with their row index.
    exemplars: Vec<(usize, &'a str)>,
    metadata: Vec<(&'a str, &'a str, &'a str)>,
}

impl<'a> LineVisitor<'a> for RowCollector<'a, '_> {
    fn predicted_series(&self) -> &str {
        self.cache.successor(self.slot).map_or("", |(_, entry)| &entry.text)
    }

    fn sample(&mut self, line: SampleLine<'a>) -> Result<(), String> {
        let SampleLine { series, value, timestamp_ms, exemplar } = line;
        self.slot = match self.cache.successor(self.slot) {
            Some((slot, entry)) if *entry.text == *series => Some(slot),
            _ => self.cache.find(series),
        };
        self.exemplars.extend(exemplar.map(|text| (self.rows.len(), text)));
        self.rows.push(Row { slot: self.slot, series, value, timestamp_ms });
        Ok(())
    }

    fn metadata(&mut self, keyword: &'a str, name: &'a str, text: &'a str) {
        self.metadata.push((keyword, name, text));
    }
}

/// Scrape state of one target.
pub(crate) struct Scraper {
    monitor: Monitor,
    target: Target,
    cache: ScrapeCache,
    /// Labels added to scraped series. `up` omits the node's name, so that it differs between nodes
    /// only by `instance`, as rules that count members expect.
    labels: Labels,
    report_series: HashMap<&'static str, SeriesId>,
    /// Rejections in the current scrape.
    rejected: Rejections,
    /// The application that is charged for the series, if the target is a deployed instance.
    pub application: Option<String>,
}

/// Samples rejected from an otherwise successful scrape.
#[derive(Default)]
struct Rejections {
    count: usize,
    /// Reason for the first rejection.
    reason: String,
}

impl Rejections {
    fn record(&mut self, reason: impl FnOnce() -> String) {
        if self.count == 0 {
            self.reason = reason();
        }
        self.count += 1;
    }

    /// Describes the rejections, or returns an empty string if there were none.
    fn summary(&self) -> String {
        match self.count {
            0 => String::new(),
            count => format!("{count} samples were refused; first error: {}", self.reason),
        }
    }
}

/// Sample and series counts of one scrape.
#[derive(Default)]
struct ScrapeCounts {
    scraped: usize,
    kept: usize,
    added: usize,
}

impl Scraper {
    pub fn new(monitor: Monitor, target: Target) -> Scraper {
        let labels = match target.node() {
            "" => target.labels.clone(),
            node => target.labels.with("node", node),
        };
        let cache = ScrapeCache::default();
        let report_series = HashMap::new();
        let rejected = Rejections::default();
        Scraper { monitor, target, cache, labels, report_series, rejected, application: None }
    }

    /// Returns the final labels of a line, or `None` if relabelling drops it. Without
    /// `honor_labels`, target labels win and conflicting scraped labels are renamed to
    /// `exported_…`.
    fn labels_of(&self, series: &str, kinds: &MetricTypes<'_>) -> Result<Option<Labels>, String> {
        let job = &self.target.job;
        let pairs = parse_label_pairs(series)?;
        let scraped_labels = Labels::new(pairs.iter().map(|(n, v)| (&**n, &**v)));
        let mut labels = normalize_bounds(scraped_labels, kinds);
        for (name, value) in self.labels.iter() {
            // An explicitly empty label suppresses the target's label too.
            if job.honor_labels && pairs.iter().any(|(n, _)| n == name) {
                continue;
            }
            let exposed_value = labels.get(name).to_owned();
            if !exposed_value.is_empty() {
                let mut exported_name = format!("exported_{name}");
                while !labels.get(&exported_name).is_empty() {
                    exported_name.insert_str(0, "exported_");
                }
                labels = labels.with(&exported_name, &exposed_value);
            }
            labels = labels.with(name, value);
        }
        let Some(labels) = relabel(labels, &job.metric_relabel) else { return Ok(None) };
        if labels.get(NAME).is_empty() {
            return Err(format!("{series}: no metric name is left after relabelling"));
        }
        check_label_limits(&labels, &job.limits)?;
        Ok(Some(labels))
    }

    /// Ingests the result of a scrape. Returns a description of any rejected samples, or the error
    /// that failed the scrape.
    pub fn ingest(
        &mut self,
        scrape_ms: i64,
        elapsed: Duration,
        fetched: Result<ScrapedPage, String>,
    ) -> Result<String, String> {
        let mut count = ScrapeCounts::default();
        self.rejected = Rejections::default();
        let result = fetched.and_then(|page| self.ingest_page(scrape_ms, &page, &mut count));
        self.mark_stale(scrape_ms, result.is_ok());
        let up = f64::from(u8::from(result.is_ok()));
        self.append_report(
            scrape_ms,
            &[
                ("up", up),
                ("scrape_duration_seconds", elapsed.as_secs_f64()),
                ("scrape_samples_scraped", count.scraped as f64),
                ("scrape_samples_post_metric_relabeling", count.kept as f64),
                ("scrape_series_added", count.added as f64),
                (NODE_STATUS, up),
            ],
        );
        result.map(|()| self.rejected.summary())
    }

    /// Appends a page's samples. A parse error or an exceeded job limit rejects the whole page.
    /// Storage rejections affect only individual samples.
    fn ingest_page(
        &mut self,
        scrape_ms: i64,
        page: &ScrapedPage,
        count: &mut ScrapeCounts,
    ) -> Result<(), String> {
        let text = std::str::from_utf8(&page.text)
            .map_err(|_| "the response is not valid UTF-8".to_owned())?;
        let mut collector = RowCollector {
            cache: &self.cache,
            slot: None,
            rows: Vec::new(),
            exemplars: Vec::new(),
            metadata: Vec::new(),
        };
        exposition::visit(text, page.openmetrics, &mut collector).map_err(|e| e.to_string())?;
        let RowCollector { mut rows, exemplars, metadata, .. } = collector;
        // Histogram rows follow the float rows.
        let float_count = rows.len();
        rows.extend(page.histograms.iter().map(|h| Row {
            slot: self.cache.find(&h.series),
            series: &h.series,
            value: 0.0,
            timestamp_ms: h.timestamp_ms,
        }));
        count.scraped = rows.len();
        let types = metadata.iter().filter(|(keyword, _, _)| *keyword == "TYPE");
        let kinds: MetricTypes<'_> = types.map(|(_, name, kind)| (*name, *kind)).collect();
        let new = self.relabel_new(&rows, &kinds, count)?;
        let mut natives = Vec::with_capacity(page.histograms.len());
        for (row, native) in rows[float_count..].iter().zip(&page.histograms) {
            natives.push(if self.is_kept(row, &new) {
                limit_resolution(&native.value, &self.target.job.limits)?
            } else {
                native.value.clone()
            });
        }
        let max = self.target.job.limits.samples;
        if max > 0 && count.kept > max {
            return Err(format!("sample limit exceeded: {} samples, limit {max}", count.kept));
        }
        if let Some(application) = &self.application {
            self.monitor.admit_series(application, new.values().flatten())?;
        }
        let exemplars = exemplars.into_iter().map(|(row, text)| Ok((row, parse_exemplar(text)?)));
        let exemplars = exemplars.collect::<Result<Vec<_>, String>>()?;
        let acquired = self.create_series(new, &mut rows, count);
        for (keyword, name, text) in metadata {
            // OpenMetrics names a counter family without the `_total` suffix of its series.
            if page.openmetrics && kinds.get(name) == Some(&"counter") {
                self.monitor.set_metadata(keyword, &format!("{name}_total"), text);
            } else {
                self.monitor.set_metadata(keyword, name, text);
            }
        }
        let ids = self.append(scrape_ms, &rows, count.kept, float_count);
        for ((value, row), id) in
            natives.into_iter().zip(&rows[float_count..]).zip(&ids[float_count..])
        {
            let explicit_timestamp = row.timestamp_ms.filter(|_| self.target.job.honor_timestamps);
            let Some(id) = *id else { continue };
            let timestamp_ms = explicit_timestamp.unwrap_or(scrape_ms);
            for (_, reason) in self.monitor.append_histograms(timestamp_ms, &[(id, value)]) {
                self.rejected.record(|| {
                    format!("{}: {}", row.series, self.monitor.explain(timestamp_ms, &reason))
                });
            }
        }
        // Series left without samples are removed, and recreated by the next scrape.
        let released: HashSet<SeriesId> = self.monitor.release(&acquired).into_iter().collect();
        self.evict(&released);
        for (row, (labels, value, exemplar_time)) in exemplars {
            let Some(series_labels) = ids[row].and_then(|id| self.monitor.head().labels(id)) else {
                continue;
            };
            let explicit_timestamp =
                rows[row].timestamp_ms.filter(|_| self.target.job.honor_timestamps);
            let timestamp_ms = exemplar_time.or(explicit_timestamp).unwrap_or(scrape_ms);
            let exemplar = Exemplar { labels, value, timestamp_ms };
            if let Err(reason) = self.monitor.add_exemplar(&series_labels, exemplar) {
                tracing::debug!(series = %series_labels, error = %reason, "an exemplar was refused");
            }
        }
        Ok(())
    }

    /// Computes the labels of uncached lines and counts the rows kept. Creates no series, because
    /// the page may still be rejected.
    fn relabel_new<'a>(
        &self,
        rows: &[Row<'a>],
        kinds: &MetricTypes<'_>,
        count: &mut ScrapeCounts,
    ) -> Result<HashMap<&'a str, Option<Labels>>, String> {
        let mut new = HashMap::new();
        for row in rows {
            let is_kept = match row.slot.and_then(|slot| self.cache.get(slot)) {
                Some(entry) => entry.id.is_some(),
                None => match new.entry(row.series) {
                    Entry::Occupied(seen) => Option::is_some(seen.get()),
                    Entry::Vacant(vacant) => {
                        vacant.insert(self.labels_of(row.series, kinds)?).is_some()
                    }
                },
            };
            count.kept += usize::from(is_kept);
        }
        Ok(new)
    }

    /// Returns whether a row survives relabelling, consulting `new` for uncached lines.
    fn is_kept(&self, row: &Row<'_>, new: &HashMap<&str, Option<Labels>>) -> bool {
        match row.slot.and_then(|slot| self.cache.get(slot)) {
            Some(entry) => entry.id.is_some(),
            None => new.get(row.series).is_some_and(Option::is_some),
        }
    }

    /// Creates and returns the series for uncached lines. A rejected series is retried on the next
    /// scrape.
    fn create_series(
        &mut self,
        mut new: HashMap<&str, Option<Labels>>,
        rows: &mut [Row<'_>],
        count: &mut ScrapeCounts,
    ) -> Vec<SeriesId> {
        let mut acquired = Vec::new();
        for row in rows.iter_mut().filter(|row| row.slot.is_none()) {
            let Some(labels) = new.remove(row.series) else {
                // The line occurs twice on the page.
                row.slot = self.cache.find(row.series);
                continue;
            };
            let id = match labels.map(|labels| self.monitor.series(&labels)).transpose() {
                Ok(id) => id,
                Err(reason) => {
                    self.rejected.record(|| format!("{}: {reason}", row.series));
                    continue;
                }
            };
            acquired.extend(id);
            count.added += usize::from(id.is_some());
            let has_timestamp = row.timestamp_ms.is_some() && self.target.job.honor_timestamps;
            row.slot = Some(self.cache.insert(row.series, id, has_timestamp));
        }
        if let Some(application) = &self.application {
            self.monitor.0.shares.charge(application, &acquired);
        }
        acquired
    }

    /// Evicts the cached lines of removed series.
    fn evict(&mut self, removed: &HashSet<SeriesId>) {
        if !removed.is_empty() {
            self.cache.evict(|entry| entry.id.is_some_and(|id| removed.contains(&id)), |_| {});
        }
    }

    /// Appends the first `float_count` rows, which are floats, and only marks the rest as seen.
    /// Returns each row's series. `kept_count` is a capacity hint.
    fn append(
        &mut self,
        timestamp: i64,
        rows: &[Row<'_>],
        kept_count: usize,
        float_count: usize,
    ) -> Vec<Option<SeriesId>> {
        let mut current = Vec::with_capacity(kept_count);
        let mut by_time: BTreeMap<i64, Vec<(SeriesId, f64)>> = BTreeMap::new();
        self.cache.start_scrape();
        let visit_row = |(slot, row): (usize, &Row<'_>)| {
            let id = self.cache.mark_seen(row.slot?)?;
            if slot >= float_count {
                return Some(id);
            }
            match row.timestamp_ms.filter(|_| self.target.job.honor_timestamps) {
                Some(sample_time) if sample_time != timestamp => {
                    by_time.entry(sample_time).or_default().push((id, row.value));
                }
                _ => current.push((id, row.value)),
            }
            Some(id)
        };
        let ids = rows.iter().enumerate().map(visit_row).collect();
        let mut released = HashSet::new();
        for (timestamp, samples) in by_time.into_iter().chain([(timestamp, current)]) {
            for (id, reason) in self.monitor.append(timestamp, &samples) {
                if reason == AppendError::SeriesGone {
                    released.insert(id);
                    continue;
                }
                let monitor = &self.monitor;
                self.rejected.record(|| {
                    let labels = monitor.head().labels(id).unwrap_or_default();
                    format!("{labels}: {}", monitor.explain(timestamp, &reason))
                });
            }
        }
        // The next scrape recreates these series.
        self.evict(&released);
        ids
    }

    /// Writes staleness markers for series missing from the page, or for all series if the scrape
    /// failed. Series with explicit timestamps get none unless the job enables it.
    fn mark_stale(&mut self, scrape_ms: i64, succeeded: bool) {
        if !succeeded {
            self.cache.start_scrape();
        }
        let mut ended = Vec::new();
        let track_staleness = self.target.job.track_staleness;
        self.cache.evict_unseen(|entry| {
            ended.extend(
                entry.id.filter(|_| track_staleness || !entry.has_timestamp).map(|id| (id, STALE)),
            );
        });
        if !ended.is_empty() {
            self.monitor.append(scrape_ms, &ended);
        }
    }

    /// Appends the scrape's own metrics, such as `up`.
    fn append_report(&mut self, scrape_ms: i64, report: &[(&'static str, f64)]) {
        let mut samples = Vec::new();
        let mut acquired = Vec::new();
        for &(name, value) in report {
            let labels = match name {
                NODE_STATUS if self.target.node().is_empty() => continue,
                NODE_STATUS => &self.labels,
                _ => &self.target.labels,
            };
            let id = match self.report_series.get(name) {
                Some(id) => Ok(*id),
                None => {
                    let id = self.monitor.series(&labels.with(NAME, name));
                    acquired.extend(id.iter());
                    id
                }
            };
            if let Ok(id) = id {
                self.report_series.insert(name, id);
                samples.push((id, value));
            }
        }
        for (id, _) in self.monitor.append(scrape_ms, &samples) {
            self.report_series.retain(|_, entry| *entry != id);
        }
        self.monitor.release(&acquired);
    }
}

/// Metric types by family name.
type MetricTypes<'a> = HashMap<&'a str, &'a str>;

/// Normalises `le` and `quantile` values as Prometheus 3 does, so that `1` and `1.0` are the same
/// series.
fn normalize_bounds(labels: Labels, kinds: &MetricTypes<'_>) -> Labels {
    let name = labels.get(NAME);
    let bound = match name.strip_suffix("_bucket") {
        Some(family) if kinds.get(family) == Some(&"histogram") => "le",
        _ if kinds.get(name) == Some(&"summary") => "quantile",
        _ => return labels,
    };
    match labels.get(bound).parse::<f64>() {
        Ok(v) if v.is_finite() => labels.with(bound, &format_bound(v)),
        _ => labels,
    }
}

/// Formats a float as OpenMetrics requires: always with a decimal point or a two-digit exponent.
fn format_bound(v: f64) -> String {
    let magnitude = v.abs();
    if magnitude != 0.0 && !(1e-4..1e21).contains(&magnitude) {
        return format_scientific(v);
    }
    let point = if v == v.trunc() { ".0" } else { "" };
    format!("{v}{point}")
}

/// Reduces a histogram's resolution until it meets the job's limits.
fn limit_resolution(
    value: &Arc<Histogram>,
    limits: &ScrapeLimits,
) -> Result<Arc<Histogram>, String> {
    let max = if limits.buckets == 0 { usize::MAX } else { limits.buckets };
    let max_schema = limits.max_schema.unwrap_or(*SCHEMAS.end());
    let mut bounded = value.clone();
    if !value.is_custom() && value.schema > max_schema {
        bounded = Arc::new(value.as_ref().clone().reduce_resolution(max_schema));
    }
    while bounded.len() > max {
        if bounded.is_custom() || bounded.schema <= *SCHEMAS.start() {
            let bucket_count = bounded.len();
            let limit = limits.buckets;
            return Err(format!(
                "native_histogram_bucket_limit exceeded: {bucket_count}, limit {limit}"
            ));
        }
        let coarser = bounded.schema - 1;
        bounded = Arc::new(bounded.as_ref().clone().reduce_resolution(coarser));
    }
    Ok(bounded)
}

fn check_label_limits(labels: &Labels, limits: &ScrapeLimits) -> Result<(), String> {
    let exceeds = |limit: usize, actual: usize| limit > 0 && actual > limit;
    if exceeds(limits.labels, labels.len()) {
        return Err(format!(
            "label_limit exceeded: {labels} has more than {} labels",
            limits.labels
        ));
    }
    for (name, value) in labels.iter() {
        if exceeds(limits.label_name, name.len()) {
            let limit = limits.label_name;
            return Err(format!("label_name_length_limit exceeded: {name:?}, limit {limit}"));
        }
        if exceeds(limits.label_value, value.len()) {
            let limit = limits.label_value;
            return Err(format!(
                "label_value_length_limit exceeded: the value of label {name} in {labels} is longer than {limit} bytes"
            ));
        }
    }
    Ok(())
}

impl Drop for Scraper {
    fn drop(&mut self) {
        // The target was removed or the process is exiting, so mark its series stale.
        let track_staleness = self.target.job.track_staleness;
        let stale_entries =
            self.cache.iter().filter(|entry| track_staleness || !entry.has_timestamp);
        let mut ended: Vec<_> =
            stale_entries.filter_map(|entry| Some((entry.id?, STALE))).collect();
        ended.extend(self.report_series.values().map(|id| (*id, STALE)));
        self.monitor.append(now_ms(), &ended);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn histogram_resolution_is_reduced_to_fit_limits() {
        let histogram = |text: &str| Arc::new(synod_promql::read_histogram(text).expect(text).0);
        let fine = histogram("{{schema:3 count:16 sum:9 buckets:[1 1 1 1 1 1 1 1] n_buckets:[8]}}");
        let apply_limits = |buckets: usize, max_schema: Option<i32>, value: &Arc<Histogram>| {
            let limits = ScrapeLimits { buckets, max_schema, ..ScrapeLimits::default() };
            limit_resolution(value, &limits).map(|h| (h.schema, h.len(), h.count))
        };
        assert_eq!(apply_limits(0, None, &fine), Ok((3, 9, 16.0)));
        assert_eq!(apply_limits(9, Some(8), &fine), Ok((3, 9, 16.0)));
        assert_eq!(apply_limits(0, Some(1), &fine), Ok((1, 4, 16.0)));
        assert_eq!(apply_limits(5, None, &fine), Ok((1, 4, 16.0)));
        assert_eq!(apply_limits(3, Some(1), &fine), Ok((0, 3, 16.0)));
        // Three buckets remain even at the coarsest schema.
        let error = apply_limits(1, None, &fine).expect_err("too many");
        assert!(error.contains("bucket_limit exceeded") && error.contains("limit 1"), "{error}");
        let custom =
            histogram("{{schema:-53 count:3 sum:2 buckets:[1 1 1] custom_values:[0.5 7]}}");
        assert_eq!(apply_limits(3, Some(-4), &custom), Ok((-53, 3, 3.0)));
        assert!(apply_limits(2, None, &custom).is_err());
    }

    #[test]
    fn le_and_quantile_labels_are_normalized() {
        let kinds: MetricTypes<'_> = [("h", "histogram"), ("s", "summary")].into();
        let normalize = |labels: &str| {
            normalize_bounds(crate::scrape::exposition::parse_labels(labels).expect(labels), &kinds)
                .to_string()
        };
        assert_eq!(normalize("h_bucket{le=\"1\"}"), "h_bucket{le=\"1.0\"}");
        assert_eq!(normalize("h_bucket{le=\"0.00001\"}"), "h_bucket{le=\"1e-05\"}");
        assert_eq!(normalize("h_bucket{le=\"2.5e+22\"}"), "h_bucket{le=\"2.5e+22\"}");
        assert_eq!(normalize("h_bucket{le=\"+Inf\"}"), "h_bucket{le=\"+Inf\"}");
        assert_eq!(normalize("s{quantile=\"0.50\"}"), "s{quantile=\"0.5\"}");
        assert_eq!(normalize("other_bucket{le=\"1\"}"), "other_bucket{le=\"1\"}");
    }
}
