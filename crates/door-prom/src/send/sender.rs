//! Drains a receiver's queue. Each round uses as many concurrent shards as the backlog needs,
//! within the configured limits. A series belongs to one shard per round, so its samples arrive in
//! order regardless of latency.

use super::request::{Content, Request, kind_of};
use super::{Batch, Meanings, Outbox, Values, first, meaning_of, shared};
use crate::client::Client;
use crate::config::{Config, RemoteWrite};
use crate::push::histogram::written;
use crate::push::wire::{Metadata1, WrittenSample};
use crate::push::{VERSION1, VERSION2};
use crate::relabel::relabel;
use crate::store::{Monitor, now_ms};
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
const ANSWER_BYTES_MAX: usize = 1 << 20;
/// Resend interval for metric metadata.
const MEANINGS_EVERY: Duration = Duration::from_secs(60);
/// Capacity of the label and metadata caches.
const NAMES_MAX: usize = 500_000;
/// Maximum number of series with exemplars waiting for their next sample.
const EXEMPLARS_MAX: usize = 10_000;
/// Upper limit on a receiver's `Retry-After`.
const PAUSE_MAX: Duration = Duration::from_secs(3_600);
/// Response headers in which a 2.0 receiver reports how much it wrote.
const WRITTEN: [&str; 3] = [
    "x-prometheus-remote-write-samples-written",
    "x-prometheus-remote-write-histograms-written",
    "x-prometheus-remote-write-exemplars-written",
];

/// Builds the requests for one receiver.
pub(super) struct Sender {
    way: Arc<Way>,
    /// Cache of outgoing labels. `None` means that relabelling drops the series.
    names: HashMap<SeriesId, Option<Labels>>,
    /// The configuration from which `names` was computed.
    named_by: Arc<Config>,
    /// Time at which each metric's metadata was last sent.
    meant: HashMap<String, Instant>,
    /// Exemplars held for the next sample of their series, since receivers reject them on their
    /// own.
    exemplars: HashMap<SeriesId, Vec<Exemplar>>,
    hasher: RandomState,
}

/// Connection state shared by concurrent requests.
struct Way {
    monitor: Monitor,
    client: Client,
    settings: RemoteWrite,
    outbox: Arc<Outbox>,
    /// Whether the last request failed and is being retried.
    failed: AtomicBool,
    /// Whether to use version 1.0, by configuration or as a fallback.
    old: AtomicBool,
}

/// The outcome of a request.
enum Sent {
    Taken,
    /// Permanent failure, with the number of samples accepted anyway.
    Refused(String, u64),
    /// Retryable failure, with the `Retry-After` delay if given.
    Again(String, Option<Duration>),
    /// The receiver does not support this protocol version.
    Unknown(String),
}

impl Sender {
    pub fn new(
        monitor: Monitor,
        client: Client,
        settings: &RemoteWrite,
        outbox: Arc<Outbox>,
    ) -> Sender {
        let named_by = monitor.config();
        let way = Way {
            monitor,
            client,
            settings: settings.clone(),
            outbox,
            failed: AtomicBool::new(false),
            old: AtomicBool::new(!settings.version2),
        };
        Sender {
            way: Arc::new(way),
            names: HashMap::new(),
            named_by,
            meant: HashMap::new(),
            exemplars: HashMap::new(),
            hasher: RandomState::new(),
        }
    }

    pub async fn run(mut self) {
        let (way, queue) = (self.way.clone(), self.way.settings.queue.clone());
        let (enough, (least, most)) = (queue.samples_max, queue.shards);
        loop {
            way.outbox.wait(enough, queue.deadline).await;
            let ways = (way.outbox.pending() / enough).clamp(least, most);
            let batches = way.outbox.take(enough.saturating_mul(ways));
            let mut sending = JoinSet::new();
            for mut share in shared(batches, ways, &self.hasher) {
                let mut requests = Vec::new();
                while !share.is_empty() {
                    requests.extend(self.request(&first(&mut share, enough)));
                }
                let way = way.clone();
                sending.spawn(async move {
                    for request in requests {
                        way.deliver(request).await;
                    }
                });
            }
            // Any panic has already been reported.
            while sending.join_next().await.is_some() {}
        }
    }

    /// Builds a request from `batches`, or returns `None` if all samples are filtered out.
    fn request(&mut self, batches: &[Batch]) -> Option<Request> {
        let oldest = match self.way.settings.queue.age_max.as_millis() as i64 {
            0 => i64::MIN,
            age => now_ms() - age,
        };
        let mut by_series: HashMap<SeriesId, Content> = HashMap::new();
        let mut order = Vec::new();
        let mut of = |id: SeriesId, put: &dyn Fn(&mut Content)| {
            let content = by_series.entry(id).or_insert_with(|| {
                order.push(id);
                Content::default()
            });
            put(content);
        };
        for (at, values) in batches.iter().filter(|(at, _)| *at >= oldest) {
            let timestamp = *at;
            match values {
                Values::Numbers(all) => all.iter().for_each(|&(id, value)| {
                    of(id, &|c| c.samples.push(WrittenSample { value, timestamp }));
                }),
                Values::Histograms(all) => all.iter().for_each(|(id, value)| {
                    let sample = HistogramSample { at: timestamp, value: value.clone() };
                    of(*id, &|c| c.histograms.push(written(&sample)));
                }),
                Values::Exemplar(id, one) => {
                    if self.exemplars.len() >= EXEMPLARS_MAX {
                        self.exemplars.clear();
                    }
                    self.exemplars.entry(*id).or_default().push((**one).clone());
                }
            }
        }
        let mut series = Vec::with_capacity(order.len());
        for id in order {
            let exemplars = self.exemplars.remove(&id).unwrap_or_default();
            let Some(labels) = self.name(id) else { continue };
            let content = by_series.remove(&id).unwrap_or_default();
            series.push((labels, Content { exemplars, ..content }));
        }
        if series.is_empty() {
            return None;
        }
        let way = self.way.clone();
        let metadata = match way.old.load(Ordering::Relaxed) {
            true => self.metadata(&series, &way.monitor.meanings()),
            false => Vec::new(),
        };
        Some(Request { series, metadata })
    }

    /// Returns the metadata for these series that has not been sent recently.
    fn metadata(&mut self, all: &[(Labels, Content)], meanings: &Meanings) -> Vec<Metadata1> {
        if self.meant.len() > NAMES_MAX {
            self.meant.clear();
        }
        let mut said = Vec::new();
        for (labels, _) in all {
            let Some((name, meaning)) = meaning_of(meanings, labels.get(NAME)) else { continue };
            if self.meant.get(name).is_some_and(|told| told.elapsed() < MEANINGS_EVERY) {
                continue;
            }
            self.meant.insert(name.to_owned(), Instant::now());
            said.push(Metadata1 {
                kind: kind_of(meaning),
                name: name.to_owned(),
                help: meaning.help.clone(),
                unit: meaning.unit.clone(),
            });
        }
        said
    }

    /// Returns the outgoing labels of a series.
    fn name(&mut self, id: SeriesId) -> Option<Labels> {
        self.follow_config();
        if let Some(known) = self.names.get(&id) {
            return known.clone();
        }
        // A series that has since been removed has no labels and cannot be sent.
        let labels = self.way.monitor.head().labels(id)?;
        let labels = self.as_sent(labels);
        self.names.insert(id, labels.clone());
        labels
    }

    /// Clears the label cache if it is full or the configuration has changed.
    fn follow_config(&mut self) {
        let config = self.way.monitor.config();
        if self.names.len() > NAMES_MAX || !Arc::ptr_eq(&config, &self.named_by) {
            self.names.clear();
            self.named_by = config;
        }
    }

    /// Adds the external labels and applies relabelling. Returns `None` if the series is dropped.
    fn as_sent(&self, mut labels: Labels) -> Option<Labels> {
        for (name, value) in &self.named_by.external_labels {
            if labels.get(name).is_empty() {
                labels = labels.with(name, value);
            }
        }
        relabel(labels, &self.way.settings.relabel)
    }
}

impl Way {
    /// Retries with exponential backoff until the receiver accepts or permanently rejects the
    /// request.
    async fn deliver(&self, request: Request) {
        let (receiver, samples) = (&self.settings.name, request.samples());
        let (mut pause, longest) = self.settings.queue.backoff;
        let body = |version2: bool| request.body(version2, &self.monitor.meanings());
        let mut version2 = !self.old.load(Ordering::Relaxed);
        let mut packed = body(version2);
        loop {
            let sending = self.send(packed.clone(), version2);
            let within = tokio::time::timeout(self.settings.timeout, sending).await;
            let silent = |_| Sent::Again("no answer in time".into(), None);
            match within.unwrap_or_else(silent) {
                Sent::Taken => {
                    self.outbox.sent.fetch_add(samples, Ordering::Relaxed);
                    if self.failed.swap(false, Ordering::Relaxed) {
                        tracing::info!(receiver, "takes samples again");
                    }
                    return;
                }
                Sent::Refused(why, taken) => {
                    let refused = samples.saturating_sub(taken);
                    self.outbox.sent.fetch_add(samples - refused, Ordering::Relaxed);
                    self.outbox.refused.fetch_add(refused, Ordering::Relaxed);
                    tracing::warn!(
                        receiver,
                        samples = refused,
                        error = why,
                        "samples were refused"
                    );
                    return;
                }
                Sent::Unknown(why) => {
                    if !self.old.swap(true, Ordering::Relaxed) {
                        tracing::warn!(
                            receiver,
                            error = why,
                            "does not know remote-write 2.0: it gets 1.0 until the next start"
                        );
                    }
                    version2 = false;
                    packed = body(version2);
                }
                Sent::Again(why, wanted) => {
                    self.outbox.retried.fetch_add(1, Ordering::Relaxed);
                    if !self.failed.swap(true, Ordering::Relaxed) {
                        tracing::warn!(receiver, error = why, "does not take samples: trying on");
                    }
                    tokio::time::sleep(wanted.unwrap_or(pause)).await;
                    pause = (pause * 2).min(longest);
                }
            }
        }
    }

    async fn send(&self, body: Bytes, version2: bool) -> Sent {
        let (proto, version) = if version2 { (VERSION2, "2.0.0") } else { (VERSION1, "0.1.0") };
        let kind = match version2 {
            true => format!("application/x-protobuf;proto={proto}"),
            false => "application/x-protobuf".into(),
        };
        let mut request = http::Request::post(&*self.settings.url)
            .header(header::CONTENT_TYPE, kind)
            .header(header::CONTENT_ENCODING, "snappy")
            .header("X-Prometheus-Remote-Write-Version", version);
        for (name, value) in &self.settings.headers {
            request = request.header(&**name, &**value);
        }
        let request = match request.body(body) {
            Ok(request) => request,
            Err(e) => return Sent::Refused(e.to_string(), 0),
        };
        match self.client.send(request, ANSWER_BYTES_MAX).await {
            Err(why) => Sent::Again(why, None),
            Ok(answer) => {
                let text = String::from_utf8_lossy(answer.body());
                let why =
                    format!("{}: {}", answer.status(), text.lines().next().unwrap_or_default());
                let retry_429 = self.settings.queue.retry_429;
                judged(answer.status(), answer.headers(), version2, retry_429, why)
            }
        }
    }
}

/// Classifies a response.
fn judged(
    status: StatusCode,
    headers: &HeaderMap,
    version2: bool,
    retry_429: bool,
    why: String,
) -> Sent {
    let number =
        |name: &str| -> Option<u64> { headers.get(name)?.to_str().ok()?.trim().parse().ok() };
    let written = WRITTEN.map(number);
    if status.is_success() && version2 && written.iter().all(Option::is_none) {
        // The specification treats this as a 415: a 1.0 receiver saw no known fields and reported
        // success.
        return Sent::Unknown(format!("{why}: it does not say how much it took"));
    }
    if status.is_success() {
        return Sent::Taken;
    }
    if status == StatusCode::UNSUPPORTED_MEDIA_TYPE && version2 {
        return Sent::Unknown(why);
    }
    // An unfollowed redirect is a misconfiguration that can be fixed, so retry it.
    let again = status.is_server_error()
        || status.is_redirection()
        || status == StatusCode::TOO_MANY_REQUESTS && retry_429;
    if again {
        let wanted = number("retry-after").map(|s| Duration::from_secs(s).min(PAUSE_MAX));
        return Sent::Again(why, wanted);
    }
    Sent::Refused(why, written[0].unwrap_or(0) + written[1].unwrap_or(0))
}
