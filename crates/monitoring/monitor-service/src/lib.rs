//! Stores the monitor's *documents* in the cluster: rule files, scrape configurations and the retention.
//! Each node loads those, and the rules of the applications' releases, into its monitor. It also keeps the
//! availability of routes.
//!
//! **Invariants**
//! - Loading reads only this node's replica, so rules work without a quorum.
//! - A document that cannot be read is not absent: its last readable version goes on.
//! - An application's documents end with it. Those of an earlier application with its name are hidden.
//! - Only root changes the cluster's documents, because a scrape reaches any address and any file.
//!
//! **Where to look**
//! - `store.rs`: the records and their history. `catalog.rs` reads all that apply.
//! - `loader.rs`: hands them to the monitor. `event_rules.rs` answers its LogQL queries.
//! - `routes.rs`: the API. `rights.rs` says who may do what, and `changes.rs` checks a change.
//! - `nodes.rs`: compares the nodes' own files.
//! - `accounts.rs`: stores the routes' availability. `availability.rs` reports it, and `burns.rs` watches
//!   the objectives.
//!
//! **Manual**: `docs/reference/monitoring.md#stored-rules`, `docs/reference/monitoring.md#objectives`.
//!
//! **Must not know**: the node's settings, how a rule is evaluated, or who is told about an alert.

mod accounts;
mod availability;
mod burns;
mod catalog;
mod changes;
mod event_rules;
mod loader;
mod nodes;
mod rights;
mod routes;
mod store;

pub use burns::METRICS;
pub use store::SCHEMAS;

use std::sync::Arc;
use synod_diagnose_collector::FetchFn;
use synod_diagnose_collector::viewer::Viewers;
use synod_event_service::Events;
use synod_facts::{Error, ErrorKind};
use synod_http::Router;
use synod_kv_services::Keyspace;
use synod_monitor::Monitor;

pub struct Config {
    /// `None` if this node's monitor is turned off. It still serves the documents.
    pub monitor: Option<Monitor>,
    pub events: Events,
    pub viewers: Viewers,
    /// Gets a member's URL with this member's credentials, within a timeout.
    pub fetch: FetchFn,
}

struct Service {
    config: Config,
    store: store::Store,
    catalog: catalog::Catalog,
}

/// Registers the API, and keeps the monitor's configuration current. Call it within a runtime.
pub fn start(router: &mut Router, keyspace: &Keyspace, config: Config) {
    let store = store::Store(keyspace.clone());
    let service = Arc::new(Service { config, store, catalog: catalog::Catalog::default() });
    routes::route(router, service.clone());

    if let Some(monitor) = service.config.monitor.clone() {
        let Config { events, viewers, .. } = &service.config;
        monitor.set_event_source(event_rules::source(events.clone(), viewers.clone()));
        burns::start(router, service.clone(), monitor.clone());
        synod_kv_services::access::spawn_as_member(accounts::run(service.clone(), monitor.clone()));
        synod_kv_services::access::spawn_as_member(loader::run(service, monitor));
    }
}

impl Service {
    /// Runs work that reads the replica, or parses a document.
    async fn run_blocking<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&Service) -> Result<T, Error> + Send + 'static,
    ) -> Result<T, Error> {
        let service = self.clone();
        synod_task::spawn_blocking(move || work(&service)).await.map_err(unavailable)?
    }
}

fn unavailable(error: impl ToString) -> Error {
    Error::new(ErrorKind::Unavailable, error.to_string())
}

fn invalid(reason: impl Into<String>) -> Error {
    Error::new(ErrorKind::Invalid, reason)
}
