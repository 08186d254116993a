//! OpenTelemetry's logs and traces become events here, and Jaeger's query API reads the spans back.
//!
//! **Invariants**
//! - A container's records have the labels that its machine gave them, whatever they say.
//! - Logs enter a deployed application only with the right to write it.
//! - An export that is refused as a whole stores nothing.
//!
//! **Where to look**
//! - `export.rs`: the way in. `wire.rs` decodes, and `convert.rs` makes events, with `fields.rs` and
//!   `sampling.rs`. `errors.rs` counts the errors.
//! - `sender.rs`: whose records they are, and who may send them.
//! - `stored.rs`: reads spans back, for `jaeger/` and `examples.rs`.
//!
//! **Manual**: `docs/reference/events.md#traces`.
//!
//! **Must not know**: how events or series are stored, or how a container reaches its machine.

mod convert;
mod errors;
mod examples;
mod export;
mod fields;
mod jaeger;
mod sampling;
mod sender;
mod stored;
mod wire;

use export::Signal;
use http::StatusCode;
use std::sync::Arc;
use synod_diagnose_collector::viewer::Viewers;
use synod_event_service::Events;
use synod_events::Error;
use synod_http::{Caller, Request, RequiredAccess, Router};
use synod_kv_state::KeyPermission;
use synod_monitor::Monitor;

/// The permission to push series, or to write some application.
const SEND: RequiredAccess =
    RequiredAccess::ApiOrApplication("synod/api/series", KeyPermission::Write);

/// The parts of a node that these APIs use.
#[derive(Clone)]
pub struct Otlp {
    events: Events,
    monitor: Option<Monitor>,
    viewers: Viewers,
    errors: Arc<errors::SentErrors>,
}

impl Otlp {
    pub fn new(events: Events, monitor: Option<Monitor>, viewers: Viewers) -> Otlp {
        Otlp { events, monitor, viewers, errors: Arc::default() }
    }

    /// Returns the recent errors in the log records that this node has received.
    pub fn errors(&self, now_ms: u64) -> Vec<synod_jobs_logs::ErrorCount> {
        self.errors.recent(now_ms)
    }

    /// Registers the APIs. A machine passes on a container's request under `container_prefix`, with
    /// the container's labels as its query.
    pub fn route(&self, router: &mut Router, container_prefix: &str) {
        for signal in [Signal::Logs, Signal::Traces, Signal::Metrics] {
            for path in [signal.http_path(), signal.grpc_path()] {
                let path = format!("{container_prefix}{path}");
                let handler = self
                    .handler(move |otlp, request, _| otlp.export_from_container(signal, request));
                router.route(&path, |_| RequiredAccess::Worker, handler);
            }
        }

        let exporter = |signal| {
            self.handler(move |otlp, request, caller| otlp.export(signal, request, caller))
        };
        for signal in [Signal::Logs, Signal::Traces] {
            let beside_metrics = format!("/api/v1/otlp{}", signal.http_path());
            for path in [signal.http_path(), signal.grpc_path(), &beside_metrics] {
                router.route(path, |_| SEND, exporter(signal));
            }
        }

        // The monitor serves the HTTP paths of metrics itself.
        let metrics = Signal::Metrics;
        router.route(metrics.grpc_path(), |_| RequiredAccess::WRITE_SERIES, exporter(metrics));

        let outlines = self.handler(|otlp, request, _| otlp.count_forwarded(request));
        router.route(synod_monitor::SPANS_PATH, |_| RequiredAccess::WRITE_SERIES, outlines);

        let examples = self.handler(|otlp, request, _| examples::serve(otlp.events, request));
        router.route("/api/v1/traces", |_| RequiredAccess::READ_SERIES, examples);

        let queries =
            self.handler(|otlp, request, caller| jaeger::serve(otlp.events, request, caller));
        router.route(jaeger::PREFIX, |_| RequiredAccess::READ_OWN_JOBS, queries);
    }

    fn handler<S, F>(&self, serve: S) -> impl Fn(Request, Caller) -> F + use<S, F>
    where
        S: Fn(Otlp, Request, Caller) -> F,
    {
        let otlp = self.clone();
        move |request, caller| serve(otlp.clone(), request, caller)
    }
}

fn status_of(error: &Error) -> StatusCode {
    match error {
        Error::Invalid(_) => StatusCode::BAD_REQUEST,
        Error::Denied(_) => StatusCode::FORBIDDEN,
        Error::Unavailable(_) => StatusCode::SERVICE_UNAVAILABLE,
        // An exporter does not repeat such a request, so nothing is stored twice.
        Error::InDoubt(_) | Error::Unreadable(_) => StatusCode::INTERNAL_SERVER_ERROR,
    }
}

fn now_ns() -> i64 {
    synod_events::nanos(synod_clock::now_ms())
}
