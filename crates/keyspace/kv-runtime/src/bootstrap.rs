//! Member startup: determines the identity, opens the data and starts the threads.
//!
//! A member without data queries its peers first, because it may be new or may have lost its disk.
//! In the latter case it has also lost its promises, so it rejoins as a learner under a new ID and
//! replaces its old ID once in sync (`docs/decisions/0004-lost-disk.md`).

use crate::cells::{self, CellRegistry};
use crate::core_loop::{CoreLoop, CoreMessage, MAIN_CELL, MemberFailure, deliver_responses};
use crate::handle::{MemberHandle, Shared};
use crate::hash_check::HashChecker;
use crate::mailbox::Mailbox;
use crate::metrics::MemberMetrics;
use crate::peer::inbound::InboundPeers;
use crate::peer::quiescence::Quiescence;
use crate::peer::state_check::{self, VerifiedIncarnations};
use crate::peer::transport::{PeerLinks, query_peer};
use crate::revision_feed::RevisionFeed;
use crate::storage::disk::{FileDisk, journal_failure};
use crate::storage::identity::{
    MemberIdentity, has_journal, initial_members, member_id, read_identity,
};
use crate::storage::journal_backlog::JournalBacklog;
use crate::storage::journal_writer::{self, SegmentPreallocator};
use crate::storage::rebuild;
use crate::storage::restore::is_half_restored;
use crate::storage::succession::{mark_superseded, refuse_superseded};
use crate::throttle::ThrottleTracker;
use crate::ticks::{STATUS_INTERVAL, TickSchedule};
use crate::version;
use crate::wire::{Handshake, HandshakeResponse, PeerInfo};
use std::collections::{HashMap, VecDeque};
use std::fmt;
use std::fs::File;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant, SystemTime};
use synod_base::{NodeId, Tick, Version};
use synod_consensus::{LiveRecords, Membership, Protocol, Recovered, SnapshotMeta};
use synod_kv_replica::{CellLimits, Replica, WriteRequest};
use synod_kv_state::{Command, FIRST_CELL, MemberInfo, StateLimits, StateMachine, Store};
use synod_kv_store::{DiskOptions, DiskStore};
use synod_tls::Tls;
use synod_wal::{Journal, JournalOptions, SegmentIndex};
use tokio::sync::{mpsc, oneshot, watch};

/// Whether the member creates a cluster or joins one.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ClusterState {
    /// All members of `initial_cluster` start it together.
    New,
    /// The cluster exists, and this member has already been added to it.
    Existing,
}

/// The configuration of a member.
#[derive(Clone, Debug)]
pub struct MemberConfig {
    pub name: String,
    /// The data directory, created if missing.
    pub data_dir: PathBuf,
    /// The listen addresses for peer connections.
    pub listen_peers: Vec<SocketAddr>,
    /// The advertised peer URLs.
    pub peer_urls: Vec<String>,
    /// The advertised client URLs.
    pub client_urls: Vec<String>,
    /// The name and peer URL of every initial member.
    pub initial_cluster: Vec<(String, String)>,
    /// See [`ClusterState`].
    pub cluster_state: ClusterState,
    /// The cluster token, which distinguishes clusters with the same URLs.
    pub token: String,
    /// The required protocol. `None` accepts the existing cell's protocol, and selects Raft for a
    /// new cell.
    pub protocol: Option<Protocol>,
    /// Bounds and timings of the cell.
    pub cell: CellLimits,
    /// The minimum lease TTL in seconds.
    pub lease_ttl_min: i64,
    /// Bytes of memory for the store's cache.
    pub cache_bytes: u64,
    /// Bytes of a journal segment.
    pub segment_bytes: u64,
    /// Bytes of recent revisions kept in memory for watches.
    pub feed_bytes: usize,
    /// The interval between consistency checks in milliseconds. With 0, checks run only after
    /// elections.
    pub hash_check_interval_ms: u64,
    /// The TLS configuration for peer connections, or `None` for plaintext.
    pub tls: Option<Arc<Tls>>,
    /// Whether to set corrupt data aside and rebuild from the peers.
    pub rebuild: bool,
}

/// The reason why a member failed to start.
#[derive(Debug)]
pub struct StartError(pub String);

impl fmt::Display for StartError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for StartError {}

pub(crate) fn with_context<E: fmt::Display>(
    context: impl fmt::Display,
) -> impl FnOnce(E) -> StartError {
    move |e| StartError(format!("{context}: {e}"))
}

const PEER_REQUEST_TIMEOUT: Duration = Duration::from_millis(1_000);
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// Starts a node: its member of the first cell, then those of the other cells. Returns when the
/// first can serve requests. Requests must come from the calling runtime, because responses are
/// delivered there.
pub async fn start(config: MemberConfig) -> Result<MemberHandle, StartError> {
    let first =
        launch(config.clone(), FIRST_CELL, Arc::new(CellRegistry::new(&config.data_dir))).await?;
    synod_task::spawn(cells::supervise_cells(first.clone(), config.clone()));
    cells::wait_for_previous_cells(&first, &config).await;
    Ok(first)
}

/// Starts a member of one cell on dedicated threads.
pub(crate) async fn launch(
    config: MemberConfig,
    cell: u32,
    registry: Arc<CellRegistry>,
) -> Result<MemberHandle, StartError> {
    let (tx, rx) = oneshot::channel();
    let api_runtime = tokio::runtime::Handle::current();
    std::thread::Builder::new()
        .name("core".into())
        .spawn(move || {
            // The callback runs only on the blocking pool, not on this thread.
            let runtime = tokio::runtime::Builder::new_current_thread()
                .on_thread_start(crate::contain_panics)
                .enable_all()
                .build();
            match runtime {
                Ok(runtime) => {
                    let local = tokio::task::LocalSet::new();
                    local.block_on(&runtime, run(config, cell, registry, api_runtime, tx));
                }
                Err(e) => drop(tx.send(Err(StartError(format!("cannot start a runtime: {e}"))))),
            }
        })
        .map_err(with_context("cannot start the core thread"))?;
    rx.await.map_err(|_| StartError("the core thread exited during startup".into()))?
}

async fn run(
    config: MemberConfig,
    cell: u32,
    registry: Arc<CellRegistry>,
    api_runtime: tokio::runtime::Handle,
    ready: oneshot::Sender<Result<MemberHandle, StartError>>,
) {
    match prepare(config, cell, registry).await {
        Ok((core, _lock)) => {
            let handle = core.handle.clone();
            let (responses, batches) = mpsc::unbounded_channel();
            api_runtime.spawn(synod_task::boxed(deliver_responses(batches)));
            drop(ready.send(Ok(handle.clone())));
            let result = core.run(responses).await;
            if let Err(failure) = &result {
                tracing::error!(error = failure.message(), "stopping the node");
                if *failure == MemberFailure::Superseded
                    && let Err(e) = mark_superseded(&handle.0.data_dir)
                {
                    tracing::warn!(error = %e, "cannot record that this member was removed");
                }
            }
            handle.0.stopped.send_replace(Some(result));
        }
        Err(e) => drop(ready.send(Err(e))),
    }
}

/// Holds the lock on the data directory until dropped.
pub(crate) struct DirLock(#[allow(dead_code)] File);

pub(crate) fn lock_dir(dir: &Path) -> Result<DirLock, StartError> {
    let explain = |action: &str, path: &Path, e: std::io::Error| {
        let advice = match e.kind() {
            std::io::ErrorKind::PermissionDenied => {
                "; run the node as the owner of its data directory, or use another --data-dir"
            }
            _ => "",
        };
        StartError(format!("cannot {action} {}: {e}{advice}", path.display()))
    };

    std::fs::create_dir_all(dir).map_err(|e| explain("create the data directory", dir, e))?;
    let path = dir.join("LOCK");
    let file = File::create(&path).map_err(|e| explain("open", &path, e))?;
    file.try_lock().map_err(|_| {
        StartError(format!("another process is using the data directory {}", dir.display()))
    })?;
    Ok(DirLock(file))
}

async fn prepare(
    config: MemberConfig,
    cell: u32,
    registry: Arc<CellRegistry>,
) -> Result<(CoreLoop, DirLock), StartError> {
    let dir = config.data_dir.clone();
    let lock = lock_dir(&dir)?;
    refuse_superseded(&dir)?;
    if cell == FIRST_CELL {
        version::refuse_old_peers(&config).await?;
    }
    let mut rebuild_reason = rebuild::prepare(&config)?;
    let rebuilding = rebuild_reason.is_some();
    crate::peer::server::listen(&config, &registry).await?;
    let mut identity = match read_identity(&dir)? {
        Some(identity) => {
            check_protocol(&config, &identity.protocol, &dir.display().to_string())?;
            identity
        }
        None => {
            if !rebuilding && has_journal(&dir) {
                return Err(StartError(format!(
                    "{} has a journal but no member.json to identify it: restore the file, or \
                     start with --rebuild to fetch everything from the peers",
                    dir.display()
                )));
            }
            if !rebuilding && is_half_restored(&dir) {
                return Err(StartError(format!(
                    "restoring a snapshot into {} was not finished: run `synod keyspace snapshot restore` again",
                    dir.display()
                )));
            }
            let identity = find_identity(&config, cell, rebuilding).await?;
            identity.write(&dir)?;
            identity
        }
    };
    if rebuilding {
        rebuild::remove_marker(&dir)?;
    }
    let mut data = open(&config, &mut identity)?;
    if let Some(problem) = state_check::find_lost_promises(&config, &identity, &data.0).await {
        tracing::warn!(error = problem, "this member has lost acknowledged votes or log entries");
        drop(data);
        state_check::mark_for_rebuild(&dir, &problem)?;
        rebuild_reason = rebuild::prepare(&config)?;
        identity = find_identity(&config, cell, true).await?;
        identity.write(&dir)?;
        rebuild::remove_marker(&dir)?;
        data = open(&config, &mut identity)?;
    }
    let rebuild_reason = rebuild_reason.unwrap_or_default();
    let core = assemble(&config, &identity, data, cell, registry.clone(), rebuild_reason)?;
    registry.register(core.handle.clone());
    tokio::task::spawn_local(publish_self(core.handle.clone(), config, identity));
    Ok((core, lock))
}

/// Checks that the configured protocol matches the one that the cell was created with.
fn check_protocol(config: &MemberConfig, actual: &str, whose: &str) -> Result<(), StartError> {
    match config.protocol {
        Some(wanted) if wanted.to_string() != actual => Err(StartError(format!(
            "{whose} belongs to a cell that was created with protocol {actual} and cannot run {wanted}: omit --protocol, or restore a snapshot into a new cell"
        ))),
        _ => Ok(()),
    }
}

/// Determines the identity of a member without data. `data_lost` means that it is known to have
/// been a member before.
async fn find_identity(
    config: &MemberConfig,
    cell: u32,
    data_lost: bool,
) -> Result<MemberIdentity, StartError> {
    let members = initial_members(&config.initial_cluster, &config.token);
    let fresh = MemberIdentity::for_initial_member(
        &config.name,
        &members,
        &config.token,
        config.protocol.unwrap_or_default(),
    )?;
    let own_id = fresh.id;
    let other_urls: Vec<String> = members
        .iter()
        .filter(|(id, _)| **id != own_id)
        .flat_map(|(_, (_, urls))| urls.clone())
        .collect();
    let quorum = members.len() / 2 + 1;
    let mut last_logged = Instant::now();
    loop {
        let handshake = Handshake::Info { cell };
        let (responses, silent) = query_peers(&other_urls, &handshake, config.tls.as_deref()).await;
        for (url, response) in &responses {
            if let HandshakeResponse::Info { cluster, members, protocol, .. } = response {
                check_protocol(config, protocol, url)?;
                let existing = ExistingCluster { url, cluster: *cluster, members, protocol };
                return identity_in_cluster(config, fresh, existing, data_lost).await;
            }
        }
        if !data_lost && config.cluster_state == ClusterState::New && responses.len() + 1 >= quorum
        {
            // Only the first cell has a version. A new cluster begins with its founders'.
            let format = if cell == FIRST_CELL { Version::CURRENT.0 } else { fresh.format };
            return Ok(MemberIdentity { format, ..fresh });
        }
        if last_logged.elapsed() > Duration::from_secs(5) {
            last_logged = Instant::now();
            let count = responses.len();
            let url = other_urls.join(", ");
            if data_lost {
                tracing::warn!(
                    count,
                    url,
                    "waiting for a peer that has the cluster's data: this member's data was moved aside; if that happened on a majority of the members, restore a snapshot"
                )
            } else {
                tracing::warn!(
                    count,
                    url,
                    error = silent,
                    "waiting for enough peers to answer before starting"
                );
            }
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

/// An existing cluster, as reported by one of its members.
struct ExistingCluster<'a> {
    url: &'a str,
    cluster: u64,
    members: &'a [PeerInfo],
    protocol: &'a str,
}

async fn identity_in_cluster(
    config: &MemberConfig,
    mut fresh: MemberIdentity,
    existing: ExistingCluster<'_>,
    data_lost: bool,
) -> Result<MemberIdentity, StartError> {
    if config.cluster_state == ClusterState::New && existing.cluster != fresh.cluster {
        return Err(StartError(format!(
            "{} belongs to cluster {:x}, not to {:x} as derived from the initial cluster: check the \
             initial cluster and its token, or join with --initial-cluster-state existing",
            existing.url, existing.cluster, fresh.cluster
        )));
    }
    fresh.protocol = existing.protocol.to_owned();
    let mut urls = config.peer_urls.clone();
    urls.sort();
    let has_same_urls = |m: &&PeerInfo| {
        let mut member_urls = m.peer_urls.clone();
        member_urls.sort();
        member_urls == urls
    };
    let mut matching: Vec<&PeerInfo> = existing.members.iter().filter(has_same_urls).collect();
    matching.sort_by_key(|m| m.learner);
    let Some(me) = matching.first() else {
        return Err(StartError(format!(
            "the cluster at {} has no member with peer URLs {}: add this member first (`member add`)",
            existing.url,
            urls.join(",")
        )));
    };
    let has_run_before = data_lost || !me.client_urls.is_empty();
    if !has_run_before && existing.cluster == fresh.cluster && me.id == fresh.id {
        return Ok(fresh);
    }
    fresh.cluster = existing.cluster;
    fresh.voters = Vec::new();
    fresh.seeds = existing.members.to_vec();
    fresh.id = me.id;
    if has_run_before {
        fresh.id = rejoin(config, &existing).await?;
    }
    Ok(fresh)
}

/// Asks the cluster to readmit this member under a new ID after it lost its data.
async fn rejoin(config: &MemberConfig, existing: &ExistingCluster<'_>) -> Result<u64, StartError> {
    let incarnation = getrandom::u64().map_err(with_context("no entropy"))?;
    let id = member_id(&config.peer_urls, &config.token, incarnation);
    let member = NodeId(id);
    tracing::warn!(%member, "this member has lost its data; rejoining the cluster");
    let member = PeerInfo {
        id,
        name: config.name.clone(),
        peer_urls: config.peer_urls.clone(),
        client_urls: Vec::new(),
        learner: true,
    };
    let mut last_logged = Instant::now();
    loop {
        for peer in existing.members.iter().filter(|m| m.peer_urls != config.peer_urls) {
            for url in &peer.peer_urls {
                let handshake =
                    Handshake::Rejoin { cluster: existing.cluster, member: member.clone() };
                match query_peer(url, &handshake, Duration::from_secs(8), config.tls.as_deref())
                    .await
                {
                    Ok(HandshakeResponse::Welcome { .. }) => return Ok(id),
                    Ok(other) => {
                        tracing::info!(url, error = ?other, "cannot rejoin through a peer yet")
                    }
                    Err(e) => tracing::info!(url, error = %e, "cannot rejoin through a peer yet"),
                }
            }
        }
        if last_logged.elapsed() > Duration::from_secs(10) {
            last_logged = Instant::now();
            tracing::warn!(
                "still trying to rejoin, which requires a quorum; if \
                 the quorum is permanently lost, restore a snapshot"
            );
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

/// Sends a request to each URL. Returns the responses and the last error.
pub(crate) async fn query_peers(
    urls: &[String],
    handshake: &Handshake,
    tls: Option<&Tls>,
) -> (Vec<(String, HandshakeResponse)>, String) {
    let mut responses = Vec::new();
    let mut silent = String::new();
    for url in urls {
        match query_peer(url, handshake, PEER_REQUEST_TIMEOUT, tls).await {
            Ok(response) => responses.push((url.clone(), response)),
            Err(e) => silent = format!("{url}: {e}"),
        }
    }
    (responses, silent)
}

/// A member's cell and journal.
type MemberData = (Replica<DiskStore>, Journal<FileDisk>, SegmentIndex);

/// Opens journal and state.
pub(crate) fn open(
    config: &MemberConfig,
    identity: &mut MemberIdentity,
) -> Result<MemberData, StartError> {
    let id = NodeId(identity.id);
    if let Some(problem) = identity.missing_data(&config.data_dir) {
        return Err(StartError(format!(
            "{problem}; this node may have lost votes or acknowledged writes, so it will \
             not start. If the cluster has a quorum without this node, start it with \
             --rebuild to fetch everything from its peers; otherwise restore from a snapshot"
        )));
    }
    let started = Instant::now();
    let store = DiskStore::open(
        config.data_dir.join("state"),
        DiskOptions { cache_bytes: config.cache_bytes, ..DiskOptions::default() },
    )
    .map_err(with_context("cannot open the state store"))?;
    let limits = StateLimits { lease_ttl_min: config.lease_ttl_min };
    let mut state =
        StateMachine::open(store, limits).map_err(with_context("cannot read the state"))?;
    let mut snapshot = SnapshotMeta::default();
    if !identity.voters.is_empty() {
        let voters = identity.voters.iter().map(|id| NodeId(*id));
        let membership = Membership::of_voters(voters);
        snapshot = SnapshotMeta { index: 1, term: 1, membership, ..SnapshotMeta::default() };
        if state.applied() == 0 {
            write_initial_state(config, &mut state)?;
        }
    }
    let disk = FileDisk::open(&config.data_dir.join("journal"))
        .map_err(with_context("cannot open the journal's directory"))?;
    let options =
        JournalOptions { segment_bytes: config.segment_bytes, ..JournalOptions::default() };
    let mut live = LiveRecords::default();
    let mut segments = SegmentIndex::default();
    let opened = Journal::open_each(disk, identity.id, options, |segment, record| {
        let span = if record.cell == MAIN_CELL { live.push(segment, record.bytes) } else { None };
        segments.register(segment, span);
    });
    let (journal, recovery) = opened.map_err(|e| StartError(journal_failure(&e)))?;
    segments.release_before(live.first_segment());
    if let Some((file, offset)) = &recovery.truncated_at {
        tracing::warn!(file, offset, "truncated a torn write in the journal");
    }
    if !identity.journal {
        // Record this before the journal backs any vote or acknowledgement.
        identity.journal = true;
        identity.write(&config.data_dir)?;
    }
    let records = live.into_records();
    tracing::info!(
        file = %config.data_dir.display(),
        index = state.applied(),
        revision = state.revision(),
        count = records.len(),
        seconds = started.elapsed().as_secs_f64(),
        "opened the data directory and replayed the journal"
    );
    let recovered = Recovered { snapshot, records, applied: 0 };
    let seed = getrandom::u64().map_err(with_context("no entropy"))?;
    let protocol = identity.protocol.parse().map_err(StartError)?;
    let cell = Replica::new(protocol, id, config.cell.clone(), state, recovered, seed, Tick(0))
        .map_err(with_context("cannot recover"))?;
    Ok((cell, journal, segments))
}

/// Writes the state that all initial members start from, at index 1.
fn write_initial_state(
    config: &MemberConfig,
    state: &mut StateMachine<DiskStore>,
) -> Result<(), StartError> {
    let members = initial_members(&config.initial_cluster, &config.token).into_iter().map(
        |(id, (name, peer_urls))| MemberInfo {
            id: NodeId(id),
            name,
            peer_urls,
            client_urls: Vec::new(),
        },
    );
    state.bootstrap(members);
    state.skip(1, 1);
    state.commit().map_err(with_context("cannot write the initial state"))?;
    state.store_mut().sync().map_err(with_context("cannot sync the initial state"))
}

fn assemble(
    config: &MemberConfig,
    identity: &MemberIdentity,
    (cell, journal, index): MemberData,
    number: u32,
    registry: Arc<CellRegistry>,
    rebuild_reason: String,
) -> Result<CoreLoop, StartError> {
    let id = NodeId(identity.id);
    let mailbox = Arc::new(Mailbox::<CoreMessage>::new());
    let metrics = Arc::new(MemberMetrics::default());
    let shared = Shared {
        opener: Default::default(),
        caches: Default::default(),
        mailbox: mailbox.clone(),
        reader: cell.reader(),
        feed: RevisionFeed::new(cell.published().revision(), config.feed_bytes),
        metrics: metrics.clone(),
        cell: number,
        registry,
        tls: config.tls.clone(),
        id,
        cluster: identity.cluster,
        supersedes: identity.supersedes.clone(),
        protocol: identity.protocol.parse().map_err(StartError)?,
        started: SystemTime::now(),
        data_dir: config.data_dir.clone(),
        leader: AtomicU64::new(0),
        term: AtomicU64::new(0),
        is_leader: AtomicBool::new(false),
        learner: AtomicBool::new(identity.voters.is_empty()),
        reads_alone: AtomicBool::new(false),
        ports_open: AtomicBool::new(false),
        status: Mutex::new(Arc::new(cell.status())),
        lease_clock: Mutex::new((cell.lease_clock(Tick(0)), Instant::now())),
        events: Mutex::new(VecDeque::new()),
        stopped: watch::Sender::new(None),
        store_disk_bytes: AtomicU64::new(0),
        connected: Mutex::default(),
        dial_failures: Mutex::default(),
        suspicions: Mutex::default(),
        rejoining: Mutex::default(),
        incarnations: VerifiedIncarnations::default(),
        rebuild_reason,
    };
    let dir = config.data_dir.join("journal");
    let segment_bytes = config.segment_bytes;
    let spares = SegmentPreallocator::new(dir.clone(), segment_bytes);
    let backlog = JournalBacklog { index, dir, node: id, segment_bytes };
    let (jobs, _thread) = journal_writer::start(
        journal,
        spares,
        backlog,
        cell.last_index(),
        mailbox.clone(),
        metrics.clone(),
    )
    .map_err(with_context("cannot start the journal thread"))?;
    let seeds = identity.seeds.iter().map(|p| (NodeId(p.id), p.peer_urls.clone())).collect();
    // A random prefix keeps tickets in the log unique across restarts.
    let incarnation = getrandom::u32().map_err(with_context("no entropy"))?;
    let startup = (u64::from(incarnation).max(1), cell.durable_state().into());
    Ok(CoreLoop {
        cell,
        handle: MemberHandle(Arc::new(shared)),
        links: PeerLinks::new(
            identity.cluster,
            id,
            metrics,
            STATUS_INTERVAL,
            config.tls.clone(),
            startup,
            mailbox,
        ),
        journal: jobs,
        checker: HashChecker::new(id, config.hash_check_interval_ms),
        seeds,
        inbound: InboundPeers::default(),
        start: Instant::now(),
        next_ticket: u64::from(incarnation >> 1) << 32,
        waiting: HashMap::new(),
        responses: Vec::new(),
        members_changed: true,
        was_member: !identity.voters.is_empty(),
        ticks: TickSchedule::new(&config.cell.consensus),
        throttle: ThrottleTracker::default(),
        is_applying: false,
        exit_result: None,
        quiescence: Quiescence::default(),
    })
}

/// Publishes this member's name and addresses, retrying until the cluster has them. Only an initial
/// member adds itself. A joiner is already registered, even if its local state does not show that
/// yet.
async fn publish_self(handle: MemberHandle, config: MemberConfig, identity: MemberIdentity) {
    // A node is not ready until its addresses are known, so its clients find the version stored.
    version::found(&handle, identity.version()).await;

    let is_founder = !identity.voters.is_empty();
    let me = MemberInfo {
        id: handle.id(),
        name: config.name,
        peer_urls: config.peer_urls,
        client_urls: config.client_urls,
    };
    loop {
        tokio::time::sleep(Duration::from_millis(50)).await;
        // The local state may be stale, because the addresses may have changed while this member
        // was down.
        if handle.published().members().contains_key(&me.id) && handle.barrier().await.is_err() {
            continue;
        }
        let command = match handle.published().members().get(&me.id) {
            Some(known) if known.name == me.name && known.client_urls == me.client_urls => return,
            // Peer URLs may have been changed since by a member update.
            Some(known) => Command::MemberUpdate(MemberInfo {
                peer_urls: known.peer_urls.clone(),
                ..me.clone()
            }),
            None if is_founder && handle.leader().is_some() => Command::MemberSet(me.clone()),
            None => continue,
        };
        if let Err(e) = handle.propose(WriteRequest::Command(command.encode())).await {
            tracing::debug!(error = ?e, "cannot publish this member's addresses");
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
    }
}
