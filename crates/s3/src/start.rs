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

/// Connections of clients and of other nodes.
const CONNECTIONS_MAX: usize = 1_024;
const STREAMS_MAX: u32 = 256;
/// How often a node sees to it that the others know it.
const KNOWN_EVERY: Duration = Duration::from_secs(10);

/// Settings of a node's object store.
pub struct Settings {
    /// The node's name, which no other node has.
    pub name: String,
    /// Where the copies are kept.
    pub dir: PathBuf,
    /// When the node's state was created or restored, in ms since 1970. No upload from before that time
    /// can still be running.
    pub founded: u64,
    /// Where clients and other nodes connect.
    pub listen: Vec<Listen>,
    /// Where the other nodes find it; `None`: at the first address that it listens on, best one
    /// without certificates.
    pub url: Option<String>,
    /// Hosts below it name buckets; empty: none do.
    pub domain: String,
    /// How large objects are kept, if not as it fits the number of nodes.
    pub large: Option<Redundancy>,
    /// What the keys begin with whose values name images by digest: these images stay.
    pub jobs: String,
    /// Where its calls are counted.
    pub counts: Counts,
    /// How it calls those whose addresses begin with `https://`.
    pub tls: Option<Arc<Tls>>,
}

/// A node's object store that runs.
pub struct Objects {
    /// Its listeners.
    pub serving: Serving,
    hub: Arc<Hub>,
    jobs: String,
}

impl Objects {
    /// What this node tells of its copies.
    pub fn status(&self) -> Status {
        self.hub.status()
    }

    /// What all nodes tell, by name.
    pub async fn statuses(&self) -> Result<Vec<NodeStatus>, String> {
        self.hub.statuses(false).await
    }

    /// What one node does for all, as long as this is not dropped.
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

/// Starts it on the present runtime: bulk traffic needs one of its own.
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
    // Signatures say who may ask.
    front.route(
        "/",
        |_| Need::Nothing,
        move |mut request: Request, caller: Caller| {
            // The other nodes name no buckets.
            if !request.uri().path().starts_with(OWN) {
                into_path(&mut request, &domain);
            }
            // Policies have conditions on where a request comes from.
            request.extensions_mut().insert(caller);
            answer(asked.clone(), request)
        },
    );
    // The other nodes read copies here, each from one address.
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
