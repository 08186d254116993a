//! Connects a node's object store to the cluster. The store has its own threads, so that bulk data
//! does not delay heartbeats.

use crate::CliResult;
use crate::settings::Settings;
use http::{Response, StatusCode};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use synod_http::{
    Body, Caller, Request, RequiredAccess, Router, ServerStats, node_permission, read_body, respond,
};
use synod_jobs_agent::MachineSettings;
use synod_kv_coordination::txn::between;
use synod_kv_replica::RequestFailure;
use synod_kv_runtime::{MemberHandle, RequestError};
use synod_kv_services::{Error as Refusal, Keyspace as Keys, LeaderJob};
use synod_kv_state::{
    AuthStore, Command, Error, KeyValue, Outcome as Done, PublishedState, StoreView,
};
use synod_metrics::{Family, MetricsPage, counter, gauge};
use synod_promql::quoted;
use synod_s3::{
    Keyspace, KeyspaceError, KeyspaceFuture, KvPair, Location, Snapshot, StorageStatus,
    WORKER_REQUEST_BYTES_MAX, WorkerCallError, WriteBatch,
};
use synod_tls::{Tls, TlsOptions};
use tokio::task::JoinSet;

/// Nice increment of the object store's threads.
const NICE: i32 = 5;
/// Maximum value bytes per page of a range read. The metadata of large objects lists many pieces.
const PAGE_BYTES: usize = 4 << 20;
const NO_STORE: &str = "this node has no object store: it was started without --listen-s3-urls";
/// Path of the endpoint that storage workers call.
pub(crate) const WORKER_PATH: &str = "/synod/objects/worker";

/// The object store's metric families.
pub const METRICS: &[Family] = &[
    gauge(
        "synod_object_copies",
        "Number of object replicas and erasure-coded shards stored on this node.",
    ),
    gauge(
        "synod_object_bytes",
        "Size of the object replicas and shards stored on this node, in bytes.",
    ),
    gauge(
        "synod_object_free_bytes",
        "Disk space on this node that is still available for objects, in bytes.",
    ),
    gauge(
        "synod_object_missing_copies",
        "Number of object replicas and shards that this node should hold but has yet to create.",
    ),
    gauge(
        "synod_object_quarantined_files",
        "Number of object store files on this node that are quarantined because no object refers to them.",
    ),
    gauge(
        "synod_object_quarantined_bytes",
        "Size of the data in this node's quarantined files, in bytes.",
    ),
    gauge(
        "synod_object_unreadable",
        "Number of objects whose data this node has found to be lost.",
    ),
    counter(
        "synod_object_made_copies_total",
        "Number of missing or damaged object replicas and shards that this node has rebuilt.",
    ),
    counter(
        "synod_object_made_bytes_total",
        "Number of bytes of object replicas and shards that this node has rebuilt.",
    ),
    counter(
        "synod_object_moved_copies_total",
        "Number of object replicas and shards that this node moved to other nodes to rebalance.",
    ),
    gauge("synod_object_worker_up", "On a leader: whether each storage worker responds."),
    gauge(
        "synod_object_worker_copies",
        "On a leader: number of replica and shard files on each storage worker.",
    ),
    gauge(
        "synod_object_worker_bytes",
        "On a leader: size of the replica and shard files on each storage worker.",
    ),
    gauge(
        "synod_object_worker_free_bytes",
        "On a leader: disk space still available for objects on each storage worker, in bytes.",
    ),
    gauge(
        "synod_object_worker_missing_copies",
        "On a leader: number of replicas and shards that each storage worker still has to create.",
    ),
];

/// A slot for the object store, which starts after the router is open.
#[derive(Clone, Default)]
pub struct ObjectStoreSlot(Arc<OnceLock<Arc<synod_s3::ObjectStore>>>);

impl ObjectStoreSlot {
    /// Registers the cluster-wide object status page and this node's metrics.
    pub fn route(&self, router: &mut Router) {
        let slot = self.clone();
        router.register_metrics(move |page| slot.write_metrics(page));
        let slot = self.clone();
        router.route("/synod/objects", node_permission, move |_: Request, _: Caller| {
            let slot = slot.clone();
            async move { slot.status_page().await }
        });
        let slot = self.clone();
        let permission: fn(&Request) -> RequiredAccess = |_| RequiredAccess::STORE_OBJECTS;
        router.route(WORKER_PATH, permission, move |request: Request, caller: Caller| {
            let slot = slot.clone();
            async move { slot.serve_worker(request, caller).await }
        });
    }

    /// Returns the store, if this node has one.
    pub(crate) fn store(&self) -> Option<&Arc<synod_s3::ObjectStore>> {
        self.0.get()
    }

    async fn serve_worker(&self, request: Request, caller: Caller) -> Response<Body> {
        let body = match read_body(request.into_body(), WORKER_REQUEST_BYTES_MAX).await {
            Ok(body) => body,
            Err(reason) => return reason.into(),
        };
        let user = caller.identity.user().map_or("", |user| &**user);
        let result = match self.store() {
            Some(store) => store.serve_worker(user, &body).await,
            None => Err(WorkerCallError::Unavailable(NO_STORE.into())),
        };
        let (status, reason) = match result {
            Ok(json) => return respond(StatusCode::OK, "application/json", json),
            Err(WorkerCallError::Refused(reason)) => (StatusCode::BAD_REQUEST, reason),
            Err(WorkerCallError::Unavailable(reason)) => (StatusCode::SERVICE_UNAVAILABLE, reason),
        };
        respond(status, "text/plain; charset=utf-8", reason + "\n")
    }

    async fn status_page(&self) -> Response<Body> {
        let text = match self.0.get() {
            None => Err(NO_STORE.into()),
            Some(store) => store
                .statuses()
                .await
                .and_then(|statuses| serde_json::to_string(&statuses).map_err(|e| e.to_string())),
        };
        let (status, kind, text) = match text {
            Ok(text) => (StatusCode::OK, "application/json", text),
            Err(reason) => {
                (StatusCode::SERVICE_UNAVAILABLE, "text/plain; charset=utf-8", reason + "\n")
            }
        };
        respond(status, kind, text)
    }

    /// Returns a bucket for the node's own use, if it has an object store.
    pub(crate) fn system_bucket(&self, name: &'static str) -> Option<synod_s3::SystemBucket> {
        Some(self.0.get()?.system_bucket(name))
    }

    /// Returns the number of replicas that this node should have but could not restore yet.
    pub fn lost_replicas(&self) -> u64 {
        self.0.get().map_or(0, |store| store.status().lost)
    }

    /// Writes the store's metrics, if it is running.
    fn write_metrics(&self, page: &mut MetricsPage) {
        let Some(now) = self.0.get().map(|store| store.status()) else { return };
        page.describe(METRICS);
        for (name, value) in [
            ("synod_object_copies", now.copies),
            ("synod_object_bytes", now.bytes),
            ("synod_object_free_bytes", now.free),
            ("synod_object_missing_copies", now.missing),
            ("synod_object_quarantined_files", now.quarantined),
            ("synod_object_quarantined_bytes", now.quarantined_bytes),
            ("synod_object_unreadable", now.unreadable),
            ("synod_object_made_copies_total", now.rebuilt),
            ("synod_object_made_bytes_total", now.rebuilt_bytes),
            ("synod_object_moved_copies_total", now.moved),
        ] {
            page.scalar(name, value);
        }
        write_worker_metrics(
            page,
            &self.store().map(|store| store.worker_statuses()).unwrap_or_default(),
        );
    }
}

fn write_worker_metrics(page: &mut MetricsPage, workers: &[synod_s3::NodeStatus]) {
    if workers.is_empty() {
        return;
    }
    let label = |worker: &synod_s3::NodeStatus| format!("worker={}", quoted(&worker.name));
    let up_samples =
        workers.iter().map(|worker| (label(worker), u8::from(worker.status.is_some())));
    page.samples("synod_object_worker_up", up_samples);
    let mut write = |name: &str, value: fn(&StorageStatus) -> u64| {
        let rows = workers
            .iter()
            .filter_map(|worker| Some((label(worker), value(worker.status.as_ref()?))));
        page.samples(name, rows);
    };
    write("synod_object_worker_copies", |status| status.copies);
    write("synod_object_worker_bytes", |status| status.bytes);
    write("synod_object_worker_free_bytes", |status| status.free);
    write("synod_object_worker_missing_copies", |status| status.missing);
}

/// The object store of a node.
pub struct ObjectStore {
    runtime: tokio::runtime::Runtime,
    store: Arc<synod_s3::ObjectStore>,
}

/// The object store's cluster-wide work, which runs on the leader.
struct LeaderTask(Arc<synod_s3::ObjectStore>, tokio::runtime::Handle);

impl LeaderJob for LeaderTask {
    const NAME: &'static str = "objects";
    const FIRST_CELL_ONLY: bool = true;

    async fn lead(self: Arc<Self>, _cell: MemberHandle) {
        let mut work = JoinSet::new();
        // Run on the store's runtime. Dropping the set aborts the task.
        work.spawn_on(self.0.leader_tasks(), &self.1);
        work.join_next().await;
    }
}

impl ObjectStore {
    /// Stops accepting requests and lets those in flight finish.
    pub async fn shut_down(&self) {
        self.store.serving.shut_down().await;
    }

    /// Shuts down immediately. Unfinished requests were never acknowledged.
    pub fn close(self) {
        self.store.serving.close();
        self.runtime.shutdown_background();
    }
}

/// Returns the TLS configuration for calling other nodes, given a certificate and either a CA or
/// `auto-tls`.
fn peer_tls(settings: &Settings) -> CliResult<Option<Arc<Tls>>> {
    let authorities = [&settings.trusted_ca_file, &settings.peer_trusted_ca_file];
    let ca = authorities.into_iter().find(|path| !path.as_os_str().is_empty()).cloned();
    if ca.is_none() && !settings.auto_tls || settings.cert_file.as_os_str().is_empty() {
        return Ok(None);
    }
    let options = TlsOptions {
        cert: settings.cert_file.clone(),
        key: settings.key_file.clone(),
        ca: ca.unwrap_or_default(),
        protocols: vec!["http/1.1"],
        cipher_policy: settings.cipher_policy(),
        skip_verify: settings.auto_tls,
        ..TlsOptions::default()
    };
    Tls::open(options).map(Some)
}

/// Returns when this node's state was created or restored, in Unix ms; 0 if unknown.
fn created_ms(settings: &Settings) -> u64 {
    let written = settings.data_dir.join("member.json").metadata().and_then(|file| file.modified());
    let since = written.ok().and_then(|time| time.duration_since(std::time::UNIX_EPOCH).ok());
    since.map_or(0, |since| since.as_millis() as u64)
}

/// Returns the failure domains among a node's attributes.
pub(crate) fn location(machine: &MachineSettings) -> Location {
    let attribute = |name: &str| machine.attributes.get(name).cloned().unwrap_or_default();
    Location { zone: attribute("zone"), rack: attribute("rack") }
}

/// Starts the threads for bulk data.
pub(crate) fn build_runtime() -> CliResult<tokio::runtime::Runtime> {
    let threads = std::thread::available_parallelism().map_or(2, usize::from).div_ceil(2).max(2);
    tokio::runtime::Builder::new_multi_thread()
        .worker_threads(threads)
        .thread_name("tokio-objects")
        .on_thread_start(|| {
            synod_kv_runtime::contain_panics();
            let _ = rustix::process::nice(NICE);
        })
        .enable_all()
        .build()
        .map_err(|e| format!("cannot start the object store's threads: {e}"))
}

/// Starts the node's object store, if enabled.
pub async fn start(
    settings: &Settings,
    keyspace: &Keys,
    clients: &Arc<ServerStats>,
    slot: &ObjectStoreSlot,
) -> CliResult<Option<ObjectStore>> {
    let listen = settings.listen_s3()?;
    if listen.is_empty() {
        return Ok(None);
    }
    let machine = MachineSettings::parse("", &settings.job_attributes)?;
    let runtime = build_runtime()?;
    let store_config = synod_s3::ObjectStoreConfig {
        name: settings.name.clone(),
        dir: settings.data_dir.join("objects"),
        state_created_ms: created_ms(settings),
        listen,
        url: Some(settings.advertise_s3_url.clone()).filter(|url| !url.is_empty()),
        tls: peer_tls(settings)?,
        domain: settings.s3_domain.trim_matches('.').to_owned(),
        erasure_code: *settings.s3_parts.value(),
        location: location(&machine),
        lost_after: Duration::from_secs(settings.s3_lost_after_s),
        jobs_prefix: synod_kv_coordination::JOBS.into(),
        metrics: ServerStats::sharing_with(clients),
    };
    let keys = Arc::new(MemberKeyspace(keyspace.clone()));
    let started = runtime.spawn(synod_task::boxed(synod_s3::start(store_config, keys))).await;
    match started.map_err(|e| e.to_string()).and_then(|started| started) {
        Ok(store) => {
            let store = Arc::new(store);
            // Cannot fail: the store starts only once.
            let _ = slot.0.set(store.clone());
            let leader_task = LeaderTask(store.clone(), runtime.handle().clone());
            keyspace.jobs().add(leader_task);
            Ok(Some(ObjectStore { runtime, store }))
        }
        Err(e) => {
            runtime.shutdown_background();
            Err(format!("objects: {e}"))
        }
    }
}

/// The name under which object encryption keys are sealed.
const OBJECT_KEY: &[u8] = b"the key of an object";

/// The object store's view of this member's keyspace.
struct MemberKeyspace(Keys);

struct MemberSnapshot<V>(Arc<PublishedState<V>>);

impl<V: StoreView + 'static> Snapshot for MemberSnapshot<V> {
    fn page(&self, from: &[u8], to: &[u8], max: usize) -> Result<Vec<KvPair>, KeyspaceError> {
        let range = between(from.to_vec(), to.to_vec());
        let found = self.0.page(&range, max, PAGE_BYTES);
        Ok(found
            .map_err(|e| KeyspaceError::Corrupt(e.to_string()))?
            .into_iter()
            .map(to_pair)
            .collect())
    }
}

impl Keyspace for MemberKeyspace {
    fn barrier(&self) -> KeyspaceFuture<'_, ()> {
        Box::pin(async {
            self.0.reject_on_learner().map_err(to_keyspace_error)?;
            self.0.handle().barrier().await.map_err(|e| to_keyspace_error(e.into()))
        })
    }

    fn get(&self, key: Vec<u8>) -> KeyspaceFuture<'_, Option<KvPair>> {
        // A range without an end is a single key.
        Box::pin(async move {
            let mut found = MemberSnapshot(self.0.handle().published()).page(&key, &[], 1)?.pop();
            if let Some(pair) = found.as_mut().filter(|_| synod_kv_coordination::is_secret(&key)) {
                pair.value = self.0.sealer().open(&key, &pair.value).map_err(to_keyspace_error)?;
            }
            Ok(found)
        })
    }

    fn snapshot(&self) -> Box<dyn Snapshot> {
        Box::new(MemberSnapshot(self.0.handle().published()))
    }

    fn commit(&self, mut change: WriteBatch) -> KeyspaceFuture<'_, bool> {
        Box::pin(async move {
            let credentials = change.author.take();
            for (key, value) in
                change.puts.iter_mut().filter(|put| synod_kv_coordination::is_secret(&put.0))
            {
                *value = self.0.sealer().seal(key, value).map_err(to_keyspace_error)?.to_vec();
            }
            let permit = |users: &AuthStore| match &credentials {
                Some((user, bucket)) if !synod_s3::may_write(users, user, bucket) => {
                    Err(Refusal::Denied)
                }
                _ => Ok(()),
            };
            let command = Command::Txn(change.into_txn());
            let outcome =
                self.0.commit_if_permitted(&command, permit).await.map_err(to_keyspace_error)?;
            let author = || credentials.as_ref().map_or(String::new(), |(user, _)| user.clone());
            self.0.rare_writes().observe(&command, &outcome.0, &author);
            match outcome {
                (Done::Txn(outcome), _) => Ok(outcome.succeeded),
                (other, _) => {
                    Err(KeyspaceError::Corrupt(format!("unexpected transaction result: {other:?}")))
                }
            }
        })
    }

    fn seal_key(&self, key: &[u8]) -> Result<Vec<u8>, KeyspaceError> {
        Ok(self.0.sealer().seal(OBJECT_KEY, key).map_err(to_keyspace_error)?.to_vec())
    }

    fn open_key(&self, sealed: &[u8]) -> Result<Vec<u8>, KeyspaceError> {
        Ok(self
            .0
            .sealer()
            .open(OBJECT_KEY, &sealed.to_vec().into())
            .map_err(to_keyspace_error)?
            .to_vec())
    }

    fn users(&self) -> Arc<AuthStore> {
        self.0.users()
    }

    fn image_quota(&self, application: &str) -> Option<synod_s3::ImageQuota> {
        let kind = synod_jobs::QuotaKind::Images;
        let (bytes, check) = synod_api_jobs::find_quota(self.0.handle(), application, kind)?;
        Some(synod_s3::ImageQuota { bytes, check })
    }

    fn shared_with(
        &self,
        caller: &synod_kv_coordination::Principal,
        bucket: &str,
        key: &str,
        is_prefix: bool,
    ) -> Option<String> {
        synod_api_jobs::readable_event_files(&self.0, caller, bucket, key, is_prefix)
    }

    fn is_member(&self, node: &str) -> bool {
        let published = self.0.handle().published();
        let members = published.members();
        members.is_empty() || members.values().any(|member| member.name == node)
    }
}

fn to_pair(kv: KeyValue) -> KvPair {
    KvPair { key: kv.key, value: kv.value, revision: kv.mod_revision }
}

fn to_keyspace_error(e: Refusal) -> KeyspaceError {
    match e {
        Refusal::Cell(RequestError::Failed(RequestFailure::State(Error::NoSpace))) => {
            KeyspaceError::QuotaExceeded
        }
        Refusal::Denied => KeyspaceError::Forbidden,
        reason => KeyspaceError::Unavailable(reason.to_string()),
    }
}
