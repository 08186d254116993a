//! In-memory series storage for one test.

use crate::SampleValue;
use crate::group::RuleStorage;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::sync::Arc;
use synod_promql::{
    Histogram, HistogramSample, Labels, Matcher, NAME, Sample, Series, SeriesSource, all_match,
};

/// Series indexed by metric name, so that a selector scans only a few.
#[derive(Default)]
pub(crate) struct MemoryStore(RefCell<BTreeMap<String, BTreeMap<Labels, Series>>>);

impl SeriesSource for MemoryStore {
    fn select(&self, matchers: &[Matcher], from: i64, to: i64) -> Result<Vec<Series>, String> {
        let stored = self.0.borrow();
        let metric_name = matchers.iter().find(|m| m.name == NAME).and_then(Matcher::equal_to);
        let groups: Vec<_> = match metric_name {
            Some(name) => stored.get(name).into_iter().collect(),
            None => stored.values().collect(),
        };
        let mut out = Vec::new();
        for (labels, series) in groups.into_iter().flatten() {
            if !all_match(matchers, labels) {
                continue;
            }
            let Series { samples, histograms, .. } = series;
            let first = samples.partition_point(|s| s.timestamp_ms < from);
            let samples = &samples[first..samples.partition_point(|s| s.timestamp_ms <= to)];
            let first = histograms.partition_point(|h| h.timestamp_ms < from);
            let histograms =
                &histograms[first..histograms.partition_point(|h| h.timestamp_ms <= to)];
            if !samples.is_empty() || !histograms.is_empty() {
                out.push(Series {
                    labels: labels.clone(),
                    samples: samples.to_vec(),
                    histograms: histograms.to_vec(),
                });
            }
        }
        Ok(out)
    }
}

impl MemoryStore {
    /// Appends a sample if it is newer than the series' last one. Returns whether it was appended.
    pub fn put(&self, timestamp_ms: i64, labels: &Labels, observed: SampleValue) -> bool {
        let mut stored = self.0.borrow_mut();
        let by_labels = stored.entry(labels.get(NAME).to_owned()).or_default();
        let new = || Series::new(labels.clone(), Vec::new());
        let series = by_labels.entry(labels.clone()).or_insert_with(new);
        let last = series.samples.last().map(|s| s.timestamp_ms);
        if last
            .max(series.histograms.last().map(|h| h.timestamp_ms))
            .is_some_and(|last| last >= timestamp_ms)
        {
            return false;
        }
        match observed {
            SampleValue::Number(value) => series.samples.push(Sample { timestamp_ms, value }),
            SampleValue::Histogram(value) => {
                series.histograms.push(HistogramSample { timestamp_ms, value })
            }
        }
        true
    }
}

impl RuleStorage for MemoryStore {
    fn append(&self, timestamp_ms: i64, samples: &[(Labels, f64)]) -> usize {
        let put = |(labels, value): &&(Labels, f64)| {
            self.put(timestamp_ms, labels, SampleValue::Number(*value))
        };
        samples.iter().filter(|sample| !put(sample)).count()
    }

    fn append_histograms(
        &self,
        timestamp_ms: i64,
        histograms: &[(Labels, Arc<Histogram>)],
    ) -> usize {
        let put = |(labels, histogram): &&(Labels, Arc<Histogram>)| {
            self.put(timestamp_ms, labels, SampleValue::Histogram(histogram.clone()))
        };
        histograms.iter().filter(|sample| !put(sample)).count()
    }
}
