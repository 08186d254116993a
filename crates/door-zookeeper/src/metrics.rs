//! Metrics of the ZooKeeper API.

use crate::ask::Ask;
use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};
use synod_metrics::{Counter, Family, Page, counter, gauge};

/// The metric families of the ZooKeeper API.
pub const METRICS: &[Family] = &[
    gauge(
        "synod_zookeeper_sessions",
        "Sessions of ZooKeeper's clients that are connected to this node.",
    ),
    gauge("synod_zookeeper_watches", "Watches that they have set here."),
    counter("synod_zookeeper_events_total", "Events that watches have told."),
    counter("synod_zookeeper_requests_total", "Requests of ZooKeeper's clients, by operation."),
    counter(
        "synod_zookeeper_refused_total",
        "Requests that were refused since Synod has not built what they ask for.",
    ),
    counter(
        "synod_zookeeper_expired_total",
        "Times that a client came back and was told that its session is over.",
    ),
    counter("synod_zookeeper_no_session_total", "Times that a client got no new session."),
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
pub fn name(ask: &Ask) -> &'static str {
    match ask {
        Ask::Ping => "ping",
        Ask::Close => "closeSession",
        Ask::Exists { .. } => "exists",
        Ask::Data { .. } => "getData",
        Ask::Acl { .. } => "getACL",
        Ask::Children { .. } => "getChildren",
        Ask::Sync { .. } => "sync",
        Ask::SetWatches(_) => "setWatches",
        Ask::AddWatch { .. } => "addWatch",
        Ask::Watches { ends: false, .. } => "checkWatches",
        Ask::Watches { .. } => "removeWatches",
        Ask::Ephemerals { .. } => "getEphemerals",
        Ask::CountBelow { .. } => "getAllChildrenNumber",
        Ask::Reads(_) => "multiRead",
        Ask::WhoAmI => "whoAmI",
        Ask::Auth { .. } => "addauth",
        Ask::Write { multi: true, .. } => "multi",
        Ask::Write { .. } => "write",
        Ask::Refused(_) | Ask::Wrong(_) | Ask::TooLarge(_) => "refused",
    }
}

impl Metrics {
    pub fn asked(&self, ask: &Ask) {
        let mut requests = self.requests.lock().unwrap_or_else(PoisonError::into_inner);
        *requests.entry(name(ask)).or_default() += 1;
    }

    /// Writes all metrics, given the current session and watch counts.
    pub fn show(&self, (sessions, watches): (usize, usize), page: &mut Page) {
        page.describe(METRICS);
        page.number("synod_zookeeper_sessions", sessions);
        page.number("synod_zookeeper_watches", watches);
        page.number("synod_zookeeper_events_total", self.events.get());
        let requests = self.requests.lock().unwrap_or_else(PoisonError::into_inner).clone();
        let requests = requests.into_iter().map(|(name, n)| (format!("operation=\"{name}\""), n));
        page.rows("synod_zookeeper_requests_total", requests);
        page.number("synod_zookeeper_refused_total", self.refused.get());
        page.number("synod_zookeeper_expired_total", self.expired.get());
        page.number("synod_zookeeper_no_session_total", self.no_session.get());
    }
}
