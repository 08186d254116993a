//! The handle through which API servers access a member.

use crate::cells::CellRegistry;
use crate::core_loop::{CoreMessage, MemberFailure};
use crate::mailbox::Mailbox;
use crate::metrics::MemberMetrics;
use crate::peer::state_check::VerifiedIncarnations;
use crate::peer::transport::DialFailure;
use crate::revision_feed::RevisionFeed;
use std::any::{Any, TypeId};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Duration, Instant, SystemTime};
use synod_base::NodeId;
use synod_consensus::{Protocol, Refusal};
use synod_kv_coordination::Suspicion;
use synod_kv_replica::{CellEvent, CellReply, CellStatus, RequestFailure, WriteRequest};
use synod_kv_state::{KeyValue, Outcome, PublishedState, StateReader, Store};
use synod_tls::Tls;
use tokio::sync::{oneshot, watch};

/// A rejoining member contacts each peer at least this often.
const REJOIN_TTL: Duration = Duration::from_secs(60);

/// A pinned view of the store that the host uses.
pub type HostView = <synod_kv_store::DiskStore as Store>::StoreView;

/// An event with the wall time at which this node saw it.
#[derive(Clone, Debug)]
pub struct LoggedEvent {
    /// The wall-clock time.
    pub time: SystemTime,
    pub event: CellEvent,
}

/// The reason why a request failed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum RequestError {
    /// The cell reported a failure.
    Failed(RequestFailure),
    /// This node is stopping; the request may or may not take effect.
    Stopped,
}

/// The number of recent events kept in memory.
const RECENT_EVENTS_MAX: usize = 2_000;
/// The approximate size of a request, excluding its command.
const REQUEST_OVERHEAD_BYTES: usize = 256;
const SLOW_READ: std::time::Duration = std::time::Duration::from_secs(1);

pub(crate) struct Shared {
    pub mailbox: Arc<Mailbox<CoreMessage>>,
    pub reader: StateReader<HostView>,
    pub feed: RevisionFeed,
    pub metrics: Arc<MemberMetrics>,
    pub cell: u32,
    pub registry: Arc<CellRegistry>,
    pub tls: Option<Arc<Tls>>,
    pub id: NodeId,
    pub cluster: u64,
    /// The IDs of the clusters that this one continues.
    pub supersedes: Vec<u64>,
    pub protocol: Protocol,
    pub started: SystemTime,
    pub data_dir: PathBuf,
    pub leader: AtomicU64,
    pub term: AtomicU64,
    pub is_leader: AtomicBool,
    pub learner: AtomicBool,
    /// Whether linearizable reads can be served locally (see [`synod_consensus::Status`]).
    pub reads_alone: AtomicBool,
    /// Whether the node has opened its client ports. Set only on the first cell.
    pub ports_open: AtomicBool,
    pub status: Mutex<Arc<CellStatus>>,
    /// The lease clock and the time at which it was sampled.
    pub lease_clock: Mutex<(u64, Instant)>,
    pub events: Mutex<VecDeque<LoggedEvent>>,
    pub stopped: watch::Sender<Option<Result<(), MemberFailure>>>,
    pub store_disk_bytes: AtomicU64,
    pub connected: Mutex<BTreeSet<NodeId>>,
    pub dial_failures: Mutex<BTreeMap<NodeId, DialFailure>>,
    pub suspicions: Mutex<BTreeMap<NodeId, Suspicion>>,
    pub incarnations: VerifiedIncarnations,
    /// Members that lost their data and asked to rejoin, with the time of their last request.
    pub rejoining: Mutex<BTreeMap<NodeId, Instant>>,
    /// A description of the lost promises that made this member rejoin under a new ID, or empty.
    pub rebuild_reason: String,
    pub opener: OnceLock<Opener>,
    pub caches: Mutex<BTreeMap<TypeId, Arc<dyn Any + Send + Sync>>>,
}

/// Decrypts the sealed fields of a record.
type Opener = Box<dyn Fn(&mut KeyValue) + Send + Sync>;

/// A handle to a member. Cheap to clone and usable from any thread.
#[derive(Clone)]
pub struct MemberHandle(pub(crate) Arc<Shared>);

pub(crate) enum CoreRequest {
    Propose(WriteRequest),
    Read,
    Transfer(Option<NodeId>),
}

impl MemberHandle {
    async fn request(&self, request: CoreRequest) -> Result<CellReply, RequestError> {
        let bytes = match &request {
            CoreRequest::Propose(WriteRequest::Command(command)) => {
                command.len() + REQUEST_OVERHEAD_BYTES
            }
            _ => REQUEST_OVERHEAD_BYTES,
        };
        if !self.0.mailbox.try_reserve(bytes) {
            self.0.metrics.proposals_failed.inc();
            return Err(RequestError::Failed(RequestFailure::Rejected(Refusal::Overloaded)));
        }
        let (tx, rx) = oneshot::channel();
        self.0.mailbox.push_batched(CoreMessage::Request(request, tx)).await;
        match rx.await {
            Ok(result) => result.map_err(RequestError::Failed),
            Err(_) => Err(RequestError::Stopped),
        }
    }

    /// Returns this member's only value of a type, in which a higher layer keeps what it derives from
    /// the state. The value must not hold a handle, or the member would never be freed.
    pub fn cache<T: Any + Default + Send + Sync>(&self) -> Arc<T> {
        let mut caches = self.0.caches.lock().unwrap_or_else(|e| e.into_inner());
        let cache = caches.entry(TypeId::of::<T>()).or_insert_with(|| Arc::new(T::default()));
        cache.clone().downcast().expect("each value is stored under its own type")
    }

    /// Sets what [`MemberHandle::open`] does. Only the first call has an effect.
    pub fn set_opener(&self, opener: Opener) {
        let _ = self.0.opener.set(opener);
    }

    /// Decrypts the sealed fields of a record from this member's state, for the node's own use.
    pub fn open(&self, pair: &mut KeyValue) {
        if let Some(open) = self.0.opener.get() {
            open(pair);
        }
    }

    /// Proposes `work` and waits until it is applied locally. Returns the outcome, the resulting
    /// revision and the ballot.
    pub async fn propose(&self, work: WriteRequest) -> Result<(Outcome, i64, u64), RequestError> {
        match self.request(CoreRequest::Propose(work)).await? {
            CellReply::Applied { outcome, revision, term } => Ok((outcome, revision, term)),
            CellReply::ReadReady | CellReply::Done => {
                Err(RequestError::Failed(RequestFailure::Unknown))
            }
        }
    }

    /// Waits until the locally published state is at least as recent as this call.
    pub async fn barrier(&self) -> Result<(), RequestError> {
        if self.0.reads_alone.load(Ordering::Acquire) {
            return Ok(());
        }
        let started = std::time::Instant::now();
        let result = self.request(CoreRequest::Read).await.map(drop);
        if started.elapsed() > SLOW_READ {
            self.0.metrics.slow_reads.inc();
        }
        if result.is_err() {
            self.0.metrics.reads_failed.inc();
        }
        result
    }

    /// Transfers leadership. Fails unless this member is the leader.
    pub async fn transfer(&self, to: Option<NodeId>) -> Result<(), RequestError> {
        self.request(CoreRequest::Transfer(to)).await.map(drop)
    }

    /// Returns the TLS configuration for peer connections, if any.
    pub fn tls(&self) -> Option<&Arc<Tls>> {
        self.0.tls.as_ref()
    }

    /// Returns the latest locally published state.
    pub fn published(&self) -> Arc<PublishedState<HostView>> {
        self.0.reader.published()
    }

    pub fn id(&self) -> NodeId {
        self.0.id
    }

    /// Returns the cell's consensus protocol.
    pub fn protocol(&self) -> Protocol {
        self.0.protocol
    }

    pub fn cluster_id(&self) -> u64 {
        self.0.cluster
    }

    /// Returns the leader, if known.
    pub fn leader(&self) -> Option<NodeId> {
        Some(NodeId(self.0.leader.load(Ordering::Acquire))).filter(|l| l.is_some())
    }

    /// Returns the current ballot.
    pub fn term(&self) -> u64 {
        self.0.term.load(Ordering::Acquire)
    }

    /// Returns whether this member is the leader.
    pub fn is_leader(&self) -> bool {
        self.0.is_leader.load(Ordering::Acquire)
    }

    /// Returns the status, which is at most a few ticks old.
    pub fn status(&self) -> Arc<CellStatus> {
        self.0.status.lock().unwrap_or_else(|e| e.into_inner()).clone()
    }

    /// Returns whether this member is a non-voting learner.
    pub fn is_learner(&self) -> bool {
        self.0.learner.load(Ordering::Relaxed)
    }

    /// Returns this node's estimate of the lease clock in milliseconds (exact on the leader).
    pub fn lease_clock(&self) -> u64 {
        let (clock, updated_at) = *self.0.lease_clock.lock().unwrap_or_else(|e| e.into_inner());
        clock + updated_at.elapsed().as_millis() as u64
    }

    /// Tells all cells of this node that clients can renew leases now
    /// (see [`synod_kv_replica::CellLimits::leases_paused`]). Call it on the first cell's handle.
    pub fn client_ports_opened(&self) {
        self.0.ports_open.store(true, Ordering::Release);
    }

    /// Returns the feed of recent revisions for watches.
    pub fn feed(&self) -> &RevisionFeed {
        &self.0.feed
    }

    /// Returns the host's metrics.
    pub fn metrics(&self) -> &MemberMetrics {
        &self.0.metrics
    }

    /// Returns the recent events, oldest first.
    pub fn events(&self) -> Vec<LoggedEvent> {
        let events = self.0.events.lock().unwrap_or_else(|e| e.into_inner());
        events.iter().cloned().collect()
    }

    /// Returns the events after `moment`, oldest first.
    pub fn events_after(&self, moment: SystemTime) -> Vec<LoggedEvent> {
        let events = self.0.events.lock().unwrap_or_else(|e| e.into_inner());
        let first = events.partition_point(|event| event.time <= moment);
        events.range(first..).cloned().collect()
    }

    /// Returns the data directory.
    pub fn data_dir(&self) -> &Path {
        &self.0.data_dir
    }

    /// Returns the store's size on disk in bytes, as last sampled.
    pub fn disk_bytes(&self) -> u64 {
        self.0.store_disk_bytes.load(Ordering::Relaxed)
    }

    /// Returns the peers with an open outbound connection, as last sampled.
    pub fn connected_peers(&self) -> BTreeSet<NodeId> {
        self.0.connected.lock().unwrap_or_else(|e| e.into_inner()).clone()
    }

    /// Returns the peers whose machine is reachable but whose process does not respond, as last
    /// sampled.
    pub fn silent_peers(&self) -> BTreeMap<NodeId, DialFailure> {
        self.0.dial_failures.lock().unwrap_or_else(|e| e.into_inner()).clone()
    }

    /// Returns the failure detector's view of each peer, as last sampled.
    pub fn suspicions(&self) -> BTreeMap<NodeId, Suspicion> {
        self.0.suspicions.lock().unwrap_or_else(|e| e.into_inner()).clone()
    }

    /// Returns whether `member` has lost its data and is asking to rejoin.
    pub fn is_rejoining(&self, member: NodeId) -> bool {
        let rejoining = self.0.rejoining.lock().unwrap_or_else(|e| e.into_inner());
        rejoining.get(&member).is_some_and(|requested_at| requested_at.elapsed() < REJOIN_TTL)
    }

    /// Records a rejoin request for members that lost their data.
    pub(crate) fn record_rejoining(&self, members: &[NodeId]) {
        let mut rejoining = self.0.rejoining.lock().unwrap_or_else(|e| e.into_inner());
        rejoining.retain(|_, requested_at| requested_at.elapsed() < REJOIN_TTL);
        rejoining.extend(members.iter().map(|id| (*id, Instant::now())));
    }

    /// Describes the lost promises that made this member rejoin under a new ID at startup. Empty if
    /// there were none.
    pub fn rebuild_reason(&self) -> &str {
        &self.0.rebuild_reason
    }

    /// Returns the time at which this member started.
    pub fn started_at(&self) -> SystemTime {
        self.0.started
    }

    /// Asks the member to stop. Wait with [`MemberHandle::stopped`].
    pub fn stop(&self) {
        self.0.mailbox.push(CoreMessage::Stop);
    }

    /// Waits until the member has stopped. Returns the error if a failure stopped it.
    pub async fn stopped(&self) -> Result<(), String> {
        self.outcome().await.map_err(|failure| failure.message().to_owned())
    }

    /// Returns whether the member has stopped because it no longer belongs to its cluster.
    pub fn was_removed(&self) -> bool {
        matches!(
            *self.0.stopped.borrow(),
            Some(Err(MemberFailure::Removed | MemberFailure::Superseded))
        )
    }

    pub(crate) async fn outcome(&self) -> Result<(), MemberFailure> {
        let mut rx = self.0.stopped.subscribe();
        let result = rx.wait_for(Option::is_some).await.map(|r| r.clone());
        result.ok().flatten().unwrap_or(Ok(()))
    }

    pub(crate) fn log(&self, event: CellEvent) {
        crate::event_log::log(&event);
        let mut events = self.0.events.lock().unwrap_or_else(|e| e.into_inner());
        if events.len() == RECENT_EVENTS_MAX {
            events.pop_front();
        }
        events.push_back(LoggedEvent { time: SystemTime::now(), event });
    }
}
