//! Call metrics by method and status code, for all request paths. Every started call is counted as
//! handled exactly once.

use crate::access::{
    CallerContext, current_address, current_caller, current_principal, run_as_caller_sync,
};
use crate::fast_path::FAST_PATHS;
use crate::gateway::DESCRIPTOR_POOL;
use bytes::Bytes;
use http::{HeaderMap, HeaderValue};
use http_body::{Body, Frame};
use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};
use synod_http::{
    EventFuture, LoadKey, RequestTarget, Resource, ServerStats, SlowLog, TRACE_HEADER, record_use,
};
use synod_metrics::{Counter, Histogram};
use tonic::{Code, Status};

const CODE_COUNT: usize = 17;
const SNAPSHOT: &str = "/etcdserverpb.Maintenance/Snapshot";
/// Names of gRPC's codes, as etcd's server labels them.
pub(crate) const CODE_NAMES: [&str; CODE_COUNT] = [
    "OK",
    "Canceled",
    "Unknown",
    "InvalidArgument",
    "DeadlineExceeded",
    "NotFound",
    "AlreadyExists",
    "PermissionDenied",
    "ResourceExhausted",
    "FailedPrecondition",
    "Aborted",
    "OutOfRange",
    "Unimplemented",
    "Internal",
    "Unavailable",
    "DataLoss",
    "Unauthenticated",
];

/// Calls that block by design and are never reported as slow.
const BLOCKING_CALLS: [&str; 5] = [
    "/v3lockpb.Lock/Lock",
    "/v3electionpb.Election/Campaign",
    "/synod.v1.Lock/Acquire",
    "/synod.v1.Election/Campaign",
    "/synod.v1.Service/Failover",
];

/// Metrics of one method.
pub(crate) struct MethodStats {
    /// `/SERVICE/METHOD`
    pub path: String,
    pub started: Counter,
    pub handled: [Counter; CODE_COUNT],
    pub seconds: Histogram,
    /// Slow-call detector; `None` for streams and blocking calls.
    slow: Option<Arc<SlowLog>>,
}

impl MethodStats {
    pub fn new(path: &str, slow: Option<Arc<SlowLog>>) -> MethodStats {
        MethodStats {
            path: path.to_owned(),
            started: Counter::default(),
            handled: Default::default(),
            seconds: Histogram::default().with_exemplars(),
            slow,
        }
    }
}

/// A gRPC method and its metrics.
pub(crate) struct MethodMetrics {
    /// Method, service and type labels, as in etcd.
    pub labels: String,
    pub stat: Arc<MethodStats>,
}

/// Metrics of all defined methods. Unknown methods, which clients can invent, are not counted.
pub(crate) struct CallMetrics {
    fast: [Arc<MethodStats>; FAST_PATHS.len()],
    /// Keyed by path.
    pub by_path: BTreeMap<String, MethodMetrics>,
    pub slow: Arc<SlowLog>,
    /// Client connection and byte counts.
    pub connections: Arc<ServerStats>,
}

impl CallMetrics {
    /// Creates empty metrics. `slow_ms` is the slow-call threshold; 0 disables it.
    pub fn new(slow_ms: u64) -> CallMetrics {
        let connections = Arc::<ServerStats>::default();
        let slow = Arc::new(SlowLog::from_ms(slow_ms, connections.load().clone()));
        let mut by_path = BTreeMap::new();
        for method in DESCRIPTOR_POOL.services().flat_map(|s| s.methods().collect::<Vec<_>>()) {
            let service = method.parent_service().full_name();
            let name = method.name();
            let kind = match (method.is_client_streaming(), method.is_server_streaming()) {
                (true, true) => "bidi_stream",
                (true, false) => "client_stream",
                (false, true) => "server_stream",
                (false, false) => "unary",
            };
            let labels =
                format!("grpc_method=\"{name}\",grpc_service=\"{service}\",grpc_type=\"{kind}\"");
            let path = format!("/{service}/{name}");
            let can_be_slow = kind == "unary" && !BLOCKING_CALLS.contains(&&*path);
            let stat = Arc::new(MethodStats::new(&path, can_be_slow.then(|| slow.clone())));
            by_path.insert(path, MethodMetrics { labels, stat });
        }
        debug_assert!(BLOCKING_CALLS.iter().all(|path| by_path.contains_key(*path)));
        let new_stats = |path| Arc::new(MethodStats::new(path, None));
        let fast =
            FAST_PATHS.map(|p| by_path.get(p).map_or_else(|| new_stats(p), |m| m.stat.clone()));
        CallMetrics { fast, by_path, slow, connections }
    }
}

/// A call in progress. Dropping it unfinished counts as a cancellation by the client.
pub(crate) struct CallTimer {
    stat: Option<Arc<MethodStats>>,
    started_at: Instant,
    /// Details for the slow-call log. Boxed because streams keep their timer for a long time.
    details: Option<Box<CallDetails>>,
}

#[derive(Default)]
struct CallDetails {
    trace: Option<HeaderValue>,
    subject: RequestTarget,
}

impl CallMetrics {
    /// Starts a call to one of [`FAST_PATHS`].
    pub fn start_fast(&self, number: usize) -> CallTimer {
        CallTimer::new(self.fast[number].clone())
    }

    /// Starts a call to any method.
    pub fn start(&self, path: &str) -> CallTimer {
        match self.by_path.get(path) {
            Some(method) => CallTimer::new(method.stat.clone()),
            None => CallTimer { stat: None, started_at: Instant::now(), details: None },
        }
    }
}

impl CallTimer {
    fn new(stat: Arc<MethodStats>) -> CallTimer {
        stat.started.inc();
        CallTimer { stat: Some(stat), started_at: Instant::now(), details: None }
    }

    /// Attaches the trace header, if present.
    pub fn with_trace(mut self, headers: &HeaderMap) -> CallTimer {
        if let Some(trace) = headers.get(TRACE_HEADER) {
            self.details.get_or_insert_default().trace = Some(trace.clone());
        }
        self
    }

    /// Attaches the request's subject.
    pub fn with_subject(mut self, subject: RequestTarget) -> CallTimer {
        self.details.get_or_insert_default().subject = subject;
        self
    }

    /// Ends the call with `code`.
    pub fn finish(mut self, code: Code) {
        self.end(code, None);
    }

    /// Ends the call with `code` and the request's subject.
    pub fn finish_with_subject(mut self, code: Code, subject: &RequestTarget) {
        self.end(code, Some(subject));
    }

    fn end(&mut self, code: Code, subject: Option<&RequestTarget>) {
        let Some(stat) = self.stat.take() else { return };
        let name = CODE_NAMES[code as usize % CODE_COUNT];
        stat.handled[code as usize % CODE_COUNT].inc();
        let us = self.started_at.elapsed().as_micros() as u64;
        stat.seconds.observe_us(us);
        let target = subject.or(self.details.as_ref().map(|details| &details.subject));
        let key = target.map(|target| &target.key[..]).unwrap_or_default();
        if let Some(operation) = key_operation(&stat.path).filter(|_| !key.is_empty()) {
            record_use(Resource::Key, key, operation, Duration::from_micros(us));
        }
        let Some(slow) = &stat.slow else { return };
        slow.load.record(us, || {
            let call = stat.path.rsplit_once('.').map_or(&*stat.path, |(_, call)| call);
            Some(LoadKey::new(current_address()?, current_principal().user().cloned(), call, key))
        });
        if slow.is_slow(us) {
            let details = self.details.take().unwrap_or_default();
            let subject = subject.unwrap_or(&details.subject);
            slow.record(&stat.seconds, (&stat.path, name), us, details.trace.as_ref(), subject);
        }
    }
}

/// Returns whether a method reads or writes its key, or `None` if it is not a KV method.
fn key_operation(path: &str) -> Option<&'static str> {
    match path.strip_prefix("/etcdserverpb.KV/")? {
        "Range" => Some("read"),
        _ => Some("write"),
    }
}

impl Drop for CallTimer {
    fn drop(&mut self) {
        self.end(Code::Cancelled, None);
    }
}

/// A response body that records its call's final status.
pub(crate) struct MeteredBody<B> {
    body: B,
    timer: Option<CallTimer>,
    /// The caller on whose behalf the body is polled.
    caller: CallerContext,
    /// Signal that ends an otherwise endless stream.
    drain: Option<EventFuture>,
}

impl<B> MeteredBody<B> {
    pub fn new(body: B, timer: CallTimer) -> MeteredBody<B> {
        MeteredBody { body, timer: Some(timer), caller: current_caller(), drain: None }
    }

    /// Ends the stream once clients must move to another member and no data is pending. Snapshots
    /// run to completion.
    pub fn until_drained(mut self, path: &str, connections: &ServerStats) -> MeteredBody<B> {
        self.drain = (path != SNAPSHOT).then(|| connections.on_drain());
        self
    }

    fn end(&mut self, code: Code) {
        if let Some(started) = self.timer.take() {
            run_as_caller_sync(&self.caller, || started.finish(code));
        }
    }
}

impl<B: Body<Data = Bytes> + Unpin> Body for MeteredBody<B> {
    type Data = Bytes;
    type Error = B::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, B::Error>>> {
        let context = self.caller.clone();
        if self.timer.is_none() {
            return Poll::Ready(None);
        }
        let polled = run_as_caller_sync(&context, || Pin::new(&mut self.body).poll_frame(cx));
        if polled.is_pending()
            && self.drain.as_mut().is_some_and(|u| u.as_mut().poll(cx).is_ready())
        {
            let stopped = crate::error::stopped();
            let mut trailers = HeaderMap::new();
            let _ = stopped.add_header(&mut trailers);
            self.end(stopped.code());
            return Poll::Ready(Some(Ok(Frame::trailers(trailers))));
        }
        let frame = std::task::ready!(polled);
        match &frame {
            Some(Ok(f)) => {
                if let Some(trailers) = f.trailers_ref() {
                    let status = Status::from_header_map(trailers);
                    self.end(status.map_or(Code::Ok, |s| s.code()));
                }
            }
            Some(Err(_)) => self.end(Code::Unknown),
            None => self.end(Code::Ok),
        }
        Poll::Ready(frame)
    }
}
