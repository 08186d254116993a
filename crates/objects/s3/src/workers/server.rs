//! Starts the storage of a worker.

use crate::context::StoreContext;
use crate::disk::store::BlobStore;
use crate::metadata::keyspace::{KeyspaceError, Location};
use crate::repair::repairer;
use crate::replicas::connector::PeerConnector;
use crate::replicas::peer_client::text_response;
use crate::replicas::peer_server;
use crate::server::{CONNECTION_LIMITS, REGISTER_INTERVAL};
use crate::workers::remote::{ClusterLink, RemoteKeyspace};
use crate::workers::service::check_worker_name;
use http::StatusCode;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use synod_http::{AllowAll, Caller, ListenConfig, Request, RequiredAccess, Router, ServerHandle};

/// The pause after a failed registration. Each denial is an entry in a member's audit log.
const RETRY_DELAY: Duration = Duration::from_secs(3);

/// Settings of a storage worker.
pub struct StorageWorkerConfig {
    /// The worker's unique name.
    pub name: String,
    /// The directory for blob files.
    pub dir: PathBuf,
    /// The listener for other nodes.
    pub listen: ListenConfig,
    /// The URL advertised to other nodes. Defaults to the listener's.
    pub url: Option<String>,
    /// The worker's failure domains.
    pub location: Location,
}

/// Listens on the current runtime, and then registers and repairs in the background.
pub async fn start_worker(
    config: StorageWorkerConfig,
    link: Arc<dyn ClusterLink>,
) -> Result<ServerHandle, String> {
    let StorageWorkerConfig { name, dir, listen, url, location } = config;
    check_worker_name(&name)?;
    let store = BlobStore::open(&dir).map_err(|e| format!("cannot open {}: {e}", dir.display()))?;
    let slot = Arc::new(OnceLock::<Arc<StoreContext>>::new());
    let mut router = Router::new(AllowAll, Vec::new(), Arc::default());
    let shared = slot.clone();
    // The peer server authenticates requests by their proofs.
    router.route(
        "/",
        |_| RequiredAccess::Public,
        move |request: Request, _: Caller| {
            let ctx = shared.get().cloned();
            async move {
                match ctx {
                    Some(ctx) => peer_server::handle(&ctx, request).await,
                    None => text_response(
                        StatusCode::SERVICE_UNAVAILABLE,
                        "this storage worker has not connected to its cluster yet\n",
                    ),
                }
            }
        },
    );
    let scheme = if listen.tls.is_some() { "https" } else { "http" };
    let serving = router.serve(&[listen], CONNECTION_LIMITS).await.map_err(|e| e.to_string())?;
    let bound = serving.addresses.first().map(|address| format!("{scheme}://{address}"));
    let url = url.or(bound).ok_or("the storage worker has no listen address")?;
    synod_task::spawn(async move {
        let keys = retry_until_ok(|| RemoteKeyspace::join(&name, link.clone())).await;
        let (ctx, corrupt) =
            StoreContext::new(&name, Arc::new(keys.clone()), PeerConnector(None), store);
        let ctx = slot.get_or_init(|| Arc::new(ctx)).clone();
        retry_until_ok(|| keys.register(&url, &location)).await;
        tracing::info!(url, "ready to store objects");
        let reregister = async {
            loop {
                tokio::time::sleep(REGISTER_INTERVAL).await;
                // A worker that was marked as lost may have the only copy of some data.
                if retry_until_ok(|| keys.register(&url, &location)).await {
                    ctx.repair.request_round();
                }
            }
        };
        tokio::join!(reregister, repairer::run(ctx.clone(), corrupt));
    });
    Ok(serving)
}

/// Retries a call until it succeeds, and logs the error whenever it changes.
async fn retry_until_ok<T, F>(call: impl Fn() -> F) -> T
where
    F: Future<Output = Result<T, KeyspaceError>>,
{
    let mut last_logged = String::new();
    loop {
        let error = match call().await {
            Ok(done) => return done,
            Err(e) => e.to_string(),
        };
        if error != last_logged {
            tracing::warn!(error, "cannot register as a storage worker; retrying");
            last_logged = error;
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}
