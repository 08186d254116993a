//! Request traces: how a request was routed, which instances it reached and who responded. Recent
//! traces are kept; failed, retried and slow ones are kept longer.
//!
//! Traces cannot be listed, only looked up by the ID that clients and instances receive in
//! `X-Request-Id`.

use crate::admin::status::describe_availability;
use crate::catalog::Catalog;
use crate::fields::{Fields, Name};
use http::{Method, StatusCode};
use serde_json::{Value, json};
use std::collections::VecDeque;
use std::hash::{BuildHasher, RandomState};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

/// Maximum bytes in a client-supplied ID, and in a stored host or path.
const TEXT_MAX: usize = 128;
/// Capacity of each of the two queues: normal and problem requests.
const TRACES_MAX: usize = 1_000;
/// Latency at which a request counts as a problem.
const SLOW_THRESHOLD: Duration = Duration::from_secs(1);

/// nginx's status for a client that disconnected before the response.
pub(crate) const CLIENT_CLOSED_REQUEST: u16 = 499;

/// One attempt to send a request to an instance.
pub(crate) struct Attempt {
    pub instance: String,
    pub started: Instant,
    /// `None` while in progress.
    pub took: Option<Duration>,
    /// Failure reason; empty on success.
    pub failure: String,
}

impl Attempt {
    /// Starts an attempt now.
    pub fn start(instance: &str) -> Attempt {
        let instance = instance.to_owned();
        let failure = String::new();
        Attempt { instance, started: Instant::now(), took: None, failure }
    }

    pub fn finish(&mut self, failure: &str) {
        self.took = Some(self.started.elapsed());
        failure.clone_into(&mut self.failure);
    }
}

/// The trace of an in-flight request. It is stored when the response starts or the client
/// disconnects.
pub(crate) struct ActiveTrace<'a> {
    store: &'a TraceStore,
    pub trace: RequestTrace,
    finished: bool,
}

impl ActiveTrace<'_> {
    fn take(&mut self) -> RequestTrace {
        self.finished = true;
        let empty = RequestTrace::empty(self.trace.started);
        std::mem::replace(&mut self.trace, empty)
    }

    /// Stores the trace as the response starts, and returns the latency.
    pub fn finish(mut self, status: StatusCode) -> Duration {
        let trace = self.take();
        self.store.insert(trace, status)
    }
}

impl Drop for ActiveTrace<'_> {
    fn drop(&mut self) {
        if self.finished {
            return;
        }
        let mut trace = self.take();
        match trace.attempts.last_mut().filter(|attempt| attempt.took.is_none()) {
            Some(attempt) => attempt.finish("the client disconnected before the response"),
            None => {
                trace.rejection = "the client disconnected before the request was forwarded".into()
            }
        }
        self.store.insert(trace, StatusCode::from_u16(CLIENT_CLOSED_REQUEST).unwrap_or_default());
    }
}

/// The trace of a request up to the start of its response.
pub(crate) struct RequestTrace {
    /// Unique sequence number.
    pub number: u64,
    pub id: String,
    started: Instant,
    method: Method,
    host: String,
    path: String,
    /// Target service; empty if none matched.
    pub service: String,
    pub attempts: Vec<Attempt>,
    /// Reason for a proxy-generated response; otherwise empty.
    pub rejection: String,
    status: StatusCode,
    took: Duration,
}

fn truncate(text: &str) -> String {
    text[..text.floor_char_boundary(TEXT_MAX)].to_owned()
}

impl RequestTrace {
    /// Starts the trace of an incoming request.
    pub fn new(id: String, method: &Method, host: Option<&str>, path: &str) -> RequestTrace {
        let method = method.clone();
        let host = truncate(host.unwrap_or_default());
        let path = truncate(path);
        RequestTrace { id, method, host, path, ..RequestTrace::empty(Instant::now()) }
    }

    fn empty(started: Instant) -> RequestTrace {
        RequestTrace {
            number: 0,
            id: String::new(),
            started,
            method: Method::GET,
            host: String::new(),
            path: String::new(),
            service: String::new(),
            attempts: Vec::new(),
            rejection: String::new(),
            status: StatusCode::OK,
            took: Duration::ZERO,
        }
    }

    fn is_problem(&self) -> bool {
        self.status.is_server_error()
            || self.status.as_u16() == CLIENT_CLOSED_REQUEST
            || self.attempts.len() > 1
            || self.took >= SLOW_THRESHOLD
    }

    fn to_json(&self, catalog: &Catalog) -> Value {
        let attempts = self.attempts.iter().map(|attempt| {
            let ms = millis(attempt.took.unwrap_or_default());
            json!({"instance": attempt.instance, "ms": ms, "failure": attempt.failure})
        });
        let services = catalog.services();
        let snapshot = services.get(&self.service).map(|service| service.snapshot());
        let instances = snapshot.iter().flat_map(|snapshot| &snapshot.endpoints).map(|status| {
            let name = &status.target.name;
            let open = status.endpoint.in_flight;
            json!({"instance": name, "open": open, "state": describe_availability(status)})
        });
        json!({
            "id": self.id, "ago_ms": millis(self.started.elapsed()), "method": self.method.as_str(),
            "host": self.host, "path": self.path, "service": self.service,
            "route": catalog.explain_route(&self.host, &self.path),
            "policy": catalog.settings.balance.policy.name(), "status": self.status.as_u16(),
            "took_ms": millis(self.took), "refused": self.rejection,
            "attempts": attempts.collect::<Vec<_>>(), "instances": instances.collect::<Vec<_>>(),
        })
    }
}

fn millis(time: Duration) -> f64 {
    (time.as_secs_f64() * 1e4).round() / 10.0
}

#[derive(Default)]
struct TraceQueues {
    latest: VecDeque<RequestTrace>,
    problems: VecDeque<RequestTrace>,
}

/// The stored traces.
#[derive(Default)]
pub(crate) struct TraceStore {
    /// Makes generated IDs unguessable.
    seed: RandomState,
    generated_ids: AtomicU64,
    next_number: AtomicU64,
    queues: Mutex<TraceQueues>,
}

impl TraceStore {
    /// Returns the client's request ID if it is short printable ASCII; otherwise generates one.
    pub fn request_id(&self, fields: &mut Fields) -> String {
        let is_valid_id = |id: &&str| {
            (1..=TEXT_MAX).contains(&id.len()) && id.bytes().all(|b| b.is_ascii_graphic())
        };
        if let Some(given) = fields.text(Name::RequestId).filter(is_valid_id) {
            return given.to_owned();
        }
        let number = self.seed.hash_one(self.generated_ids.fetch_add(1, Relaxed));
        let digit = |pos: u32| char::from(b"0123456789abcdef"[(number >> (4 * pos)) as usize & 15]);
        let id: String = (0..16).map(digit).collect();
        fields.set(Name::RequestId, &id);
        id
    }

    /// Begins tracking a request.
    pub fn begin(&self, mut trace: RequestTrace) -> ActiveTrace<'_> {
        trace.number = self.next_number.fetch_add(1, Relaxed);
        ActiveTrace { store: self, trace, finished: false }
    }

    /// Stores a trace and returns the request's latency.
    fn insert(&self, mut trace: RequestTrace, status: StatusCode) -> Duration {
        let elapsed = trace.started.elapsed();
        (trace.status, trace.took) = (status, elapsed);
        let mut queues = self.queues.lock().unwrap_or_else(PoisonError::into_inner);
        let queue = if trace.is_problem() { &mut queues.problems } else { &mut queues.latest };
        let oldest = (queue.len() == TRACES_MAX).then(|| queue.pop_front());
        queue.push_back(trace);
        drop(queues);
        drop(oldest);
        elapsed
    }

    /// Records that a request's response was truncated.
    pub fn mark_truncated(&self, number: u64) {
        let mut queues = self.queues.lock().unwrap_or_else(PoisonError::into_inner);
        let TraceQueues { latest, problems } = &mut *queues;
        let index = latest.iter().rposition(|trace| trace.number == number);
        if let Some(trace) = index.and_then(|index| latest.remove(index)) {
            if problems.len() == TRACES_MAX {
                problems.pop_front();
            }
            problems.push_back(trace);
        }
        let trace = problems.iter_mut().rfind(|trace| trace.number == number);
        if let Some(attempt) = trace.and_then(|trace| trace.attempts.last_mut()) {
            attempt.finish("the instance's response was truncated");
        }
    }

    /// Returns the latest trace with this ID as JSON.
    pub fn lookup(&self, catalog: &Catalog, id: &str) -> Option<Value> {
        let queues = self.queues.lock().unwrap_or_else(PoisonError::into_inner);
        let traces = queues.latest.iter().chain(&queues.problems).filter(|trace| trace.id == id);
        traces.max_by_key(|trace| trace.started).map(|trace| trace.to_json(catalog))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn request_id_is_kept_or_generated() {
        let store = TraceStore::default();
        let id = |given: Option<&'static str>| {
            let mut fields =
                Fields::from_pairs(given.map(|given| ("x-request-id", given)).as_slice());
            let id = store.request_id(&mut fields);
            assert_eq!(fields.written(), format!("x-request-id: {id}\r\n"));
            id
        };
        assert_eq!(id(Some("my-own/7")), "my-own/7");
        let first = id(None);
        let second = id(None);
        let unfit = id(Some("a b"));
        assert!(first != second && first.len() == 16 && unfit.len() == 16);
    }

    #[test]
    fn failed_requests_are_retained_longer() {
        let store = TraceStore::default();
        let keep = |id: &str, status| {
            let trace = RequestTrace::new(id.into(), &Method::GET, None, "/");
            store.insert(trace, status);
        };
        keep("bad", StatusCode::BAD_GATEWAY);
        keep("good", StatusCode::OK);
        (0..TRACES_MAX).for_each(|n| keep(&n.to_string(), StatusCode::OK));
        let directory = Catalog::new(crate::Settings::default());
        let reply = |id: &str| store.lookup(&directory, id).map(|reply| reply["status"].clone());
        assert_eq!((reply("bad"), reply("good")), (Some(json!(502)), None));
        assert_eq!(reply("999"), Some(json!(200)));
    }
}
