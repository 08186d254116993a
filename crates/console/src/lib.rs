//! The pages for people: what is wrong and why, as JSON and in a browser.
//!
//! **Invariants**
//! - All is answered from what this node has and what the others answer: no quorum is needed.
//! - Nothing is loaded from elsewhere, and a browser is told so.
//!
//! **Must not know**: how a verdict is found.

mod members;
mod record;
mod signals;

use bytes::Bytes;
use http::{HeaderValue, Response, StatusCode, header};
use members::Members;
pub use record::Recording;
use record::services;
use std::pin::Pin;
use std::sync::Arc;
use synod_diagnose::{Jobs, ZooKeeper, judge};
use synod_host::Handle;
use synod_http::{Body, Caller, Counts, Front, Need, Request, about_node};

/// Where a node tells its signals.
pub const SIGNALS: &str = "/synod/signals";

/// Asks another node, by the URL of its clients' port, for a page; `None`: it does not answer.
pub type Ask =
    Arc<dyn Fn(String) -> Pin<Box<dyn Future<Output = Option<Bytes>> + Send>> + Send + Sync>;

const HTML: &str = "text/html; charset=utf-8";
const CSS: &str = "text/css; charset=utf-8";
const SCRIPT: &str = "text/javascript; charset=utf-8";

const PAGES: &[(&str, &str, &[u8])] = &[
    ("/console", HTML, include_bytes!("../pages/index.html")),
    ("/console/console.css", CSS, include_bytes!("../pages/console.css")),
    ("/console/console.js", SCRIPT, include_bytes!("../pages/console.js")),
    ("/console/base.js", SCRIPT, include_bytes!("../pages/base.js")),
    ("/console/now.js", SCRIPT, include_bytes!("../pages/now.js")),
    ("/console/incidents.js", SCRIPT, include_bytes!("../pages/incidents.js")),
    ("/console/keys.js", SCRIPT, include_bytes!("../pages/keys.js")),
    ("/console/sessions.js", SCRIPT, include_bytes!("../pages/sessions.js")),
    ("/console/services.js", SCRIPT, include_bytes!("../pages/services.js")),
    ("/console/jobs.js", SCRIPT, include_bytes!("../pages/jobs.js")),
    ("/console/job.js", SCRIPT, include_bytes!("../pages/job.js")),
    ("/console/graph.js", SCRIPT, include_bytes!("../pages/graph.js")),
    ("/console/alerts.js", SCRIPT, include_bytes!("../pages/alerts.js")),
    ("/console/objects.js", SCRIPT, include_bytes!("../pages/objects.js")),
    ("/console/query.js", SCRIPT, include_bytes!("../pages/query.js")),
    ("/console/zookeeper.js", SCRIPT, include_bytes!("../pages/zookeeper.js")),
];

/// What a page of the console may load and reach: this node.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self' data:; \
                      connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'";

/// What a node knows of itself beside its state, and what it may do.
#[derive(Clone)]
pub struct Own {
    /// Bytes of the disk for what the members tell.
    pub record_bytes: u64,
    /// Hand leadership over while this node's disk, processors or memory are sick.
    pub heal: bool,
    /// After how long without a leader it stands for election, ms.
    pub election_ms: u64,
    /// Bytes of the first cell's keyspace at which writes are refused; 0: none.
    pub quota_bytes: u64,
    /// Its clients.
    pub clients: Arc<Counts>,
    /// What it tells of jobs.
    pub jobs: Arc<dyn Fn() -> Jobs + Send + Sync>,
    /// What it tells of ZooKeeper's clients.
    pub zookeeper: Arc<dyn Fn() -> ZooKeeper + Send + Sync>,
    /// See [`synod_diagnose::Signals::lost_copies`].
    pub lost_copies: Arc<dyn Fn() -> u64 + Send + Sync>,
    /// See [`synod_diagnose::Signals::open_addresses`].
    pub open: Arc<dyn Fn() -> Vec<String> + Send + Sync>,
}

/// Adds the console and what it asks for, and begins to record what the members tell. Call it within
/// a runtime: the signals are watched there.
pub fn route(front: &mut Front, handle: &Handle, ask: Ask, own: Own) -> Recording {
    let watched = signals::watch(handle.clone(), own.clone());
    let members = Members::new(handle.clone(), watched, ask);
    let recording = Recording::begin(&members, &own);
    let all = members.clone();
    front.route(SIGNALS, about_node, move |request: Request, _: Caller| {
        let (all, of) = (all.clone(), asked_for(request.uri().query(), "of="));
        async move {
            match of {
                None => json(&all.watched.signals()),
                Some(id) => match all.one(&id).await {
                    Some(signals) => json(&signals),
                    None => refuse(StatusCode::NOT_FOUND, "that member does not answer here"),
                },
            }
        }
    });
    let record = recording.clone();
    front.route("/synod/diagnosis", about_node, move |request: Request, _: Caller| {
        let (members, record) = (members.clone(), record.clone());
        let at = asked_for(request.uri().query(), "at=");
        async move {
            let Some(at) = at else {
                let mut found = judge(members.nodes().await, &services(&members.handle));
                record.date(&mut found);
                return json(&found);
            };
            let found = match at.parse() {
                Ok(at) => record.at(at).await,
                Err(_) => Err(format!("at={at} is not a number of milliseconds since 1970")),
            };
            found.unwrap_or_else(|why| refuse(StatusCode::BAD_REQUEST, &why))
        }
    });
    let record = recording.clone();
    front.route("/synod/incidents", about_node, move |_: Request, _: Caller| {
        let all = record.incidents();
        async move { json(&all) }
    });
    front.route(
        "/console",
        |_| Need::Nothing,
        async |request: Request, _: Caller| {
            let path = request.uri().path().trim_end_matches('/');
            match PAGES.iter().find(|(known, ..)| *known == path) {
                Some((_, kind, text)) => page(kind, Bytes::from_static(text)),
                None => refuse(StatusCode::NOT_FOUND, "404 page not found"),
            }
        },
    );
    recording
}

/// What the query says after this.
fn asked_for(query: Option<&str>, name: &str) -> Option<String> {
    query?.split('&').find_map(|pair| pair.strip_prefix(name)).map(str::to_owned)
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
