//! A node's part in incidents and notifications. It reads all members' alerts (`alerts.rs`), finds symptoms (`findings.rs`, `harms.rs`) and what explains them (`stories.rs`), stores
//! incidents (`records.rs`), errors (`errors.rs`), receivers and silences (`store.rs`), serves their APIs (`routes.rs`,
//! `silences.rs`), and sends what is wrong: while it leads (`sender.rs`), or in place of a leader
//! (`stand_in.rs`). `problems.rs` lists incidents and alerts together. `weekly.rs` sends the weekly report.
//!
//! **Invariants**
//! - With a quorum, only the leader of the first cell sends.
//! - A team's silence mutes only the receivers of its application.
//! - Passwords and known secrets are masked before a finding is stored or sent.
//! - A receiver that is limited to an application gets only what that application's team may see.
//!
//! **Must not know**: the node's settings, or how an incident is diagnosed.

mod alerts;
mod endings;
mod errors;
mod findings;
mod harms;
mod mail;
mod masking;
mod problems;
mod records;
mod round;
mod routes;
mod sender;
mod silences;
mod stand_in;
mod store;
mod stories;
mod transport;
mod weekly;

pub use alerts::{ALERTS_PATH, ClusterAlerts};
pub use records::{METRICS as INCIDENT_METRICS, erase_quotes};
pub use store::SCHEMAS;
pub use transport::METRICS;
pub use weekly::WeeklySources;

use bytes::Bytes;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use synod_diagnose::{Audience, Diagnosis};
use synod_http::Router;
use synod_jobs::logs::ErrorExample;
use synod_jobs::{JobSnapshot, now_ms};
use synod_kv_runtime::MemberHandle;
use synod_kv_services::Keyspace;
use synod_notify::NodeReport;

// The record of an application's removal hides its incidents from the name's next owner.
const _: () = assert!(
    synod_jobs::history::REMOVAL_RETENTION_MS
        >= 2 * synod_notify::RETENTION_DAYS * synod_formats::DAY_MS
);

/// Resolves to the body of a response, or to `None` if there is none.
pub type BodyFuture = Pin<Box<dyn Future<Output = Option<Bytes>> + Send>>;

/// Returns the diagnosis for an audience, or `None` if this node has no current signals.
pub type DiagnoseFn = Box<dyn Fn(&Audience) -> Option<Diagnosis> + Send + Sync>;

/// Returns the URL of the console, if a browser can open it.
pub type ConsoleUrlFn = Arc<dyn Fn() -> Option<String> + Send + Sync>;

/// The names of the receivers that keep failing, while this node leads.
#[derive(Clone, Default)]
pub struct FailingReceivers(Arc<Mutex<Vec<String>>>);

impl FailingReceivers {
    pub fn names(&self) -> Vec<String> {
        lock(&self.0).clone()
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The sources of findings, and the address that messages link to.
pub struct Config {
    pub console_url: ConsoleUrlFn,
    /// Reads the jobs from this node's replica.
    pub jobs: fn(&MemberHandle) -> Option<Arc<JobSnapshot>>,
    /// Reads whether the cluster rehearses a restore, and so must send nothing.
    pub is_rehearsal: fn(&MemberHandle) -> Result<bool, String>,
    /// Reads the cluster's name, if a rebuilt one sends to the same receivers.
    pub superseded_name: fn(&MemberHandle) -> Option<String>,
    pub diagnose: DiagnoseFn,
    /// Returns the recent errors of services, each with whether it is an exception.
    pub errors: Box<dyn Fn() -> Vec<(ErrorExample, bool)> + Send + Sync>,
    /// Returns the recent erasures, which still apply to new findings.
    pub erasures: Box<dyn Fn() -> Vec<Arc<synod_masking::Erasure>> + Send + Sync>,
    pub has_monitor: bool,
    /// Gets a member's URL with this member's credentials, within a timeout.
    pub fetch: Arc<dyn Fn(String) -> BodyFuture + Send + Sync>,
    pub failing: FailingReceivers,
    pub weekly: WeeklySources,
}

/// The parts that the API and the sender share.
struct Service {
    config: Config,
    store: store::Store,
    transport: transport::Transport,
    metrics: records::IncidentMetrics,
    report: Mutex<NodeReport>,
    /// The notes that are on the disk. Its lock orders the writes.
    saved_notes: tokio::sync::Mutex<synod_notify::Notes>,
}

impl Service {
    /// Lists the receivers that are to get messages.
    fn active_receivers(&self) -> Result<Vec<store::StoredReceiver>, String> {
        // In this order, a new member that has got the receivers also has the mark.
        let mut receivers = self.store.receivers().map_err(|e| e.to_string())?;

        // Its heartbeats would hide the death of its successor.
        if (self.config.superseded_name)(self.store.0.handle()).is_some() {
            receivers.retain(|stored| {
                !stored
                    .receiver
                    .as_ref()
                    .is_ok_and(|it| it.format == synod_notify::Format::Heartbeat)
            });
        }
        Ok(if self.is_rehearsal()? { Vec::new() } else { receivers })
    }

    fn is_rehearsal(&self) -> Result<bool, String> {
        (self.config.is_rehearsal)(self.store.0.handle())
    }
}

/// Registers the API, and sends notifications when it is the turn of this node. Call it within a runtime.
pub fn start(router: &mut Router, keyspace: &Keyspace, config: Config) {
    let handle = keyspace.handle().clone();
    let superseded_name = config.superseded_name;
    let sender_name = Box::new(move || superseded_name(&handle));
    let transport = transport::Transport::new(config.console_url.clone(), sender_name);
    let notes = stand_in::load_notes(keyspace.handle().data_dir());
    let report = NodeReport {
        started_ms: now_ms(),
        lacks_monitor: !config.has_monitor,
        notes: notes.clone(),
        ..NodeReport::default()
    };
    let service = Arc::new(Service {
        config,
        store: store::Store(keyspace.clone()),
        transport,
        metrics: Default::default(),
        report: report.into(),
        saved_notes: notes.into(),
    });
    let counted = service.clone();
    router.register_metrics(move |page| {
        counted.transport.write_metrics(page);
        counted.metrics.write(page, counted.store.0.handle().is_leader());
    });
    routes::route(router, service.clone());
    synod_kv_services::access::spawn_as_member(stand_in::watch(service.clone()));
    keyspace.jobs().add(weekly::Reporter(service.clone()));
    keyspace.jobs().add(sender::Sender(service));
}
