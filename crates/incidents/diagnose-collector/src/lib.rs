//! Collects the members' signals for the diagnosis, records incidents and changes, and transfers
//! leadership away from this node while it is unhealthy.
//!
//! **Invariants**
//! - Signals come from this node's state and the other nodes' replies, so no quorum is needed.
//!
//! **Where to look**
//! - `collector.rs`: collects the members' signals.
//! - `recording.rs`: records incidents, and moves leadership away from an unhealthy node.
//! - `viewer.rs`: decides whose data a caller sees.
//!
//! **Must not know**: how the diagnosis reaches a verdict, or how it is displayed.

mod changes;
mod collector;
mod erasure;
pub mod history;
mod image_grants;
mod mtu_probe;
mod recording;
mod registry;
mod sampler;
pub mod viewer;

use bytes::Bytes;
pub use changes::{TrackedObjects, encode_setting};
pub use collector::SignalCollector;
pub use mtu_probe::MTU_PROBE_BYTES;
pub use recording::Recording;
use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::Arc;
use synod_diagnose::{JobSignals, MonitorFindings, SeriesUsage, ZooKeeperSignals};
use synod_http::ServerStats;
use synod_kv_runtime::MemberHandle;
use synod_kv_services::RareWrites;

/// Path at which a node serves its signals.
pub const SIGNALS_PATH: &str = "/synod/signals";
/// Path at which a node serves its latest writes to rarely written keys, files and objects.
pub const WRITES_PATH: &str = "/synod/writes";

/// Fetches a URL on another node's client port. Resolves to `None` if the node does not respond.
pub type FetchFn =
    Arc<dyn Fn(String) -> Pin<Box<dyn Future<Output = Option<Bytes>> + Send>> + Send + Sync>;

/// The collector's settings, and this node's sources of signals outside the replicated state.
#[derive(Clone)]
pub struct CollectorConfig {
    /// Disk space for recording the members' signals, in bytes.
    pub record_bytes: u64,
    /// Whether to transfer leadership while this node's disk, CPU or memory is unhealthy.
    pub heal: bool,
    /// Election timeout in milliseconds.
    pub election_ms: u64,
    /// Keyspace size of the first cell, in bytes, at which writes are rejected. 0 means unlimited.
    pub quota_bytes: u64,
    /// Settings by name, each encoded by [`encode_setting`].
    pub settings: BTreeMap<String, String>,
    /// Lists objects to track in the timeline besides members, cells, users and services.
    pub tracked_objects: fn(&MemberHandle) -> TrackedObjects,
    /// Returns the error of a deployed instance's health check, given its service and its name.
    pub check_output: fn(&MemberHandle, &str, &str) -> Option<String>,
    /// Returns the name by which people know a version of a deployed service, given both as registered.
    pub version_label: fn(&MemberHandle, &str, &str) -> Option<String>,
    /// The writes that this node contributes to the timeline.
    pub rare_writes: Arc<RareWrites>,
    /// Client statistics.
    pub clients: Arc<ServerStats>,
    /// Returns the job signals.
    pub jobs: Arc<dyn Fn() -> JobSignals + Send + Sync>,
    /// Returns the signals about ZooKeeper clients.
    pub zookeeper: Arc<dyn Fn() -> ZooKeeperSignals + Send + Sync>,
    /// See [`synod_diagnose::Signals::series`].
    pub series: Arc<dyn Fn() -> Option<SeriesUsage> + Send + Sync>,
    /// Returns the latest findings in the series of this node's monitor.
    pub findings: Arc<dyn Fn() -> Arc<MonitorFindings> + Send + Sync>,
    /// See [`synod_diagnose::Signals::lost_copies`].
    pub lost_replicas: Arc<dyn Fn() -> u64 + Send + Sync>,
    /// See [`synod_diagnose::Signals::sealing`].
    pub sealing: Arc<dyn Fn() -> Option<synod_diagnose::SealingProblem> + Send + Sync>,
    /// See [`synod_diagnose::Signals::stalled_archives`].
    pub stalled_archives: Arc<dyn Fn() -> Vec<String> + Send + Sync>,
    /// See [`synod_diagnose::Signals::backups`].
    pub backups: Arc<dyn Fn() -> Vec<synod_diagnose::BackupProblem> + Send + Sync>,
    /// See [`synod_diagnose::Signals::backup_target`].
    pub backup_target: Arc<dyn Fn() -> Option<synod_diagnose::BackupTarget> + Send + Sync>,
    /// Returns the warnings of the last good backup.
    pub backup_warnings: Arc<dyn Fn() -> Vec<String> + Send + Sync>,
    /// See [`synod_diagnose::Signals::failing_receivers`].
    pub failing_receivers: Arc<dyn Fn() -> Vec<String> + Send + Sync>,
    /// See [`synod_diagnose::Signals::sites`].
    pub sites: Arc<dyn Fn() -> Option<synod_diagnose::SiteSignals> + Send + Sync>,
    /// See [`synod_diagnose::Signals::open_addresses`].
    pub open_addresses: Arc<dyn Fn() -> Vec<String> + Send + Sync>,
}

/// Starts collecting and recording the members' signals. Must be called within a Tokio runtime, on
/// which it spawns tasks.
pub fn start(handle: &MemberHandle, fetch: FetchFn, config: &CollectorConfig) -> Recording {
    let sampler = sampler::start_sampler(handle.clone(), config.clone());
    let collector = SignalCollector::new(handle.clone(), sampler, fetch);
    let recording = Recording::start(&collector, config);
    synod_task::spawn(mtu_probe::probe_links(collector));
    recording
}
