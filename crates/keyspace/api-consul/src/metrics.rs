//! Metrics of the Consul API.

use crate::catalog::{NODE_CHECK, Node, SERVER_SERVICE, Status};
use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};
use synod_metrics::{Counter, Family, Gauge, MetricsPage, counter, gauge};

/// The metric families of the Consul API.
pub const METRICS: &[Family] = &[
    counter(
        "synod_consul_requests_total",
        "Number of requests to Consul's API, by operation and status.",
    ),
    gauge(
        "synod_consul_blocking_queries",
        "Number of Consul blocking queries waiting on this node.",
    ),
    counter(
        "synod_consul_wakeups_total",
        "Number of times that a write woke a Consul blocking query.",
    ),
    counter(
        "synod_consul_conflicts_total",
        "Number of Consul API writes retried because of a conflicting write.",
    ),
    counter(
        "synod_consul_sessions_expired_total",
        "Number of Consul sessions that this node removed because their TTL expired or their Consul node failed.",
    ),
    gauge(
        "synod_consul_agent_services",
        "Number of services registered with this node through the Consul agent API.",
    ),
    gauge(
        "synod_consul_agent_checks",
        "Number of Consul health checks registered with this node, by status.",
    ),
    counter(
        "synod_consul_probes_total",
        "Number of HTTP and TCP Consul health checks that this node has run.",
    ),
];

/// See [`METRICS`].
#[derive(Default)]
pub struct Metrics {
    pub blocking_queries: Gauge,
    pub wakeups: Counter,
    pub conflicts: Counter,
    pub sessions_expired: Counter,
    pub probes: Counter,
    requests: Mutex<BTreeMap<(&'static str, u16), u64>>,
}

impl Metrics {
    pub fn record_request(&self, operation: &'static str, status: u16) {
        let mut requests = self.requests.lock().unwrap_or_else(PoisonError::into_inner);
        *requests.entry((operation, status)).or_default() += 1;
    }

    /// Writes the metrics, given this node's entry in the catalog.
    pub fn write_to(&self, page: &mut MetricsPage, node: &Node) {
        page.describe(METRICS);
        let requests = self.requests.lock().unwrap_or_else(PoisonError::into_inner).clone();
        let requests = requests.into_iter().map(|((operation, status), count)| {
            (format!("operation=\"{operation}\",code=\"{status}\""), count)
        });
        page.samples("synod_consul_requests_total", requests);
        page.scalar("synod_consul_blocking_queries", self.blocking_queries.get());
        page.scalar("synod_consul_wakeups_total", self.wakeups.get());
        page.scalar("synod_consul_conflicts_total", self.conflicts.get());
        page.scalar("synod_consul_sessions_expired_total", self.sessions_expired.get());
        let services = node.services.keys().filter(|id| *id != SERVER_SERVICE).count();
        page.scalar("synod_consul_agent_services", services);
        let checks = Status::ALL.map(|status| {
            let matching = node
                .checks
                .values()
                .filter(|check| check.id != NODE_CHECK && check.status == status);
            (format!("status=\"{}\"", status.name()), matching.count())
        });
        page.samples("synod_consul_agent_checks", checks);
        page.scalar("synod_consul_probes_total", self.probes.get());
    }
}
