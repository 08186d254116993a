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
        let label = |file, name| format!("rule_group={}", quoted(&format!("{file};{name}")));
        let group_stats = groups.iter().map(|g| (label(&g.file, &g.name), g.stats()));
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
