//! Metrics about the monitor itself.

use crate::monitor::Monitor;
use crate::scrape::targets::Health;
use crate::storage::rejections::RejectionLog;
use std::sync::atomic::Ordering;
use std::time::Instant;
use synod_metrics::{Counter, Family, Histogram, MetricsPage, counter, gauge, histogram};

/// The monitor's metric families, in exposition order.
pub const METRICS: &[Family] = &[
    gauge("synod_monitor_series", "Series in memory."),
    gauge("synod_monitor_series_limit", "Series that there may be."),
    gauge("synod_monitor_chunk_bytes", "Bytes of samples in memory."),
    counter("synod_monitor_samples_total", "Samples taken."),
    counter(
        "synod_monitor_samples_refused_total",
        "Samples refused: too old, twice, too many series.",
    ),
    counter(
        "synod_monitor_series_refused_total",
        "Times that a new series was refused: too many series, or too many labels.",
    ),
    counter(
        "synod_monitor_recovery_skipped_samples_total",
        "Samples of the log that the last start left out: older than what its series had.",
    ),
    gauge(
        "synod_monitor_disk_reserve_bytes",
        "Bytes of the disk that monitoring leaves free for the keyspace.",
    ),
    gauge(
        "synod_monitor_disk_short",
        "1: less is free, and only what the cluster says of itself is taken; 2: nothing is taken.",
    ),
    counter(
        "synod_monitor_disk_refusals_total",
        "Scrapes and pushes refused since less than the reserve is free.",
    ),
    gauge("synod_monitor_blocks", "Blocks of series on disk."),
    gauge("synod_monitor_block_bytes", "Bytes of blocks of series on disk."),
    counter(
        "synod_monitor_blocks_cut_short_total",
        "Blocks dropped for their bytes that the retention would have kept.",
    ),
    gauge("synod_monitor_blocks_write", "Whether blocks of series are written: 0 after a failure."),
    gauge("synod_monitor_log_writes", "Whether the series' log is written: 0 after a failure."),
    gauge("synod_monitor_targets", "Targets, by how their last scrape went."),
    counter(
        "synod_monitor_requests_total",
        "Requests to the monitoring API, by what became of them.",
    ),
    histogram("synod_monitor_request_seconds", "Time to answer a request to the monitoring API."),
    counter("synod_monitor_sent_samples_total", "Samples that a receiver of remote-write took."),
    counter(
        "synod_monitor_send_refused_samples_total",
        "Samples that a receiver refused for good.",
    ),
    counter(
        "synod_monitor_send_dropped_samples_total",
        "Samples dropped since too many waited for a receiver.",
    ),
    gauge("synod_monitor_send_pending_samples", "Samples that wait for a receiver."),
    counter("synod_monitor_send_retries_total", "Requests to a receiver that were tried again."),
    counter("synod_monitor_rule_evaluations_total", "Evaluations of a group's rules."),
    counter("synod_monitor_rule_evaluation_failures_total", "Those that failed."),
    counter("synod_monitor_rule_missed_total", "Times that a group was due and still busy."),
    gauge("synod_monitor_rule_last_duration_seconds", "Time of a group's last evaluation."),
    gauge("synod_monitor_alerts", "Alerts that are pending or firing."),
    counter("synod_monitor_notifications_sent_total", "Alerts that a receiver took."),
    counter(
        "synod_monitor_notifications_failed_total",
        "Alerts in requests that a receiver did not take, each try counted.",
    ),
    counter(
        "synod_monitor_notifications_dropped_total",
        "Alerts that a receiver is not told of: too many waited, or they became too old.",
    ),
    gauge("synod_monitor_notifications_pending", "Alerts that wait for a receiver."),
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
        let (stats, own) = (self.head().stats(), self.metrics());
        page.scalar("synod_monitor_series", stats.series);
        page.scalar("synod_monitor_series_limit", self.0.settings.limits.series);
        page.scalar("synod_monitor_chunk_bytes", stats.chunk_bytes);
        page.scalar("synod_monitor_samples_total", self.0.ingested.load(Ordering::Relaxed));
        page.scalar("synod_monitor_samples_refused_total", own.rejected.get());
        page.scalar("synod_monitor_series_refused_total", own.series_rejected.get());
        page.scalar("synod_monitor_recovery_skipped_samples_total", own.skipped.get());
        page.scalar("synod_monitor_disk_reserve_bytes", self.0.disk_guard.reserve());
        page.scalar("synod_monitor_disk_short", self.0.disk_guard.level() as u8);
        page.scalar("synod_monitor_disk_refusals_total", own.disk_rejections.get());
        let blocks = self.blocks();
        page.scalar("synod_monitor_blocks", blocks.map_or(0, |b| b.all().len()));
        page.scalar("synod_monitor_block_bytes", blocks.map_or(0, |b| b.bytes()));
        let cut_short = blocks.map_or(0, |b| b.evicted());
        page.scalar("synod_monitor_blocks_cut_short_total", cut_short);
        page.scalar("synod_monitor_blocks_write", u8::from(self.blocks_failure().is_none()));
        page.scalar("synod_monitor_log_writes", u8::from(self.log_failure().is_none()));
        self.write_target_metrics(page);
        let requests = [("success", &own.succeeded), ("error", &own.failed)];
        let requests =
            requests.map(|(result, count)| (format!("result=\"{result}\""), count.get()));
        page.samples("synod_monitor_requests_total", requests);
        page.histograms("synod_monitor_request_seconds", [("", &own.latency)]);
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
        let all = [("up", Health::Up), ("down", Health::Down), ("unknown", Health::Unknown)];
        let all = all.map(|(name, health)| (format!("health=\"{name}\""), count(health)));
        page.samples("synod_monitor_targets", all);
    }
}
