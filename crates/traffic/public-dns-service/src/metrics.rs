//! The writer's metrics. The gauges are 0 on the nodes that do not lead.

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use synod_metrics::{Family, MetricsPage, counter, gauge};

pub(crate) static UPDATES: AtomicUsize = AtomicUsize::new(0);
pub(crate) static FAILURES: AtomicUsize = AtomicUsize::new(0);
pub(crate) static FAILING_ZONES: AtomicUsize = AtomicUsize::new(0);
pub(crate) static FOREIGN_HOSTS: AtomicUsize = AtomicUsize::new(0);

pub const METRICS: &[Family] = &[
    counter("synod_dns_updates_total", "Updates that a DNS provider has accepted."),
    counter("synod_dns_failures_total", "Failed attempts to check or update a DNS zone."),
    gauge("synod_dns_failing_zones", "DNS zones whose records do not follow the machines."),
    gauge("synod_dns_foreign_hosts", "Routed hosts whose DNS records belong to someone else."),
];

pub fn write_metrics(page: &mut MetricsPage) {
    page.describe(METRICS);
    page.scalar("synod_dns_updates_total", UPDATES.load(Relaxed));
    page.scalar("synod_dns_failures_total", FAILURES.load(Relaxed));
    page.scalar("synod_dns_failing_zones", FAILING_ZONES.load(Relaxed));
    page.scalar("synod_dns_foreign_hosts", FOREIGN_HOSTS.load(Relaxed));
}
