//! State shared by all of the API's services.

use crate::access::current_address;
use crate::metrics::CallMetrics;
use crate::watch::hub::{Hub, WatchQueue};
use crate::watch::leader::LeaderMonitor;
use crate::{convert, error};
use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, RwLock};
use std::time::Duration;
use synod_api_proto::etcdserverpb as pb;
use synod_http::{ClientError, ServerStats};
use synod_kv_runtime::MemberHandle;
use synod_kv_services::Keyspace;
use synod_kv_services::cells::NodeDiskSpace;
use synod_kv_services::login::{Login, LoginConfig};
use synod_kv_services::sealing::{MasterKeys, Sealer};
use synod_kv_state::{
    AuthStore, Command, FIRST_CELL, KeyPermission, KeyRange, Outcome, RangeRequest, RangeResult,
};
use synod_metrics::Gauge;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tonic::Status;

/// The etcd version that this API emulates. Clients select features by it.
pub const ETCD_VERSION: &str = "3.7.0";

/// Limits and timings of the etcd API.
#[derive(Clone, Debug)]
pub struct EtcdConfig {
    /// Maximum request size in bytes (etcd's `--max-request-bytes`).
    pub request_bytes_max: usize,
    /// Maximum operations per transaction list (etcd's `--max-txn-ops`).
    pub txn_ops_max: usize,
    /// Interval of progress notifications on idle watches that request them, in ms.
    pub progress_ms: u64,
    /// Maximum bytes buffered for one slow watch stream.
    pub watch_buffer_bytes: usize,
    /// Quota of the first cell, reported by Status; 0 for none.
    pub quota_bytes: u64,
    /// Threshold for reporting a request as slow, in ms; 0 disables reporting.
    pub slow_ms: u64,
    /// Election timeout in ms. Streams that require a leader survive several timeouts without one.
    pub election_ms: u64,
    /// Authentication settings.
    pub login: LoginConfig,
    /// Keys that decrypt sealed secrets.
    pub master_keys: MasterKeys,
}

impl Default for EtcdConfig {
    fn default() -> EtcdConfig {
        EtcdConfig {
            request_bytes_max: 1536 << 10,
            txn_ops_max: 128,
            progress_ms: 600_000,
            watch_buffer_bytes: 1 << 20,
            quota_bytes: 2 << 30,
            slow_ms: 100,
            election_ms: 1_000,
            login: LoginConfig::default(),
            master_keys: MasterKeys::default(),
        }
    }
}

/// The etcd API handler of one member. Cheap to clone.
#[derive(Clone)]
pub struct EtcdApi(Arc<Inner>);

// The compiler would derive both traits, but anew for each gRPC method, through every type of the
// replica. That takes a third of this crate's build time.
#[allow(unsafe_code)]
const _: fn(EtcdApi) = {
    // SAFETY: the closure compiles only if the one field has both traits.
    unsafe impl Send for EtcdApi {}
    unsafe impl Sync for EtcdApi {}

    fn is_thread_safe(_: impl Send + Sync) {}
    |EtcdApi(inner)| is_thread_safe(inner)
};

struct Inner {
    keyspace: Keyspace,
    /// Handlers for other cells, created on demand.
    other_cells: RwLock<BTreeMap<u32, EtcdApi>>,
    /// Background tasks, aborted on drop.
    _tasks: JoinSet<()>,
    config: EtcdConfig,
    hub: Arc<Hub>,
    leader_monitor: Arc<LeaderMonitor>,
    /// Events queued across all watch streams.
    pending: Arc<Gauge>,
    metrics: CallMetrics,
    login: Login,
    disk_space_probe: OnceLock<DiskSpaceProbe>,
    /// Whether the node is ready to accept jobs. Unset on a node without a job agent.
    jobs_ready: OnceLock<Arc<AtomicBool>>,
}

/// A callback that queries all nodes for their free disk space.
pub type DiskSpaceProbe =
    Arc<dyn Fn() -> Pin<Box<dyn Future<Output = NodeDiskSpace> + Send>> + Send + Sync>;

impl EtcdApi {
    /// Creates the handler for a member. Must be called within a Tokio runtime, where it spawns its
    /// tasks.
    pub fn new(handle: MemberHandle, config: EtcdConfig) -> EtcdApi {
        let sealer = Sealer::new(handle.clone(), config.master_keys.clone());
        let login = Login::new(handle.clone(), &config.login, sealer.clone());
        EtcdApi::with_keyspace(
            Keyspace::with_sealer(handle, config.request_bytes_max, sealer),
            config,
            login,
        )
    }

    fn with_keyspace(keyspace: Keyspace, config: EtcdConfig, login: Login) -> EtcdApi {
        let hub = Hub::new(keyspace.handle().clone());
        let mut tasks = JoinSet::new();
        tasks.spawn(synod_task::boxed(hub.clone().run()));
        let leader_monitor = Arc::new(LeaderMonitor::new(config.election_ms));
        tasks.spawn(synod_task::boxed(leader_monitor.clone().run(keyspace.handle().clone())));
        let metrics = CallMetrics::new(config.slow_ms);
        EtcdApi(Arc::new(Inner {
            keyspace,
            other_cells: RwLock::default(),
            _tasks: tasks,
            config,
            hub,
            leader_monitor,
            pending: Arc::default(),
            metrics,
            login,
            disk_space_probe: OnceLock::new(),
            jobs_ready: OnceLock::new(),
        }))
    }

    /// Sets the callback that checks disk space before a cell is created.
    pub fn set_disk_space_probe(&self, probe: DiskSpaceProbe) {
        let _ = self.0.disk_space_probe.set(probe);
    }

    /// Adds the readiness check `jobs`, which passes once `flag` is set.
    pub fn require_jobs_ready(&self, flag: Arc<AtomicBool>) {
        let _ = self.0.jobs_ready.set(flag);
    }

    /// Returns whether the node is ready to accept jobs, or `None` if it never will be.
    pub(crate) fn jobs_ready(&self) -> Option<bool> {
        self.0.jobs_ready.get().map(|flag| flag.load(Ordering::Acquire))
    }

    pub(crate) async fn free_space(&self) -> NodeDiskSpace {
        match self.0.disk_space_probe.get() {
            Some(probe) => probe().await,
            None => NodeDiskSpace::default(),
        }
    }

    /// Returns the handler for another cell that has a member on this node.
    pub(crate) fn for_cell(&self, number: u32) -> Result<EtcdApi, Status> {
        let keyspace = self.keyspace().for_cell(number).map_err(error::to_status)?;
        let other_cells = self.0.other_cells.read().unwrap_or_else(|e| e.into_inner());
        if let Some(api) = other_cells.get(&number) {
            return Ok(api.clone());
        }
        drop(other_cells);
        let api = EtcdApi::with_keyspace(keyspace, self.0.config.clone(), self.login().clone());
        let mut other_cells = self.0.other_cells.write().unwrap_or_else(|e| e.into_inner());
        // Drop the handlers of removed cells.
        other_cells.retain(|number, _| self.handle().for_cell(*number).is_some());
        Ok(other_cells.entry(number).or_insert(api).clone())
    }

    /// Returns the cell's keyspace.
    pub fn keyspace(&self) -> &Keyspace {
        &self.0.keyspace
    }

    /// Returns the users and roles, which all cells share.
    pub(crate) fn users(&self) -> Arc<AuthStore> {
        self.keyspace().users()
    }

    pub(crate) fn hub(&self) -> &Arc<Hub> {
        &self.0.hub
    }

    pub(crate) fn leader_monitor(&self) -> &LeaderMonitor {
        &self.0.leader_monitor
    }

    /// Creates the event queue for a new watch stream.
    pub(crate) fn new_queue(&self) -> WatchQueue {
        let load = self.connections().load().clone();
        WatchQueue::new(
            self.0.config.watch_buffer_bytes,
            self.0.pending.clone(),
            load,
            current_address(),
        )
    }

    /// Returns the number of events queued across all watch streams.
    pub(crate) fn pending_events(&self) -> i64 {
        self.0.pending.get()
    }

    pub(crate) fn call_metrics(&self) -> &CallMetrics {
        &self.0.metrics
    }

    /// Returns the authenticator.
    pub fn login(&self) -> &Login {
        &self.0.login
    }

    /// Subscribes to changes that may move a range to another cell or revoke a permission.
    pub(crate) fn changes(&self) -> watch::Receiver<u64> {
        self.keyspace().changes()
    }

    /// Returns the client connection statistics.
    pub fn connections(&self) -> &Arc<ServerStats> {
        &self.0.metrics.connections
    }

    /// Records that the current caller made a call with no effect, such as a failed compare.
    pub(crate) fn record_ineffective_call(&self, call: &str, key: &[u8]) {
        use crate::access::{current_address, current_principal};
        let load_key = || {
            Some(synod_http::LoadKey::new(
                current_address()?,
                current_principal().user().cloned(),
                call,
                key,
            ))
        };
        self.connections().ineffective().record(0, load_key);
    }

    /// Records a misuse of the API by the current caller, with the call's duration.
    pub(crate) fn record_misuse(
        &self,
        misuse: ClientError,
        call: &str,
        key: &[u8],
        duration: Duration,
    ) {
        use crate::access::{current_address, current_principal};
        if let Some(from) = current_address() {
            let load_key =
                synod_http::LoadKey::new(from, current_principal().user().cloned(), call, key);
            self.connections()
                .client_errors(misuse)
                .record_unsampled(duration.as_micros() as u64, load_key);
        }
    }

    pub(crate) fn handle(&self) -> &MemberHandle {
        self.keyspace().handle()
    }

    pub(crate) fn config(&self) -> &EtcdConfig {
        &self.0.config
    }

    /// Returns the maximum gRPC message size: the request limit plus etcd's margin for overhead.
    pub(crate) fn message_bytes_max(&self) -> usize {
        self.config().request_bytes_max + (512 << 10)
    }

    /// Returns the logical size at which the cell rejects writes; 0 for no quota.
    pub(crate) fn quota_bytes(&self) -> u64 {
        let read_quota = |first: MemberHandle| {
            Some(first.published().cells().get(self.handle().cell())?.quota_bytes)
        };
        let cell_quota = self.handle().for_cell(FIRST_CELL).and_then(read_quota);
        cell_quota.unwrap_or(self.0.config.quota_bytes)
    }

    pub(crate) fn header(&self, revision: i64, term: u64) -> pb::ResponseHeader {
        convert::header(self.keyspace().response_meta(revision, term))
    }

    /// Returns a header with the current revision and term.
    pub(crate) fn current_header(&self) -> pb::ResponseHeader {
        convert::header(self.keyspace().current_meta())
    }

    /// Commits a command that touches no keys, and returns its outcome and header.
    pub(crate) async fn propose(
        &self,
        command: Command,
    ) -> Result<(Outcome, pb::ResponseHeader), Status> {
        let (outcome, meta) = self.keyspace().commit(&command).await.map_err(error::to_status)?;
        Ok((outcome, convert::header(meta)))
    }

    /// Checks that the caller has `permission` on `range`.
    pub(crate) fn check_permission(
        &self,
        range: &KeyRange,
        permission: KeyPermission,
    ) -> Result<(), Status> {
        self.keyspace().permit(range, permission).map_err(error::to_status)
    }

    /// Waits until this member has applied all earlier commits, unless the read is serializable.
    pub(crate) async fn read_barrier(&self, serializable: bool) -> Result<(), Status> {
        if serializable {
            return Ok(());
        }
        self.keyspace().barrier().await.map_err(error::to_status)
    }

    /// Reads from the published state.
    pub(crate) async fn read(&self, request: RangeRequest) -> Result<RangeResult, Status> {
        self.keyspace().read(request).await.map(|(found, _)| found).map_err(error::to_status)
    }

    /// Fails if this member is a learner, which serves only serializable reads and status.
    pub(crate) fn reject_on_learner(&self) -> Result<(), Status> {
        self.keyspace().reject_on_learner().map_err(error::to_status)
    }
}
