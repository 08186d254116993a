//! Derives the request series of services from OTLP traces.
//!
//! The two spans of a call come from different programs, and must be joined on one node. Every node
//! therefore forwards an outline of each span to the reachable node with the lowest name, which reports the counts
//! as a balancer does.

mod call_graph;
mod queues;

use crate::ingest::reports::ReportKind;
use crate::monitor::{Monitor, lock_ignoring_poison, now_ms};
use bytes::Bytes;
use call_graph::CallGraph;
use http::Request;
use std::sync::Mutex;
use std::time::Duration;

pub use call_graph::{Span, SpanKind};

/// The path at which a node takes a JSON list of [`Span`]s from the others.
pub const SPANS_PATH: &str = "/synod/series/spans";
/// Timeout and maximum response size for forwarding traces to another node.
const FORWARD_TIMEOUT: Duration = Duration::from_secs(3);
const FORWARD_RESPONSE_MAX: usize = 64 << 10;

/// A node's traces.
#[derive(Default)]
pub(crate) struct Traces(Mutex<CallGraph>);

impl Monitor {
    /// Has spans counted by the first node that takes them, in the order of their names.
    pub async fn count_spans(&self, spans: Vec<Span>) {
        let mut peers = self.peers();
        peers.retain(|peer| peer.name.as_str() < self.node());
        peers.sort_by(|a, b| a.name.cmp(&b.name));

        let mut body = None;
        for peer in peers {
            let encode =
                || Bytes::from(serde_json::to_vec(&spans).expect("a span has plain fields"));
            let request = Request::post(format!("{}{SPANS_PATH}", peer.url));
            let Ok(request) = request.body(body.get_or_insert_with(encode).clone()) else {
                continue;
            };

            let sent = self.client().send(request, FORWARD_RESPONSE_MAX);
            if let Ok(Ok(response)) = tokio::time::timeout(FORWARD_TIMEOUT, sent).await
                && response.status().is_success()
            {
                return;
            }
        }

        let monitor = self.clone();
        let _ = synod_task::spawn_blocking(move || monitor.count_spans_here(spans)).await;
    }

    /// Counts spans on this node. Blocks.
    pub fn count_spans_here(&self, spans: Vec<Span>) {
        let mut graph = lock_ignoring_poison(&self.0.traces.0);
        let now = now_ms();

        let refused = spans.into_iter().map(|span| graph.add(span, now)).filter(|added| !added);
        self.metrics().series_rejected.add(refused.count() as u64);
    }

    /// Counts the requests that are due, and returns all counts unless there is nothing to report.
    fn count_requests(&self) -> Option<String> {
        let counted_elsewhere = self.services_with_reported_requests();
        let mut graph = lock_ignoring_poison(&self.0.traces.0);
        let was_idle = graph.is_idle();
        self.metrics().series_rejected.add(graph.advance(now_ms(), &counted_elsewhere));
        (!was_idle).then(|| graph.render(now_ms()))
    }
}

/// Reports the requests that this node has seen in traces.
pub(crate) async fn report_loop(monitor: Monitor) {
    let node = if monitor.node().is_empty() { "local" } else { monitor.node() };
    let counting = monitor.clone();
    let render = move || counting.count_requests();
    monitor.keep_reporting(ReportKind::Traces, node.to_owned(), render).await;
}
