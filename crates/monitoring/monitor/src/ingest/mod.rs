//! Push ingestion. This file handles remote-write 1.0 and 2.0; submodules handle the Pushgateway
//! API and OTLP.

mod batch;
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
use crate::api::request_limits::{check_items, count_items, delimited_fields};
use crate::compression::{BODY_BYTES_MAX, decode_snappy};
use crate::memory;
use crate::monitor::Monitor;
use crate::storage::rejections::status_of;
use batch::{Batch, DecodedSeries, Size};
use bytes::Bytes;
use histogram::WireHistogram;
use http::{Request, Response, StatusCode, header};
use prost::Message;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use synod_kv_runtime::memory::Reservation;
use synod_promql::{Histogram, Labels, NAME};
use synod_tsdb::{RawLabel, SeriesId};
use wire::WriteRequestV2;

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

    let mut charge = |Size { items, packed, expanded }| {
        check_items(items)?;
        let decoded = body.len() * TEXT_COPIES + items * ITEM_BYTES + packed * PACKED_FACTOR;
        reserve(request.body().len() + decoded + expanded)
    };

    let bad_request = |reason: String| (StatusCode::BAD_REQUEST, reason);
    let message;
    let batch = if version2 {
        charge(size_v2(&body))?;
        message = WriteRequestV2::decode(&*body).map_err(|e| bad_request(e.to_string()))?;
        Batch::from_v2(&message).map_err(bad_request)?
    } else {
        Batch::from_v1(&body, &mut charge)?
    };

    let mut outcome = WriteOutcome::default();
    append(monitor, batch, &mut outcome);
    Ok((outcome, version2))
}

/// Measures a 2.0 request before it is decoded.
fn size_v2(body: &[u8]) -> Size {
    // Series have the tag 5, and their packed numbers are in labels, histograms and exemplars.
    let series = delimited_fields(body).filter(|(tag, _)| *tag == 5);
    let fields = series.flat_map(|(_, series)| delimited_fields(series));
    let packed = fields.filter(|(tag, _)| [1, 3, 4].contains(tag));
    let packed: usize = packed.map(|(_, field)| field.len()).sum();

    // A reference takes at least one byte, and expands to at most the longest symbol.
    let symbols = delimited_fields(body).filter(|(tag, _)| *tag == 4);
    let longest = symbols.map(|(_, symbol)| symbol.len()).max().unwrap_or_default();
    let expanded = packed.saturating_mul(longest).min(EXPANDED_BYTES_MAX);
    Size { items: count_items(body), packed, expanded }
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
fn checked_labels(raw: &[RawLabel<'_>]) -> Result<Labels, String> {
    let metric = || {
        let named = raw.iter().find(|(name, _)| *name == NAME.as_bytes());
        String::from_utf8_lossy(named.map_or(&[], |(_, value)| value))
    };

    let mut pairs = Vec::with_capacity(raw.len());
    for (name, value) in raw {
        let (Ok(name), Ok(value)) = (str::from_utf8(name), str::from_utf8(value)) else {
            return Err(format!("a series of {:?} has a label that is not UTF-8", metric()));
        };
        pairs.push((name, value));
    }

    pairs.sort_unstable();
    if let Some(twice) = pairs.windows(2).find(|pair| pair[0].0 == pair[1].0) {
        return Err(format!("a series of {:?} has a duplicate label {:?}", metric(), twice[0].0));
    }

    let labels = Labels::new(pairs);
    match labels.get(NAME) {
        "" => Err(format!("series {labels} has no metric name")),
        _ => Ok(labels),
    }
}

/// Returns a series that [`synod_tsdb::Head::existing_series`] has not found, and creates it if needed.
fn admit(monitor: &Monitor, raw: &[RawLabel<'_>]) -> Result<SeriesId, HttpError> {
    let labels = checked_labels(raw).map_err(|reason| (StatusCode::BAD_REQUEST, reason))?;
    let admitted = monitor.pushed_series(&labels);
    admitted.map_err(|(status, reason)| (status, format!("series {labels}: {reason}")))
}

fn record_metadata(monitor: &Monitor, metadata: &batch::Metadata<'_>) {
    let kind = usize::try_from(metadata.kind).ok().and_then(|kind| wire::METRIC_TYPES.get(kind));
    let kind = kind.copied().unwrap_or_default();

    let entries = [("TYPE", kind), ("HELP", metadata.help), ("UNIT", metadata.unit)];
    for (keyword, text) in entries.into_iter().filter(|(_, text)| !text.is_empty()) {
        monitor.set_metadata(keyword, metadata.name, text);
    }
}

/// Histograms grouped by timestamp.
type HistogramsByTime = BTreeMap<i64, Vec<(SeriesId, Arc<Histogram>)>>;

/// Appends the acceptable samples. Rejected samples leave no empty series behind.
fn append(monitor: &Monitor, batch: Batch<'_>, outcome: &mut WriteOutcome) {
    for metadata in batch.metadata.iter().filter(|metadata| !metadata.name.is_empty()) {
        record_metadata(monitor, metadata);
    }

    // Nearly all series exist, and are found under one lock and without an allocation.
    let mut head = monitor.head_mut();
    let find = |series: &DecodedSeries| head.existing_series(&batch.labels[series.labels.clone()]);
    let existing = Vec::from_iter(batch.series.iter().map(find));
    drop(head);

    let mut acquired = Vec::with_capacity(existing.len());
    let mut by_time: BTreeMap<i64, Vec<(SeriesId, f64)>> = BTreeMap::new();
    let mut exemplars = Vec::new();
    let mut natives = HistogramsByTime::new();
    for (series, existing) in batch.series.into_iter().zip(existing) {
        let id = match existing.map_or_else(|| admit(monitor, &batch.labels[series.labels]), Ok) {
            Ok(id) => id,
            Err((status, reason)) => {
                outcome.reject_with(status, reason);
                continue;
            }
        };
        acquired.push(id);

        for sample in &batch.samples[series.samples] {
            by_time.entry(sample.timestamp).or_default().push((id, sample.value));
        }
        if series.histograms.is_empty() && series.exemplars.is_empty() {
            continue;
        }

        let labels = monitor.head().labels(id).unwrap_or_default();
        for (timestamp, histogram) in valid_histograms(&labels, &series.histograms, outcome) {
            natives.entry(timestamp).or_default().push((id, Arc::new(histogram)));
        }
        exemplars.extend(series.exemplars.into_iter().map(|exemplar| (labels.clone(), exemplar)));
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
