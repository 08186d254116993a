//! Metrics about rule evaluation and alert notifications.

use super::GroupStats;
use super::notifier::Receiver;
use crate::monitor::Monitor;
use std::sync::atomic::{AtomicU64, Ordering};
use synod_metrics::MetricsPage;
use synod_promql::quoted;

impl Monitor {
    /// Writes the rule and notification metrics to `page`.
    pub(crate) fn write_rule_metrics(&self, page: &mut MetricsPage) {
        let groups = self.0.rules.running();
        let label =
            |file: &str, name: &str| format!("rule_group={}", quoted(&format!("{file};{name}")));
        let states = groups.iter().map(|handle| handle.state());
        let group_stats = states.map(|it| (label(&it.group.file, &it.group.name), it.stats));
        let group_stats: Vec<(String, GroupStats)> = group_stats.collect();
        let mut family = |name: &str, value: fn(&GroupStats) -> f64| {
            page.samples(name, group_stats.iter().map(|(label, stats)| (label, value(stats))));
        };
        family("synod_monitor_rule_evaluations_total", |s| s.evaluations as f64);
        family("synod_monitor_rule_evaluation_failures_total", |s| s.failures as f64);
        family("synod_monitor_rule_missed_total", |s| s.missed as f64);
        family("synod_monitor_rule_last_duration_seconds", |s| s.duration.as_secs_f64());
        let pending: usize = group_stats.iter().map(|(_, s)| s.pending).sum();
        let firing: usize = group_stats.iter().map(|(_, s)| s.firing).sum();
        let alerts = [("state=\"pending\"", pending), ("state=\"firing\"", firing)];
        page.samples("synod_monitor_alerts", alerts);

        let status = self.config_status();
        let digests = Vec::from_iter(status.digests.values().flat_map(|it| it.to_le_bytes()));
        // A sample keeps 53 bits.
        page.scalar("synod_monitor_files_digest", synod_base::hash64(&[&digests]) >> 12);
        page.scalar("synod_monitor_unusable_documents", status.failures.len());

        let receivers = self.0.rules.notifier.receivers();
        let read = |n: &AtomicU64| n.load(Ordering::Relaxed);
        let mut family = |name: &str, value: &dyn Fn(&Receiver) -> u64| {
            let label = |name: &str| format!("receiver={}", quoted(name));
            page.samples(name, receivers.iter().map(|r| (label(&r.display_url), value(r))));
        };
        family("synod_monitor_notifications_sent_total", &|r| read(&r.sent));
        family("synod_monitor_notifications_failed_total", &|r| read(&r.failed));
        family("synod_monitor_notifications_dropped_total", &|r| read(&r.dropped));
        family("synod_monitor_notifications_pending", &|r| r.pending() as u64);
    }
}
