//! Federation: exposes the latest timestamped sample of each matching series, from all nodes, for
//! another Prometheus to scrape. Native histograms appear only in the protobuf format.

use crate::api::json::{format_float, text_response};
use crate::api::params::Params;
use crate::ingest::families::{Histogram as Shown, LabelPair, Metric, MetricFamily, SingleValue};
use crate::ingest::histogram::{WireSpan, encode_histogram};
use crate::monitor::{Monitor, now_ms};
use crate::scrape::protobuf::{MEDIA_TYPE, is_native};
use bytes::Bytes;
use http::{HeaderMap, HeaderValue, Request, Response, StatusCode, header};
use prost::Message;
use std::collections::BTreeSet;
use std::fmt::Write;
use synod_promql::{
    Histogram, HistogramSample, Labels, NAME, ResetHint, STALE, Series, SeriesSource,
    parse_selector, quoted,
};

/// Content type of the text format.
const TEXT: &str = "text/plain; version=0.0.4; charset=utf-8";
/// Content type of the protobuf format.
const PROTOBUF: &str = "application/vnd.google.protobuf; proto=io.prometheus.client.MetricFamily; \
                        encoding=delimited";
/// Values of the protobuf `MetricType` enum.
const UNTYPED: i32 = 3;
const HISTOGRAM: i32 = 4;
const GAUGE_HISTOGRAM: i32 = 5;

type HttpError = (StatusCode, String);

/// Handles `GET /federate`.
pub(crate) fn handle(monitor: &Monitor, request: &Request<Bytes>) -> Response<Bytes> {
    let form = Params::from_request(request, &[]);
    let latest = match latest_samples(monitor, &form) {
        Ok(latest) => latest,
        Err((status, reason)) => {
            return text_response(status, "text/plain; charset=utf-8", reason + "\n");
        }
    };
    if !wants_protobuf(request.headers()) {
        return text_response(StatusCode::OK, TEXT, encode_text(monitor, &latest));
    }
    let mut response = Response::new(encode_protobuf(monitor, &latest).into());
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(PROTOBUF));
    response
}

/// Returns whether the `Accept` header prefers protobuf to text.
fn wants_protobuf(headers: &HeaderMap) -> bool {
    let mut protobuf = 0.0_f32;
    let mut text = 0.0_f32;
    let accept = headers.get_all(header::ACCEPT).iter().filter_map(|v| v.to_str().ok());
    for kind in accept.flat_map(|value| value.split(',')) {
        let mut parts = kind.split(';').map(str::trim);
        let name = parts.next().unwrap_or_default();
        let parts: Vec<_> = parts.filter_map(|p| p.split_once('=')).collect();
        let parameter =
            |name: &str| parts.iter().find(|p| p.0 == name).map(|p| p.1.trim_matches('"'));
        let weight = parameter("q").map_or(1.0, |q| q.parse().unwrap_or(0.0));
        let delimited = parameter("encoding") == Some("delimited");
        match name {
            MEDIA_TYPE
                if delimited && parameter("proto") == Some("io.prometheus.client.MetricFamily") =>
            {
                protobuf = protobuf.max(weight);
            }
            "text/plain" | "text/*" => text = text.max(weight),
            _ => {}
        }
    }
    protobuf > 0.0 && protobuf >= text
}

/// A series' latest sample.
struct LatestSample {
    labels: Labels,
    timestamp_ms: i64,
    value: Value,
}

enum Value {
    Number(f64),
    Native(HistogramSample),
}

/// Returns the latest sample of each matching series, sorted by metric name.
fn latest_samples(monitor: &Monitor, form: &Params) -> Result<Vec<LatestSample>, HttpError> {
    let now = now_ms();
    let from = now - monitor.0.settings.query.lookback;
    let source = monitor.fanout(form, monitor.0.settings.query_timeout);
    let source = source.map_err(|e| (e.status, e.reason))?;
    let mut samples: Vec<LatestSample> = Vec::new();
    let mut seen = BTreeSet::new();
    for text in form.get_all("match[]") {
        let matchers =
            parse_selector(text).map_err(|e| (StatusCode::BAD_REQUEST, format!("{text}: {e}")))?;
        let found = source.select(&matchers, from + 1, now);
        let found = found.map_err(|reason| (StatusCode::INTERNAL_SERVER_ERROR, reason))?;
        let found = found.into_iter().filter_map(latest_sample);
        samples.extend(found.filter(|latest| seen.insert(latest.labels.clone())));
    }
    samples.sort_by(|a, b| (a.labels.get(NAME), &a.labels).cmp(&(b.labels.get(NAME), &b.labels)));
    for reason in source.warnings() {
        // The response format cannot carry warnings.
        tracing::warn!(error = reason, "federation result is incomplete: a node did not respond");
    }
    Ok(samples)
}

/// Returns the latest sample, or `None` if the series is stale.
fn latest_sample(series: Series) -> Option<LatestSample> {
    let number = series.samples.last();
    let native = series.histograms.last();
    let labels = series.labels;
    match (number, native) {
        (number, Some(native)) if number.is_none_or(|n| n.timestamp_ms < native.timestamp_ms) => {
            Some(LatestSample {
                labels,
                timestamp_ms: native.timestamp_ms,
                value: Value::Native(native.clone()),
            })
        }
        (Some(number), _) if number.value.to_bits() != STALE.to_bits() => Some(LatestSample {
            labels,
            timestamp_ms: number.timestamp_ms,
            value: Value::Number(number.value),
        }),
        _ => None,
    }
}

/// Returns the labels to expose: without the metric name, and with the external labels.
fn exposed_labels(monitor: &Monitor, labels: &Labels) -> Labels {
    let mut exposed = labels.without_name();
    for (name, value) in &monitor.config().external_labels {
        if exposed.get(name).is_empty() {
            exposed = exposed.with(name, value);
        }
    }
    exposed
}

fn encode_text(monitor: &Monitor, latest: &[LatestSample]) -> String {
    let all_metadata = monitor.metadata();
    let mut out = String::new();
    let mut family = String::new();
    for LatestSample { labels, timestamp_ms, value } in latest {
        // The text format has no native histograms.
        let Value::Number(value) = value else { continue };
        let name = labels.get(NAME);
        if name != family {
            family = name.to_owned();
            // Other OpenMetrics types would make the whole page unparsable.
            let known_kinds = ["counter", "gauge", "histogram", "summary"];
            let kind = all_metadata.get(name).map(|m| &*m.kind).filter(|k| known_kinds.contains(k));
            let _ = writeln!(out, "# TYPE {} {}", legacy_name(name), kind.unwrap_or("untyped"));
        }
        let exposed = exposed_labels(monitor, labels);
        // The scraper honours labels, so an explicitly empty `instance` stops it from adding its
        // own.
        let instance = if exposed.get("instance").is_empty() { ",instance=\"\"" } else { "" };
        let pairs: Vec<String> =
            exposed.iter().map(|(n, v)| format!("{}={}", legacy_name(n), quoted(v))).collect();
        let pairs = format!("{}{instance}", pairs.join(","));
        let pairs = pairs.trim_start_matches(',');
        let _ = writeln!(
            out,
            "{}{{{pairs}}} {} {timestamp_ms}",
            legacy_name(name),
            format_float(*value)
        );
    }
    out
}

/// Encodes one family per name and type. Floats are untyped, as in Prometheus. Histograms with
/// custom buckets are omitted because the format cannot represent them.
fn encode_protobuf(monitor: &Monitor, latest: &[LatestSample]) -> Vec<u8> {
    let mut families: Vec<MetricFamily> = Vec::new();
    for LatestSample { labels, timestamp_ms, value } in latest {
        let (kind, untyped, histogram) = match value {
            Value::Number(value) => (UNTYPED, Some(SingleValue { value: *value }), None),
            Value::Native(sample) if sample.value.is_custom() => continue,
            Value::Native(sample) => {
                (histogram_type(&sample.value), None, Some(to_exposition_histogram(sample)))
            }
        };
        let pair = |(name, value): (&str, &str)| LabelPair {
            name: legacy_name(name),
            value: value.to_owned(),
        };
        let mut label: Vec<LabelPair> = exposed_labels(monitor, labels).iter().map(pair).collect();
        if label.iter().all(|l| l.name != "instance") {
            label.push(pair(("instance", "")));
        }
        let timestamp_ms = Some(*timestamp_ms);
        let metric = Metric { label, untyped, histogram, timestamp_ms, ..Metric::default() };
        let name = legacy_name(labels.get(NAME));
        match families.last_mut().filter(|f| f.name == name && f.kind == kind) {
            Some(family) => family.metric.push(metric),
            None => families.push(MetricFamily {
                name,
                help: String::new(),
                kind,
                metric: vec![metric],
            }),
        }
    }
    families.iter().flat_map(Message::encode_length_delimited_to_vec).collect()
}

fn histogram_type(histogram: &Histogram) -> i32 {
    if histogram.hint == ResetHint::Gauge { GAUGE_HISTOGRAM } else { HISTOGRAM }
}

/// Converts a native histogram to the protobuf exposition format.
fn to_exposition_histogram(sample: &HistogramSample) -> Shown {
    let w = encode_histogram(sample);
    let empty = !is_native(&w);
    let mut exposed = Shown {
        count: w.count_int.unwrap_or(0),
        count_float: w.count_float.unwrap_or(0.0),
        sum: w.sum,
        schema: w.schema,
        zero_threshold: w.zero_threshold,
        zero_count: w.zero_count_int.unwrap_or(0),
        zero_count_float: w.zero_count_float.unwrap_or(0.0),
        negative_span: w.negative_spans,
        negative_delta: w.negative_deltas,
        negative_count: w.negative_counts,
        positive_span: w.positive_spans,
        positive_delta: w.positive_deltas,
        positive_count: w.positive_counts,
        ..Shown::default()
    };
    if empty {
        // An empty span marks the histogram as native.
        exposed.positive_span.push(WireSpan { offset: 0, length: 0 });
    }
    exposed
}

/// Replaces characters outside the legacy character set with underscores.
fn legacy_name(name: &str) -> String {
    let sanitize = |(i, c): (usize, char)| {
        let is_allowed =
            c == '_' || c == ':' || c.is_ascii_alphabetic() || i > 0 && c.is_ascii_digit();
        if is_allowed { c } else { '_' }
    };
    name.chars().enumerate().map(sanitize).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::scrape::protobuf::read;
    use std::sync::Arc;
    use synod_promql::read_histogram;

    #[test]
    fn protobuf_is_served_only_when_preferred() {
        let negotiate = |accept: &str| {
            let mut headers = HeaderMap::new();
            headers.insert(header::ACCEPT, accept.parse().unwrap());
            wants_protobuf(&headers)
        };
        let family = "application/vnd.google.protobuf;proto=io.prometheus.client.MetricFamily";
        assert!(
            negotiate(&format!("{family};encoding=delimited;q=0.6,text/plain;q=0.5"))
                && negotiate(&format!("{family};encoding=delimited,text/plain;q=0.5"))
        );
        assert!(
            !negotiate(&format!("{family};encoding=text"))
                && !negotiate("*/*")
                && !negotiate(family)
        );
        assert!(!negotiate(&format!("{family};encoding=delimited;q=0.2,text/plain;q=0.5")));
        assert!(!wants_protobuf(&HeaderMap::new()));
    }

    #[test]
    fn histograms_round_trip_through_protobuf() {
        for text in [
            "{{schema:3 count:14 sum:-5 z_bucket:2 z_bucket_w:0.01 buckets:[1 0 9] offset:-4 \
             n_buckets:[2]}}",
            "{{schema:0 count:1.5 sum:1 z_bucket:0.5 buckets:[0.25 0.75] n_offset:3}}",
            "{{schema:2 count:3 sum:2 buckets:[1 2] counter_reset_hint:gauge}}",
            "{{schema:1 count:0 sum:0}}",
        ] {
            let value = Arc::new(read_histogram(text).expect(text).0);
            let sample = HistogramSample { timestamp_ms: 7, value: value.clone() };
            let metric =
                Metric { histogram: Some(to_exposition_histogram(&sample)), ..Metric::default() };
            let name = "h".to_owned();
            let kind = histogram_type(&value);
            let family = MetricFamily { name, kind, help: String::new(), metric: vec![metric] };
            let (_, found) = read(&family.encode_length_delimited_to_vec(), false).expect(text);
            assert_eq!(found.len(), 1, "{text}");
            assert_eq!(found[0].value, value, "{text}");
        }
    }
}
