//! Converts classic histograms to native histograms with custom buckets, which `load_with_nhcb`
//! loads alongside the original series.

use std::collections::BTreeMap;
use synod_promql::{CUSTOM_SCHEMA, Histogram, HistogramSample, Labels, NAME, Series};

/// The samples of one classic histogram at one timestamp.
#[derive(Default)]
struct Parts {
    /// Upper bounds and cumulative counts.
    buckets: Vec<(f64, f64)>,
    count: Option<f64>,
    sum: f64,
}

impl Parts {
    fn histogram(mut self) -> Result<Histogram, String> {
        self.buckets.sort_by(|a, b| a.0.total_cmp(&b.0));
        self.buckets.dedup_by_key(|(bound, _)| *bound);
        let total = self.buckets.last().map(|(_, count)| *count);
        let count = self.count.or(total).ok_or("a sum without buckets or a count")?;
        if self.buckets.last().is_none_or(|(bound, _)| *bound != f64::INFINITY) {
            self.buckets.push((f64::INFINITY, count));
        }
        let mut previous_count = 0.0;
        let counts = self.buckets.iter().enumerate().map(|(i, (_, count))| {
            let bucket_count = count - std::mem::replace(&mut previous_count, *count);
            (i as i32, bucket_count)
        });
        let positive = counts.filter(|(_, count)| *count != 0.0).collect();
        let bounds = self.buckets.iter().map(|(bound, _)| *bound).filter(|b| b.is_finite());
        let bounds = bounds.collect();
        let histogram = Histogram {
            schema: CUSTOM_SCHEMA,
            count,
            sum: self.sum,
            positive,
            bounds,
            ..<_>::default()
        };
        histogram.check().map_err(|error| error.to_string())?;
        Ok(histogram)
    }
}

/// Converts the classic histograms among these series to native ones.
pub fn native(series: &[Series]) -> Result<Vec<Series>, String> {
    let mut by_labels = BTreeMap::<Labels, BTreeMap<i64, Parts>>::new();
    for one in series {
        let name = one.labels.get(NAME);
        let kinds = ["_bucket", "_count", "_sum"];
        let found = kinds.iter().find_map(|kind| Some((*kind, name.strip_suffix(kind)?)));
        let Some((kind, base)) = found else { continue };
        let bound = one.labels.get("le").parse::<f64>();
        if kind == "_bucket" && bound.as_ref().map_or(true, |bound| bound.is_nan()) {
            continue;
        }
        let times = by_labels.entry(one.labels.with("le", "").with(NAME, base)).or_default();
        for sample in &one.samples {
            let parts = times.entry(sample.timestamp_ms).or_default();
            match (kind, &bound) {
                ("_bucket", Ok(bound)) => parts.buckets.push((*bound, sample.value)),
                ("_count", _) => parts.count = Some(sample.value),
                _ => parts.sum = sample.value,
            }
        }
    }
    let sample = |(at, parts): (i64, Parts)| {
        Ok::<_, String>(HistogramSample { timestamp_ms: at, value: parts.histogram()?.into() })
    };
    let make_series = |(labels, times): (Labels, BTreeMap<i64, Parts>)| {
        let histograms = times.into_iter().map(sample).collect::<Result<_, _>>()?;
        Ok(Series { labels, samples: Vec::new(), histograms })
    };
    by_labels.into_iter().map(make_series).collect()
}
