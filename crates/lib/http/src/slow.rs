//! Slow request tracking. Each slow request produces a log line, a recent event and a histogram
//! exemplar, all with the same ID. A fast request costs one comparison.

use crate::load::LoadTracker;
use bytes::Bytes;
use http::HeaderValue;
use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, SystemTime};
use synod_metrics::{Counter, Exemplar, Histogram};
use synod_tls::LogLimiter;

/// The W3C Trace Context header that carries the caller's trace ID.
pub const TRACE_HEADER: &str = "traceparent";
/// The number of recent slow requests kept.
const RECENT_MAX: usize = 500;
/// The maximum number of key bytes shown.
const KEY_BYTES: usize = 128;

/// The target of a request, as far as it is known.
#[derive(Clone, Default, Debug)]
pub struct RequestTarget {
    /// The request's first key, name or path.
    pub key: Bytes,
    /// The revision to read at, or 0 for the latest.
    pub revision: i64,
}

/// The ID that correlates a slow request's records.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RequestId {
    /// `trace_id` if the caller gave one, else `request_id`.
    pub label: &'static str,
    /// The ID's value.
    pub id: String,
}

/// A record of a slow request.
#[derive(Clone, Debug)]
pub struct SlowRequest {
    /// The completion time.
    pub finished_at: SystemTime,
    pub duration: Duration,
    /// The correlation ID.
    pub id: RequestId,
    method: String,
    code: &'static str,
    key: String,
    revision: i64,
}

impl std::fmt::Display for SlowRequest {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let label = self.id.label;
        let seconds = self.duration.as_secs_f64();
        write!(f, "slow request: {} took {seconds:.3} s ({})", self.method, self.code)?;
        if !self.key.is_empty() {
            write!(f, ", key \"{}\"", self.key)?;
        }
        if self.revision != 0 {
            write!(f, ", revision {}", self.revision)?;
        }
        write!(f, ", {label}={}", self.id.id)
    }
}

/// The slow request threshold and the recent slow requests.
pub struct SlowLog {
    /// The threshold in microseconds.
    threshold_us: u64,
    /// The total number of slow requests.
    pub total: Counter,
    state: Mutex<SlowState>,
    /// The per-client load of all tracked requests, slow or not.
    pub load: Arc<LoadTracker>,
}

struct SlowState {
    recent: VecDeque<SlowRequest>,
    limiter: LogLimiter,
}

impl SlowLog {
    /// Creates a tracker with a threshold of `ms` milliseconds. 0 disables it.
    pub fn from_ms(ms: u64, load: Arc<LoadTracker>) -> SlowLog {
        let threshold_us = if ms == 0 { u64::MAX } else { ms.saturating_mul(1_000) };
        let state = SlowState { recent: VecDeque::new(), limiter: LogLimiter::new() };
        SlowLog { threshold_us, total: Counter::default(), state: Mutex::new(state), load }
    }

    /// Returns whether a duration of `us` microseconds counts as slow.
    pub fn is_slow(&self, us: u64) -> bool {
        us >= self.threshold_us
    }

    fn state(&self) -> MutexGuard<'_, SlowState> {
        self.state.lock().unwrap_or_else(|e| e.into_inner())
    }

    /// Returns the recent slow requests, oldest first.
    pub fn recent(&self) -> Vec<SlowRequest> {
        self.state().recent.iter().cloned().collect()
    }

    /// Records a slow request, and adds an exemplar to its latency histogram `seconds`.
    pub fn record(
        &self,
        seconds: &Histogram,
        (method, code): (&str, &'static str),
        us: u64,
        trace: Option<&HeaderValue>,
        about: &RequestTarget,
    ) {
        self.total.inc();
        let mut state = self.state();
        let Some(left_out) = state.limiter.admit() else { return };
        let key = &about.key[..about.key.len().min(KEY_BYTES)];
        let request = SlowRequest {
            finished_at: SystemTime::now(),
            duration: Duration::from_micros(us),
            id: request_id(trace),
            method: method.to_owned(),
            code,
            key: key.escape_ascii().to_string(),
            revision: about.revision,
        };
        if state.recent.len() == RECENT_MAX {
            state.recent.pop_front();
        }
        state.recent.push_back(request.clone());
        drop(state);
        let SlowRequest { finished_at, id, key, revision, .. } = request;
        let id_for = |label: &str| (id.label == label).then_some(&*id.id);
        tracing::warn!(
            target: "synod::slow",
            trace_id = id_for("trace_id"),
            request_id = id_for("request_id"),
            method,
            code,
            seconds = us as f64 / 1e6,
            key = Some(&*key).filter(|key| !key.is_empty()),
            revision = Some(revision).filter(|revision| *revision != 0),
            left_out = Some(left_out).filter(|count| *count > 0),
            "slow request"
        );
        seconds.set_exemplar(Exemplar { label: id.label, id: id.id, us, time: finished_at });
    }
}

fn request_id(trace: Option<&HeaderValue>) -> RequestId {
    if let Some(id) = trace.and_then(|value| trace_id(value.as_bytes())) {
        return RequestId { label: "trace_id", id };
    }
    let mut bytes = [0; 8];
    // Without entropy, the time suffices: the ID only serves to search logs.
    if getrandom::fill(&mut bytes).is_err() {
        let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        bytes = (now.as_nanos() as u64).to_be_bytes();
    }
    RequestId { label: "request_id", id: format!("{:016x}", u64::from_be_bytes(bytes)) }
}

/// Extracts the trace ID from a `traceparent`: version, trace ID, parent span and flags, in hex
/// separated by dashes. Later versions may append fields.
fn trace_id(value: &[u8]) -> Option<String> {
    let mut parts = std::str::from_utf8(value).ok()?.trim().split('-');
    let mut part = |length: usize| {
        let digits = |part: &&str| part.bytes().all(|b| matches!(b, b'0'..=b'9' | b'a'..=b'f'));
        parts.next().filter(|part| part.len() == length).filter(digits)
    };
    let version = part(2)?;
    let trace = part(32)?;
    let span = part(16)?;
    let _flags = part(2)?;
    let is_zero = |text: &str| text.bytes().all(|b| b == b'0');
    let has_extra = parts.next().is_some();
    if version == "ff" || version == "00" && has_extra || is_zero(trace) || is_zero(span) {
        return None;
    }
    Some(trace.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    const TRACE: &str = "4bf92f3577b34da6a3ce929d0e0e4736";

    #[test]
    fn only_valid_traceparent_yields_trace_id() {
        let trace = |text: &str| trace_id(text.as_bytes());
        let valid_header = format!("00-{TRACE}-00f067aa0ba902b7-01");
        assert_eq!(trace(&valid_header).as_deref(), Some(TRACE));
        assert_eq!(trace(&valid_header.replacen("00", "cc", 1)).as_deref(), Some(TRACE));
        assert_eq!(trace(&format!("cc{}-more", &valid_header[2..])).as_deref(), Some(TRACE));
        for bad in [
            "",
            "00",
            &format!("{valid_header}-more"),
            &valid_header.replacen("00", "ff", 1),
            &valid_header.to_uppercase(),
            &valid_header.replace(TRACE, &TRACE[1..]),
            &valid_header.replace(TRACE, &"0".repeat(32)),
            &valid_header.replace("00f067aa0ba902b7", "0000000000000000"),
            &valid_header.replace("-01", "-"),
        ] {
            assert_eq!(trace(bad), None, "{bad}");
        }
    }

    #[test]
    fn slow_requests_are_counted_but_logging_is_limited() {
        let slow = SlowLog::from_ms(1, Arc::default());
        assert!(
            slow.is_slow(1_000)
                && !slow.is_slow(999)
                && !SlowLog::from_ms(0, Arc::default()).is_slow(u64::MAX - 1)
        );
        let seconds = Histogram::default();
        for _ in 0..50 {
            slow.record(&seconds, ("/a.B/C", "OK"), 5_000, None, &RequestTarget::default());
        }
        assert_eq!(slow.total.get(), 50);
        // The loop may span two one-second windows.
        assert!((10..=20).contains(&slow.recent().len()), "{}", slow.recent().len());
    }

    #[test]
    fn slow_request_log_includes_request_details() {
        let slow = SlowLog::from_ms(1, Arc::default());
        let seconds = Histogram::default();
        let range = "/etcdserverpb.KV/Range";
        let trace =
            HeaderValue::from_static("00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-00");
        let target = RequestTarget { key: Bytes::from_static(b"a\xff"), revision: 7 };
        slow.record(&seconds, (range, "OutOfRange"), 1_500_000, Some(&trace), &target);
        slow.record(&seconds, (range, "OK"), 2_000_000, None, &RequestTarget::default());
        let logged: Vec<String> = slow.recent().iter().map(ToString::to_string).collect();
        let first = "slow request: /etcdserverpb.KV/Range took 1.500 s (OutOfRange), key \"a\\xff\", \
                     revision 7, trace_id=4bf92f3577b34da6a3ce929d0e0e4736";
        assert_eq!(logged[0], first);
        let id = logged[1].rsplit_once("request_id=").unwrap().1;
        assert_eq!(id.len(), 16);
    }
}
