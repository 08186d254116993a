//! Call metrics by method and status code, for all request paths. Every started call is counted as
//! handled exactly once.

use crate::access::{Asker, asker, at_once, from, who};
use crate::gateway::POOL;
use crate::hot::HOT_PATHS;
use bytes::Bytes;
use http::{HeaderMap, HeaderValue};
use http_body::{Body, Frame};
use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Instant;
use synod_http::{Counts, Kind, Slow, Subject, TRACE_HEADER, Until};
use synod_metrics::{Counter, Histogram};
use tonic::{Code, Status};

const CODES: usize = 17;
const SNAPSHOT: &str = "/etcdserverpb.Maintenance/Snapshot";
/// Names of gRPC's codes, as etcd's server labels them.
pub(crate) const CODE_NAMES: [&str; CODES] = [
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
const WAITING: [&str; 5] = [
    "/v3lockpb.Lock/Lock",
    "/v3electionpb.Election/Campaign",
    "/synod.v1.Lock/Acquire",
    "/synod.v1.Election/Campaign",
    "/synod.v1.Service/Failover",
];

/// Metrics of one method.
pub(crate) struct CallStat {
    /// `/SERVICE/METHOD`
    pub path: String,
    pub started: Counter,
    pub handled: [Counter; CODES],
    pub seconds: Histogram,
    /// Slow-call detector; `None` for streams and blocking calls.
    slow: Option<Arc<Slow>>,
}

impl CallStat {
    pub fn new(path: &str, slow: Option<Arc<Slow>>) -> CallStat {
        CallStat {
            path: path.to_owned(),
            started: Counter::default(),
            handled: Default::default(),
            seconds: Histogram::default().with_exemplars(),
            slow,
        }
    }
}

/// A gRPC method and its metrics.
pub(crate) struct Method {
    /// Method, service and type labels, as in etcd.
    pub labels: String,
    pub stat: Arc<CallStat>,
}

/// Metrics of all defined methods. Unknown methods, which clients can invent, are not counted.
pub(crate) struct CallMetrics {
    hot: [Arc<CallStat>; HOT_PATHS.len()],
    /// Keyed by path.
    pub all: BTreeMap<String, Method>,
    /// Slow-call log.
    pub slow: Arc<Slow>,
    /// Client connection and byte counts.
    pub connections: Arc<Counts>,
}

impl CallMetrics {
    /// Creates empty metrics. `slow_ms` is the slow-call threshold; 0 disables it.
    pub fn new(slow_ms: u64) -> CallMetrics {
        let connections = Arc::<Counts>::default();
        let slow = Arc::new(Slow::from_ms(slow_ms, connections.demand().clone()));
        let mut all = BTreeMap::new();
        for method in POOL.services().flat_map(|s| s.methods().collect::<Vec<_>>()) {
            let (service, name) = (method.parent_service().full_name(), method.name());
            let kind = match (method.is_client_streaming(), method.is_server_streaming()) {
                (true, true) => "bidi_stream",
                (true, false) => "client_stream",
                (false, true) => "server_stream",
                (false, false) => "unary",
            };
            let labels =
                format!("grpc_method=\"{name}\",grpc_service=\"{service}\",grpc_type=\"{kind}\"");
            let path = format!("/{service}/{name}");
            let judged = kind == "unary" && !WAITING.contains(&&*path);
            let stat = Arc::new(CallStat::new(&path, judged.then(|| slow.clone())));
            all.insert(path, Method { labels, stat });
        }
        debug_assert!(WAITING.iter().all(|path| all.contains_key(*path)));
        let none = |path| Arc::new(CallStat::new(path, None));
        let hot = HOT_PATHS.map(|p| all.get(p).map_or_else(|| none(p), |m| m.stat.clone()));
        CallMetrics { hot, all, slow, connections }
    }
}

/// A call in progress. Dropping it unfinished counts as a cancellation by the client.
pub(crate) struct Started {
    stat: Option<Arc<CallStat>>,
    at: Instant,
    /// Details for the slow-call log. Boxed because streams hold this for long.
    about: Option<Box<About>>,
}

#[derive(Default)]
struct About {
    trace: Option<HeaderValue>,
    asked: Subject,
}

impl CallMetrics {
    /// Starts a call to one of [`HOT_PATHS`].
    pub fn start_hot(&self, number: usize) -> Started {
        Started::new(self.hot[number].clone())
    }

    /// Starts a call to any method.
    pub fn start(&self, path: &str) -> Started {
        match self.all.get(path) {
            Some(method) => Started::new(method.stat.clone()),
            None => Started { stat: None, at: Instant::now(), about: None },
        }
    }
}

impl Started {
    fn new(stat: Arc<CallStat>) -> Started {
        stat.started.inc();
        Started { stat: Some(stat), at: Instant::now(), about: None }
    }

    /// Attaches the trace header, if present.
    pub fn traced(mut self, headers: &HeaderMap) -> Started {
        if let Some(trace) = headers.get(TRACE_HEADER) {
            self.about.get_or_insert_default().trace = Some(trace.clone());
        }
        self
    }

    /// Attaches the request's subject.
    pub fn asking(mut self, asked: Subject) -> Started {
        self.about.get_or_insert_default().asked = asked;
        self
    }

    /// Ends the call with `code`.
    pub fn handled(mut self, code: Code) {
        self.end(code, None);
    }

    /// Ends the call with `code` and the request's subject.
    pub fn handled_asked(mut self, code: Code, asked: &Subject) {
        self.end(code, Some(asked));
    }

    fn end(&mut self, code: Code, asked: Option<&Subject>) {
        let Some(stat) = self.stat.take() else { return };
        let name = CODE_NAMES[code as usize % CODES];
        stat.handled[code as usize % CODES].inc();
        let us = self.at.elapsed().as_micros() as u64;
        stat.seconds.observe_us(us);
        let Some(slow) = &stat.slow else { return };
        slow.demand.note(us, || {
            let asked = asked.or(self.about.as_ref().map(|about| &about.asked));
            let key = asked.map(|asked| &asked.key[..]).unwrap_or_default();
            let call = stat.path.rsplit_once('.').map_or(&*stat.path, |(_, call)| call);
            Some(Kind::new(from()?, who().user().cloned(), call, key))
        });
        if slow.is_slow(us) {
            let about = self.about.take().unwrap_or_default();
            let asked = asked.unwrap_or(&about.asked);
            slow.tell(&stat.seconds, (&stat.path, name), us, about.trace.as_ref(), asked);
        }
    }
}

impl Drop for Started {
    fn drop(&mut self) {
        self.end(Code::Cancelled, None);
    }
}

/// A response body that records its call's final status.
pub(crate) struct Counted<B> {
    body: B,
    started: Option<Started>,
    /// The caller on whose behalf the body is polled.
    asker: Asker,
    /// Signal that ends an otherwise endless stream.
    until: Option<Until>,
}

impl<B> Counted<B> {
    pub fn new(body: B, started: Started) -> Counted<B> {
        Counted { body, started: Some(started), asker: asker(), until: None }
    }

    /// Ends the stream once clients must move to another member and no data is pending. Snapshots
    /// run to completion.
    pub fn until_left(mut self, path: &str, connections: &Counts) -> Counted<B> {
        self.until = (path != SNAPSHOT).then(|| connections.left());
        self
    }

    fn end(&mut self, code: Code) {
        if let Some(started) = self.started.take() {
            at_once(&self.asker, || started.handled(code));
        }
    }
}

impl<B: Body<Data = Bytes> + Unpin> Body for Counted<B> {
    type Data = Bytes;
    type Error = B::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, B::Error>>> {
        let asker = self.asker.clone();
        if self.started.is_none() {
            return Poll::Ready(None);
        }
        let polled = at_once(&asker, || Pin::new(&mut self.body).poll_frame(cx));
        if polled.is_pending()
            && self.until.as_mut().is_some_and(|u| u.as_mut().poll(cx).is_ready())
        {
            let (stopped, mut trailers) = (crate::error::stopped(), HeaderMap::new());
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
