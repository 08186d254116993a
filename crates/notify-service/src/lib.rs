//! A node's part in notifications: it stores the receivers (`store.rs`), serves `synod notify`
//! (`routes.rs`), and while it leads, sends (`sender.rs`) what is wrong (`findings.rs`).
//!
//! **Invariants**
//! - Only the leader of the first cell sends, and only while it has a quorum.
//! - A receiver that is limited to an application gets only what that application's team may see.
//!
//! **Must not know**: the node's settings, or how an incident is diagnosed.

mod findings;
mod routes;
mod sender;
mod store;
mod transport;

pub use transport::METRICS;

use bytes::Bytes;
use std::pin::Pin;
use std::sync::Arc;
use synod_http::Router;
use synod_jobs::JobSnapshot;
use synod_kv_runtime::MemberHandle;
use synod_kv_services::Keyspace;

/// Resolves to the body of this node's `/api/v1/alerts`, or to `None` if it cannot be read.
pub type AlertsFuture = Pin<Box<dyn Future<Output = Option<Bytes>> + Send>>;

/// The sources of findings, and the address that messages link to.
pub struct Config {
    /// The URL of this node's console.
    pub console_url: String,
    /// Reads the jobs from this node's replica.
    pub jobs: fn(&MemberHandle) -> Option<JobSnapshot>,
    /// Returns the open and the recent incidents, with nothing hidden.
    pub incidents: Box<dyn Fn() -> Vec<serde_json::Value> + Send + Sync>,
    /// Reads the alerts, if the node has a monitor.
    pub alerts: Option<Box<dyn Fn() -> AlertsFuture + Send + Sync>>,
}

/// The parts that the API and the sender share.
struct Service {
    config: Config,
    store: store::Store,
    transport: transport::Transport,
}

/// Registers the API, and sends notifications whenever this node leads. Call it within a runtime.
pub fn start(router: &mut Router, keyspace: &Keyspace, config: Config) {
    let transport = transport::Transport::new(config.console_url.clone());
    let service = Arc::new(Service { config, store: store::Store(keyspace.clone()), transport });
    let counted = service.clone();
    router.register_metrics(move |page| counted.transport.write_metrics(page));
    routes::route(router, service.clone());
    keyspace.jobs().add(sender::Sender(service));
}
