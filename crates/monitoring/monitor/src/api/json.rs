//! JSON responses of Prometheus's HTTP API. They are serialised manually because field order
//! matters: some clients need `resultType` before `result`.

use bytes::Bytes;
use http::{Response, StatusCode};
use std::fmt::Write;
use std::time::Duration;
use synod_promql::{HistogramSample, Labels, QueryRange, QueryValue, Sample, SampleStats, Series};

/// An error response.
#[derive(Clone, Debug)]
pub(crate) struct ApiError {
    pub status: StatusCode,
    pub kind: &'static str,
    pub reason: String,
}

impl ApiError {
    pub fn bad_data(reason: impl Into<String>) -> ApiError {
        ApiError { status: StatusCode::BAD_REQUEST, kind: "bad_data", reason: reason.into() }
    }

    pub fn internal(reason: impl Into<String>) -> ApiError {
        ApiError {
            status: StatusCode::INTERNAL_SERVER_ERROR,
            kind: "internal",
            reason: reason.into(),
        }
    }
}

impl ApiError {
    /// Converts a PromQL error.
    pub fn from_query(e: &synod_promql::Error, query: &str) -> ApiError {
        use synod_promql::ErrorKind;
        let (status, kind) = match e.kind {
            ErrorKind::Parse => (StatusCode::BAD_REQUEST, "bad_data"),
            ErrorKind::Execution => (StatusCode::UNPROCESSABLE_ENTITY, "execution"),
            ErrorKind::Timeout => (StatusCode::SERVICE_UNAVAILABLE, "timeout"),
            ErrorKind::Source => (StatusCode::INTERNAL_SERVER_ERROR, "internal"),
        };
        let prefix = match e.kind {
            ErrorKind::Parse => "invalid parameter \"query\": ",
            _ => "",
        };
        ApiError { status, kind, reason: format!("{prefix}{}", e.render(query)) }
    }
}

pub(crate) fn text(text: &str) -> String {
    serde_json::Value::from(text).to_string()
}

/// Formats a float as Prometheus does.
pub(crate) fn format_float(v: f64) -> String {
    if v.is_nan() {
        "NaN".into()
    } else if v.is_infinite() {
        if v > 0.0 { "+Inf".into() } else { "-Inf".into() }
    } else {
        v.to_string()
    }
}

/// Formats a float in scientific notation with an exponent of at least two digits.
pub(crate) fn format_scientific(v: f64) -> String {
    let text = format!("{v:e}");
    let (digits, exponent) = text.split_once('e').unwrap_or((&text, "0"));
    let (sign, exponent) = match exponent.strip_prefix('-') {
        Some(exponent) => ('-', exponent),
        None => ('+', exponent),
    };
    format!("{digits}e{sign}{exponent:0>2}")
}

/// Writes a quoted sample value, using an exponent for very small and very large numbers as
/// Prometheus does.
pub(crate) fn write_value(out: &mut String, v: f64) {
    out.push('"');
    if v == 0.0 || (1e-6..1e21).contains(&v.abs()) {
        // Avoid allocating, since a response may contain millions of values.
        let _ = write!(out, "{v}");
    } else if v.is_finite() {
        out.push_str(&format_scientific(v));
    } else {
        out.push_str(&format_float(v));
    }
    out.push('"');
}

/// Writes a timestamp in seconds, with decimals only if needed.
pub(crate) fn write_time(out: &mut String, ms: i64) {
    let _ = match ms.rem_euclid(1_000) {
        0 => write!(out, "{}", ms / 1_000),
        _ => write!(out, "{}", ms as f64 / 1_000.0),
    };
}

fn write_sample(out: &mut String, s: Sample) {
    out.push('[');
    write_time(out, s.timestamp_ms);
    out.push(',');
    write_value(out, s.value);
    out.push(']');
}

fn write_histogram(out: &mut String, h: &HistogramSample) {
    out.push('[');
    write_time(out, h.timestamp_ms);
    out.push_str(",{\"count\":");
    write_value(out, h.value.count);
    out.push_str(",\"sum\":");
    write_value(out, h.value.sum);
    let mut buckets = h.value.buckets().peekable();
    if buckets.peek().is_some() {
        out.push_str(",\"buckets\":");
        write_list(out, buckets, |out, bucket| {
            // Boundary rule: which bounds are inclusive.
            let rule = match (bucket.lower_inclusive, bucket.upper_inclusive) {
                (false, true) => 0,
                (true, false) => 1,
                (false, false) => 2,
                (true, true) => 3,
            };
            let _ = write!(out, "[{rule},");
            write_value(out, bucket.lower);
            out.push(',');
            write_value(out, bucket.upper);
            out.push(',');
            write_value(out, bucket.count);
            out.push(']');
        });
    }
    out.push_str("}]");
}

pub(crate) fn write_labels(out: &mut String, labels: &Labels) {
    out.push('{');
    for (i, (name, value)) in labels.iter().enumerate() {
        let comma = if i > 0 { "," } else { "" };
        let _ = write!(out, "{comma}{}:{}", text(name), text(value));
    }
    out.push('}');
}

/// Writes a JSON array.
pub(crate) fn write_list<T>(
    out: &mut String,
    items: impl IntoIterator<Item = T>,
    mut write_item: impl FnMut(&mut String, T),
) {
    out.push('[');
    for (i, item) in items.into_iter().enumerate() {
        if i > 0 {
            out.push(',');
        }
        write_item(out, item);
    }
    out.push(']');
}

/// Serialises the `data` field of a query response.
pub(crate) fn query_data(result: &QueryValue, query: QueryRange, is_range: bool) -> String {
    let mut out = String::new();
    let kind = match result {
        QueryValue::Scalar(_) | QueryValue::Vector(_) if is_range => "matrix",
        QueryValue::Scalar(_) => "scalar",
        QueryValue::Text(_) => "string",
        QueryValue::Vector(_) => "vector",
        QueryValue::Matrix(_) => "matrix",
    };
    let _ = write!(out, "{{\"resultType\":\"{kind}\",\"result\":");
    match result {
        QueryValue::Scalar(values) if is_range => {
            let samples = values.iter().enumerate();
            let samples = samples
                .map(|(i, v)| Sample { timestamp_ms: query.step_time(i), value: *v })
                .collect();
            let series = [Series::new(Labels::default(), samples)];
            write_list(&mut out, &series, |out, s| write_series(out, s, true));
        }
        QueryValue::Scalar(values) => {
            let value = values.first().copied().unwrap_or(f64::NAN);
            write_sample(&mut out, Sample { timestamp_ms: query.start, value });
        }
        QueryValue::Text(t) => {
            out.push('[');
            write_time(&mut out, query.start);
            let _ = write!(out, ",{}]", text(t));
        }
        QueryValue::Vector(results) => {
            write_list(&mut out, results, |out, s| write_series(out, s, is_range))
        }
        QueryValue::Matrix(results) => {
            write_list(&mut out, results, |out, s| write_series(out, s, true))
        }
    }
    out.push('}');
    out
}

fn write_series(out: &mut String, series: &Series, is_matrix: bool) {
    out.push_str("{\"metric\":");
    write_labels(out, &series.labels);
    if is_matrix {
        if !series.samples.is_empty() || series.histograms.is_empty() {
            out.push_str(",\"values\":");
            write_list(out, &series.samples, |out, s| write_sample(out, *s));
        }
        if !series.histograms.is_empty() {
            out.push_str(",\"histograms\":");
            write_list(out, &series.histograms, write_histogram);
        }
    } else if let Some(s) = series.samples.first() {
        out.push_str(",\"value\":");
        write_sample(out, *s);
    } else if let Some(h) = series.histograms.first() {
        out.push_str(",\"histogram\":");
        write_histogram(out, h);
    }
    out.push('}');
}

/// Timings and sample counts of a query.
#[derive(Default)]
pub(crate) struct QueryStats {
    pub queued: Duration,
    pub prepared: Duration,
    pub evaluated: Duration,
    pub sorted: Duration,
    pub counts: SampleStats,
}

impl QueryStats {
    /// Appends the `stats` field to an open JSON object.
    pub fn write_to(&self, out: &mut String) {
        let total = self.prepared + self.evaluated + self.sorted;
        let _ = write!(
            out,
            ",\"stats\":{{\"timings\":{{\"evalTotalTime\":{},\"resultSortTime\":{},\
             \"queryPreparationTime\":{},\"innerEvalTime\":{},\"execQueueTime\":{},\
             \"execTotalTime\":{}}},\"samples\":{{\"totalQueryableSamples\":{},\"peakSamples\":{}}}}}",
            total.as_secs_f64(),
            self.sorted.as_secs_f64(),
            self.prepared.as_secs_f64(),
            self.evaluated.as_secs_f64(),
            self.queued.as_secs_f64(),
            (self.queued + total).as_secs_f64(),
            self.counts.read,
            self.counts.peak,
        );
    }
}

/// A successful response: serialised data with warnings and infos.
pub(crate) struct ApiResponse {
    pub data: String,
    pub warnings: Vec<String>,
    pub infos: Vec<String>,
}

impl From<String> for ApiResponse {
    fn from(data: String) -> ApiResponse {
        ApiResponse { data, warnings: Vec::new(), infos: Vec::new() }
    }
}

pub(crate) fn respond(result: Result<ApiResponse, ApiError>) -> Response<Bytes> {
    let (status, body) = match result {
        Ok(ApiResponse { data: mut body, warnings, infos }) => {
            // Wrap the data in place, because it can take up much of the node's memory.
            body.insert_str(0, "{\"status\":\"success\",\"data\":");
            for (name, notes) in [("warnings", &warnings), ("infos", &infos)] {
                if !notes.is_empty() {
                    let _ = write!(body, ",\"{name}\":");
                    write_list(&mut body, notes, |out, note| out.push_str(&text(note)));
                }
            }
            (StatusCode::OK, body + "}")
        }
        Err(f) => {
            let kind = f.kind;
            let reason = text(&f.reason);
            let body =
                format!("{{\"status\":\"error\",\"errorType\":\"{kind}\",\"error\":{reason}}}");
            (f.status, body)
        }
    };
    text_response(status, "application/json", body)
}

pub(crate) fn text_response(
    status: StatusCode,
    content_type: &'static str,
    body: String,
) -> Response<Bytes> {
    let mut response = Response::new(Bytes::from(body));
    *response.status_mut() = status;
    response.headers_mut().insert("content-type", http::HeaderValue::from_static(content_type));
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn number_formatting_matches_prometheus() {
        for (v, text) in [
            (0.0, "0"),
            (-1.5, "-1.5"),
            (1e-6, "0.000001"),
            (-1e-128, "-1e-128"),
            (2.5e-7, "2.5e-07"),
            (1e20, "100000000000000000000"),
            (1e21, "1e+21"),
            (f64::NEG_INFINITY, "-Inf"),
            (f64::NAN, "NaN"),
        ] {
            let mut out = String::new();
            write_value(&mut out, v);
            assert_eq!(out, format!("\"{text}\""));
        }
    }
}
