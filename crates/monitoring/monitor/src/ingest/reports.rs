//! Reports from balancers and job agents, which provide application metrics without any
//! configuration.
//!
//! A sender posts all its current values to one node, which stores them and relays them to the
//! others. Every node thus has the same label sets, which a query merges instead of summing. A
//! series goes stale when a report omits it, or when its sender stops reporting.
//!
//! A report of logs may quote errors in comments. The quotes are a
//! program's output, so they stay in memory and never enter a series. The same holds for the digests
//! in the reports of balancers and of tasks, which name clients and processes.

use crate::api::json::text_response;
use crate::monitor::{Monitor, lock_ignoring_poison, now_ms};
use crate::scrape::exposition::{SampleLine, parse, parse_labels};
use bytes::Bytes;
use http::{Method, Request, Response, StatusCode};
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::hash::{BuildHasher, RandomState};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use synod_metrics::fine_buckets;
use synod_metrics::requests::REQUESTS;
use synod_promql::{Histogram, Labels, NAME, STALE};
use synod_tsdb::SeriesId;

/// Maximum size of a report in bytes.
pub const REPORT_BYTES_MAX: usize = 8 << 20;
/// Begins a comment that holds an example of a logged error, or a digest.
pub const EXAMPLE_PREFIX: &str = "# EXAMPLE ";
/// Maximum examples in a report, and maximum bytes of each.
pub const EXAMPLES_MAX: usize = 500;
const EXAMPLE_BYTES_MAX: usize = 8 << 10;
/// Maximum samples in a report.
pub const REPORT_SAMPLES_MAX: usize = 43_000;
/// Maximum distinct series of each kind within `SERIES_WINDOW`, which is about as long as a series
/// stays in memory. Short-lived tasks therefore cannot crowd out the node's other series.
const SERIES_MAX: usize = 40_000;
const SERIES_WINDOW: Duration = Duration::from_secs(3 * 3_600);
/// Maximum senders of each kind, and maximum bytes in a sender's name.
const SENDERS_MAX: usize = 10_000;
const SENDER_NAME_MAX: usize = 512;
/// Time without a report after which a sender's series go stale, and how often that is checked.
const SENDER_TIMEOUT: Duration = Duration::from_secs(15);
const EXPIRY_INTERVAL: Duration = Duration::from_secs(5);
const OWN_REPORT_INTERVAL: Duration = Duration::from_secs(4);
/// Timeout and maximum response size for relaying a report to another node.
const RELAY_TIMEOUT: Duration = Duration::from_secs(3);
const RELAY_RESPONSE_MAX: usize = 64 << 10;

/// The subject of a report.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ReportKind {
    /// The requests that a balancer has forwarded.
    Requests,
    /// A node's machine, the resource use of its tasks, and the calls that its containers make.
    Tasks,
    /// The lines that a node's services log.
    Logs,
    /// The requests that a node has seen in traces.
    Traces,
    /// The statements that a node's containers send to databases.
    Statements,
}

impl ReportKind {
    pub const ALL: [ReportKind; 5] = [
        ReportKind::Requests,
        ReportKind::Tasks,
        ReportKind::Logs,
        ReportKind::Traces,
        ReportKind::Statements,
    ];

    /// Returns the HTTP path that accepts reports of this kind.
    pub fn path(self) -> &'static str {
        match self {
            ReportKind::Requests => "/synod/series/requests",
            ReportKind::Tasks => "/synod/series/tasks",
            ReportKind::Logs => "/synod/series/logs",
            ReportKind::Traces => "/synod/series/traces",
            ReportKind::Statements => "/synod/series/statements",
        }
    }

    /// Returns the label that names the sender.
    fn sender_label(self) -> &'static str {
        match self {
            ReportKind::Requests => "balancer",
            ReportKind::Tasks | ReportKind::Logs | ReportKind::Statements => "node",
            ReportKind::Traces => "collector",
        }
    }

    /// Returns whether a metric belongs to this kind. Senders report without the permission to push
    /// series, so they must not be able to write any other metric.
    fn includes(self, metric: &str) -> bool {
        let prefixes: &[&str] = match self {
            ReportKind::Requests => &["synod_service_request"],
            ReportKind::Traces => &["synod_service_request", "synod_service_queue_"],
            ReportKind::Tasks => &["synod_task_", "synod_worker_", "synod_service_request"],
            ReportKind::Logs => &["synod_service_log_"],
            ReportKind::Statements => &["synod_service_statement"],
        };
        prefixes.iter().any(|prefix| metric.starts_with(*prefix))
    }
}

/// The reason a report, or a part of it, is not stored.
#[derive(Clone, PartialEq, Eq, Debug)]
enum ReportError {
    Malformed(String),
    /// This node cannot store samples at the moment.
    Unavailable(String),
    /// A newer report from the same sender has already been stored.
    Superseded,
    TooManySenders,
    /// This many series were dropped. The others were stored.
    TooManySeries(usize),
}

impl ReportError {
    fn into_response(self) -> Response<Bytes> {
        let (status, reason) = match self {
            ReportError::Malformed(reason) => (StatusCode::BAD_REQUEST, reason),
            ReportError::Unavailable(reason) => (StatusCode::SERVICE_UNAVAILABLE, reason),
            ReportError::Superseded => (
                StatusCode::CONFLICT,
                "a newer metrics report with the same sender name was already received".into(),
            ),
            ReportError::TooManySenders => (
                StatusCode::TOO_MANY_REQUESTS,
                format!("too many senders of metrics reports: the limit is {SENDERS_MAX}"),
            ),
            ReportError::TooManySeries(count) => (
                StatusCode::TOO_MANY_REQUESTS,
                format!(
                    "{count} new series were dropped: the limit of {SERIES_MAX} reported series or the `monitor-series` limit was reached"
                ),
            ),
        };
        text_response(status, super::TEXT, reason + "\n")
    }
}

/// The query parameters of a report.
struct Envelope {
    sender: String,
    /// When the sending process started, and the report's number within that process.
    position: (u64, u64),
    /// Whether another node has relayed it.
    is_relayed: bool,
}

impl Envelope {
    fn parse(query: &str) -> Result<Envelope, ReportError> {
        let query_param = |wanted: &str| {
            let mut pairs = form_urlencoded::parse(query.as_bytes());
            pairs.find(|(name, _)| name == wanted).map(|(_, value)| value.into_owned())
        };
        let number = |name: &str| query_param(name)?.parse::<u64>().ok();
        let sender =
            query_param("sender").filter(|name| (1..=SENDER_NAME_MAX).contains(&name.len()));
        let Some((sender, position)) = sender.zip(number("started").zip(number("sequence"))) else {
            return Err(ReportError::Malformed(format!(
                "a metrics report needs `sender` (at most {SENDER_NAME_MAX} bytes), `started` and `sequence`"
            )));
        };
        Ok(Envelope {
            sender,
            position,
            is_relayed: query_param("nodes").as_deref() == Some("local"),
        })
    }
}

/// A parsed report.
struct Report<'a> {
    samples: Vec<(Labels, f64)>,
    histograms: Vec<(Labels, Arc<Histogram>)>,
    /// Keyword, family and text of each metadata comment.
    metadata: Vec<(&'a str, &'a str, &'a str)>,
    examples: Vec<String>,
}

impl<'a> Report<'a> {
    fn parse(kind: ReportKind, sender: &str, body: &'a [u8]) -> Result<Report<'a>, ReportError> {
        let page = std::str::from_utf8(body).map_err(|e| ReportError::Malformed(e.to_string()))?;
        let mut samples = Vec::new();
        let mut metadata = Vec::new();
        let labels_of = |series: &str, samples_before: usize| {
            let labels = parse_labels(series)?;
            if !kind.includes(labels.get(NAME)) {
                return Err(format!(
                    "metric {:?} is not allowed in this kind of report",
                    labels.get(NAME)
                ));
            }
            if samples_before >= REPORT_SAMPLES_MAX {
                return Err(format!(
                    "a metrics report can have at most {REPORT_SAMPLES_MAX} samples"
                ));
            }
            Ok(labels.with(kind.sender_label(), sender))
        };
        let on_sample = |line: SampleLine<'a>| {
            samples.push((labels_of(line.series, samples.len())?, line.value));
            Ok(())
        };
        let on_metadata = |keyword: &'a str, name: &'a str, text: &'a str| {
            if kind.includes(name) {
                metadata.push((keyword, name, text));
            }
        };
        parse(page, false, on_sample, on_metadata)
            .map_err(|e| ReportError::Malformed(e.to_string()))?;

        let mut histograms = Vec::new();
        for reported in fine_buckets::read(page) {
            let reported = reported.map_err(|reason| ReportError::Malformed(reason.into()))?;
            let labels = labels_of(reported.series, histograms.len());
            let histogram = native_histogram(&reported.buckets, reported.sum_us);
            histograms.push((labels.map_err(ReportError::Malformed)?, histogram));
        }

        let has_examples =
            matches!(kind, ReportKind::Logs | ReportKind::Requests | ReportKind::Tasks);
        let lines = if has_examples { page } else { "" }.lines();
        let examples = lines.filter_map(|line| line.strip_prefix(EXAMPLE_PREFIX));
        let examples = examples.filter(|text| text.len() <= EXAMPLE_BYTES_MAX).take(EXAMPLES_MAX);
        Ok(Report {
            samples,
            histograms,
            metadata,
            examples: examples.map(str::to_owned).collect(),
        })
    }
}

fn native_histogram(buckets: &[(i32, u64)], sum_us: u64) -> Arc<Histogram> {
    let positive = Vec::from_iter(buckets.iter().map(|(index, count)| (*index, *count as f64)));
    Arc::new(Histogram {
        schema: fine_buckets::SCHEMA,
        count: positive.iter().fold(0.0, |total, (_, count)| total + count),
        sum: sum_us as f64 / 1e6,
        positive,
        ..Histogram::default()
    })
}

/// A sender's last report.
struct Sender {
    position: (u64, u64),
    received: Instant,
    /// The timestamp of its samples.
    stored_ms: i64,
    series: HashSet<SeriesId>,
    /// The services for which the report counts at least one request.
    called_services: BTreeSet<String>,
    examples: Vec<String>,
}

/// The senders and series of one kind of report.
#[derive(Default)]
struct Ledger {
    senders: BTreeMap<String, Sender>,
    /// When each series was last reported, keyed by the hash of its labels.
    last_reported: HashMap<u64, Instant>,
    hasher: RandomState,
}

impl Ledger {
    /// Rejects a report older than the sender's last one, because its lower counters would look
    /// like a reset.
    fn check_sender(&self, envelope: &Envelope) -> Result<(), ReportError> {
        match self.senders.get(&envelope.sender) {
            Some(last) if last.position > envelope.position => Err(ReportError::Superseded),
            None if self.senders.len() >= SENDERS_MAX => Err(ReportError::TooManySenders),
            _ => Ok(()),
        }
    }

    /// Returns whether a series is within the limit, and if so counts it.
    fn admit(&mut self, labels: &Labels, now: Instant) -> bool {
        let hash = self.hasher.hash_one(labels);
        let has_capacity =
            self.last_reported.len() < SERIES_MAX || self.last_reported.contains_key(&hash);
        if has_capacity {
            self.last_reported.insert(hash, now);
        }
        has_capacity
    }

    /// Replaces a sender's last report, and returns the series that only the old one had.
    fn replace(&mut self, name: &str, sender: Sender) -> Vec<SeriesId> {
        let old = self.senders.remove(name).map(|old| old.series).unwrap_or_default();
        let ended = old.difference(&sender.series).copied().collect();
        self.senders.insert(name.to_owned(), sender);
        ended
    }

    /// Removes timed-out senders and old series, and returns the series that go stale.
    fn expire(&mut self, now: Instant) -> Vec<SeriesId> {
        self.last_reported.retain(|_, seen| now.saturating_duration_since(*seen) <= SERIES_WINDOW);
        let mut ended = Vec::new();
        self.senders.retain(|_, sender| {
            let is_live = now.saturating_duration_since(sender.received) <= SENDER_TIMEOUT;
            if !is_live {
                ended.extend(sender.series.drain());
            }
            is_live
        });
        ended
    }
}

/// One ledger for each [`ReportKind`].
#[derive(Default)]
pub(crate) struct Ledgers([Mutex<Ledger>; ReportKind::ALL.len()]);

impl Monitor {
    /// Stores a report and relays it to the other nodes. The caller checks permissions.
    pub async fn handle_report(
        &self,
        kind: ReportKind,
        request: Request<Bytes>,
    ) -> Response<Bytes> {
        if request.method() != Method::POST {
            return text_response(StatusCode::METHOD_NOT_ALLOWED, super::TEXT, "use POST\n".into());
        }
        let query = request.uri().query().unwrap_or_default();
        let envelope = match Envelope::parse(query) {
            Ok(envelope) => envelope,
            Err(error) => return error.into_response(),
        };
        let monitor = self.clone();
        let body = request.body().clone();
        let is_relayed = envelope.is_relayed;
        let store = move || monitor.store_report(kind, &envelope, &body);
        let stored = synod_task::spawn_blocking(store).await;
        let stored = stored.unwrap_or_else(|e| Err(ReportError::Unavailable(e.to_string())));
        // The other nodes may have capacity even if this one does not.
        if !is_relayed
            && !matches!(stored, Err(ReportError::Malformed(_) | ReportError::Superseded))
        {
            self.relay(&format!("{}?nodes=local&{query}", kind.path()), request.body());
        }
        match stored {
            Ok(()) => text_response(StatusCode::NO_CONTENT, super::TEXT, String::new()),
            Err(error) => error.into_response(),
        }
    }

    /// Reports what this node counts itself, for as long as the future is polled. `render` may block,
    /// and returns `None` if there is nothing to report.
    pub async fn keep_reporting(
        &self,
        kind: ReportKind,
        sender: String,
        render: impl Fn() -> Option<String> + Clone + Send + 'static,
    ) {
        let sender = crate::api::handlers::url_encode(&sender);
        let path = format!("{}?sender={sender}&started={}", kind.path(), now_ms());

        for sequence in 1..u64::MAX {
            tokio::time::sleep(OWN_REPORT_INTERVAL).await;
            let Ok(Some(page)) = synod_task::spawn_blocking(render.clone()).await else { continue };

            let request = Request::post(format!("{path}&sequence={sequence}"));
            if let Ok(report) = request.body(Bytes::from(page)) {
                self.handle_report(kind, report).await;
            }
        }
    }

    fn store_report(
        &self,
        kind: ReportKind,
        envelope: &Envelope,
        body: &[u8],
    ) -> Result<(), ReportError> {
        let report = Report::parse(kind, &envelope.sender, body)?;
        if !self.is_ready() {
            return Err(ReportError::Unavailable(
                "this node is still loading its stored metrics".into(),
            ));
        }
        self.check_disk_space(false).map_err(ReportError::Unavailable)?;
        // Held until the samples are appended, so that reports are stored in order.
        let mut ledger = lock_ignoring_poison(&self.0.reports.0[kind as usize]);
        ledger.check_sender(envelope)?;
        let now = Instant::now();
        let stored_ms = now_ms();
        let mut samples: Vec<(SeriesId, f64)> = Vec::with_capacity(report.samples.len());
        let mut zeros = Vec::new();
        let mut called = BTreeSet::new();
        for (labels, value) in &report.samples {
            if *value > 0.0 && labels.get(NAME) == REQUESTS {
                called.insert(labels.get("service").to_owned());
            }
            let Some((id, is_new)) = self.reported_series(&mut ledger, labels, now) else {
                continue;
            };
            samples.push((id, *value));
            if is_new && is_counter(labels.get(NAME)) {
                zeros.push((id, 0.0));
            }
        }
        let mut histograms = Vec::new();
        let mut empty_histograms = Vec::new();
        for (labels, histogram) in &report.histograms {
            let Some((id, is_new)) = self.reported_series(&mut ledger, labels, now) else {
                continue;
            };
            histograms.push((id, histogram.clone()));
            empty_histograms.extend(is_new.then(|| (id, native_histogram(&[], 0))));
        }
        // `rate` does not see a series' first value, but a new counter was 0 at the last report.
        let last = ledger.senders.get(&envelope.sender);
        if let Some(last) = last.filter(|last| last.position.0 == envelope.position.0)
            && last.stored_ms < stored_ms
        {
            self.append(last.stored_ms, &zeros);
            self.append_histograms(last.stored_ms, &empty_histograms);
        }
        let acquired: Vec<SeriesId> =
            samples.iter().map(|(id, _)| *id).chain(histograms.iter().map(|(id, _)| *id)).collect();
        let series = acquired.iter().copied().collect();
        let sender = Sender {
            position: envelope.position,
            received: now,
            stored_ms,
            series,
            called_services: called,
            examples: report.examples,
        };
        samples.extend(ledger.replace(&envelope.sender, sender).into_iter().map(|id| (id, STALE)));
        self.append(stored_ms, &samples);
        self.append_histograms(stored_ms, &histograms);
        drop(ledger);
        self.release(&acquired);
        for (keyword, name, text) in report.metadata {
            self.set_metadata(keyword, name, text);
        }
        match report.samples.len() + report.histograms.len() - acquired.len() {
            0 => Ok(()),
            count => Err(ReportError::TooManySeries(count)),
        }
    }

    /// Acquires a series if it is within the limits, and returns whether it is new.
    fn reported_series(
        &self,
        ledger: &mut Ledger,
        labels: &Labels,
        now: Instant,
    ) -> Option<(SeriesId, bool)> {
        let count_before = ledger.last_reported.len();
        if !ledger.admit(labels, now) {
            self.metrics().series_rejected.inc();
            return None;
        }

        // After a restart, the head knows more series than the ledger.
        let is_new =
            ledger.last_reported.len() > count_before && self.head().find(labels).is_none();
        Some((self.series(labels).ok()?, is_new))
    }

    /// Returns the examples of errors in the senders' last reports. Only callers that may read a job
    /// may see its examples.
    pub fn error_examples(&self) -> Vec<String> {
        self.digests(ReportKind::Logs)
    }

    /// Returns the comments in the senders' last reports. They need the same right as the examples.
    pub fn digests(&self, kind: ReportKind) -> Vec<String> {
        let ledger = lock_ignoring_poison(&self.0.reports.0[kind as usize]);
        ledger.senders.values().flat_map(|sender| sender.examples.iter().cloned()).collect()
    }

    /// Returns the services with requests reported by a balancer or a container's relay.
    pub(crate) fn services_with_reported_requests(&self) -> BTreeSet<String> {
        let mut seen = BTreeSet::new();
        for kind in [ReportKind::Requests, ReportKind::Tasks] {
            let ledger = lock_ignoring_poison(&self.0.reports.0[kind as usize]);
            seen.extend(
                ledger.senders.values().flat_map(|sender| sender.called_services.iter().cloned()),
            );
        }
        seen
    }

    /// Sends a report to the other nodes, without waiting or retrying: the next one replaces it.
    fn relay(&self, path: &str, body: &Bytes) {
        for peer in self.peers() {
            let request = Request::post(format!("{}{path}", peer.url)).body(body.clone());
            let (Ok(request), client) = (request, self.client().clone()) else { continue };
            synod_task::spawn(async move {
                let sent = client.send(request, RELAY_RESPONSE_MAX);
                let error = match tokio::time::timeout(RELAY_TIMEOUT, sent).await {
                    Ok(Ok(response)) if response.status().is_success() => return,
                    Ok(Ok(response)) => format!("HTTP status {}", response.status()),
                    Ok(Err(reason)) => reason,
                    Err(elapsed) => elapsed.to_string(),
                };
                tracing::debug!(node = peer.name, error, "cannot relay a metrics report");
            });
        }
    }
}

fn is_counter(metric: &str) -> bool {
    ["_total", "_bucket", "_sum", "_count"].iter().any(|suffix| metric.ends_with(*suffix))
}

/// Periodically marks the series of timed-out senders as stale.
pub(crate) async fn expire_loop(monitor: Monitor) {
    loop {
        tokio::time::sleep(EXPIRY_INTERVAL).await;
        for ledger in &monitor.0.reports.0 {
            // A report is being stored. Waiting for it would block the runtime.
            let Ok(mut ledger) = ledger.try_lock() else { continue };
            let ended = ledger.expire(Instant::now());
            let markers: Vec<_> = ended.into_iter().map(|id| (id, STALE)).collect();
            if !markers.is_empty() {
                monitor.append(now_ms(), &markers);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use synod_tsdb::{Head, Limits};

    fn task(number: usize) -> Labels {
        Labels::new([(NAME, "synod_task_threads".to_owned()), ("task", number.to_string())])
    }

    #[test]
    fn report_holds_only_its_own_metrics_and_sender() {
        let page = b"# TYPE up gauge\nsynod_task_threads{task=\"0\",node=\"other\"} 3\n";
        let report = Report::parse(ReportKind::Tasks, "n1", page).unwrap();
        assert_eq!(report.samples, [(task(0).with("node", "n1"), 3.0)]);
        assert!(report.metadata.is_empty());
        assert!(Report::parse(ReportKind::Requests, "b", page).is_err());
        let oversized = "synod_task_threads 1\n".repeat(REPORT_SAMPLES_MAX + 1);
        for bad in [
            &b"up 1\n"[..],
            b"# NATIVE 1 0:1 up\n",
            b"synod_task_threads\n",
            b"\xff",
            oversized.as_bytes(),
        ] {
            assert!(Report::parse(ReportKind::Tasks, "n1", bad).is_err());
        }
        for bad in ["", "sender=&started=1&sequence=1", "sender=a&started=x&sequence=1"] {
            assert!(Envelope::parse(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn series_go_stale_when_omitted_or_sender_times_out() {
        let mut head = Head::new(Limits::default());
        let [a, b] = [0, 1].map(|number| head.series(&task(number)).unwrap());
        let mut ledger = Ledger::default();
        let now = Instant::now();
        let sender = |series: &[SeriesId]| Sender {
            position: (7, 2),
            received: now,
            stored_ms: 0,
            called_services: BTreeSet::new(),
            examples: Vec::new(),
            series: series.iter().copied().collect(),
        };
        assert!(ledger.replace("n1", sender(&[a, b])).is_empty());
        assert_eq!(ledger.replace("n1", sender(&[b])), [a]);
        let accepts = |ledger: &Ledger, position| {
            ledger.check_sender(&Envelope { sender: "n1".into(), position, is_relayed: false })
        };
        let order = [(6, 9), (7, 1), (7, 3), (8, 0)];
        assert_eq!(order.map(|time| accepts(&ledger, time).is_ok()), [false, false, true, true]);
        assert!(ledger.expire(now + SENDER_TIMEOUT).is_empty());
        assert_eq!(ledger.expire(now + 2 * SENDER_TIMEOUT), [b]);
        // A sender whose clock was set back is accepted once the old one has expired.
        assert_eq!(accepts(&ledger, (6, 9)), Ok(()));
    }

    #[test]
    fn new_series_beyond_the_limit_wait_for_old_ones_to_expire() {
        let mut ledger = Ledger::default();
        let now = Instant::now();
        assert!((0..SERIES_MAX).all(|number| ledger.admit(&task(number), now)));
        assert!(!ledger.admit(&task(SERIES_MAX), now) && ledger.admit(&task(0), now));
        let later = now + 2 * SERIES_WINDOW;
        ledger.expire(later);
        assert!(ledger.admit(&task(SERIES_MAX), later));
    }
}
