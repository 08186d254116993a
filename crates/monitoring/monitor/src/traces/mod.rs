//! Derives the request series of services from OTLP traces, and keeps a few traces as examples.
//!
//! The two spans of a call come from different programs, and must be joined on one node. Every node
//! therefore forwards traces to the reachable node with the lowest name, which reports the counts
//! as a balancer does.

mod call_graph;
mod wire;

use crate::api::handlers::url_encode;
use crate::api::json::{ApiError, ApiResponse};
use crate::api::params::Params;
use crate::api::request_limits::count_items;
use crate::compression::BodyError;
use crate::ingest::otlp;
use crate::ingest::otlp_wire::PartialSuccess;
use crate::ingest::reports::ReportKind;
use crate::memory;
use crate::monitor::{Monitor, lock_ignoring_poison, now_ms};
use bytes::Bytes;
use call_graph::{CallGraph, SPANS_MAX};
use http::{Method, Request, Response, StatusCode, header};
use std::sync::Mutex;
use std::time::Duration;
use synod_kv_runtime::memory::Reservation;

/// The paths that accept traces: OTLP's default, and the sibling of the path for metrics.
pub const TRACE_PATHS: [&str; 2] = ["/v1/traces", "/api/v1/otlp/v1/traces"];
/// Time between reports.
const INTERVAL: Duration = Duration::from_secs(4);
/// Timeout and maximum response size for forwarding traces to another node.
const FORWARD_TIMEOUT: Duration = Duration::from_secs(3);
const FORWARD_RESPONSE_MAX: usize = 64 << 10;
/// Memory per decoded protobuf item, and per byte of decoded JSON.
const ITEM_BYTES: usize = 320;
const JSON_FACTOR: usize = 16;

/// A node's traces.
#[derive(Default)]
pub(crate) struct Traces(Mutex<CallGraph>);

impl Monitor {
    /// Forwards a trace export to the reachable node with the lowest name, and returns its
    /// response. Returns `None` if the request is not a trace export or no node with a lower name
    /// accepts it.
    pub(crate) async fn forward_traces(&self, request: &Request<Bytes>) -> Option<Response<Bytes>> {
        let is_export =
            request.method() == Method::POST && TRACE_PATHS.contains(&request.uri().path());
        if !is_export || request.uri().query() == Some("nodes=local") {
            return None;
        }
        let mut peers = self.peers();
        peers.retain(|peer| peer.name.as_str() < self.node());
        peers.sort_by(|a, b| a.name.cmp(&b.name));
        for peer in peers {
            let mut copy = Request::post(format!("{}{}?nodes=local", peer.url, TRACE_PATHS[0]));
            for name in [header::CONTENT_TYPE, header::CONTENT_ENCODING] {
                if let Some(value) = request.headers().get(&name) {
                    copy = copy.header(name, value.clone());
                }
            }
            let copy = copy.body(request.body().clone()).ok()?;
            let sent = self.client().send(copy, FORWARD_RESPONSE_MAX);
            // If the peer rejects the request as invalid, this node will reject it too.
            if let Ok(Ok(response)) = tokio::time::timeout(FORWARD_TIMEOUT, sent).await
                && response.status() == StatusCode::OK
                && let Some(kind) = response.headers().get(header::CONTENT_TYPE)
            {
                let builder = Response::builder().header(header::CONTENT_TYPE, kind.clone());
                return builder.body(response.body().clone()).ok();
            }
        }
        None
    }

    /// Handles an export of traces on this node.
    pub(crate) fn receive_traces(&self, request: &Request<Bytes>) -> Response<Bytes> {
        otlp::serve(self, request, "rejectedSpans", |body, is_json| self.add_spans(body, is_json))
    }

    fn add_spans(&self, body: &[u8], is_json: bool) -> Result<Option<PartialSuccess>, BodyError> {
        let bytes = if is_json { JSON_FACTOR * body.len() } else { ITEM_BYTES * count_items(body) };
        let mut reservation = Reservation::default();
        reservation.grow(bytes).map_err(|reason| {
            (memory::status(reason, StatusCode::PAYLOAD_TOO_LARGE), reason.to_string())
        })?;
        let spans = wire::read(body, is_json).map_err(|e| (StatusCode::BAD_REQUEST, e))?;
        let mut graph = lock_ignoring_poison(&self.0.traces.0);
        let now = now_ms();
        let mut partial = PartialSuccess::default();
        for span in spans {
            partial.error_message = match span.map(|span| graph.add(span, now)) {
                Some(true) => continue,
                Some(false) => format!("the limit of {SPANS_MAX} spans in memory is reached"),
                None => "a span has an invalid trace ID or span ID".into(),
            };
            partial.rejected_data_points += 1;
        }
        Ok((partial.rejected_data_points > 0).then_some(partial))
    }

    /// Handles `/api/v1/traces?service=NAME`: the examples that any node has kept.
    pub(crate) fn traces_api(&self, path: &str, form: &Params) -> Result<ApiResponse, ApiError> {
        let missing = || ApiError::bad_data("invalid parameter \"service\": a value is required");
        let service = form.get("service").ok_or_else(missing)?;
        let (mut results, warnings) = self.query_peers(path, form, usize::MAX)?;
        results.extend(lock_ignoring_poison(&self.0.traces.0).examples(service));
        let data = serde_json::Value::Array(results).to_string();
        Ok(ApiResponse { data, warnings, infos: Vec::new() })
    }

    /// Counts the requests that are due, and returns all counts unless there is nothing to report.
    fn count_requests(&self) -> Option<String> {
        let counted_elsewhere = self.services_with_reported_requests();
        let mut graph = lock_ignoring_poison(&self.0.traces.0);
        let was_idle = graph.is_idle();
        self.metrics().series_rejected.add(graph.advance(now_ms(), &counted_elsewhere));
        (!was_idle).then(|| graph.render())
    }
}

/// Reports the requests that this node has seen in traces.
pub(crate) async fn report_loop(monitor: Monitor) {
    let node = if monitor.node().is_empty() { "local" } else { monitor.node() };
    let kind = ReportKind::Traces;
    let sender = url_encode(node);
    let path = format!("{}?sender={sender}&started={}", kind.path(), now_ms());
    for sequence in 1..u64::MAX {
        tokio::time::sleep(INTERVAL).await;
        let task_monitor = monitor.clone();
        let counted = synod_task::spawn_blocking(move || task_monitor.count_requests()).await;
        let Ok(Some(page)) = counted else { continue };
        if let Ok(report) =
            Request::post(format!("{path}&sequence={sequence}")).body(Bytes::from(page))
        {
            monitor.handle_report(kind, report).await;
        }
    }
}
