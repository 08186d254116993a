//! Starting a node's object store.

use crate::dial::Dialler;
use crate::host_style::into_path;
use crate::hub::Hub;
use crate::keyspace::Keyspace;
use crate::peers::OWN;
use crate::router::answer;
use crate::store::Store;
use crate::work::{NodeStatus, Status};
use crate::{expire, lost, registry, repair};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use synod_blob::Redundancy;
use synod_http::{Caller, Counts, Front, Limits, Listen, Need, Open, Request, Serving};
use synod_net::Tls;

/// The connection limit, shared by clients and other nodes.
const CONNECTIONS_MAX: usize = 1_024;
const STREAMS_MAX: u32 = 256;
/// The interval at which a node renews its registration.
const KNOWN_EVERY: Duration = Duration::from_secs(10);

/// Settings of a node's object store.
pub struct Settings {
    /// The node's unique name.
    pub name: String,
    /// The directory for blob files.
    pub dir: PathBuf,
    /// When the node's state was created or restored, in ms since 1970. No upload from before that time
    /// can still be running.
    pub founded: u64,
    /// The listeners for clients and other nodes.
    pub listen: Vec<Listen>,
    /// The URL advertised to other nodes. Defaults to the first listener, preferring one without
    /// TLS.
    pub url: Option<String>,
    /// The base domain for virtual-hosted-style requests. Empty disables them.
    pub domain: String,
    /// The erasure code for large objects. The default depends on the number of nodes.
    pub large: Option<Redundancy>,
    /// The key prefix of job records. Images that these reference by digest are not
    /// garbage-collected.
    pub jobs: String,
    /// The request metrics.
    pub counts: Counts,
    /// The TLS configuration for connecting to `https://` nodes.
    pub tls: Option<Arc<Tls>>,
}

/// A running object store.
pub struct Objects {
    /// The listeners.
    pub serving: Serving,
    hub: Arc<Hub>,
    jobs: String,
}

impl Objects {
    /// Returns this node's storage status.
    pub fn status(&self) -> Status {
        self.hub.status()
    }

    /// Returns the status of all nodes, sorted by name.
    pub async fn statuses(&self) -> Result<Vec<NodeStatus>, String> {
        self.hub.statuses(false).await
    }

    /// Returns the cluster-wide background work that only one node runs. Dropping the future stops
    /// it.
    pub fn lead(&self) -> impl Future<Output = ()> + Send + 'static {
        let (hub, jobs) = (self.hub.clone(), self.jobs.clone());
        async move {
            let images = registry::sweep::run(hub.clone(), jobs);
            let others =
                async { tokio::join!(repair::empty(hub.clone()), lost::watch(hub.clone())) };
            tokio::join!(expire::run(hub.clone()), images, others);
        }
    }
}

/// Starts the object store on the current runtime, which should be dedicated to bulk traffic.
pub async fn start(settings: Settings, keys: Arc<dyn Keyspace>) -> Result<Objects, String> {
    let (name, dir) = (settings.name, settings.dir);
    let store = Store::open(&dir).map_err(|e| format!("cannot open {}: {e}", dir.display()))?;
    let (mut hub, damaged) = Hub::new(&name, keys, Dialler(settings.tls), store);
    hub.large = settings.large;
    hub.founded = settings.founded;
    let hub = Arc::new(hub);
    let mut front = Front::new(Open, Vec::new(), Arc::new(settings.counts));
    front.called("s3");
    front.pass_preflights();
    let (asked, domain) = (hub.clone(), settings.domain);
    // The S3 router authenticates requests by their signatures.
    front.route(
        "/",
        |_| Need::Nothing,
        move |mut request: Request, caller: Caller| {
            // Internal requests name no bucket.
            if !request.uri().path().starts_with(OWN) {
                into_path(&mut request, &domain);
            }
            // Policy conditions need the source address.
            request.extensions_mut().insert(caller);
            answer(asked.clone(), request)
        },
    );
    // No lower per-address limit: each peer node reads from a single address.
    let (connections, connections_of_one) = (CONNECTIONS_MAX, CONNECTIONS_MAX);
    let limits = Limits { connections, connections_of_one, streams: STREAMS_MAX };
    let serving = front.serve(&settings.listen, limits).await.map_err(|e| e.to_string())?;
    let listening = settings.listen.iter().zip(&serving.addresses);
    let first =
        listening.min_by_key(|(listen, _)| listen.tls.is_some()).map(|(listen, address)| {
            format!("{}://{address}", if listen.tls.is_some() { "https" } else { "http" })
        });
    let url = settings.url.or(first).ok_or("objects need an address")?;
    let own = hub.clone();
    tokio::spawn(async move {
        own.introduce(&url).await;
        tracing::info!(url, "ready to serve objects");
        let known = async {
            loop {
                tokio::time::sleep(KNOWN_EVERY).await;
                // A client may have deleted all keys.
                own.introduce(&url).await;
            }
        };
        tokio::join!(known, repair::run(own.clone(), damaged));
    });
    Ok(Objects { serving, hub, jobs: settings.jobs })
}
