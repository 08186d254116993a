//! Turns spans into counts of requests between services. It has no clock.
//!
//! **Invariants**
//! - A request counts once, although its client and its server both report a span, in either order
//!   and perhaps twice.
//! - The numbers of spans and rows are bounded, whatever the spans contain.

use super::queues::{MessageId, Queues};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use synod_metrics::requests::{Tally, render};
use synod_promql::quoted;

/// Maximum spans held. Beyond half of it, only the spans of calls are kept.
const SPANS_MAX: usize = 100_000;
/// The age at which a complete request is counted. By then, any balancer that saw the request has
/// reported it.
const SETTLE_MS: i64 = 5_000;
/// How long a span waits for the other side of its call.
const WAIT_MS: i64 = 15_000;
/// A trace is evicted `TRACE_IDLE_MS` after its last span, or `TRACE_AGE_MAX_MS` after its first.
const TRACE_IDLE_MS: i64 = 20_000;
const TRACE_AGE_MAX_MS: i64 = 120_000;
/// Maximum rows. Beyond half of it, new rows have no instance and no route.
const ROWS_MAX: usize = 1_000;
/// Maximum routes of a service. Further ones are counted without a route.
const ROUTES_MAX: usize = 30;
/// How long a row is reported after its last request.
const ROW_RETENTION_MS: i64 = 600_000;
/// Maximum bytes of a span's names together.
const NAMES_BYTES_MAX: usize = 1_024;

/// The role of a span in a call.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum SpanKind {
    Internal,
    Server,
    Client,
    Producer,
    Consumer,
}

/// The parts of a span that the series need.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Span {
    pub trace: u128,
    pub id: u64,
    /// 0 for a root span.
    pub parent: u64,
    pub kind: SpanKind,
    pub service: Arc<str>,
    pub instance: Arc<str>,
    pub route: Box<str>,
    /// The service or database that a client span says it called, if any.
    pub peer: Box<str>,
    /// The queue to which a producer span has published, if it says.
    #[serde(default)]
    pub queue: Box<str>,
    /// The HTTP status, or 200 or 500 in other protocols.
    pub status: u16,
    pub duration_us: u64,
    /// The number of spans that this one stands for.
    pub weight: u32,
}

impl Span {
    fn serves_request(&self) -> bool {
        matches!(self.kind, SpanKind::Server | SpanKind::Consumer)
    }

    /// Returns whether it begins a trace without a request, as the run of a job does.
    fn is_run(&self) -> bool {
        self.kind == SpanKind::Internal && self.parent == 0
    }
}

struct HeldSpan {
    span: Span,
    received_ms: i64,
    is_counted: bool,
}

struct Trace {
    spans: BTreeMap<u64, HeldSpan>,
    first_ms: i64,
    last_ms: i64,
}

/// The labels of a row.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
struct Edge {
    service: String,
    task: String,
    caller: String,
    route: String,
}

/// A request that is ready to be counted.
struct Call {
    edge: Edge,
    status: u16,
    latency_us: u64,
    weight: u32,
    is_run: bool,
    /// The message that it has consumed.
    message: Option<MessageId>,
}

impl Trace {
    /// Returns the request that `held_span` represents, if it is due. `answered` holds the IDs of
    /// the spans that have a server span as a child.
    fn call_of(&self, held_span: &HeldSpan, age_ms: i64, answered: &BTreeSet<u64>) -> Option<Call> {
        let span = &held_span.span;
        let mut latency_us = span.duration_us;
        let call = |edge, latency_us| Call {
            edge,
            status: span.status,
            latency_us,
            weight: span.weight,
            is_run: span.is_run(),
            message: (span.kind == SpanKind::Consumer).then_some((span.trace, span.parent)),
        };

        if span.kind == SpanKind::Client {
            let is_due = age_ms >= WAIT_MS && !span.peer.is_empty() && !answered.contains(&span.id);
            return is_due.then(|| {
                let service = span.peer.to_string();
                let caller = span.service.to_string();
                call(Edge { service, caller, ..Edge::default() }, latency_us)
            });
        }
        let parent = self.spans.get(&span.parent);
        let wait_ms = if parent.is_some() || span.parent == 0 { SETTLE_MS } else { WAIT_MS };
        if !(span.serves_request() || span.is_run()) || age_ms < wait_ms {
            return None;
        }
        match parent {
            // The client span was already counted instead, or the parent span only wraps the same
            // request.
            Some(parent) if parent.span.kind == SpanKind::Client && parent.is_counted => {
                return None;
            }
            Some(parent)
                if parent.span.kind == span.kind && parent.span.service == span.service =>
            {
                return None;
            }
            // Use the caller's latency, which includes the network.
            Some(parent)
                if parent.span.kind == SpanKind::Client && span.kind == SpanKind::Server =>
            {
                latency_us = parent.span.duration_us;
            }
            _ => {}
        }
        let edge = Edge {
            service: span.service.to_string(),
            task: span.instance.to_string(),
            caller: parent.map(|parent| parent.span.service.to_string()).unwrap_or_default(),
            route: span.route.to_string(),
        };
        Some(call(edge, latency_us))
    }

    /// Returns the requests that are due, and marks them as counted.
    fn take_calls(&mut self, now_ms: i64) -> Vec<Call> {
        let servers = self.spans.values().filter(|held| held.span.serves_request());
        let answered: BTreeSet<u64> = servers.map(|held| held.span.parent).collect();
        let pending = self.spans.values().filter(|held| !held.is_counted);
        let call = |held: &HeldSpan| {
            Some((
                held.span.id,
                self.call_of(held, now_ms.saturating_sub(held.received_ms), &answered)?,
            ))
        };
        let (ids, calls): (Vec<u64>, Vec<Call>) = pending.filter_map(call).unzip();
        for id in ids {
            self.spans.entry(id).and_modify(|held| held.is_counted = true);
        }
        calls
    }
}

/// Spans waiting to be joined, and the counts derived from earlier spans.
#[derive(Default)]
pub(super) struct CallGraph {
    traces: BTreeMap<u128, Trace>,
    span_count: usize,
    /// Each row with the time of its last request.
    rows: BTreeMap<Edge, (Tally, i64)>,
    /// The routes in `rows`, by service.
    routes: BTreeMap<String, BTreeSet<String>>,
    /// The services that serve requests, with the time of their last span that did.
    servers: BTreeMap<Arc<str>, i64>,
    queues: Queues,
}

impl CallGraph {
    /// Adds a span. Returns `false` if the span belongs to a call and exceeds a limit.
    pub fn add(&mut self, span: Span, now_ms: i64) -> bool {
        let names = [&*span.service, &*span.instance, &*span.route, &*span.peer, &*span.queue];
        if names.map(str::len).iter().sum::<usize>() > NAMES_BYTES_MAX {
            return false;
        }

        let is_internal = span.kind == SpanKind::Internal;
        if self.span_count >= if is_internal { SPANS_MAX / 2 } else { SPANS_MAX } {
            return is_internal;
        }

        let has_room = self.servers.len() < ROWS_MAX || self.servers.contains_key(&span.service);
        if span.serves_request() && has_room {
            self.servers.insert(span.service.clone(), now_ms);
        }

        let new_trace = || Trace { spans: BTreeMap::new(), first_ms: now_ms, last_ms: now_ms };
        let trace = self.traces.entry(span.trace).or_insert_with(new_trace);
        trace.last_ms = now_ms;
        if !span.queue.is_empty() && !trace.spans.contains_key(&span.id) {
            self.queues.publish(&span, now_ms);
        }

        let before = trace.spans.len();
        trace.spans.entry(span.id).or_insert(HeldSpan {
            span,
            received_ms: now_ms,
            is_counted: false,
        });
        self.span_count += trace.spans.len() - before;
        true
    }

    /// Returns whether there is nothing to count or to report.
    pub fn is_idle(&self) -> bool {
        self.traces.is_empty() && self.rows.is_empty()
    }

    /// Counts the requests that are due, except those to the services in `counted_elsewhere`, and
    /// evicts expired data. Returns the number of requests dropped because of the row limit.
    pub fn advance(&mut self, now_ms: i64, counted_elsewhere: &BTreeSet<String>) -> u64 {
        self.rows.retain(|_, (_, used_ms)| now_ms - *used_ms <= ROW_RETENTION_MS);
        self.routes.clear();
        for edge in self.rows.keys().filter(|edge| !edge.route.is_empty()) {
            self.routes.entry(edge.service.clone()).or_default().insert(edge.route.clone());
        }
        self.servers.retain(|_, used_ms| now_ms - *used_ms <= ROW_RETENTION_MS);
        self.queues.expire(now_ms);

        let mut traces = std::mem::take(&mut self.traces);
        let mut refused = 0;
        traces.retain(|_, trace| {
            let is_finished = now_ms - trace.last_ms >= TRACE_IDLE_MS
                || now_ms - trace.first_ms >= TRACE_AGE_MAX_MS;
            for call in trace.take_calls(if is_finished { i64::MAX } else { now_ms }) {
                let service = call.edge.service.as_str();
                if let Some(message) = call.message {
                    self.queues.consume(message, service, now_ms);
                }

                // A server's background work would distort the rate and latency of its requests.
                let is_background = call.is_run && self.servers.contains_key(service);

                if !is_background
                    && !counted_elsewhere.contains(service)
                    && !self.count(call, now_ms)
                {
                    refused += 1;
                }
            }
            if is_finished {
                self.span_count -= trace.spans.len();
            }
            !is_finished
        });
        self.traces = traces;
        refused
    }

    fn count(&mut self, call: Call, now_ms: i64) -> bool {
        let mut edge = call.edge;
        let routes = self.routes.get(&edge.service);
        if routes.is_some_and(|known| known.len() >= ROUTES_MAX && !known.contains(&edge.route)) {
            edge.route.clear();
        }
        if self.rows.len() >= ROWS_MAX / 2 && !self.rows.contains_key(&edge) {
            edge = Edge { service: edge.service, caller: edge.caller, ..Edge::default() };
        }
        if self.rows.len() >= ROWS_MAX && !self.rows.contains_key(&edge) {
            return false;
        }
        if !edge.route.is_empty() {
            self.routes.entry(edge.service.clone()).or_default().insert(edge.route.clone());
        }
        let (tally, used_ms) = self.rows.entry(edge).or_default();
        tally.record_times(call.status, call.latency_us, call.weight.into());
        *used_ms = now_ms;
        true
    }

    /// Renders the rows in the Prometheus text format.
    pub fn render(&self, now_ms: i64) -> String {
        let row = |(edge, (tally, _)): (&Edge, &(Tally, i64))| {
            let [service, task, caller, route] =
                [&edge.service, &edge.task, &edge.caller, &edge.route].map(|text| quoted(text));
            (format!("service={service},task={task},caller={caller},route={route}"), *tally)
        };
        render(&self.rows.iter().map(row).collect::<Vec<_>>()) + &self.queues.render(now_ms)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use SpanKind::{Client, Internal, Server};

    fn span(trace: u128, (id, parent): (u64, u64), kind: SpanKind, service: &str) -> Span {
        Span {
            trace,
            id,
            parent,
            kind,
            service: service.into(),
            instance: "".into(),
            route: "".into(),
            peer: "".into(),
            queue: "".into(),
            status: 200,
            weight: 1,
            duration_us: 1_000,
        }
    }

    /// Returns each row as `CALLER>SERVICE COUNT`.
    fn edges(graph: &CallGraph) -> Vec<String> {
        let row = |(edge, (tally, _)): (&Edge, &(Tally, i64))| {
            format!("{}>{} {}", edge.caller, edge.service, tally.classes.iter().sum::<u64>())
        };
        graph.rows.iter().map(row).collect()
    }

    #[test]
    fn request_counts_once_in_any_order_and_despite_retries() {
        let client = Span { peer: "cart".into(), ..span(1, (2, 1), Client, "web") };
        let spans = [span(1, (1, 0), Server, "web"), client, span(1, (3, 2), Server, "cart")];
        for order in [[0, 1, 2, 2], [2, 1, 0, 1], [1, 0, 1, 2]] {
            let mut graph = CallGraph::default();
            for (round, now_ms) in (0..60_000).step_by(4_000).enumerate() {
                if let Some(index) = order.get(round) {
                    assert!(graph.add(spans[*index].clone(), now_ms));
                }
                graph.advance(now_ms, &BTreeSet::new());
            }
            assert_eq!(edges(&graph), ["web>cart 1", ">web 1"], "{order:?}");
            assert_eq!(graph.span_count, 0);
        }
    }

    #[test]
    fn client_span_counts_only_if_no_server_or_balancer_reports_it() {
        let mut graph = CallGraph::default();
        for (id, peer) in [(1, "db"), (2, "late"), (3, "balanced"), (4, "")] {
            graph.add(Span { peer: peer.into(), ..span(1, (id, 0), Client, "web") }, 0);
        }
        let counted_elsewhere = BTreeSet::from(["balanced".to_owned()]);
        graph.advance(WAIT_MS, &counted_elsewhere);
        graph.add(span(1, (5, 2), Server, "late"), WAIT_MS);
        graph.advance(TRACE_AGE_MAX_MS, &counted_elsewhere);
        assert_eq!(edges(&graph), ["web>db 1", "web>late 1"]);
        graph.advance(2 * ROW_RETENTION_MS, &counted_elsewhere);
        assert!(graph.is_idle());
    }

    #[test]
    fn random_routes_and_names_stay_within_the_limits() {
        let mut graph = CallGraph::default();
        for n in 0..200 {
            graph.add(Span { route: format!("/{n}").into(), ..span(n, (1, 0), Server, "web") }, 0);
        }
        assert_eq!(graph.advance(TRACE_IDLE_MS, &BTreeSet::new()), 0);
        assert_eq!(graph.rows.len(), ROUTES_MAX + 1);
        let mut add = |n: u128| graph.add(span(n, (1, 0), Server, &n.to_string()), TRACE_IDLE_MS);
        assert!((0..SPANS_MAX as u128).all(&mut add) && !add(u128::MAX));
        assert!(graph.advance(2 * TRACE_IDLE_MS, &BTreeSet::new()) > 0);
        assert_eq!((graph.rows.len(), graph.servers.len()), (ROWS_MAX, ROWS_MAX));
    }

    #[test]
    fn sampled_spans_are_weighted_and_only_a_job_counts_its_runs() {
        let mut graph = CallGraph::default();
        graph.add(span(1, (1, 0), Internal, "web"), 0);
        graph.add(Span { weight: 10, ..span(2, (1, 0), Server, "web") }, 0);
        graph.add(span(3, (1, 0), Internal, "report"), 0);
        graph.add(span(3, (2, 1), Internal, "report"), 0);

        graph.advance(TRACE_IDLE_MS, &BTreeSet::new());
        assert_eq!(edges(&graph), [">report 1", ">web 10"]);
    }
}
