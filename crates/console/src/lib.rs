//! The web console and its JSON endpoints, which show what is wrong with the cluster and why.
//!
//! **Invariants**
//! - Every response is built from this node's state and the other nodes' replies, so no quorum is
//!   needed.
//! - Pages load no external resources, and a Content Security Policy enforces this.
//!
//! **Must not know**: how the diagnosis reaches a verdict.

mod changes;
mod collector;
mod mtu_probe;
mod pages;
mod recording;
mod registry;
mod sampler;

use bytes::Bytes;
pub use changes::{TrackedObjects, encode_setting, load_timeline};
use collector::SignalCollector;
use http::{HeaderValue, Response, StatusCode, header};
pub use pages::{RootRedirect, is_root};
pub use recording::Recording;
use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::Arc;
use synod_diagnose::{JobSignals, SeriesUsage, ZooKeeperSignals};
use synod_http::{Body, Caller, Request, RequiredAccess, Router, ServerStats, node_permission};
use synod_kv_runtime::MemberHandle;

/// Path at which a node serves its signals.
pub const SIGNALS_PATH: &str = "/synod/signals";
/// Path at which a node serves its most recent log lines.
pub const LOG_PATH: &str = "/synod/log";

/// Fetches a URL on another node's client port. Resolves to `None` if the node does not respond.
pub type FetchFn =
    Arc<dyn Fn(String) -> Pin<Box<dyn Future<Output = Option<Bytes>> + Send>> + Send + Sync>;

const TEXT: &str = "text/plain; charset=utf-8";

/// Content Security Policy that restricts console pages to this node.
const CSP: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self' data:; \
                      connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'";

/// This node's console settings, and its sources of signals outside the replicated state.
#[derive(Clone)]
pub struct ConsoleConfig {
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
    /// Client statistics.
    pub clients: Arc<ServerStats>,
    /// Returns the job signals.
    pub jobs: Arc<dyn Fn() -> JobSignals + Send + Sync>,
    /// Returns the signals about ZooKeeper clients.
    pub zookeeper: Arc<dyn Fn() -> ZooKeeperSignals + Send + Sync>,
    /// See [`synod_diagnose::Signals::series`].
    pub series: Arc<dyn Fn() -> Option<SeriesUsage> + Send + Sync>,
    /// See [`synod_diagnose::Signals::lost_copies`].
    pub lost_replicas: Arc<dyn Fn() -> u64 + Send + Sync>,
    /// See [`synod_diagnose::Signals::sealing`].
    pub sealing: Arc<dyn Fn() -> Option<synod_diagnose::SealingProblem> + Send + Sync>,
    /// See [`synod_diagnose::Signals::open_addresses`].
    pub open_addresses: Arc<dyn Fn() -> Vec<String> + Send + Sync>,
}

/// Registers the console's routes and starts recording the members' signals. Must be called within
/// a Tokio runtime, on which it spawns tasks.
pub fn add_routes(
    router: &mut Router,
    handle: &MemberHandle,
    fetch: FetchFn,
    config: ConsoleConfig,
) -> Recording {
    let sampler = sampler::start_sampler(handle.clone(), config.clone());
    let members = SignalCollector::new(handle.clone(), sampler, fetch);
    let recording = Recording::start(&members, &config);
    tokio::spawn(mtu_probe::probe_links(members.clone()));
    let all = members.clone();
    router.route(SIGNALS_PATH, node_permission, move |request: Request, _: Caller| {
        let (all, of) = (all.clone(), query_param(&request, "of"));
        let bytes = query_param(&request, "bytes").and_then(|bytes| bytes.parse::<usize>().ok());
        async move {
            match (of, bytes) {
                (Some(id), _) => all
                    .signals_of(&id)
                    .await
                    .map_or_else(member_unreachable, |signals| json(&signals)),
                (None, Some(bytes)) => {
                    page(TEXT, vec![b' '; bytes.min(mtu_probe::LARGE_BYTES)].into())
                }
                (None, None) => json(&all.sampler.signals()),
            }
        }
    });
    let all = members.clone();
    let log = move |request: Request, _: Caller| {
        let (all, name) = (all.clone(), query_param(&request, "name").unwrap_or_default());
        async move {
            all.fetch_page(&name, LOG_PATH)
                .await
                .map_or_else(member_unreachable, |text| page(TEXT, text))
        }
    };
    router.route("/synod/node/log", |_| RequiredAccess::Root, log);
    router.route("/synod/node/events", node_permission, move |request: Request, _: Caller| {
        let (members, name) = (members.clone(), query_param(&request, "name").unwrap_or_default());
        async move {
            members.events(&name).await.map_or_else(member_unreachable, |text| page(TEXT, text))
        }
    });
    let record = recording.clone();
    router.route("/synod/diagnosis", node_permission, move |request: Request, _: Caller| {
        let (record, at) = (record.clone(), query_param(&request, "at"));
        async move {
            let Some(at) = at else { return json(&record.diagnose_now().await) };
            let found = match at.parse() {
                Ok(at) => record.diagnose_at(at).await,
                Err(_) => Err(format!("at={at} is not a number of milliseconds since 1970")),
            };
            found.unwrap_or_else(|reason| error_response(StatusCode::BAD_REQUEST, &reason))
        }
    });
    let mut add_get = |path, handler: fn(&Recording, &Request) -> Response<Body>| {
        let record = recording.clone();
        router.route(path, node_permission, move |request: Request, _: Caller| {
            std::future::ready(handler(&record, &request))
        });
    };
    add_get("/synod/incidents", |record, _| json(&record.incidents()));
    add_get("/synod/changes", |record, _| json(&record.changes()));
    add_get("/synod/checks", |record, request| {
        json(&record.registry().transitions(&query_param(request, "service").unwrap_or_default()))
    });
    router.route(pages::CONSOLE_PATH, |_| RequiredAccess::Public, pages::serve);
    recording
}

/// Returns the value of a query parameter.
pub fn query_param(request: &Request, name: &str) -> Option<String> {
    let mut pairs = form_urlencoded::parse(request.uri().query()?.as_bytes());
    pairs.find(|(add_get, _)| add_get == name).map(|(_, value)| value.into_owned())
}

fn member_unreachable() -> Response<Body> {
    error_response(StatusCode::NOT_FOUND, "that member does not answer here")
}

fn error_response(status: StatusCode, reason: &str) -> Response<Body> {
    let mut response = Response::new(Body::from(format!("{reason}\n")));
    *response.status_mut() = status;
    response
}

fn json(value: &impl serde::Serialize) -> Response<Body> {
    match serde_json::to_vec(value) {
        Ok(text) => page("application/json", text.into()),
        Err(e) => error_response(StatusCode::INTERNAL_SERVER_ERROR, &e.to_string()),
    }
}

fn page(kind: &'static str, text: Bytes) -> Response<Body> {
    let mut response = Response::new(Body::from(text));
    for (name, value) in [
        (header::CONTENT_TYPE, kind),
        (header::CACHE_CONTROL, "no-cache"),
        (header::CONTENT_SECURITY_POLICY, CSP),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
    ] {
        response.headers_mut().insert(name, HeaderValue::from_static(value));
    }
    response
}
