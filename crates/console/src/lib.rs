//! The web console and its JSON endpoints, which show what is wrong with the cluster and why.
//!
//! **Invariants**
//! - Every response is built from this node's state and the other nodes' replies, so no quorum is
//!   needed.
//! - Pages load no external resources, and a Content Security Policy enforces this.
//!
//! **Must not know**: how signals are collected, or how the diagnosis reaches a verdict.

pub mod actions;
mod dashboard;
pub mod dashboard_store;
mod pages;

use bytes::Bytes;
pub use dashboard::{
    BUILTIN_DASHBOARDS, Dashboard, DashboardError, DashboardSummary, builtin_summaries,
    check_dashboard_name,
};
use http::{HeaderValue, Response, StatusCode, header};
pub use pages::{RootRedirect, is_root};
use synod_diagnose_collector::{MTU_PROBE_BYTES, Recording, SIGNALS_PATH, WRITES_PATH};
use synod_http::{Body, Caller, Request, RequiredAccess, Router, node_permission};

/// Path at which a node serves its most recent log lines.
pub const LOG_PATH: &str = "/synod/log";

const TEXT: &str = "text/plain; charset=utf-8";

/// Content Security Policy that restricts console pages to this node.
const CSP: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self' data:; \
                      connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'";

/// Registers the console's routes.
pub fn add_routes(router: &mut Router, recording: &Recording) {
    let members = recording.members().clone();
    let shared_members = members.clone();
    router.route(SIGNALS_PATH, node_permission, move |request: Request, _: Caller| {
        let (shared_members, member) = (shared_members.clone(), query_param(&request, "of"));
        let bytes = query_param(&request, "bytes").and_then(|bytes| bytes.parse::<usize>().ok());
        async move {
            match (member, bytes) {
                (Some(id), _) => shared_members
                    .signals_of(&id)
                    .await
                    .map_or_else(member_unreachable, |signals| json(&signals)),
                (None, Some(bytes)) => page(TEXT, vec![b' '; bytes.min(MTU_PROBE_BYTES)].into()),
                (None, None) => json(&shared_members.local_signals()),
            }
        }
    });
    let shared_members = members.clone();
    let log = move |request: Request, _: Caller| {
        let (shared_members, name) =
            (shared_members.clone(), query_param(&request, "name").unwrap_or_default());
        async move {
            shared_members
                .fetch_page(&name, LOG_PATH)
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
    let shared_recording = recording.clone();
    router.route("/synod/diagnosis", node_permission, move |request: Request, _: Caller| {
        let (shared_recording, time) = (shared_recording.clone(), query_param(&request, "at"));
        async move {
            let Some(time) = time else { return json(&shared_recording.diagnose_now().await) };
            let found = match time.parse() {
                Ok(time) => shared_recording.diagnose_at(time).await,
                Err(_) => Err(format!("at={time} is not a number of milliseconds since 1970")),
            };
            match found {
                Ok(diagnosis) => json(&diagnosis),
                Err(reason) => error_response(StatusCode::BAD_REQUEST, &reason),
            }
        }
    });
    let mut add_get = |path, handler: fn(&Recording, &Request) -> Response<Body>| {
        let shared_recording = recording.clone();
        router.route(path, node_permission, move |request: Request, _: Caller| {
            std::future::ready(handler(&shared_recording, &request))
        });
    };
    add_get("/synod/incidents", |shared_recording, _| json(&shared_recording.incidents()));
    add_get("/synod/checks", |shared_recording, request| {
        json(
            &shared_recording
                .check_transitions(&query_param(request, "service").unwrap_or_default()),
        )
    });
    let shared_recording = recording.clone();
    router.route("/synod/changes", node_permission, move |_: Request, caller: Caller| {
        std::future::ready(json(&shared_recording.changes(&caller.identity)))
    });
    let shared_recording = recording.clone();
    let writes = move |_: Request, _: Caller| {
        std::future::ready(json(&shared_recording.members().local_writes()))
    };
    router.route(WRITES_PATH, |_| RequiredAccess::Root, writes);
    router.route(pages::CONSOLE_PATH, |_| RequiredAccess::Public, pages::serve);
}

/// Returns the value of a query parameter.
pub fn query_param(request: &Request, name: &str) -> Option<String> {
    let mut pairs = form_urlencoded::parse(request.uri().query()?.as_bytes());
    pairs.find(|(key, _)| key == name).map(|(_, value)| value.into_owned())
}

fn member_unreachable() -> Response<Body> {
    error_response(StatusCode::NOT_FOUND, "the requested member is unreachable from this node")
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

fn page(content_type: &'static str, body: Bytes) -> Response<Body> {
    let mut response = Response::new(Body::from(body));
    for (name, value) in [
        (header::CONTENT_TYPE, content_type),
        (header::CACHE_CONTROL, "no-cache"),
        (header::CONTENT_SECURITY_POLICY, CSP),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
    ] {
        response.headers_mut().insert(name, HeaderValue::from_static(value));
    }
    response
}
