//! What all services of the door share.

use crate::access::from;
use crate::metrics::CallMetrics;
use crate::watch::hub::{Hub, Queue};
use crate::watch::leader::LeaderMonitor;
use crate::{convert, error};
use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::{Arc, OnceLock, RwLock};
use std::time::Duration;
use synod_etcd_proto::etcdserverpb as pb;
use synod_host::Handle;
use synod_http::{Counts, Mistake};
use synod_metrics::Gauge;
use synod_mvcc::{Command, FIRST_CELL, KeyRange, Outcome, RangeRequest, RangeResult, Right, Users};
use synod_services::Keyspace;
use synod_services::cells::Rooms;
use synod_services::login::{Login, LoginConfig};
use synod_services::sealing::{MasterKeys, Sealer};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tonic::Status;

/// The version of etcd whose interface this is; clients choose features by it.
pub const ETCD_VERSION: &str = "3.7.0";

/// Bounds and timings of the door.
#[derive(Clone, Debug)]
pub struct EtcdConfig {
    /// Largest request, bytes (etcd's --max-request-bytes).
    pub request_bytes_max: usize,
    /// Most operations in a list of a transaction (etcd's --max-txn-ops).
    pub txn_ops_max: usize,
    /// Interval of progress notes on idle watches that asked for them, ms.
    pub progress_ms: u64,
    /// Bytes of answers that may wait for one slow watch stream.
    pub watch_buffer_bytes: usize,
    /// The quota of the first cell, told by Status; 0: none.
    pub quota_bytes: u64,
    /// Requests that take so long are told of as slow, ms; 0: none is.
    pub slow_ms: u64,
    /// The election timeout, ms. Streams that require a leader outlast several.
    pub election_ms: u64,
    /// How its users log in.
    pub login: LoginConfig,
    /// The keys that open the sealed secrets.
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

/// One member's etcd door. Cheap to clone.
#[derive(Clone)]
pub struct Etcd(Arc<Inner>);

struct Inner {
    keyspace: Keyspace,
    /// The doors of the other cells, once somebody asked.
    others: RwLock<BTreeMap<u32, Etcd>>,
    /// Its own work, which ends with it.
    _tasks: JoinSet<()>,
    config: EtcdConfig,
    hub: Arc<Hub>,
    leader_monitor: Arc<LeaderMonitor>,
    /// Events in the queues of all streams.
    pending: Arc<Gauge>,
    metrics: CallMetrics,
    login: Login,
    rooms: OnceLock<AskRooms>,
}

/// Asks all nodes for the room on their disks.
pub type AskRooms = Arc<dyn Fn() -> Pin<Box<dyn Future<Output = Rooms> + Send>> + Send + Sync>;

impl Etcd {
    /// A door in front of this member. Call it within a runtime: its tasks run there.
    pub fn new(handle: Handle, config: EtcdConfig) -> Etcd {
        let sealer = Sealer::new(handle.clone(), config.master_keys.clone());
        let login = Login::new(handle.clone(), &config.login, sealer.clone());
        Etcd::of(Keyspace::with_sealer(handle, config.request_bytes_max, sealer), config, login)
    }

    fn of(keyspace: Keyspace, config: EtcdConfig, login: Login) -> Etcd {
        let hub = Hub::new(keyspace.handle().clone());
        let mut tasks = JoinSet::new();
        tasks.spawn(hub.clone().run());
        let leader_monitor = Arc::new(LeaderMonitor::new(config.election_ms));
        tasks.spawn(leader_monitor.clone().run(keyspace.handle().clone()));
        let metrics = CallMetrics::new(config.slow_ms);
        Etcd(Arc::new(Inner {
            keyspace,
            others: RwLock::default(),
            _tasks: tasks,
            config,
            hub,
            leader_monitor,
            pending: Arc::default(),
            metrics,
            login,
            rooms: OnceLock::new(),
        }))
    }

    /// By this it asks from now on whether there is room for another cell.
    pub fn ask_rooms_by(&self, ask: AskRooms) {
        let _ = self.0.rooms.set(ask);
    }

    pub(crate) async fn rooms(&self) -> Rooms {
        match self.0.rooms.get() {
            Some(ask) => ask().await,
            None => Rooms::default(),
        }
    }

    /// The door of another cell, to which this node has a member.
    pub(crate) fn of_cell(&self, number: u32) -> Result<Etcd, Status> {
        let keyspace = self.keyspace().of_cell(number).map_err(error::of)?;
        let others = self.0.others.read().unwrap_or_else(|e| e.into_inner());
        if let Some(door) = others.get(&number) {
            return Ok(door.clone());
        }
        drop(others);
        let door = Etcd::of(keyspace, self.0.config.clone(), self.login().clone());
        let mut others = self.0.others.write().unwrap_or_else(|e| e.into_inner());
        // Those of cells that went end here.
        others.retain(|number, _| self.handle().of_cell(*number).is_some());
        Ok(others.entry(number).or_insert(door).clone())
    }

    /// The cell, and what is done in it for its users.
    pub fn keyspace(&self) -> &Keyspace {
        &self.0.keyspace
    }

    /// Users and roles, which all cells share.
    pub(crate) fn users(&self) -> Arc<Users> {
        self.keyspace().users()
    }

    pub(crate) fn hub(&self) -> &Arc<Hub> {
        &self.0.hub
    }

    pub(crate) fn leader_monitor(&self) -> &LeaderMonitor {
        &self.0.leader_monitor
    }

    /// The queue of a new stream of watches.
    pub(crate) fn new_queue(&self) -> Queue {
        let demand = self.connections().demand().clone();
        Queue::new(self.0.config.watch_buffer_bytes, self.0.pending.clone(), demand, from())
    }

    /// Events in the queues of all streams.
    pub(crate) fn pending(&self) -> i64 {
        self.0.pending.get()
    }

    pub(crate) fn call_metrics(&self) -> &CallMetrics {
        &self.0.metrics
    }

    /// Where users log in.
    pub fn login(&self) -> &Login {
        &self.0.login
    }

    /// Tells when a range may lie in another cell than before, or somebody may have lost a right.
    pub(crate) fn changes(&self) -> watch::Receiver<u64> {
        self.keyspace().changes()
    }

    /// Where the connections of its clients are counted.
    pub fn connections(&self) -> &Arc<Counts> {
        &self.0.metrics.connections
    }

    /// Whoever asks now has made this call in vain, for this key.
    pub(crate) fn note_vain(&self, call: &str, key: &[u8]) {
        use crate::access::{from, who};
        let kind = || Some(synod_http::Kind::new(from()?, who().user().cloned(), call, key));
        self.connections().vain().note(0, kind);
    }

    /// Whoever asks now has made this mistake in a call for this key, which took so long.
    pub(crate) fn note_mistake(&self, which: Mistake, call: &str, key: &[u8], took: Duration) {
        use crate::access::{from, who};
        if let Some(from) = from() {
            let kind = synod_http::Kind::new(from, who().user().cloned(), call, key);
            self.connections().mistakes(which).note_each(took.as_micros() as u64, kind);
        }
    }

    pub(crate) fn handle(&self) -> &Handle {
        self.keyspace().handle()
    }

    pub(crate) fn config(&self) -> &EtcdConfig {
        &self.0.config
    }

    /// The longest message: etcd's own margin over the largest request is for what else is in it.
    pub(crate) fn message_bytes_max(&self) -> usize {
        self.config().request_bytes_max + (512 << 10)
    }

    /// At how many logical bytes the cell refuses writes; 0: no quota.
    pub(crate) fn quota_bytes(&self) -> u64 {
        let own =
            |first: Handle| Some(first.published().cells().get(self.handle().cell())?.quota_bytes);
        let own = self.handle().of_cell(FIRST_CELL).and_then(own);
        own.unwrap_or(self.0.config.quota_bytes)
    }

    pub(crate) fn header(&self, revision: i64, term: u64) -> pb::ResponseHeader {
        convert::header(self.keyspace().stamp(revision, term))
    }

    /// A header with the present revision and ballot.
    pub(crate) fn header_now(&self) -> pb::ResponseHeader {
        convert::header(self.keyspace().stamp_now())
    }

    /// Has a command agreed on that touches no keys; gives its outcome and the header.
    pub(crate) async fn run(
        &self,
        command: Command,
    ) -> Result<(Outcome, pb::ResponseHeader), Status> {
        let (outcome, at) = self.keyspace().agree(&command).await.map_err(error::of)?;
        Ok((outcome, convert::header(at)))
    }

    /// Refuses whoever may not use a range so.
    pub(crate) fn permit(&self, range: &KeyRange, right: Right) -> Result<(), Status> {
        self.keyspace().permit(range, right).map_err(error::of)
    }

    /// Waits until this member has all that was agreed on before, unless what it has will do.
    pub(crate) async fn read_barrier(&self, serializable: bool) -> Result<(), Status> {
        if serializable {
            return Ok(());
        }
        self.keyspace().barrier().await.map_err(error::of)
    }

    /// Reads what is published.
    pub(crate) async fn read(&self, request: RangeRequest) -> Result<RangeResult, Status> {
        self.keyspace().read(request).await.map(|(found, _)| found).map_err(error::of)
    }

    /// A learner serves serializable reads and status only.
    pub(crate) fn refuse_on_learner(&self) -> Result<(), Status> {
        self.keyspace().refuse_on_learner().map_err(error::of)
    }
}
