//! Counts the requests that a container sends to services, from the bytes that its relay carries.

use super::protocols::{Outcome, Parser};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::path::Path;
use std::pin::Pin;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};
use std::{fs, io};
use synod_metrics::requests::{BOUNDS_US, CLASSES, Tally};
use synod_tls::Stream;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// The file in the bundle through which the relay passes its counts to the agent.
const FILE: &str = "calls.json";
const NEW_FILE: &str = "calls.json.new";
/// The maximum number of instances for which a container's calls are counted.
const ROWS_MAX: usize = 100;
/// How long an instance is listed after the last call.
const ROW_RETENTION: Duration = Duration::from_secs(600);
/// The statuses of a request whose client gave up, and of one whose server closed the connection.
const CLIENT_CLOSED: u16 = 499;
const BAD_GATEWAY: u16 = 502;

/// The requests from a container to one instance. Later releases must be able to read it.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
pub struct Calls {
    /// The job that was called.
    pub service: String,
    /// The instance that was called, or an empty string for connections that reached none.
    pub instance: String,
    /// The database protocol of the calls, or an empty string.
    #[serde(default)]
    pub protocol: String,
    classes: [u64; CLASSES.len()],
    buckets: [u64; BOUNDS_US.len() + 1],
    sum_us: u64,
}

impl Calls {
    /// Reads the call counts from a container's bundle. The result is empty if the container made
    /// no calls.
    pub fn load(dir: &Path) -> Vec<Calls> {
        serde_json::from_slice(&fs::read(dir.join(FILE)).unwrap_or_default()).unwrap_or_default()
    }

    /// Returns the counts.
    pub fn tally(&self) -> Tally {
        Tally { classes: self.classes, buckets: self.buckets, sum_us: self.sum_us }
    }
}

/// A job and one of its instances.
pub(super) type Callee = (String, String);

/// Counts by instance and database protocol, each with the time of its last call.
type Rows = BTreeMap<Callee, (BTreeMap<&'static str, Tally>, Instant)>;

/// A relay's counts.
#[derive(Default)]
pub(super) struct CallLog(Mutex<Rows>);

impl CallLog {
    fn lock(&self) -> MutexGuard<'_, Rows> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Updates an instance's counts. Skips a callee without a job name, which agents of older
    /// releases omit.
    pub fn update(&self, callee: &Callee, protocol: &'static str, change: impl FnOnce(&mut Tally)) {
        let (mut rows, now) = (self.lock(), Instant::now());
        if !rows.contains_key(callee) && !callee.0.is_empty() && rows.len() < ROWS_MAX {
            rows.insert(callee.clone(), (BTreeMap::new(), now));
        }
        if let Some((tallies, used)) = rows.get_mut(callee) {
            change(tallies.entry(protocol).or_default());
            *used = now;
        }
    }

    /// Evicts idle rows and returns the rest.
    pub fn snapshot(&self) -> Vec<Calls> {
        let mut rows = self.lock();
        rows.retain(|_, (_, used)| used.elapsed() <= ROW_RETENTION);
        let mut calls = Vec::new();
        for ((service, instance), (tallies, _)) in rows.iter() {
            for (protocol, &Tally { classes, buckets, sum_us }) in tallies {
                let [service, instance, protocol] =
                    [&service[..], instance, protocol].map(String::from);
                calls.push(Calls { service, instance, protocol, classes, buckets, sum_us });
            }
        }
        calls
    }
}

/// Writes the counts into a bundle.
pub(super) fn save(calls: &[Calls], dir: &Path) -> io::Result<()> {
    fs::write(dir.join(NEW_FILE), serde_json::to_vec(calls)?)?;
    fs::rename(dir.join(NEW_FILE), dir.join(FILE))
}

/// Times the requests of one connection.
struct Meter<'a> {
    log: &'a CallLog,
    callee: Callee,
    parser: Parser,
    /// The start time of the request that is awaiting a response.
    pending_since: Option<Instant>,
}

impl Meter<'_> {
    fn record_sent(&mut self, bytes: &[u8]) {
        if self.parser.sent(bytes) {
            self.pending_since.get_or_insert_with(Instant::now);
        }
    }

    fn record_received(&mut self, bytes: &[u8]) {
        if let Some(outcome) = self.parser.received(bytes) {
            self.finish(outcome);
        }
    }

    /// Counts the pending request, if there is one.
    fn finish(&mut self, outcome: Outcome) {
        let Some(started) = self.pending_since.take() else { return };
        self.log.update(&self.callee, self.parser.database(), |tally| match outcome {
            Outcome::Status(status) => tally.record(status, started.elapsed().as_micros() as u64),
            Outcome::Untimed => tally.record_opaque(),
        });
    }

    fn close(&mut self, status: u16) {
        if self.parser.needs_response() {
            self.finish(Outcome::Status(status));
        }
    }
}

/// A connection to a service that counts its requests.
pub(super) struct MeteredStream<'a> {
    stream: &'a mut Stream,
    meter: Meter<'a>,
    /// The status to record for a request that gets no response.
    unanswered_status: u16,
}

impl<'a> MeteredStream<'a> {
    pub fn new(stream: &'a mut Stream, log: &'a CallLog, callee: Callee) -> MeteredStream<'a> {
        let meter = Meter { log, callee, parser: Parser::default(), pending_since: None };
        MeteredStream { stream, meter, unanswered_status: CLIENT_CLOSED }
    }
}

impl Drop for MeteredStream<'_> {
    fn drop(&mut self) {
        self.meter.close(self.unanswered_status);
    }
}

impl AsyncRead for MeteredStream<'_> {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let (this, before) = (self.get_mut(), buf.filled().len());
        let read = ready!(Pin::new(&mut *this.stream).poll_read(cx, buf));
        match &buf.filled()[before..] {
            [] => this.unanswered_status = BAD_GATEWAY,
            bytes => this.meter.record_received(bytes),
        }
        Poll::Ready(read)
    }
}

impl AsyncWrite for MeteredStream<'_> {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        let count = ready!(Pin::new(&mut *this.stream).poll_write(cx, buf))?;
        this.meter.record_sent(&buf[..count]);
        Poll::Ready(Ok(count))
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut *self.get_mut().stream).poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut *self.get_mut().stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Replays a connection, in which `>` marks what the container sends, and returns the counts.
    fn classes(script: &[&str]) -> [u64; CLASSES.len()] {
        let (log, dir) = (CallLog::default(), tempfile::tempdir().unwrap());
        let callee = ("db".to_owned(), "0@n1".to_owned());
        let mut meter = Meter { log: &log, callee, parser: Parser::default(), pending_since: None };
        for step in script {
            match step.strip_prefix('>') {
                Some(sent) => meter.record_sent(sent.as_bytes()),
                None => meter.record_received(step.as_bytes()),
            }
        }
        meter.close(BAD_GATEWAY);
        save(&log.snapshot(), dir.path()).unwrap();
        Calls::load(dir.path())[0].tally().classes
    }

    #[test]
    fn requests_are_detected_in_http_and_other_protocols() {
        let http = [
            ">POST /a HTTP/1.1\r\n",
            ">body",
            "HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 201 Created\r\n\r\n",
            "HTTP/1.1 500 in a body",
            ">GET /b HTTP/1.1\r\n",
            "HTTP/1.0 404 Not Found\r\n",
            ">GET /c HTTP/1.1\r\n",
        ];
        assert_eq!(classes(&http), [0, 1, 0, 1, 1, 0]);
        let upgraded = [">GET / HTTP/1.1\r\n", "HTTP/1.1 101 OK\r\n\r\n", ">a", "b", ">c"];
        assert_eq!(classes(&upgraded), [1, 0, 0, 0, 0, 0]);
        let other = ["greeting", ">PING", "PO", "NG", ">GET /key", "value", ">QUIT"];
        assert_eq!(classes(&other), [0, 0, 0, 0, 0, 2]);
    }
}
