//! Remote-read with sampled responses; streamed chunks are not supported. Reads from all nodes
//! unless the request has `nodes=local`, which nodes use among themselves.

use crate::api::json::text_response;
use crate::api::params::Params;
use crate::api::request_limits::check_protobuf;
use crate::compression::decode_snappy;
use crate::ingest::histogram::encode_histogram;
use crate::ingest::wire::{
    Label, LabelMatcher, QueryResult, ReadRequest, ReadResponse, TimeSeries, WireSample,
};
use crate::memory::{self, encoded_bytes};
use crate::monitor::Monitor;
use bytes::Bytes;
use http::{Request, Response, StatusCode, header};
use prost::Message;
use synod_promql::{Labels, Matcher, Series, SeriesSource, all_match};

const TEXT: &str = "text/plain; charset=utf-8";
/// Maximum number of samples in a response.
const SAMPLES_MAX: usize = 20_000_000;
/// Maximum number of queries, and of matchers in total, in a request.
const QUERIES_MAX: usize = 64;
const MATCHERS_MAX: usize = 256;

type HttpError = (StatusCode, String);

fn bad_request(reason: String) -> HttpError {
    (StatusCode::BAD_REQUEST, reason)
}

/// Handles `POST /api/v1/read`.
pub(crate) fn handle(monitor: &Monitor, request: &Request<Bytes>) -> Response<Bytes> {
    match read(monitor, request) {
        Ok(body) => Response::builder()
            .header(header::CONTENT_TYPE, "application/x-protobuf")
            .header(header::CONTENT_ENCODING, "snappy")
            .body(body)
            .unwrap_or_default(),
        Err((status, reason)) => text_response(status, TEXT, reason + "\n"),
    }
}

fn read(monitor: &Monitor, request: &Request<Bytes>) -> Result<Bytes, HttpError> {
    let body = decode_snappy(request.body())?;
    check_protobuf(&body)?;
    let decoded = ReadRequest::decode(&*body).map_err(|e| bad_request(e.to_string()))?;
    let matcher_count: usize = decoded.queries.iter().map(|query| query.matchers.len()).sum();
    if decoded.queries.len() > QUERIES_MAX || matcher_count > MATCHERS_MAX {
        return Err(bad_request(format!(
            "the remote read request has more than {QUERIES_MAX} queries or {MATCHERS_MAX} matchers"
        )));
    }
    let form = Params::from_request(request, &[]);
    let source = monitor.fanout(&form, monitor.0.settings.query_timeout);
    let source = source.map_err(|e| (e.status, e.reason))?;
    // External clients see series with the external labels; other nodes see them without.
    let config = monitor.config();
    let external = match form.get("nodes") {
        Some("local") => &[][..],
        _ => &config.external_labels,
    };
    let failed = |reason: String| match source.memory_refusal() {
        Some(exhausted) => (memory::status(exhausted, StatusCode::BAD_REQUEST), reason),
        None => (StatusCode::INTERNAL_SERVER_ERROR, reason),
    };
    let mut results = Vec::new();
    let mut count = 0;
    for query in decoded.queries {
        let matchers: Result<Vec<Matcher>, String> =
            query.matchers.iter().map(decode_matcher).collect();
        let matchers = matchers.map_err(bad_request)?;
        let from = query.start_timestamp_ms;
        let to = query.end_timestamp_ms;
        let is_external =
            |m: &&Matcher| external.iter().any(|(n, v)| *n == m.name && m.is_match(v));
        let stored: Vec<Matcher> = matchers.iter().filter(|m| !is_external(m)).cloned().collect();
        let found = source.select(&stored, from, to);
        let mut found = found.map_err(failed)?;
        if !external.is_empty() {
            found
                .iter_mut()
                .for_each(|series| series.labels = with_external(&series.labels, external));
            found.retain(|series| all_match(&matchers, &series.labels));
        }
        found.sort_by(|a, b| a.labels.cmp(&b.labels));
        count += found.iter().map(Series::weight).sum::<usize>();
        if count > SAMPLES_MAX {
            return Err(bad_request(format!(
                "the response would have more than {SAMPLES_MAX} samples"
            )));
        }
        source.reserve_bytes(encoded_bytes(&found)).map_err(failed)?;
        results.push(QueryResult { timeseries: found.into_iter().map(encode_series).collect() });
    }
    let body = ReadResponse { results }.encode_to_vec();
    let compressed = snap::raw::Encoder::new().compress_vec(&body);
    for reason in source.warnings() {
        // The response format cannot carry warnings.
        tracing::warn!(error = reason, "remote read result is incomplete: a node did not respond");
    }
    compressed.map(Bytes::from).map_err(|e| (StatusCode::INTERNAL_SERVER_ERROR, e.to_string()))
}

/// Adds the external labels that the series does not already have.
fn with_external(labels: &Labels, external: &[(String, String)]) -> Labels {
    let missing = external.iter().filter(|(name, _)| labels.get(name).is_empty());
    missing.fold(labels.clone(), |labels, (name, value)| labels.with(name, value))
}

fn decode_matcher(wire: &LabelMatcher) -> Result<Matcher, String> {
    let op = match wire.kind {
        0 => "=",
        1 => "!=",
        2 => "=~",
        3 => "!~",
        other => return Err(format!("unknown matcher type {other}")),
    };
    Matcher::new(&wire.name, op, &wire.value)
}

pub(crate) fn encode_series(series: Series) -> TimeSeries {
    let label = |(n, v): (&str, &str)| Label { name: n.to_owned(), value: v.to_owned() };
    let samples = series.samples.iter();
    let samples =
        samples.map(|s| WireSample { value: s.value, timestamp: s.timestamp_ms }).collect();
    TimeSeries {
        labels: series.labels.iter().map(label).collect(),
        samples,
        exemplars: vec![],
        histograms: series.histograms.iter().map(encode_histogram).collect(),
    }
}
