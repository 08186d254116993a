//! Loki's HTTP API, for log shippers and for Grafana.
//!
//! **Invariants**
//! - A push stores only log lines, and only of applications that its sender may change. A container's
//!   lines have the labels that its machine gave them.
//! - Every read goes through [`Events::query`], which checks the caller's rights. The gaps of its
//!   answer become `warnings`.
//! - A path or a parameter that is not implemented gets 501, with its name.
//!
//! **Where to look**
//! - `push/`: decodes a push, and makes blocks of it.
//! - `query.rs`: `query` and `query_range`. `index.rs`: labels, series, statistics and volumes.
//! - `tail.rs`: new lines over a WebSocket. `detected.rs`: the fields of the latest lines.
//! - `params.rs` reads the parameters, and `results.rs` writes the responses.
//!
//! **Manual**: `docs/replacing/loki.md`.
//!
//! **Must not know**: how events are stored, the keyspace, or other APIs.
//!
//! Written from "Loki HTTP API" in Loki's documentation, without its source.

mod detected;
mod index;
mod params;
mod push;
mod query;
mod results;
mod tail;

use http::{Method, Response, StatusCode};
use params::Params;
use serde_json::{Value, json};
use std::sync::Arc;
use synod_event_service::Events;
use synod_events::{Answer, Error};
use synod_http::{Body, BodyError, Caller, Principal, Request, RequiredAccess, Router};
use synod_http::{drain_body, read_body, respond};
use synod_kv_coordination::JOBS;
use synod_kv_state::KeyPermission;
use tokio::sync::Semaphore;

const PREFIX: &str = "/loki/api/v1/";
const READY_PATH: &str = "/ready";
const PUSH_PATH: &str = "/loki/api/v1/push";
const TAIL_PATH: &str = "/loki/api/v1/tail";
/// The prefix of the paths that Loki has deprecated.
const DEPRECATED_PREFIX: &str = "/api/prom";

/// The maximum size of a form with a read's parameters.
const FORM_BYTES_MAX: usize = 256 << 10;
/// The maximum number of pushes that are decoded at a time.
const PUSHES_MAX: usize = 4;

/// Registers the API. A machine passes on a container's push under `container_prefix`, with the
/// container's labels as its query.
pub fn route(router: &mut Router, events: &Events, container_prefix: &str) {
    let pushes = Arc::new(Semaphore::new(PUSHES_MAX));

    let serve_container = {
        let events = events.clone();
        let pushes = pushes.clone();
        move |request: Request, _: Caller| {
            let stored = push::serve_container(events.clone(), request, pushes.clone());
            async move { stored.await.unwrap_or_else(Refusal::into_response) }
        }
    };
    let path = format!("{container_prefix}{PUSH_PATH}");
    router.route(&path, |_| RequiredAccess::Worker, serve_container);

    // Vector asks this before it pushes.
    router.route(
        READY_PATH,
        |_| RequiredAccess::Public,
        |_: Request, _: Caller| async { respond(StatusCode::OK, "text/plain", "ready\n") },
    );

    for prefix in ["/loki", DEPRECATED_PREFIX] {
        let events = events.clone();
        let pushes = pushes.clone();
        router.route(prefix, permission, move |request: Request, caller: Caller| {
            let api = Call { events: events.clone(), caller: caller.identity };
            let pushes = pushes.clone();
            async move { api.serve(request, pushes).await.unwrap_or_else(Refusal::into_response) }
        });
    }
}

/// The handlers limit each call to the caller's applications.
fn permission(request: &Request) -> RequiredAccess {
    match request.uri().path() {
        PUSH_PATH => RequiredAccess::ApiOrApplication(JOBS, KeyPermission::Write),
        _ => RequiredAccess::READ_OWN_JOBS,
    }
}

/// A status with its reason, which Loki's clients expect as plain text.
#[derive(PartialEq, Eq, Debug)]
struct Refusal(StatusCode, String);

impl Refusal {
    fn invalid(reason: impl Into<String>) -> Refusal {
        Refusal(StatusCode::BAD_REQUEST, reason.into())
    }

    fn not_implemented(what: &str) -> Refusal {
        Refusal(StatusCode::NOT_IMPLEMENTED, format!("Synod does not implement Loki's {what}"))
    }

    fn into_response(self) -> Response<Body> {
        respond(self.0, "text/plain; charset=utf-8", self.1 + "\n")
    }
}

impl From<Error> for Refusal {
    fn from(error: Error) -> Refusal {
        let status = match error {
            Error::Invalid(_) => StatusCode::BAD_REQUEST,
            Error::Denied(_) => StatusCode::FORBIDDEN,
            Error::Unavailable(_) => StatusCode::SERVICE_UNAVAILABLE,
            Error::Unreadable(_) | Error::InDoubt(_) => StatusCode::INTERNAL_SERVER_ERROR,
        };
        Refusal(status, error.to_string())
    }
}

impl From<synod_logql::Error> for Refusal {
    fn from(error: synod_logql::Error) -> Refusal {
        Refusal::invalid(error.to_string())
    }
}

impl From<BodyError> for Refusal {
    fn from(error: BodyError) -> Refusal {
        let status = match error {
            BodyError::TooLarge(_) => StatusCode::PAYLOAD_TOO_LARGE,
            BodyError::TimedOut => StatusCode::REQUEST_TIMEOUT,
            BodyError::Broken(_) => StatusCode::BAD_REQUEST,
        };
        Refusal(status, error.to_string())
    }
}

/// One request's caller, and the events that it reads or writes.
struct Call {
    events: Events,
    caller: Principal,
}

impl Call {
    async fn serve(
        self,
        request: Request,
        pushes: Arc<Semaphore>,
    ) -> Result<Response<Body>, Refusal> {
        if request.uri().path() == PUSH_PATH && request.method() == Method::POST {
            return push::serve(self.events, push::Sender::Caller(self.caller), request, pushes)
                .await;
        }
        if request.uri().path() == TAIL_PATH {
            return tail::serve(self, request).await;
        }

        let (head, body) = request.into_parts();
        let path = head.uri.path();
        let Some(read) = Read::at(path) else {
            drain_body(body).await;
            return Err(match path {
                PUSH_PATH => Refusal(StatusCode::METHOD_NOT_ALLOWED, "a push needs POST".into()),
                _ => Refusal::not_implemented(path),
            });
        };

        let form = read_body(body, FORM_BYTES_MAX).await?;
        if !matches!(head.method, Method::GET | Method::HEAD | Method::POST) {
            let reason = format!("{path} needs GET or POST");
            return Err(Refusal(StatusCode::METHOD_NOT_ALLOWED, reason));
        }

        let now_ns = synod_events::nanos(synod_clock::now_ms() + 1);
        let params = Params::new(head.uri.query().unwrap_or(""), &form, now_ns);
        let result = self.read(read, &params).await?;
        Ok(respond(StatusCode::OK, "application/json", results::to_text(&result)))
    }

    async fn read(&self, read: Read, params: &Params) -> Result<Value, Refusal> {
        match read {
            Read::Query => query::instant(self, params).await,
            Read::QueryRange => query::range(self, params).await,
            Read::Labels => index::labels(self, params).await,
            Read::LabelValues(name) => index::label_values(self, params, &name).await,
            Read::Fields => detected::read(self, params, None).await,
            Read::FieldValues(name) => detected::read(self, params, Some(&name)).await,
            Read::Series => index::series(self, params).await,
            Read::Stats => index::stats(self, params).await,
            Read::Volume => index::volume(self, params, false).await,
            Read::VolumeRange => index::volume(self, params, true).await,
            Read::BuildInfo => Ok(json!({
                "version": env!("CARGO_PKG_VERSION"),
                "revision": "", "branch": "", "buildDate": "", "buildUser": "", "goVersion": "",
            })),
        }
    }

    async fn query(&self, request: synod_events::Request) -> Result<Answer, Refusal> {
        Ok(self.events.query(&self.caller, request).await?)
    }
}

/// The endpoints that read.
enum Read {
    Query,
    QueryRange,
    Labels,
    LabelValues(String),
    Fields,
    FieldValues(String),
    Series,
    Stats,
    Volume,
    VolumeRange,
    BuildInfo,
}

impl Read {
    fn at(path: &str) -> Option<Read> {
        Some(match path.strip_prefix(PREFIX)? {
            "query" => Read::Query,
            "query_range" => Read::QueryRange,
            "labels" | "label" => Read::Labels,
            "detected_fields" => Read::Fields,
            "series" => Read::Series,
            "index/stats" => Read::Stats,
            "index/volume" => Read::Volume,
            "index/volume_range" => Read::VolumeRange,
            "status/buildinfo" => Read::BuildInfo,
            other => {
                let (of, name) = other.strip_suffix("/values")?.split_once('/')?;
                let name = percent_encoding::percent_decode_str(name).decode_utf8_lossy().into();
                match of {
                    "label" => Read::LabelValues(name),
                    "detected_field" => Read::FieldValues(name),
                    _ => return None,
                }
            }
        })
    }
}
