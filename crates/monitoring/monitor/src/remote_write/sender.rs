//! Drains a receiver's queue. Each round uses as many concurrent shards as the backlog needs,
//! within the configured limits. A series belongs to one shard per round, so its samples arrive in
//! order regardless of latency.

use super::request::{Request, SeriesData, wire_type};
use super::{
    Batch, BatchValues, MetadataMap, WriteQueue, find_metadata, split_by_shard, take_front,
};
use crate::config::{Config, RemoteWrite};
use crate::ingest::histogram::encode_histogram;
use crate::ingest::wire::{MetadataV1, WireSample};
use crate::ingest::{VERSION1, VERSION2};
use crate::monitor::{Monitor, now_ms};
use crate::relabel::relabel;
use crate::transport::client::Client;
use bytes::Bytes;
use http::{HeaderMap, StatusCode, header};
use std::collections::HashMap;
use std::hash::RandomState;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use synod_promql::{HistogramSample, Labels, NAME};
use synod_tsdb::{Exemplar, SeriesId};
use tokio::task::JoinSet;

/// Maximum size of a response.
const RESPONSE_BYTES_MAX: usize = 1 << 20;
/// Resend interval for metric metadata.
const METADATA_INTERVAL: Duration = Duration::from_secs(60);
/// Capacity of the label and metadata caches.
const CACHE_ENTRIES_MAX: usize = 500_000;
/// Maximum number of series with exemplars waiting for their next sample.
const EXEMPLARS_MAX: usize = 10_000;
/// Upper limit on a receiver's `Retry-After`.
const RETRY_AFTER_MAX: Duration = Duration::from_secs(3_600);
/// Response headers in which a 2.0 receiver reports how much it wrote.
const WRITTEN_HEADERS: [&str; 3] = [
    "x-prometheus-remote-write-samples-written",
    "x-prometheus-remote-write-histograms-written",
    "x-prometheus-remote-write-exemplars-written",
];

/// Builds the requests for one receiver.
pub(super) struct Sender {
    endpoint: Arc<Endpoint>,
    /// Cache of outgoing labels. `None` means that relabelling drops the series.
    label_cache: HashMap<SeriesId, Option<Labels>>,
    /// The configuration from which `label_cache` was computed.
    config: Arc<Config>,
    /// Time at which each metric's metadata was last sent.
    metadata_sent: HashMap<String, Instant>,
    /// Exemplars held until the next sample of their series, since receivers reject an exemplar
    /// without a sample.
    exemplars: HashMap<SeriesId, Vec<Exemplar>>,
    hasher: RandomState,
}

/// Connection state shared by concurrent requests.
struct Endpoint {
    monitor: Monitor,
    client: Client,
    settings: RemoteWrite,
    queue: Arc<WriteQueue>,
    /// Whether the last request failed and is being retried.
    failed: AtomicBool,
    /// Whether to use version 1.0, by configuration or as a fallback.
    use_v1: AtomicBool,
}

/// The outcome of a request.
enum SendOutcome {
    Accepted,
    /// Permanent failure, with the number of samples accepted anyway.
    Rejected(String, u64),
    /// Retryable failure, with the `Retry-After` delay if given.
    Retry(String, Option<Duration>),
    /// The receiver does not support this protocol version.
    Unsupported(String),
}

impl Sender {
    pub fn new(
        monitor: Monitor,
        client: Client,
        settings: &RemoteWrite,
        queue: Arc<WriteQueue>,
    ) -> Sender {
        let config = monitor.config();
        let endpoint = Endpoint {
            monitor,
            client,
            settings: settings.clone(),
            queue,
            failed: AtomicBool::new(false),
            use_v1: AtomicBool::new(!settings.version2),
        };
        Sender {
            endpoint: Arc::new(endpoint),
            label_cache: HashMap::new(),
            config,
            metadata_sent: HashMap::new(),
            exemplars: HashMap::new(),
            hasher: RandomState::new(),
        }
    }

    pub async fn run(mut self) {
        let endpoint = self.endpoint.clone();
        let queue = self.endpoint.settings.queue.clone();
        let (batch_size, (min, max)) = (queue.samples_max, queue.shards);
        loop {
            endpoint.queue.wait(batch_size, queue.deadline).await;
            let shard_count = (endpoint.queue.pending() / batch_size).clamp(min, max);
            let batches = endpoint.queue.take(batch_size.saturating_mul(shard_count));
            let mut sending = JoinSet::new();
            for mut shard in split_by_shard(batches, shard_count, &self.hasher) {
                let mut requests = Vec::new();
                while !shard.is_empty() {
                    requests.extend(self.build_request(&take_front(&mut shard, batch_size)));
                }
                let endpoint = endpoint.clone();
                sending.spawn(synod_task::boxed(async move {
                    for request in requests {
                        endpoint.deliver(request).await;
                    }
                }));
            }
            // Any panic has already been reported.
            while sending.join_next().await.is_some() {}
        }
    }

    /// Builds a request from `batches`, or returns `None` if all samples are filtered out.
    fn build_request(&mut self, batches: &[Batch]) -> Option<Request> {
        let oldest = match self.endpoint.settings.queue.age_max.as_millis() as i64 {
            0 => i64::MIN,
            age => now_ms() - age,
        };
        let mut by_series: HashMap<SeriesId, SeriesData> = HashMap::new();
        let mut order = Vec::new();
        let mut update_series = |id: SeriesId, put: &dyn Fn(&mut SeriesData)| {
            let content = by_series.entry(id).or_insert_with(|| {
                order.push(id);
                SeriesData::default()
            });
            put(content);
        };
        for (batch_time, values) in batches.iter().filter(|(batch_time, _)| *batch_time >= oldest) {
            let timestamp = *batch_time;
            match values {
                BatchValues::Floats(samples) => samples.iter().for_each(|&(id, value)| {
                    update_series(id, &|c| c.samples.push(WireSample { value, timestamp }));
                }),
                BatchValues::Histograms(samples) => samples.iter().for_each(|(id, value)| {
                    let sample = HistogramSample { timestamp_ms: timestamp, value: value.clone() };
                    update_series(*id, &|c| c.histograms.push(encode_histogram(&sample)));
                }),
                BatchValues::Exemplar(id, exemplar) => {
                    if self.exemplars.len() >= EXEMPLARS_MAX {
                        self.exemplars.clear();
                    }
                    self.exemplars.entry(*id).or_default().push((**exemplar).clone());
                }
            }
        }
        let mut series = Vec::with_capacity(order.len());
        for id in order {
            let exemplars = self.exemplars.remove(&id).unwrap_or_default();
            let Some(labels) = self.outgoing_labels(id) else { continue };
            let content = by_series.remove(&id).unwrap_or_default();
            series.push((labels, SeriesData { exemplars, ..content }));
        }
        if series.is_empty() {
            return None;
        }
        let endpoint = self.endpoint.clone();
        let metadata = if endpoint.use_v1.load(Ordering::Relaxed) {
            self.due_metadata(&series, &endpoint.monitor.metadata())
        } else {
            Vec::new()
        };
        Some(Request { series, metadata })
    }

    /// Returns the metadata for these series that has not been sent recently.
    fn due_metadata(
        &mut self,
        batch: &[(Labels, SeriesData)],
        metadata: &MetadataMap,
    ) -> Vec<MetadataV1> {
        if self.metadata_sent.len() > CACHE_ENTRIES_MAX {
            self.metadata_sent.clear();
        }
        let mut due = Vec::new();
        for (labels, _) in batch {
            let Some((name, meta)) = find_metadata(metadata, labels.get(NAME)) else { continue };
            if self
                .metadata_sent
                .get(name)
                .is_some_and(|sent_at| sent_at.elapsed() < METADATA_INTERVAL)
            {
                continue;
            }
            self.metadata_sent.insert(name.to_owned(), Instant::now());
            due.push(MetadataV1 {
                kind: wire_type(meta),
                name: name.to_owned(),
                help: meta.help.clone(),
                unit: meta.unit.clone(),
            });
        }
        due
    }

    /// Returns the outgoing labels of a series.
    fn outgoing_labels(&mut self, id: SeriesId) -> Option<Labels> {
        self.refresh_cache();
        if let Some(known) = self.label_cache.get(&id) {
            return known.clone();
        }
        // A series that has since been removed has no labels and cannot be sent.
        let labels = self.endpoint.monitor.head().labels(id)?;
        let labels = self.apply_relabeling(labels);
        self.label_cache.insert(id, labels.clone());
        labels
    }

    /// Clears the label cache if it is full or the configuration has changed.
    fn refresh_cache(&mut self) {
        let config = self.endpoint.monitor.config();
        if self.label_cache.len() > CACHE_ENTRIES_MAX || !Arc::ptr_eq(&config, &self.config) {
            self.label_cache.clear();
            self.config = config;
        }
    }

    /// Adds the external labels and applies relabelling. Returns `None` if the series is dropped.
    fn apply_relabeling(&self, mut labels: Labels) -> Option<Labels> {
        for (name, value) in &self.config.external_labels {
            if labels.get(name).is_empty() {
                labels = labels.with(name, value);
            }
        }
        relabel(labels, &self.endpoint.settings.relabel)
    }
}

impl Endpoint {
    /// Retries with exponential backoff until the receiver accepts or permanently rejects the
    /// request.
    async fn deliver(&self, request: Request) {
        let receiver = &self.settings.name;
        let samples = request.samples();
        let (mut backoff, longest) = self.settings.queue.backoff;
        let body = |version2: bool| request.body(version2, &self.monitor.metadata());
        let mut version2 = !self.use_v1.load(Ordering::Relaxed);
        let mut encoded = body(version2);
        loop {
            let sending = self.send(encoded.clone(), version2);
            let result = tokio::time::timeout(self.settings.timeout, sending).await;
            let timed_out = |_| SendOutcome::Retry("request timed out".into(), None);
            match result.unwrap_or_else(timed_out) {
                SendOutcome::Accepted => {
                    self.queue.sent.fetch_add(samples, Ordering::Relaxed);
                    if self.failed.swap(false, Ordering::Relaxed) {
                        tracing::info!(receiver, "the remote-write receiver accepts samples again");
                    }
                    return;
                }
                SendOutcome::Rejected(reason, taken) => {
                    let rejected = samples.saturating_sub(taken);
                    self.queue.sent.fetch_add(samples - rejected, Ordering::Relaxed);
                    self.queue.rejected.fetch_add(rejected, Ordering::Relaxed);
                    tracing::warn!(
                        receiver,
                        samples = rejected,
                        error = reason,
                        "samples were refused"
                    );
                    return;
                }
                SendOutcome::Unsupported(reason) => {
                    if !self.use_v1.swap(true, Ordering::Relaxed) {
                        tracing::warn!(
                            receiver,
                            error = reason,
                            "the receiver does not support remote-write 2.0; using 1.0 until the next restart"
                        );
                    }
                    version2 = false;
                    encoded = body(version2);
                }
                SendOutcome::Retry(reason, retry_after) => {
                    self.queue.retried.fetch_add(1, Ordering::Relaxed);
                    if !self.failed.swap(true, Ordering::Relaxed) {
                        tracing::warn!(
                            receiver,
                            error = reason,
                            "cannot send samples to the remote-write receiver; retrying"
                        );
                    }
                    tokio::time::sleep(retry_after.unwrap_or(backoff)).await;
                    backoff = (backoff * 2).min(longest);
                }
            }
        }
    }

    async fn send(&self, body: Bytes, version2: bool) -> SendOutcome {
        let (proto, version) = if version2 { (VERSION2, "2.0.0") } else { (VERSION1, "0.1.0") };
        let content_type = if version2 {
            format!("application/x-protobuf;proto={proto}")
        } else {
            "application/x-protobuf".into()
        };
        let mut request = http::Request::post(&*self.settings.url)
            .header(header::CONTENT_TYPE, content_type)
            .header(header::CONTENT_ENCODING, "snappy")
            .header("X-Prometheus-Remote-Write-Version", version);
        for (name, value) in &self.settings.headers {
            request = request.header(&**name, &**value);
        }
        let request = match request.body(body) {
            Ok(request) => request,
            Err(e) => return SendOutcome::Rejected(e.to_string(), 0),
        };
        match self.client.send(request, RESPONSE_BYTES_MAX).await {
            Err(reason) => SendOutcome::Retry(reason, None),
            Ok(response) => {
                let text = String::from_utf8_lossy(response.body());
                let reason =
                    format!("{}: {}", response.status(), text.lines().next().unwrap_or_default());
                let retry_429 = self.settings.queue.retry_429;
                classify_response(
                    response.status(),
                    response.headers(),
                    version2,
                    retry_429,
                    reason,
                )
            }
        }
    }
}

/// Classifies a response.
fn classify_response(
    status: StatusCode,
    headers: &HeaderMap,
    version2: bool,
    retry_429: bool,
    reason: String,
) -> SendOutcome {
    let number =
        |name: &str| -> Option<u64> { headers.get(name)?.to_str().ok()?.trim().parse().ok() };
    let written = WRITTEN_HEADERS.map(number);
    if status.is_success() && version2 && written.iter().all(Option::is_none) {
        // The specification treats this as a 415: a 1.0 receiver saw no known fields and reported
        // success.
        return SendOutcome::Unsupported(format!(
            "{reason}: the response does not report how many samples were written"
        ));
    }
    if status.is_success() {
        return SendOutcome::Accepted;
    }
    if status == StatusCode::UNSUPPORTED_MEDIA_TYPE && version2 {
        return SendOutcome::Unsupported(reason);
    }
    // An unfollowed redirect is a misconfiguration that can be fixed, so retry it.
    let retry = status.is_server_error()
        || status.is_redirection()
        || status == StatusCode::TOO_MANY_REQUESTS && retry_429;
    if retry {
        let retry_after =
            number("retry-after").map(|s| Duration::from_secs(s).min(RETRY_AFTER_MAX));
        return SendOutcome::Retry(reason, retry_after);
    }
    SendOutcome::Rejected(reason, written[0].unwrap_or(0) + written[1].unwrap_or(0))
}
