//! Metrics about the monitor itself.

use crate::monitor::Monitor;
use crate::scrape::targets::Health;
use crate::storage::rejections::RejectionLog;
use std::sync::atomic::Ordering;
use std::time::Instant;
use synod_metrics::{Counter, Family, Histogram, MetricsPage, counter, gauge, histogram};

/// The monitor's metric families, in exposition order.
pub const METRICS: &[Family] = &[
    gauge(
        "synod_monitor_series",
        "Number of time series that the built-in monitor holds in memory.",
    ),
    gauge("synod_monitor_series_limit", "Maximum number of series in memory."),
    gauge("synod_monitor_chunk_bytes", "Size of the sample chunks in memory, in bytes."),
    counter("synod_monitor_samples_total", "Number of samples ingested."),
    counter(
        "synod_monitor_samples_refused_total",
        "Number of samples refused because they were too old, duplicates, or over the series limit.",
    ),
    counter(
        "synod_monitor_series_refused_total",
        "Number of times that a new series was refused because of the series or label limit.",
    ),
    counter(
        "synod_monitor_recovery_skipped_samples_total",
        "Number of WAL samples skipped at the last startup because they were out of order.",
    ),
    gauge(
        "synod_monitor_disk_reserve_bytes",
        "Free disk space below which only the cluster's own metrics are stored, in bytes.",
    ),
    gauge(
        "synod_monitor_disk_short",
        "0 if all metrics are stored, 1 if low disk space allows only the cluster's own metrics, 2 if it allows none.",
    ),
    counter(
        "synod_monitor_disk_refusals_total",
        "Number of scrapes and pushes of samples refused because of low disk space.",
    ),
    gauge("synod_monitor_blocks", "Number of time series blocks on disk."),
    gauge("synod_monitor_block_bytes", "Size of the time series blocks on disk, in bytes."),
    counter(
        "synod_monitor_blocks_cut_short_total",
        "Number of blocks deleted before their retention time because of the size limit.",
    ),
    gauge("synod_monitor_blocks_write", "1 if series blocks can be written, 0 after a failure."),
    gauge("synod_monitor_log_writes", "1 if the series WAL can be written, 0 after a failure."),
    gauge("synod_monitor_targets", "Number of scrape targets, by the result of their last scrape."),
    counter(
        "synod_monitor_requests_total",
        "Number of requests to the monitoring API, by outcome.",
    ),
    histogram("synod_monitor_request_seconds", "Time to answer a request to the monitoring API."),
    counter(
        "synod_monitor_sent_samples_total",
        "Number of samples accepted by a remote-write receiver.",
    ),
    counter(
        "synod_monitor_send_refused_samples_total",
        "Number of samples permanently rejected by a remote-write receiver.",
    ),
    counter(
        "synod_monitor_send_dropped_samples_total",
        "Number of samples dropped because the queue for a remote-write receiver was full.",
    ),
    gauge(
        "synod_monitor_send_pending_samples",
        "Number of samples queued for a remote-write receiver.",
    ),
    counter(
        "synod_monitor_send_retries_total",
        "Number of retried requests to a remote-write receiver.",
    ),
    counter("synod_monitor_rule_evaluations_total", "Number of rule evaluations, by rule group."),
    counter(
        "synod_monitor_rule_evaluation_failures_total",
        "Number of failed rule evaluations, by rule group.",
    ),
    counter(
        "synod_monitor_rule_missed_total",
        "Number of rule group evaluations skipped because the previous one was still running.",
    ),
    gauge(
        "synod_monitor_rule_last_duration_seconds",
        "Duration of each rule group's last evaluation.",
    ),
    gauge(
        "synod_monitor_files_digest",
        "A digest of the rule files and scrape jobs that the node has read from its own files.",
    ),
    gauge(
        "synod_monitor_unusable_documents",
        "Number of stored rule files, scrape configurations and retentions that the node cannot use.",
    ),
    gauge("synod_monitor_alerts", "Number of alerts that are pending or firing."),
    counter(
        "synod_monitor_notifications_sent_total",
        "Number of alerts accepted by each receiver (an Alertmanager or a webhook).",
    ),
    counter(
        "synod_monitor_notifications_failed_total",
        "Number of alerts in failed requests to a receiver, counting each attempt.",
    ),
    counter(
        "synod_monitor_notifications_dropped_total",
        "Number of alerts dropped because they expired or the queue for a receiver was full.",
    ),
    gauge("synod_monitor_notifications_pending", "Number of alerts queued for a receiver."),
];

/// The monitor's counters.
#[derive(Default)]
pub(crate) struct MonitorMetrics {
    pub rejected: Counter,
    /// Rate-limited logging of rejected samples.
    pub rejection_log: RejectionLog,
    pub series_rejected: Counter,
    pub skipped: Counter,
    /// Scrapes and pushes rejected for lack of disk space.
    pub disk_rejections: Counter,
    succeeded: Counter,
    failed: Counter,
    latency: Histogram,
}

impl MonitorMetrics {
    /// Records the outcome and latency of an API request.
    pub fn observe_request(&self, started: Instant, ok: bool) {
        if ok {
            self.succeeded.inc()
        } else {
            self.failed.inc()
        }
        self.latency.observe_us(started.elapsed().as_micros() as u64);
    }
}

impl Monitor {
    /// Writes the monitor's own metrics to `page`.
    pub fn write_metrics(&self, page: &mut MetricsPage) {
        page.describe(METRICS);
        let stats = self.head().stats();
        let metrics = self.metrics();
        page.scalar("synod_monitor_series", stats.series);
        page.scalar("synod_monitor_series_limit", self.0.settings.limits.series);
        page.scalar("synod_monitor_chunk_bytes", stats.chunk_bytes);
        page.scalar("synod_monitor_samples_total", self.0.ingested.load(Ordering::Relaxed));
        page.scalar("synod_monitor_samples_refused_total", metrics.rejected.get());
        page.scalar("synod_monitor_series_refused_total", metrics.series_rejected.get());
        page.scalar("synod_monitor_recovery_skipped_samples_total", metrics.skipped.get());
        page.scalar("synod_monitor_disk_reserve_bytes", self.0.disk_guard.reserve());
        page.scalar("synod_monitor_disk_short", self.0.disk_guard.level() as u8);
        page.scalar("synod_monitor_disk_refusals_total", metrics.disk_rejections.get());
        let blocks = self.blocks();
        page.scalar("synod_monitor_blocks", blocks.map_or(0, |b| b.all().len()));
        page.scalar("synod_monitor_block_bytes", blocks.map_or(0, |b| b.bytes()));
        let evicted = blocks.map_or(0, |b| b.evicted());
        page.scalar("synod_monitor_blocks_cut_short_total", evicted);
        page.scalar("synod_monitor_blocks_write", u8::from(self.blocks_failure().is_none()));
        page.scalar("synod_monitor_log_writes", u8::from(self.log_failure().is_none()));
        self.write_target_metrics(page);
        let requests = [("success", &metrics.succeeded), ("error", &metrics.failed)];
        let requests =
            requests.map(|(result, count)| (format!("result=\"{result}\""), count.get()));
        page.samples("synod_monitor_requests_total", requests);
        page.histograms("synod_monitor_request_seconds", [("", &metrics.latency)]);
        let receivers = self.receivers();
        let mut family = |name: &str, value: fn(&crate::remote_write::ReceiverStatus) -> u64| {
            let label = |name: &str| format!("receiver={}", synod_promql::quoted(name));
            page.samples(name, receivers.iter().map(|r| (label(&r.name), value(r))));
        };
        family("synod_monitor_sent_samples_total", |r| r.sent);
        family("synod_monitor_send_refused_samples_total", |r| r.rejected);
        family("synod_monitor_send_dropped_samples_total", |r| r.dropped);
        family("synod_monitor_send_pending_samples", |r| r.pending as u64);
        family("synod_monitor_send_retries_total", |r| r.retried);
        self.write_rule_metrics(page);
    }

    fn write_target_metrics(&self, page: &mut MetricsPage) {
        let targets = self.targets();
        let count = |health: Health| {
            targets.active.values().filter(|status| status.health == health).count()
        };
        let by_health = [("up", Health::Up), ("down", Health::Down), ("unknown", Health::Unknown)];
        let by_health =
            by_health.map(|(name, health)| (format!("health=\"{name}\""), count(health)));
        page.samples("synod_monitor_targets", by_health);
    }
}
