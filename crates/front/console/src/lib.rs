//! The web console and its JSON endpoints, which show what is wrong with the cluster and why.
//!
//! **Invariants**
//! - Every response is built from this node's state and the other nodes' replies, so no quorum is
//!   needed.
//! - Pages load no external resources, and a Content Security Policy enforces this.
//!
//! **Where to look**
//! - `../pages/`: the HTML, JavaScript and CSS, which `pages.rs` serves.
//! - `actions.rs`: what the buttons call.
//! - `host/`: the console's public host, and its sessions.
//! - Grafana's dashboards are stored by the module `dashboard_store` of `synod-changes`, edited
//!   through `actions/dashboards.rs`, read by `../pages/grafana.js`, transformed by
//!   `../pages/transformations.js` and drawn by `../pages/panels.js`.
//!
//! **Must not know**: how signals are collected, or how the diagnosis reaches a verdict.

pub mod actions;
pub mod host;
mod instances;
mod pages;

use bytes::Bytes;
use http::{HeaderValue, Response, StatusCode, header};
pub use instances::check_output;
pub use pages::{RootRedirect, is_root};
use synod_api_records::dashboard::{BUILTIN_DASHBOARDS, builtin_summaries};
use synod_diagnose::Audience;
use synod_diagnose_collector::viewer::{self, Viewers};
use synod_diagnose_collector::{MTU_PROBE_BYTES, Recording, SIGNALS_PATH, WRITES_PATH};
use synod_http::{
    Body, Caller, Request, RequiredAccess, Router, is_read_only, node_permission, query_param,
};
use synod_jobs_client::masking::MASKED_HEADER;
use synod_jobs_secrets::SecretCache;
use synod_kv_services::Keyspace;

/// Path at which a node serves its most recent log lines.
pub const LOG_PATH: &str = "/synod/log";

const TEXT: &str = "text/plain; charset=utf-8";

/// Content Security Policy that restricts console pages to this node.
const CSP: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self' data:; \
                      connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'";

/// Registers the console's routes.
pub fn add_routes(
    router: &mut Router,
    recording: &Recording,
    viewers: &Viewers,
    keyspace: &Keyspace,
) {
    let members = recording.members().clone();
    let shared_members = members.clone();
    let log = move |request: Request, _: Caller| {
        let shared_members = shared_members.clone();
        let name = query_param(&request, "name").unwrap_or_default();
        async move {
            shared_members
                .fetch_page(&name, LOG_PATH)
                .await
                .map_or_else(member_unreachable, |text| page(TEXT, text))
        }
    };
    router.route("/synod/node/log", |_| RequiredAccess::Root, log);
    router.route("/synod/node/events", node_permission, move |request: Request, _: Caller| {
        let members = members.clone();
        let name = query_param(&request, "name").unwrap_or_default();
        async move {
            members.events(&name).await.map_or_else(member_unreachable, |text| page(TEXT, text))
        }
    });
    let mut routes = ViewRoutes { router, recording, viewers, secrets: SecretCache::new(keyspace) };
    routes.add(SIGNALS_PATH, node_permission, signals);
    routes.add("/synod/diagnosis", own_permission, diagnosis);
    routes.add("/synod/incidents", own_permission, |view| async move {
        let incidents = view.recording.incidents(&view.audience);
        masked(incidents, view.secrets, view.audience).await
    });
    routes.add("/synod/checks", own_permission, |view| async move {
        let service = query_param(&view.request, "service").unwrap_or_default();
        let transitions = view.recording.check_transitions(&service, &view.audience);
        masked(transitions, view.secrets, view.audience).await
    });
    routes.add("/synod/changes", own_permission, |view| async move {
        let changes = view.recording.changes(&view.caller.identity, &view.audience);
        masked(changes, view.secrets, view.audience).await
    });
    instances::route(router, viewers);
    let shared_recording = recording.clone();
    let writes = move |_: Request, _: Caller| {
        std::future::ready(json(&shared_recording.members().local_writes()))
    };
    router.route(WRITES_PATH, |_| RequiredAccess::Root, writes);
    router.route(pages::CONSOLE_PATH, |_| RequiredAccess::Public, pages::serve);
}

/// A request whose response depends on the caller's rights.
struct View {
    recording: Recording,
    request: Request,
    caller: Caller,
    audience: Audience,
    secrets: SecretCache,
}

struct ViewRoutes<'a> {
    router: &'a mut Router,
    recording: &'a Recording,
    viewers: &'a Viewers,
    secrets: SecretCache,
}

impl ViewRoutes<'_> {
    fn add<F: Future<Output = Response<Body>> + Send + 'static>(
        &mut self,
        path: &str,
        permission: fn(&Request) -> RequiredAccess,
        handler: fn(View) -> F,
    ) {
        let recording = self.recording.clone();
        let viewers = self.viewers.clone();
        let secrets = self.secrets.clone();
        self.router.route(path, permission, move |request: Request, caller: Caller| {
            let recording = recording.clone();
            let viewers = viewers.clone();
            let secrets = secrets.clone();
            async move {
                let audience = viewers.of(&caller.identity).await.audience;
                handler(View { recording, request, caller, audience, secrets }).await
            }
        });
    }
}

fn own_permission(request: &Request) -> RequiredAccess {
    if is_read_only(request.method()) {
        RequiredAccess::READ_OWN_DIAGNOSIS
    } else {
        RequiredAccess::Root
    }
}

async fn signals(View { recording, request, audience, .. }: View) -> Response<Body> {
    let bytes = query_param(&request, "bytes").and_then(|bytes| bytes.parse::<usize>().ok());
    let signals = match (query_param(&request, "of"), bytes) {
        (Some(id), _) => recording.members().signals_of(&id).await,
        (None, Some(bytes)) => return page(TEXT, vec![b' '; bytes.min(MTU_PROBE_BYTES)].into()),
        (None, None) => Some(recording.members().local_signals()),
    };
    let Some(mut signals) = signals else { return member_unreachable() };
    audience.limit_signals(&mut signals);
    json(&signals)
}

async fn diagnosis(View { recording, request, audience, secrets, .. }: View) -> Response<Body> {
    let Some(time) = query_param(&request, "at") else {
        let diagnosis = recording.diagnose_now(&audience).await;
        return masked(diagnosis, secrets, audience).await;
    };
    let found = match time.parse() {
        Ok(time) => recording.diagnose_at(time, &audience).await,
        Err(_) => Err(format!("at={time} is not a number of milliseconds since 1970")),
    };
    match found {
        Ok(diagnosis) => masked(diagnosis, secrets, audience).await,
        Err(reason) => error_response(StatusCode::BAD_REQUEST, &reason),
    }
}

/// Responds with a report that may quote programs, without the secrets of the jobs that the caller reads.
async fn masked(
    report: impl serde::Serialize + Send + 'static,
    secrets: SecretCache,
    audience: Audience,
) -> Response<Body> {
    let render = move || -> Result<(serde_json::Value, bool), String> {
        let mut report = serde_json::to_value(report).map_err(|e| e.to_string())?;
        let is_masked =
            secrets.current()?.mask_report(&mut report, |job| audience.reads_output(job));
        Ok((report, is_masked))
    };

    match synod_task::spawn_blocking(render).await.unwrap_or_else(|e| Err(e.to_string())) {
        Ok((report, is_masked)) => {
            let mut response = json(&report);
            if is_masked {
                response.headers_mut().insert(MASKED_HEADER, HeaderValue::from_static("1"));
            }
            response
        }
        Err(reason) => error_response(StatusCode::SERVICE_UNAVAILABLE, &reason),
    }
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
