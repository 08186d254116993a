//! Sends alerts to Alertmanagers and webhooks.
//!
//! Each receiver has its own bounded queue and task, so an unreachable one does not block the
//! others. Failed requests are retried. Alerts that expire in the meantime are dropped, since
//! alerts that keep firing are resent every minute.

use super::{RESEND_MS, load, webhook};
use crate::api::json::{text, write_labels as labels_json, write_list};
use crate::config::{AlertmanagerConfig, Config, redact_url};
use crate::monitor::{Monitor, now_ms};
use crate::relabel::relabel;
use crate::scrape::discovery::{ADDRESS, Discoverer};
use crate::scrape::manager::ClusterContext;
use crate::transport::client::Client;
use bytes::Bytes;
use http::{Request, StatusCode, header};
use std::collections::{BTreeMap, VecDeque};
use std::fmt::Write;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use synod_monitor_config::Http;
use synod_monitor_rules::{Alert, RuleGroup, graph_link};
use synod_promql::Labels;
use tokio::sync::Notify;
use tokio::task::JoinHandle;

/// Maximum number of queued alerts per receiver.
const QUEUE_MAX: usize = 10_000;
/// Maximum number of alerts per Alertmanager request.
const BATCH_MAX: usize = 64;
/// Default request timeout.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// Initial and maximum retry backoff.
const BACKOFF: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(30));
/// Maximum size of a response.
const RESPONSE_BYTES_MAX: usize = 1 << 20;
const ALERTS_PATH: &str = "/api/v2/alerts";

/// An alert notification. Times are Unix milliseconds.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Notification {
    pub labels: Labels,
    pub annotations: Vec<(String, String)>,
    pub starts_at: i64,
    pub ends_at: i64,
    pub resolved: bool,
    pub link: String,
    /// File and name of the rule group.
    pub group: (String, String),
}

/// Formats a timestamp as RFC 3339.
pub(crate) fn format_time(ms: i64) -> String {
    synod_formats::format_timestamp_ms(u64::try_from(ms).unwrap_or(0))
}

impl Notification {
    /// Serialises the alert for Alertmanager's API.
    fn write_json(&self, out: &mut String) {
        out.push_str("{\"labels\":");
        labels_json(out, &self.labels);
        out.push_str(",\"annotations\":");
        labels_json(out, &Labels::new(self.annotations.clone()));
        let _ = write!(
            out,
            ",\"startsAt\":\"{}\",\"endsAt\":\"{}\",\"generatorURL\":{}}}",
            format_time(self.starts_at),
            format_time(self.ends_at),
            text(&self.link)
        );
    }

    /// Returns whether this firing notification has expired. If the alert still fires, it has been
    /// resent since.
    fn is_expired(&self, now: i64) -> bool {
        !self.resolved && self.ends_at < now
    }
}

/// The protocol of a receiver.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum ReceiverKind {
    /// Alertmanager's API.
    Alertmanager,
    Webhook,
}

/// Redacts the credentials in a URL, and also the path of a webhook, which is often secret.
fn display_url(url: &str, kind: &ReceiverKind) -> String {
    let redacted_url = redact_url(url);
    let host = redacted_url.find("://").map_or(0, |pos| pos + 3);
    match redacted_url[host..].find(['/', '?']) {
        Some(path) if *kind == ReceiverKind::Webhook && redacted_url.len() > host + path + 1 => {
            format!("{}/…", &redacted_url[..host + path])
        }
        _ => redacted_url,
    }
}

/// The queue and counters of one alert receiver.
pub(crate) struct Receiver {
    url: String,
    /// Redacted URL for API responses, metrics and logs.
    pub display_url: String,
    pub kind: ReceiverKind,
    queue: Mutex<VecDeque<Notification>>,
    wakeup: Notify,
    /// Number of alerts delivered.
    pub sent: AtomicU64,
    /// Number of alerts in failed requests, counted per attempt.
    pub failed: AtomicU64,
    /// Number of alerts dropped because the queue was full, they expired, or retries ran out.
    pub dropped: AtomicU64,
}

impl Receiver {
    fn new(url: &str, kind: ReceiverKind) -> Receiver {
        Receiver {
            url: url.to_owned(),
            display_url: display_url(url, &kind),
            kind,
            queue: Mutex::default(),
            wakeup: Notify::new(),
            sent: AtomicU64::new(0),
            failed: AtomicU64::new(0),
            dropped: AtomicU64::new(0),
        }
    }

    fn queue(&self) -> MutexGuard<'_, VecDeque<Notification>> {
        self.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the number of queued alerts.
    pub fn pending(&self) -> usize {
        self.queue().len()
    }

    fn enqueue(&self, notifications: &[Notification]) {
        let mut queue = self.queue();
        queue.extend(notifications.iter().cloned());
        let excess = queue.len().saturating_sub(QUEUE_MAX);
        queue.drain(..excess);
        self.dropped.fetch_add(excess as u64, Ordering::Relaxed);
        drop(queue);
        self.wakeup.notify_one();
    }

    fn next_batch(&self) -> Vec<Notification> {
        let mut queue = self.queue();
        let max = match self.kind {
            ReceiverKind::Alertmanager => BATCH_MAX.min(queue.len()),
            ReceiverKind::Webhook => queue.len(),
        };
        let now = now_ms();
        let batch: Vec<Notification> = queue.drain(..max).filter(|n| !n.is_expired(now)).collect();
        self.dropped.fetch_add((max - batch.len()) as u64, Ordering::Relaxed);
        batch
    }
}

/// The current set of alert receivers.
#[derive(Default)]
pub(crate) struct Notifier {
    receivers: Mutex<Vec<Arc<Receiver>>>,
}

impl Notifier {
    pub fn receivers(&self) -> Vec<Arc<Receiver>> {
        self.receivers.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Queues a group's alerts for every receiver.
    pub fn notify(&self, monitor: &Monitor, group: &RuleGroup, alerts: Vec<(usize, Alert)>) {
        let config = monitor.config();
        let settings = &monitor.0.settings.rules;
        let external = load::external_labels(settings, &config);
        let notification = |(rule, alert): (usize, Alert)| {
            let mut labels = alert.labels.clone();
            for (name, value) in external.iter().filter(|(n, _)| alert.labels.get(n).is_empty()) {
                labels = labels.with(name, value);
            }
            let expr = group.rules[rule].spec.expr.to_string();
            Some(Notification {
                labels: relabel(labels, &config.alert_relabel)?,
                starts_at: alert.fired_at.unwrap_or(alert.active_at),
                ends_at: alert.ends_at(),
                resolved: alert.resolved_at.is_some(),
                annotations: alert.annotations,
                link: format!("{}{}", settings.external_url, graph_link(&expr, true)),
                group: (group.file.clone(), group.name.clone()),
            })
        };
        let notifications: Vec<Notification> =
            alerts.into_iter().filter_map(notification).collect();
        for receiver in self.receivers() {
            receiver.enqueue(&notifications);
        }
    }
}

/// An `alertmanagers` section with its running discovery sources.
struct AlertmanagerSet {
    config: AlertmanagerConfig,
    sources: Vec<Discoverer>,
}

/// Protocol, client settings and timeout of a receiver.
type ReceiverSpec = (ReceiverKind, Http, Duration);

/// Manages one task per receiver.
#[derive(Default)]
pub(super) struct ReceiverTasks {
    config: Option<Arc<Config>>,
    sections: Vec<AlertmanagerSet>,
    tasks: BTreeMap<String, (ReceiverSpec, Arc<Receiver>, JoinHandle<()>)>,
    /// Errors by URL for receivers whose client could not be created, so that each is logged once.
    failed: BTreeMap<String, String>,
}

impl ReceiverTasks {
    /// Reconciles the tasks with the settings and the discovered Alertmanagers.
    pub fn reconcile(&mut self, monitor: &Monitor, cluster: &ClusterContext) {
        let config = monitor.config();
        if !self.config.as_ref().is_some_and(|c| Arc::ptr_eq(c, &config)) {
            self.sections = config
                .alertmanagers
                .iter()
                .map(|alertmanager| start_discovery(alertmanager, cluster))
                .collect();
            self.config = Some(config);
        }
        let desired = self.desired_receivers(monitor);
        let count_before = self.tasks.len();
        let mut changed = false;
        self.tasks.retain(|url, (spec, _, task)| {
            let keep = desired.get(url).is_some_and(|w| w == spec);
            if !keep {
                task.abort();
            }
            keep
        });
        changed |= count_before != self.tasks.len();
        for (url, spec) in desired {
            if self.tasks.contains_key(&url) {
                continue;
            }
            let client = match Client::new(&spec.1) {
                Ok(client) => client,
                Err(reason) => {
                    if self.failed.insert(url.clone(), reason.clone()).as_ref() != Some(&reason) {
                        tracing::error!(
                            url = display_url(&url, &spec.0),
                            error = reason,
                            "cannot set up an alert receiver; no alerts will be sent to it"
                        );
                    }
                    continue;
                }
            };
            self.failed.remove(&url);
            let mut receiver = Receiver::new(&url, spec.0.clone());
            let others = self.tasks.values().filter(|(_, r, _)| r.url != url);
            let duplicate_count =
                others.filter(|(_, r, _)| r.display_url.starts_with(&receiver.display_url)).count();
            if duplicate_count > 0 {
                let _ = write!(receiver.display_url, " ({})", duplicate_count + 1);
            }
            let receiver = Arc::new(receiver);
            let task = synod_task::spawn(serve(receiver.clone(), client, spec.2, monitor.clone()));
            self.tasks.insert(url, (spec, receiver, task));
            changed = true;
        }
        if changed {
            let receivers = self.tasks.values().map(|(_, receiver, _)| receiver.clone()).collect();
            let published = &monitor.0.rules.notifier.receivers;
            *published.lock().unwrap_or_else(PoisonError::into_inner) = receivers;
        }
    }

    fn desired_receivers(&self, monitor: &Monitor) -> BTreeMap<String, ReceiverSpec> {
        let default_receiver =
            |kind| (kind, Http { follow_redirects: true, ..Http::default() }, REQUEST_TIMEOUT);
        let settings = &monitor.0.settings.rules;
        let mut desired = BTreeMap::new();
        for url in &settings.alertmanagers {
            let url = format!("{}{ALERTS_PATH}", url.trim_end_matches('/'));
            desired.insert(url, default_receiver(ReceiverKind::Alertmanager));
        }
        for url in &settings.webhooks {
            desired.insert(url.clone(), default_receiver(ReceiverKind::Webhook));
        }
        for section in &self.sections {
            for labels in section.sources.iter().flat_map(Discoverer::targets) {
                if let Some(url) = alerts_url(&section.config, &labels) {
                    let spec = (
                        ReceiverKind::Alertmanager,
                        section.config.http.clone(),
                        section.config.timeout,
                    );
                    desired.insert(url, spec);
                }
            }
        }
        desired
    }
}

impl Drop for ReceiverTasks {
    fn drop(&mut self) {
        for (_, _, task) in self.tasks.values() {
            task.abort();
        }
    }
}

fn start_discovery(config: &AlertmanagerConfig, cluster: &ClusterContext) -> AlertmanagerSet {
    let mut sources = Vec::new();
    for discovery in &config.discovery {
        match Discoverer::start(discovery, "alertmanagers", &cluster.registry) {
            Ok(source) => sources.push(source),
            Err(reason) => tracing::error!(error = reason, "Alertmanager discovery failed"),
        }
    }
    AlertmanagerSet { config: config.clone(), sources }
}

/// Returns the alerts URL of a discovered Alertmanager, or `None` if relabelling drops it.
fn alerts_url(config: &AlertmanagerConfig, discovered: &Labels) -> Option<String> {
    let path = format!("/{}", config.path_prefix.trim_matches('/'));
    let path = format!("{}{ALERTS_PATH}", path.trim_end_matches('/'));
    let mut labels = discovered.clone();
    for (name, value) in [("__scheme__", &config.scheme), ("__alerts_path__", &path)] {
        if labels.get(name).is_empty() {
            labels = labels.with(name, value);
        }
    }
    let labels = relabel(labels, &config.relabel)?;
    let address = labels.get(ADDRESS);
    if address.is_empty() {
        return None;
    }
    Some(format!("{}://{address}{}", labels.get("__scheme__"), labels.get("__alerts_path__")))
}

/// Sends a receiver's queued alerts until the task is aborted.
async fn serve(receiver: Arc<Receiver>, client: Client, timeout: Duration, monitor: Monitor) {
    let mut webhook_state = webhook::WebhookState::default();
    loop {
        let batch = receiver.next_batch();
        if batch.is_empty() {
            if receiver.queue().is_empty() {
                receiver.wakeup.notified().await;
            }
            continue;
        }
        let requests = match receiver.kind {
            ReceiverKind::Alertmanager => {
                let mut body = String::new();
                write_list(&mut body, &batch, |out, n| n.write_json(out));
                vec![(batch.len(), body)]
            }
            ReceiverKind::Webhook => {
                let url = &monitor.0.settings.rules.external_url;
                webhook_state.messages(batch, now_ms(), url)
            }
        };
        for (count, body) in requests {
            deliver(&receiver, &client, timeout, count, body.into()).await;
        }
    }
}

/// Retries a request with exponential backoff until it succeeds, fails permanently, or is
/// superseded by a resend.
async fn deliver(
    receiver: &Receiver,
    client: &Client,
    timeout: Duration,
    count: usize,
    body: Bytes,
) {
    let started = std::time::Instant::now();
    let mut backoff = BACKOFF.0;
    loop {
        let reason = match tokio::time::timeout(timeout, send(client, &receiver.url, &body)).await {
            Ok(Ok(())) => {
                receiver.sent.fetch_add(count as u64, Ordering::Relaxed);
                return;
            }
            Ok(Err(SendError { reason, retryable: false })) => {
                receiver.failed.fetch_add(count as u64, Ordering::Relaxed);
                tracing::error!(url = receiver.display_url, error = reason, "alerts were refused");
                return;
            }
            Ok(Err(SendError { reason, .. })) => reason,
            Err(_) => format!("no response within {timeout:?}"),
        };
        receiver.failed.fetch_add(count as u64, Ordering::Relaxed);
        tracing::warn!(url = receiver.display_url, error = reason, "alerts could not be sent");
        // Firing alerts are resent to an Alertmanager, so giving up is safe. A webhook receives
        // only changes.
        let retries_exhausted = started.elapsed() > Duration::from_millis(4 * RESEND_MS as u64);
        if retries_exhausted && receiver.kind == ReceiverKind::Alertmanager {
            receiver.dropped.fetch_add(count as u64, Ordering::Relaxed);
            return;
        }
        tokio::time::sleep(backoff).await;
        backoff = (backoff * 2).min(BACKOFF.1);
    }
}

/// A failed request.
struct SendError {
    reason: String,
    /// Whether the request is retryable.
    retryable: bool,
}

async fn send(client: &Client, url: &str, body: &Bytes) -> Result<(), SendError> {
    let request = Request::post(url)
        .header(header::CONTENT_TYPE, "application/json")
        .body(body.clone())
        .map_err(|e| SendError { reason: e.to_string(), retryable: false })?;
    let response = client.send(request, RESPONSE_BYTES_MAX).await;
    let response = response.map_err(|reason| SendError { reason, retryable: true })?;
    let status = response.status();
    if status.is_success() {
        return Ok(());
    }
    let text = String::from_utf8_lossy(response.body());
    let reason = format!("HTTP status {status}: {}", text.chars().take(200).collect::<String>());
    let retryable = status.is_server_error() || status == StatusCode::TOO_MANY_REQUESTS;
    Err(SendError { reason, retryable })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn notification(number: usize, ends_at: i64, resolved: bool) -> Notification {
        Notification {
            labels: Labels::new([("alertname", "A".to_owned()), ("i", number.to_string())]),
            annotations: Vec::new(),
            starts_at: 0,
            ends_at,
            resolved,
            link: String::new(),
            group: (String::new(), String::new()),
        }
    }

    #[test]
    fn queue_drops_oldest_on_overflow_and_skips_expired() {
        let receiver = Receiver::new("http://x", ReceiverKind::Alertmanager);
        let ends_at = now_ms() + 60_000;
        let notifications: Vec<Notification> =
            (0..QUEUE_MAX + 5).map(|i| notification(i, ends_at, false)).collect();
        receiver.enqueue(&notifications);
        assert_eq!(receiver.pending(), QUEUE_MAX);
        assert_eq!(receiver.dropped.load(Ordering::Relaxed), 5);
        let first = receiver.next_batch();
        assert_eq!((first.len(), first[0].labels.get("i")), (BATCH_MAX, "5"));
        let receiver = Receiver::new("http://x", ReceiverKind::Webhook);
        receiver.enqueue(&[
            notification(0, 1, false),
            notification(1, 1, true),
            notification(2, ends_at, false),
        ]);
        let batch: Vec<String> =
            receiver.next_batch().iter().map(|n| n.labels.get("i").to_owned()).collect();
        assert_eq!(batch, ["1", "2"], "a queued repeat notification is stale");
        assert_eq!(receiver.pending(), 0);
    }

    #[test]
    fn expired_alerts_count_as_dropped() {
        let receiver = Receiver::new("http://x", ReceiverKind::Alertmanager);
        receiver.enqueue(&[
            notification(0, 1, false),
            notification(1, 1, true),
            notification(2, i64::MAX, false),
        ]);
        assert_eq!(receiver.next_batch().len(), 2);
        assert_eq!(receiver.dropped.load(Ordering::Relaxed), 1);
    }

    #[test]
    fn displayed_receiver_url_hides_secrets() {
        let webhook = |url| display_url(url, &ReceiverKind::Webhook);
        assert_eq!(webhook("https://u:pw@h:1/services/SECRET"), "https://…@h:1/…");
        assert_eq!(webhook("https://h?token=SECRET"), "https://h/…");
        assert_eq!(webhook("https://h:1/"), "https://h:1/");
        let manager = "http://u:pw@am:9093/api/v2/alerts";
        assert_eq!(
            display_url(manager, &ReceiverKind::Alertmanager),
            "http://…@am:9093/api/v2/alerts"
        );
    }

    #[test]
    fn alertmanager_url_matches_prometheus() {
        let config = |path_prefix: &str| AlertmanagerConfig {
            discovery: Vec::new(),
            scheme: "https".into(),
            path_prefix: path_prefix.into(),
            timeout: REQUEST_TIMEOUT,
            relabel: Vec::new(),
            http: Http::default(),
        };
        let found = Labels::new([(ADDRESS, "am:9093")]);
        let url_for = |prefix: &str| alerts_url(&config(prefix), &found);
        assert_eq!(url_for(""), Some("https://am:9093/api/v2/alerts".into()));
        assert_eq!(url_for("/"), Some("https://am:9093/api/v2/alerts".into()));
        assert_eq!(url_for("/a/b/"), Some("https://am:9093/a/b/api/v2/alerts".into()));
        assert_eq!(alerts_url(&config(""), &Labels::default()), None);
        let http_labels = found.with("__scheme__", "http");
        assert_eq!(
            alerts_url(&config(""), &http_labels),
            Some("http://am:9093/api/v2/alerts".into())
        );
    }

    #[test]
    fn timestamps_are_clamped_to_rfc3339_range() {
        assert_eq!(format_time(1_500), "1970-01-01T00:00:01.500Z");
        assert_eq!(format_time(-5), "1970-01-01T00:00:00.000Z");
        assert_eq!(format_time(i64::MAX), "9999-12-31T23:59:59.999Z");
    }
}
