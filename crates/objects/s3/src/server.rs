//! Starting a node's object store.

use crate::api::router::handle;
use crate::api::virtual_host::rewrite_to_path_style;
use crate::auth::rebinding;
use crate::context::StoreContext;
use crate::disk::store::BlobStore;
use crate::metadata::keyspace::{Keyspace, Location};
use crate::repair::status::{NodeStatus, StorageStatus};
use crate::repair::zones::ObjectsByZone;
use crate::replicas::connector::PeerConnector;
use crate::replicas::peer_client::PEER_PATH_PREFIX;
use crate::workers::service::{self, WorkerCallError};
use crate::{registry, repair::expiration, repair::lost_nodes, repair::repairer};
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use synod_http::{
    AllowAll, Caller, ConnectionLimits, ListenConfig, Request, RequiredAccess, Router,
    ServerHandle, ServerStats,
};
use synod_s3_placement::Redundancy;
use synod_tls::Tls;

/// The connection limit, shared by clients and other nodes.
const CONNECTIONS_MAX: usize = 1_024;
/// There is no lower per-address limit, because each peer node reads from a single address.
pub(crate) const CONNECTION_LIMITS: ConnectionLimits = ConnectionLimits {
    connections: CONNECTIONS_MAX,
    connections_per_address: CONNECTIONS_MAX,
    streams: 256,
};
/// The interval at which a node renews its registration.
pub(crate) const REGISTER_INTERVAL: Duration = Duration::from_secs(10);

/// Settings of a node's object store.
pub struct ObjectStoreConfig {
    /// The node's unique name.
    pub name: String,
    /// The directory for blob files.
    pub dir: PathBuf,
    /// When the node's state was created or restored, in ms since 1970. No upload from before that time
    /// can still be running.
    pub state_created_ms: u64,
    /// The listeners for clients and other nodes.
    pub listen: Vec<ListenConfig>,
    /// The URL advertised to other nodes. Defaults to the first listener, preferring one without
    /// TLS.
    pub url: Option<String>,
    /// The base domain for virtual-hosted-style requests. Empty disables them.
    pub domain: String,
    /// The erasure code for large objects. The default depends on the number of nodes.
    pub erasure_code: Option<Redundancy>,
    /// The node's failure domains.
    pub location: Location,
    /// The time after which an unreachable node counts as lost, and others rebuild its data.
    pub lost_after: Duration,
    /// The key prefix of job records. Images that these reference by digest are not
    /// garbage-collected.
    pub jobs_prefix: String,
    /// The request metrics.
    pub metrics: ServerStats,
    /// The TLS configuration for connecting to `https://` nodes.
    pub tls: Option<Arc<Tls>>,
}

/// A running object store.
pub struct ObjectStore {
    /// The listeners.
    pub serving: ServerHandle,
    ctx: Arc<StoreContext>,
    jobs_prefix: String,
    lost_after: Duration,
    runtime: tokio::runtime::Handle,
}

impl ObjectStore {
    /// Returns a bucket for the node's own use.
    pub fn system_bucket(&self, name: &'static str) -> crate::SystemBucket {
        crate::SystemBucket { name, ctx: self.ctx.clone(), runtime: self.runtime.clone() }
    }

    /// Returns this node's storage status.
    pub fn status(&self) -> StorageStatus {
        self.ctx.status()
    }

    /// Returns the status of all members and then all storage workers, each sorted by name.
    pub async fn statuses(&self) -> Result<Vec<NodeStatus>, String> {
        self.ctx.statuses(false).await
    }

    /// Returns the storage workers' status at the leader's last check. Empty on other nodes.
    pub fn worker_statuses(&self) -> Vec<NodeStatus> {
        self.ctx.repair.worker_statuses()
    }

    /// Handles a storage worker's request, and returns the response. The caller has checked that
    /// `user` may store objects; it is empty in a cluster without users.
    pub async fn serve_worker(
        &self,
        user: &str,
        request: &[u8],
    ) -> Result<String, WorkerCallError> {
        service::handle(&self.ctx, user, request).await
    }

    /// Estimates the cost of losing each zone. `declared` has the zones of members, by name.
    pub async fn objects_by_zone(
        &self,
        declared: &BTreeMap<String, String>,
    ) -> Result<ObjectsByZone, String> {
        self.ctx.objects_by_zone(declared).await.map_err(|e| e.to_string())
    }

    /// Returns the cluster-wide background work that only one node runs. Dropping the future stops
    /// it.
    pub fn leader_tasks(&self) -> impl Future<Output = ()> + Send + 'static {
        let ctx = self.ctx.clone();
        let jobs = self.jobs_prefix.clone();
        let lost_after = self.lost_after;
        async move {
            let images = registry::gc::run(ctx.clone(), jobs);
            let maintenance = async {
                let lost = lost_nodes::watch(ctx.clone(), lost_after);
                tokio::join!(repairer::run_trash_gc(ctx.clone()), lost)
            };
            tokio::join!(expiration::run(ctx.clone()), images, maintenance);
        }
    }
}

/// Starts the object store on the current runtime, which should be dedicated to bulk traffic.
pub async fn start(
    settings: ObjectStoreConfig,
    keys: Arc<dyn Keyspace>,
) -> Result<ObjectStore, String> {
    let name = settings.name;
    let dir = settings.dir;
    let store = BlobStore::open(&dir).map_err(|e| format!("cannot open {}: {e}", dir.display()))?;
    let (mut ctx, corrupt) = StoreContext::new(&name, keys, PeerConnector(settings.tls), store);
    ctx.erasure_code = settings.erasure_code;
    ctx.state_created_ms = settings.state_created_ms;
    let ctx = Arc::new(ctx);
    let mut router = Router::new(AllowAll, Vec::new(), Arc::new(settings.metrics));
    router.set_name("s3");
    router.pass_preflights();
    let shared = ctx.clone();
    let domain = settings.domain;
    let advertised = settings.url.clone().unwrap_or_default();
    // The S3 router authenticates requests by their signatures.
    router.route(
        "/",
        |_| RequiredAccess::Public,
        move |mut request: Request, caller: Caller| {
            rebinding::mark(&mut request, &caller, &advertised, &domain);
            // Internal requests name no bucket.
            if !request.uri().path().starts_with(PEER_PATH_PREFIX) {
                rewrite_to_path_style(&mut request, &domain);
            }
            // Policy conditions need the source address.
            request.extensions_mut().insert(caller);
            handle(shared.clone(), request)
        },
    );
    let serving =
        router.serve(&settings.listen, CONNECTION_LIMITS).await.map_err(|e| e.to_string())?;
    let listening = settings.listen.iter().zip(&serving.addresses);
    let default_url =
        listening.min_by_key(|(listen, _)| listen.tls.is_some()).map(|(listen, address)| {
            format!("{}://{address}", if listen.tls.is_some() { "https" } else { "http" })
        });
    let url = settings.url.or(default_url).ok_or("the object store has no listen address")?;
    let task_ctx = ctx.clone();
    let location = settings.location;
    synod_task::spawn(async move {
        task_ctx.register(&url, &location).await;
        tracing::info!(url, "ready to serve objects");
        let reregister = async {
            loop {
                tokio::time::sleep(REGISTER_INTERVAL).await;
                // A client may have deleted all keys.
                task_ctx.register(&url, &location).await;
            }
        };
        let probes = lost_nodes::probe_unreachable(&task_ctx);
        tokio::join!(reregister, probes, repairer::run(task_ctx.clone(), corrupt));
    });
    let runtime = tokio::runtime::Handle::current();
    let jobs_prefix = settings.jobs_prefix;
    let lost_after = settings.lost_after;
    Ok(ObjectStore { serving, ctx, jobs_prefix, lost_after, runtime })
}
