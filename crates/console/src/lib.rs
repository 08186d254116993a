//! The web console and its JSON endpoints, which show what is wrong with the cluster and why.
//!
//! **Invariants**
//! - Every response is built from this node's state and the other nodes' replies, so no quorum is
//!   needed.
//! - Pages load no external resources, and a Content Security Policy enforces this.
//!
//! **Must not know**: how the diagnosis reaches a verdict.

mod changes;
mod members;
mod pages;
mod record;
mod registry;
mod signals;
mod sizes;

use bytes::Bytes;
pub use changes::{Things, kept_timeline, setting};
use http::{HeaderValue, Response, StatusCode, header};
use members::Members;
pub use pages::{Rooted, is_root};
pub use record::Recording;
use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::Arc;
use synod_diagnose::{Jobs, Series, ZooKeeper};
use synod_host::Handle;
use synod_http::{Body, Caller, Counts, Front, Need, Request, about_node};

/// Path at which a node serves its signals.
pub const SIGNALS: &str = "/synod/signals";
/// Path at which a node serves its most recent log lines.
pub const LOG: &str = "/synod/log";

/// Fetches a URL on another node's client port. Resolves to `None` if the node does not respond.
pub type Ask =
    Arc<dyn Fn(String) -> Pin<Box<dyn Future<Output = Option<Bytes>> + Send>> + Send + Sync>;

const TEXT: &str = "text/plain; charset=utf-8";

/// Content Security Policy that restricts console pages to this node.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self' data:; \
                      connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'";

/// This node's console settings, and its sources of signals outside the replicated state.
#[derive(Clone)]
pub struct Own {
    /// Disk space for recording the members' signals, in bytes.
    pub record_bytes: u64,
    /// Whether to transfer leadership while this node's disk, CPU or memory is unhealthy.
    pub heal: bool,
    /// Election timeout in milliseconds.
    pub election_ms: u64,
    /// Keyspace size of the first cell, in bytes, at which writes are rejected. 0 means unlimited.
    pub quota_bytes: u64,
    /// Settings by name, each encoded by [`setting`].
    pub settings: BTreeMap<String, String>,
    /// Lists objects to track in the timeline besides members, cells, users and services.
    pub things: fn(&Handle) -> Things,
    /// Client statistics.
    pub clients: Arc<Counts>,
    /// Returns the job signals.
    pub jobs: Arc<dyn Fn() -> Jobs + Send + Sync>,
    /// Returns the signals about ZooKeeper clients.
    pub zookeeper: Arc<dyn Fn() -> ZooKeeper + Send + Sync>,
    /// See [`synod_diagnose::Signals::series`].
    pub series: Arc<dyn Fn() -> Option<Series> + Send + Sync>,
    /// See [`synod_diagnose::Signals::lost_copies`].
    pub lost_copies: Arc<dyn Fn() -> u64 + Send + Sync>,
    /// See [`synod_diagnose::Signals::sealing`].
    pub sealing: Arc<dyn Fn() -> Option<synod_diagnose::SealingProblem> + Send + Sync>,
    /// See [`synod_diagnose::Signals::open_addresses`].
    pub open: Arc<dyn Fn() -> Vec<String> + Send + Sync>,
}

/// Registers the console's routes and starts recording the members' signals. Must be called within
/// a Tokio runtime, on which it spawns tasks.
pub fn route(front: &mut Front, handle: &Handle, ask: Ask, own: Own) -> Recording {
    let watched = signals::watch(handle.clone(), own.clone());
    let members = Members::new(handle.clone(), watched, ask);
    let recording = Recording::begin(&members, &own);
    tokio::spawn(sizes::try_links(members.clone()));
    let all = members.clone();
    front.route(SIGNALS, about_node, move |request: Request, _: Caller| {
        let (all, of) = (all.clone(), asked_for(&request, "of"));
        let bytes = asked_for(&request, "bytes").and_then(|bytes| bytes.parse::<usize>().ok());
        async move {
            match (of, bytes) {
                (Some(id), _) => all.one(&id).await.map_or_else(no_answer, |told| json(&told)),
                (None, Some(bytes)) => page(TEXT, vec![b' '; bytes.min(sizes::LARGE_BYTES)].into()),
                (None, None) => json(&all.watched.signals()),
            }
        }
    });
    let all = members.clone();
    let log = move |request: Request, _: Caller| {
        let (all, name) = (all.clone(), asked_for(&request, "name").unwrap_or_default());
        async move { all.page(&name, LOG).await.map_or_else(no_answer, |text| page(TEXT, text)) }
    };
    front.route("/synod/node/log", |_| Need::Root, log);
    front.route("/synod/node/events", about_node, move |request: Request, _: Caller| {
        let (members, name) = (members.clone(), asked_for(&request, "name").unwrap_or_default());
        async move { members.events(&name).await.map_or_else(no_answer, |text| page(TEXT, text)) }
    });
    let record = recording.clone();
    front.route("/synod/diagnosis", about_node, move |request: Request, _: Caller| {
        let (record, at) = (record.clone(), asked_for(&request, "at"));
        async move {
            let Some(at) = at else { return json(&record.now().await) };
            let found = match at.parse() {
                Ok(at) => record.at(at).await,
                Err(_) => Err(format!("at={at} is not a number of milliseconds since 1970")),
            };
            found.unwrap_or_else(|why| refuse(StatusCode::BAD_REQUEST, &why))
        }
    });
    let mut known = |path, answer: fn(&Recording, &Request) -> Response<Body>| {
        let record = recording.clone();
        front.route(path, about_node, move |request: Request, _: Caller| {
            std::future::ready(answer(&record, &request))
        });
    };
    known("/synod/incidents", |record, _| json(&record.incidents()));
    known("/synod/changes", |record, _| json(&record.changes()));
    known("/synod/checks", |record, request| {
        json(&record.registry().turns(&asked_for(request, "service").unwrap_or_default()))
    });
    front.route(pages::CONSOLE, |_| Need::Nothing, pages::file);
    recording
}

/// Returns the value of a query parameter.
pub fn asked_for(request: &Request, name: &str) -> Option<String> {
    let mut pairs = form_urlencoded::parse(request.uri().query()?.as_bytes());
    pairs.find(|(known, _)| known == name).map(|(_, value)| value.into_owned())
}

fn no_answer() -> Response<Body> {
    refuse(StatusCode::NOT_FOUND, "that member does not answer here")
}

fn refuse(status: StatusCode, why: &str) -> Response<Body> {
    let mut response = Response::new(Body::from(format!("{why}\n")));
    *response.status_mut() = status;
    response
}

fn json(value: &impl serde::Serialize) -> Response<Body> {
    match serde_json::to_vec(value) {
        Ok(text) => page("application/json", text.into()),
        Err(e) => refuse(StatusCode::INTERNAL_SERVER_ERROR, &e.to_string()),
    }
}

fn page(kind: &'static str, text: Bytes) -> Response<Body> {
    let mut response = Response::new(Body::from(text));
    for (name, value) in [
        (header::CONTENT_TYPE, kind),
        (header::CACHE_CONTROL, "no-cache"),
        (header::CONTENT_SECURITY_POLICY, POLICY),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
    ] {
        response.headers_mut().insert(name, HeaderValue::from_static(value));
    }
    response
}
