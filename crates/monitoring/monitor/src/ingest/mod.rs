//! Push ingestion. This file handles remote-write 1.0 and 2.0; submodules handle the Pushgateway
//! API and OTLP.

mod budget;
pub(crate) mod families;
pub(crate) mod gateway;
pub(crate) mod histogram;
pub(crate) mod otlp;
mod otlp_exponential;
pub(crate) mod otlp_grpc;
pub(crate) mod otlp_http;
pub(crate) mod otlp_json;
mod otlp_names;
mod otlp_size;
pub(crate) mod otlp_wire;
pub(crate) mod reports;
pub(crate) mod wire;

use crate::api::json::text_response;
use crate::api::request_limits::{count_items, delimited_fields};
use crate::compression::{BODY_BYTES_MAX, decode_snappy};
use crate::memory;
use crate::monitor::Monitor;
use crate::storage::rejections::status_of;
use bytes::Bytes;
use histogram::WireHistogram;
use http::{Request, Response, StatusCode, header};
use prost::Message;
use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use synod_kv_runtime::memory::Reservation;
use synod_promql::{Histogram, Labels, NAME};
use synod_tsdb::{Exemplar, SeriesId};
use wire::{WriteRequest, WriteRequestV2};

const TEXT: &str = "text/plain; charset=utf-8";
/// The `proto` content type parameter of remote-write 1.0.
pub(crate) const VERSION1: &str = "prometheus.WriteRequest";
/// The `proto` content type parameter of remote-write 2.0.
pub(crate) const VERSION2: &str = "io.prometheus.write.v2.Request";
/// Maximum total size of a 2.0 request's symbols, counted once per reference.
const EXPANDED_BYTES_MAX: usize = 64 << 20;
/// Each string is held in memory three times: in the body, in the decoded message and in a label.
const TEXT_COPIES: usize = 3;
/// Memory overhead of a decoded string or message, excluding its text.
const ITEM_BYTES: usize = 128;
/// Memory per byte of packed numbers: a one-byte number is decoded to eight bytes in a growing
/// vector, and then converted.
const PACKED_FACTOR: usize = 24;

type HttpError = (StatusCode, String);

/// The outcome of a write request.
#[derive(Default)]
struct WriteOutcome {
    samples: usize,
    histograms: usize,
    exemplars: usize,
    rejected: usize,
    /// Status and message of the error response, if any.
    error: Option<HttpError>,
}

impl WriteOutcome {
    /// Records a permanent rejection.
    fn reject(&mut self, reason: String) {
        self.reject_with(StatusCode::BAD_REQUEST, reason);
    }

    /// Records a rejection. The highest status wins, so the sender retries if any part is
    /// retryable; accepted samples are then recognised as duplicates.
    fn reject_with(&mut self, status: StatusCode, reason: String) {
        self.rejected += 1;
        if self.error.as_ref().is_none_or(|(before, _)| *before < status) {
            self.error = Some((status, reason));
        }
    }
}

/// Handles `POST /api/v1/write`.
pub(crate) fn write(monitor: &Monitor, request: &Request<Bytes>) -> Response<Bytes> {
    let (outcome, version2) = match ingest_request(monitor, request) {
        Ok(outcome) => outcome,
        Err((status, reason)) => return text_response(status, TEXT, reason + "\n"),
    };
    let mut response = match &outcome.error {
        None => text_response(StatusCode::NO_CONTENT, TEXT, String::new()),
        Some((status, reason)) => {
            let reason = format!(
                "{reason} ({} refused in total; the others were stored)\n",
                outcome.rejected
            );
            text_response(*status, TEXT, reason)
        }
    };
    if version2 {
        let counts = [
            ("x-prometheus-remote-write-samples-written", outcome.samples),
            ("x-prometheus-remote-write-histograms-written", outcome.histograms),
            ("x-prometheus-remote-write-exemplars-written", outcome.exemplars),
        ];
        for (name, count) in counts {
            response.headers_mut().insert(name, count.into());
        }
    }
    response
}

fn ingest_request(
    monitor: &Monitor,
    request: &Request<Bytes>,
) -> Result<(WriteOutcome, bool), HttpError> {
    let header =
        |name| request.headers().get(name).and_then(|v: &http::HeaderValue| v.to_str().ok());
    let content_type = header(header::CONTENT_TYPE).unwrap_or("application/x-protobuf");
    let unsupported = |reason: String| (StatusCode::UNSUPPORTED_MEDIA_TYPE, reason);
    let mut parts = content_type.split(';').map(str::trim);
    if parts.next() != Some("application/x-protobuf") {
        return Err(unsupported(format!(
            "unsupported content type {content_type:?}: use application/x-protobuf"
        )));
    }
    let proto = parts.find_map(|p| p.strip_prefix("proto=")).unwrap_or(VERSION1);
    let version2 = match proto {
        VERSION1 => false,
        VERSION2 => true,
        other => {
            return Err(unsupported(format!(
                "unsupported proto={other} in the content type: use {VERSION1} or {VERSION2}"
            )));
        }
    };
    match header(header::CONTENT_ENCODING) {
        None | Some("snappy") => {}
        Some(other) => {
            return Err(unsupported(format!("unsupported content encoding {other:?}: use snappy")));
        }
    }
    // Reject before ingesting anything, so that the sender can retry the request unchanged.
    monitor.check_disk_space(false).map_err(|reason| (StatusCode::SERVICE_UNAVAILABLE, reason))?;
    let mut memory = Reservation::default();
    let mut reserve = |total: usize| -> Result<(), HttpError> {
        memory.grow_to(total).map_err(|error| {
            (memory::status(error, StatusCode::PAYLOAD_TOO_LARGE), error.to_string())
        })
    };
    let length = snap::raw::decompress_len(request.body()).unwrap_or_default();
    reserve(request.body().len() + length.min(BODY_BYTES_MAX as usize))?;
    let body = decode_snappy(request.body())?;
    reserve(request.body().len() + decoded_bytes(&body, version2))?;
    let bad_request = |e: prost::DecodeError| (StatusCode::BAD_REQUEST, e.to_string());
    let mut outcome = WriteOutcome::default();
    let batch = if version2 {
        decode_v2(monitor, WriteRequestV2::decode(&*body).map_err(bad_request)?, &mut outcome)
            .map_err(|reason| (StatusCode::BAD_REQUEST, reason))?
    } else {
        decode_v1(monitor, WriteRequest::decode(&*body).map_err(bad_request)?, &mut outcome)
    };
    append(monitor, batch, &mut outcome);
    Ok((outcome, version2))
}

/// Estimates the memory that decoding and storing a request needs.
fn decoded_bytes(body: &[u8], version2: bool) -> usize {
    // The protobuf tag of the series field, and the tags of the series' fields that hold packed
    // numbers.
    let (series_tag, packed_tags): (u64, &[u64]) =
        if version2 { (5, &[1, 3, 4]) } else { (1, &[4]) };
    let series = delimited_fields(body).filter(|(tag, _)| *tag == series_tag);
    let fields = series.flat_map(|(_, series)| delimited_fields(series));
    let packed = fields.filter(|(tag, _)| packed_tags.contains(tag));
    let packed: usize = packed.map(|(_, field)| field.len()).sum();
    // A reference takes at least one byte, and expands to at most the longest symbol.
    let symbols = delimited_fields(body).filter(|(tag, _)| version2 && *tag == 4);
    let longest = symbols.map(|(_, symbol)| symbol.len()).max().unwrap_or_default();
    let expanded = packed.saturating_mul(longest).min(EXPANDED_BYTES_MAX);
    body.len() * TEXT_COPIES + count_items(body) * ITEM_BYTES + packed * PACKED_FACTOR + expanded
}

/// A decoded series. Samples are pairs of timestamp and value.
struct DecodedSeries {
    labels: Labels,
    samples: Vec<(i64, f64)>,
    histograms: Vec<(i64, Histogram)>,
    exemplars: Vec<Exemplar>,
}

/// Returns the valid histograms of a series and records the others as rejected.
fn valid_histograms(
    labels: &Labels,
    histograms: &[WireHistogram],
    outcome: &mut WriteOutcome,
) -> Vec<(i64, Histogram)> {
    let mut valid = Vec::with_capacity(histograms.len());
    for message in histograms {
        match histogram::decode_histogram(message) {
            Ok(histogram) => valid.push((message.timestamp, histogram)),
            Err(reason) => outcome.reject(format!("series {labels}: invalid histogram: {reason}")),
        }
    }
    valid
}

/// Builds the labels of a series. Rejects duplicate label names, which make the series ambiguous.
fn unique_labels<'a>(pairs: &[(&'a str, &'a str)], outcome: &mut WriteOutcome) -> Option<Labels> {
    let mut names: Vec<&str> = pairs.iter().map(|(name, _)| *name).collect();
    names.sort_unstable();
    if let Some(twice) = names.windows(2).find(|w| w[0] == w[1]) {
        let metric = pairs.iter().find(|(name, _)| *name == NAME).map_or("", |(_, name)| name);
        outcome.reject(format!("a series of {metric:?} has a duplicate label {:?}", twice[0]));
        return None;
    }
    Some(Labels::new(pairs.iter().copied()))
}

/// Records metric metadata from either protocol version.
fn record_metadata(monitor: &Monitor, name: &str, kind: i32, help: &str, unit: &str) {
    let kind = usize::try_from(kind).ok().and_then(|kind| wire::METRIC_TYPES.get(kind)).copied();
    let entries = [("TYPE", kind.unwrap_or_default()), ("HELP", help), ("UNIT", unit)];
    for (keyword, entries) in entries.into_iter().filter(|(_, entries)| !entries.is_empty()) {
        monitor.set_metadata(keyword, name, entries);
    }
}

fn decode_v1(
    monitor: &Monitor,
    message: WriteRequest,
    outcome: &mut WriteOutcome,
) -> Vec<DecodedSeries> {
    for meta in message.metadata.iter().filter(|meta| !meta.name.is_empty()) {
        record_metadata(monitor, &meta.name, meta.kind, &meta.help, &meta.unit);
    }
    let mut decoded = Vec::with_capacity(message.timeseries.len());
    for series in message.timeseries {
        let pairs: Vec<_> = series.labels.iter().map(|l| (&*l.name, &*l.value)).collect();
        let Some(labels) = unique_labels(&pairs, outcome) else { continue };
        let histograms = valid_histograms(&labels, &series.histograms, outcome);
        let samples = series.samples.iter().map(|s| (s.timestamp, s.value)).collect();
        let exemplar = |e: &wire::WireExemplar| Exemplar {
            labels: Labels::new(e.labels.iter().map(|l| (&*l.name, &*l.value))),
            value: e.value,
            timestamp_ms: e.timestamp,
        };
        let exemplars = series.exemplars.iter().map(exemplar).collect();
        decoded.push(DecodedSeries { labels, samples, histograms, exemplars });
    }
    decoded
}

/// Decodes a 2.0 request, which refers to strings by their index in a symbol table.
fn decode_v2(
    monitor: &Monitor,
    message: WriteRequestV2,
    outcome: &mut WriteOutcome,
) -> Result<Vec<DecodedSeries>, String> {
    let symbols = &message.symbols;
    if symbols.first().is_some_and(|first| !first.is_empty()) {
        return Err("symbols[0] is not empty".into());
    }
    let expanded = Cell::new(0);
    let symbol = |index: u32| {
        let found = symbols
            .get(index as usize)
            .ok_or_else(|| format!("symbol reference {index} is out of range"))?;
        expanded.set(expanded.get() + found.len() + size_of::<&str>());
        if expanded.get() > EXPANDED_BYTES_MAX {
            return Err(format!(
                "the request's symbol references expand to more than {EXPANDED_BYTES_MAX} bytes"
            ));
        }
        Ok::<&str, String>(found.as_str())
    };
    let labels_of = |refs: &[u32]| {
        if !refs.len().is_multiple_of(2) {
            return Err("a series has an odd number of label references: each label needs a name and a value".to_owned());
        }
        let pair = |pair: &[u32]| Ok((symbol(pair[0])?, symbol(pair[1])?));
        refs.chunks_exact(2).map(pair).collect::<Result<Vec<(&str, &str)>, String>>()
    };
    let mut decoded = Vec::with_capacity(message.timeseries.len());
    for series in message.timeseries {
        let Some(labels) = unique_labels(&labels_of(&series.labels_refs)?, outcome) else {
            continue;
        };
        let histograms = valid_histograms(&labels, &series.histograms, outcome);
        if let Some(meta) = &series.metadata {
            let help = symbol(meta.help_ref)?;
            let unit = symbol(meta.unit_ref)?;
            record_metadata(monitor, labels.get(NAME), meta.kind, help, unit);
        }
        let samples = series.samples.iter().map(|s| (s.timestamp, s.value)).collect();
        let mut exemplars = Vec::with_capacity(series.exemplars.len());
        for e in &series.exemplars {
            let labels = Labels::new(labels_of(&e.labels_refs)?);
            exemplars.push(Exemplar { labels, value: e.value, timestamp_ms: e.timestamp });
        }
        decoded.push(DecodedSeries { labels, samples, histograms, exemplars });
    }
    Ok(decoded)
}

/// Histograms grouped by timestamp.
type HistogramsByTime = BTreeMap<i64, Vec<(SeriesId, Arc<Histogram>)>>;

/// Appends the acceptable samples. Rejected samples leave no empty series behind.
fn append(monitor: &Monitor, batch: Vec<DecodedSeries>, outcome: &mut WriteOutcome) {
    let mut acquired = Vec::with_capacity(batch.len());
    let mut by_time: BTreeMap<i64, Vec<(SeriesId, f64)>> = BTreeMap::new();
    let mut exemplars = Vec::new();
    let mut natives = HistogramsByTime::new();
    for DecodedSeries { labels, samples, histograms, exemplars: series_exemplars } in batch {
        if labels.get(NAME).is_empty() {
            outcome.reject(format!("series {labels} has no metric name"));
            continue;
        }
        match monitor.pushed_series(&labels) {
            Err((status, reason)) => {
                outcome.reject_with(status, format!("series {labels}: {reason}"))
            }
            Ok(id) => {
                acquired.push(id);
                exemplars.extend(series_exemplars.into_iter().map(|e| (labels.clone(), e)));
                for (timestamp, value) in samples {
                    by_time.entry(timestamp).or_default().push((id, value));
                }
                for (timestamp, histogram) in histograms {
                    natives.entry(timestamp).or_default().push((id, Arc::new(histogram)));
                }
            }
        }
    }
    // Append floats and histograms together in timestamp order.
    let times: BTreeSet<i64> = by_time.keys().chain(natives.keys()).copied().collect();
    for timestamp in times {
        let mut rejected = Vec::new();
        if let Some(samples) = by_time.get(&timestamp) {
            rejected = monitor.append(timestamp, samples);
            outcome.samples += samples.len() - rejected.len();
        }
        if let Some(histograms) = natives.get(&timestamp) {
            let mut rejected_histograms = monitor.append_histograms(timestamp, histograms);
            outcome.histograms += histograms.len() - rejected_histograms.len();
            rejected.append(&mut rejected_histograms);
        }
        for (id, reason) in rejected {
            let labels = monitor.head().labels(id).unwrap_or_default();
            outcome.reject_with(status_of(&reason), format!("series {labels}: {reason}"));
        }
    }
    monitor.release(&acquired);
    for (labels, exemplar) in exemplars {
        match monitor.add_exemplar(&labels, exemplar) {
            Ok(()) => outcome.exemplars += 1,
            // As in Prometheus, a rejected exemplar does not fail the request.
            Err(reason) => {
                tracing::debug!(series = %labels, error = %reason, "an exemplar was refused")
            }
        }
    }
}
