//! Metrics of the ZooKeeper API.

use crate::request::Operation;
use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};
use synod_metrics::{Counter, Family, MetricsPage, counter, gauge};

/// The metric families of the ZooKeeper API.
pub const METRICS: &[Family] = &[
    gauge(
        "synod_zookeeper_sessions",
        "Number of ZooKeeper client sessions connected to this node.",
    ),
    gauge(
        "synod_zookeeper_watches",
        "Number of watches that ZooKeeper clients have set on this node.",
    ),
    counter("synod_zookeeper_events_total", "Number of watch events sent to ZooKeeper clients."),
    counter("synod_zookeeper_requests_total", "Number of ZooKeeper client requests, by operation."),
    counter(
        "synod_zookeeper_refused_total",
        "Number of ZooKeeper requests rejected because they use an unsupported feature.",
    ),
    counter(
        "synod_zookeeper_expired_total",
        "Number of ZooKeeper client reconnections rejected because the session had expired.",
    ),
    counter(
        "synod_zookeeper_no_session_total",
        "Number of rejected requests for a new ZooKeeper session.",
    ),
];

/// See [`METRICS`].
#[derive(Default)]
pub struct Metrics {
    pub events: Counter,
    pub refused: Counter,
    pub expired: Counter,
    pub no_session: Counter,
    requests: Mutex<BTreeMap<&'static str, u64>>,
}

/// Returns an operation's name in ZooKeeper's documentation.
pub fn operation_name(operation: &Operation) -> &'static str {
    match operation {
        Operation::Ping => "ping",
        Operation::Close => "closeSession",
        Operation::Exists { .. } => "exists",
        Operation::GetData { .. } => "getData",
        Operation::GetAcl { .. } => "getACL",
        Operation::GetChildren { .. } => "getChildren",
        Operation::Sync { .. } => "sync",
        Operation::SetWatches(_) => "setWatches",
        Operation::AddWatch { .. } => "addWatch",
        Operation::CheckWatches { remove: false, .. } => "checkWatches",
        Operation::CheckWatches { .. } => "removeWatches",
        Operation::Ephemerals { .. } => "getEphemerals",
        Operation::CountDescendants { .. } => "getAllChildrenNumber",
        Operation::MultiRead(_) => "multiRead",
        Operation::WhoAmI => "whoAmI",
        Operation::Auth { .. } => "addauth",
        Operation::Sasl(_) => "sasl",
        Operation::Write { multi: true, .. } => "multi",
        Operation::Write { .. } => "write",
        Operation::Unsupported(_) | Operation::Invalid(_) | Operation::TooLarge(_) => "refused",
    }
}

impl Metrics {
    pub fn record_request(&self, operation: &Operation) {
        let mut requests = self.requests.lock().unwrap_or_else(PoisonError::into_inner);
        *requests.entry(operation_name(operation)).or_default() += 1;
    }

    /// Writes all metrics, given the current session and watch counts.
    pub fn write_to(&self, (sessions, watches): (usize, usize), page: &mut MetricsPage) {
        page.describe(METRICS);
        page.scalar("synod_zookeeper_sessions", sessions);
        page.scalar("synod_zookeeper_watches", watches);
        page.scalar("synod_zookeeper_events_total", self.events.get());
        let requests = self.requests.lock().unwrap_or_else(PoisonError::into_inner).clone();
        let requests = requests.into_iter().map(|(name, n)| (format!("operation=\"{name}\""), n));
        page.samples("synod_zookeeper_requests_total", requests);
        page.scalar("synod_zookeeper_refused_total", self.refused.get());
        page.scalar("synod_zookeeper_expired_total", self.expired.get());
        page.scalar("synod_zookeeper_no_session_total", self.no_session.get());
    }
}
