//! Metric families and their protobuf encoding (`io.prometheus.client.MetricFamily`), which some
//! push clients use.

use super::histogram::{WireHistogram, WireSpan};
use crate::api::json::format_float;
use crate::memory::{SERIES_BYTES, SHARED_LABEL_BYTES};
use crate::scrape::protobuf::is_native;
use prost::Message;
use std::collections::BTreeMap;
use synod_kv_runtime::memory::Reservation;
use synod_promql::{Labels, NAME};

/// The samples and metadata of one metric name.
#[derive(Clone, Default, Debug)]
pub(crate) struct Family {
    pub kind: String,
    pub help: String,
    pub samples: Vec<(Labels, f64)>,
}

/// Returns the family that the series `name` belongs to. `kind` looks up a family's declared type.
pub(crate) fn family_of<'a>(name: &str, kind: impl Fn(&str) -> Option<&'a str>) -> String {
    for suffix in ["_bucket", "_sum", "_count", "_total", "_created", "_info"] {
        if let Some(base) = name.strip_suffix(suffix) {
            let base_kind = kind(base).unwrap_or_default();
            let belongs = match suffix {
                "_bucket" => base_kind.ends_with("histogram"),
                "_sum" | "_count" => base_kind.ends_with("histogram") || base_kind == "summary",
                "_created" => !matches!(base_kind, "" | "gauge"),
                "_total" => base_kind == "counter",
                _ => base_kind == "info",
            };
            if belongs {
                return base.to_owned();
            }
        }
    }
    name.to_owned()
}

#[derive(Message)]
pub(crate) struct MetricFamily {
    #[prost(string, tag = "1")]
    pub name: String,
    #[prost(string, tag = "2")]
    pub help: String,
    #[prost(int32, tag = "3")]
    pub kind: i32,
    #[prost(message, repeated, tag = "4")]
    pub metric: Vec<Metric>,
}

#[derive(Message)]
pub(crate) struct Metric {
    #[prost(message, repeated, tag = "1")]
    pub label: Vec<LabelPair>,
    #[prost(message, optional, tag = "2")]
    pub gauge: Option<SingleValue>,
    #[prost(message, optional, tag = "3")]
    pub counter: Option<SingleValue>,
    #[prost(message, optional, tag = "4")]
    pub summary: Option<Summary>,
    #[prost(message, optional, tag = "5")]
    pub untyped: Option<SingleValue>,
    #[prost(int64, optional, tag = "6")]
    pub timestamp_ms: Option<i64>,
    #[prost(message, optional, tag = "7")]
    pub histogram: Option<Histogram>,
}

#[derive(Message)]
pub(crate) struct LabelPair {
    #[prost(string, tag = "1")]
    pub name: String,
    #[prost(string, tag = "2")]
    pub value: String,
}

#[derive(Message)]
pub(crate) struct SingleValue {
    #[prost(double, tag = "1")]
    pub value: f64,
}

#[derive(Message)]
pub(crate) struct Summary {
    #[prost(uint64, tag = "1")]
    pub count: u64,
    #[prost(double, tag = "2")]
    pub sum: f64,
    #[prost(message, repeated, tag = "3")]
    pub quantile: Vec<Quantile>,
}

#[derive(Message)]
pub(crate) struct Quantile {
    #[prost(double, tag = "1")]
    pub bound: f64,
    #[prost(double, tag = "2")]
    pub value: f64,
}

#[derive(Message)]
pub(crate) struct Histogram {
    #[prost(uint64, tag = "1")]
    pub count: u64,
    #[prost(double, tag = "2")]
    pub sum: f64,
    #[prost(message, repeated, tag = "3")]
    pub bucket: Vec<Bucket>,
    #[prost(double, tag = "4")]
    pub count_float: f64,
    #[prost(sint32, tag = "5")]
    pub schema: i32,
    #[prost(double, tag = "6")]
    pub zero_threshold: f64,
    #[prost(uint64, tag = "7")]
    pub zero_count: u64,
    #[prost(double, tag = "8")]
    pub zero_count_float: f64,
    #[prost(message, repeated, tag = "9")]
    pub negative_span: Vec<WireSpan>,
    #[prost(sint64, repeated, packed = "false", tag = "10")]
    pub negative_delta: Vec<i64>,
    #[prost(double, repeated, packed = "false", tag = "11")]
    pub negative_count: Vec<f64>,
    #[prost(message, repeated, tag = "12")]
    pub positive_span: Vec<WireSpan>,
    #[prost(sint64, repeated, packed = "false", tag = "13")]
    pub positive_delta: Vec<i64>,
    #[prost(double, repeated, packed = "false", tag = "14")]
    pub positive_count: Vec<f64>,
}

impl Histogram {
    /// Returns the native histogram in this message, if any.
    pub fn native(&self, gauge: bool) -> Option<WireHistogram> {
        let float = self.count_float > 0.0 || self.zero_count_float > 0.0;
        let wire = WireHistogram {
            count_int: (!float).then_some(self.count),
            count_float: float.then_some(self.count_float),
            sum: self.sum,
            schema: self.schema,
            zero_threshold: self.zero_threshold,
            zero_count_int: (!float).then_some(self.zero_count),
            zero_count_float: float.then_some(self.zero_count_float),
            negative_spans: self.negative_span.clone(),
            negative_deltas: self.negative_delta.clone(),
            negative_counts: self.negative_count.clone(),
            positive_spans: self.positive_span.clone(),
            positive_deltas: self.positive_delta.clone(),
            positive_counts: self.positive_count.clone(),
            reset_hint: if gauge { 3 } else { 0 },
            ..WireHistogram::default()
        };
        is_native(&wire).then_some(wire)
    }
}

#[derive(Message)]
pub(crate) struct Bucket {
    #[prost(uint64, tag = "1")]
    count: u64,
    #[prost(double, tag = "2")]
    bound: f64,
}

/// Decodes length-delimited families. Also returns whether any sample has a timestamp.
pub(crate) fn decode(
    mut body: &[u8],
    memory: &mut Reservation,
) -> Result<(BTreeMap<String, Family>, bool), String> {
    let mut families = BTreeMap::<String, Family>::new();
    let mut has_timestamp = false;
    while !body.is_empty() {
        let message =
            MetricFamily::decode_length_delimited(&mut body).map_err(|e| e.to_string())?;
        if message.name.is_empty() {
            return Err("a metric family has no name".into());
        }
        let kinds = ["counter", "gauge", "summary", "untyped", "histogram"];
        let kind = usize::try_from(message.kind).ok().and_then(|k| kinds.get(k));
        let kind = kind
            .ok_or_else(|| format!("{}: unsupported metric type {}", message.name, message.kind))?;
        let family = families.entry(message.name.clone()).or_default();
        family.kind = (*kind).to_owned();
        family.help = message.help;
        for metric in message.metric {
            has_timestamp |= metric.timestamp_ms.is_some_and(|t| t != 0);
            memory
                .grow(expanded_bytes(&message.name, &metric))
                .map_err(|error| error.to_string())?;
            flatten_metric(&message.name, metric, &mut family.samples);
        }
    }
    Ok((families, has_timestamp))
}

/// Estimates the memory of a metric's series, each of which repeats its labels.
fn expanded_bytes(name: &str, metric: &Metric) -> usize {
    let quantiles = metric.summary.as_ref().map_or(0, |summary| summary.quantile.len() + 2);
    let buckets = metric.histogram.as_ref().map_or(0, |histogram| histogram.bucket.len() + 3);
    let series_bytes = SERIES_BYTES + name.len() + (metric.label.len() + 2) * SHARED_LABEL_BYTES;
    (1 + quantiles + buckets) * series_bytes
}

pub(crate) fn flatten_metric(name: &str, metric: Metric, out: &mut Vec<(Labels, f64)>) {
    let pairs = metric.label.iter().map(|l| (&*l.name, &*l.value));
    let labels = Labels::new(pairs.chain([(NAME, name)]));
    let suffixed = |suffix: &str| labels.with(NAME, &format!("{name}{suffix}"));
    for single in [&metric.gauge, &metric.counter, &metric.untyped].into_iter().flatten() {
        out.push((labels.clone(), single.value));
    }
    if let Some(summary) = metric.summary {
        for q in &summary.quantile {
            out.push((labels.with("quantile", &format_float(q.bound)), q.value));
        }
        out.push((suffixed("_sum"), summary.sum));
        out.push((suffixed("_count"), summary.count as f64));
    }
    if let Some(histogram) = metric.histogram {
        let buckets = suffixed("_bucket");
        for b in &histogram.bucket {
            out.push((buckets.with("le", &format_float(b.bound)), b.count as f64));
        }
        if histogram.bucket.last().is_none_or(|b| b.bound != f64::INFINITY) {
            out.push((buckets.with("le", "+Inf"), histogram.count as f64));
        }
        out.push((suffixed("_sum"), histogram.sum));
        out.push((suffixed("_count"), histogram.count as f64));
    }
}
