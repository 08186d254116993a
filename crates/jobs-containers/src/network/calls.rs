//! Counts the requests that a container sends to services, from the bytes that its relay carries.
//!
//! A request starts when the container sends data, and ends when the service next responds. An
//! HTTP/1 response has a status. For other protocols, exchanges are counted but not timed: they may
//! block by design, as with a queue, so their duration is not a latency.

use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::path::Path;
use std::pin::Pin;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};
use std::{fs, io};
use synod_metrics::requests::{BOUNDS_US, CLASSES, Tally};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;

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

/// A relay's counts, each with the time of its last call.
#[derive(Default)]
pub(super) struct CallLog(Mutex<BTreeMap<Callee, (Tally, Instant)>>);

impl CallLog {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<Callee, (Tally, Instant)>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Updates an instance's counts. Skips a callee without a job name, which agents of older
    /// releases omit.
    pub fn update(&self, callee: &Callee, change: impl FnOnce(&mut Tally)) {
        let (mut rows, now) = (self.lock(), Instant::now());
        if !rows.contains_key(callee) && !callee.0.is_empty() && rows.len() < ROWS_MAX {
            rows.insert(callee.clone(), (Tally::default(), now));
        }
        if let Some((tally, used)) = rows.get_mut(callee) {
            change(tally);
            *used = now;
        }
    }

    /// Evicts idle rows and returns the rest.
    pub fn snapshot(&self) -> Vec<Calls> {
        let mut rows = self.lock();
        rows.retain(|_, (_, used)| used.elapsed() <= ROW_RETENTION);
        let mut calls = Vec::new();
        for ((service, instance), (tally, _)) in rows.iter() {
            let Tally { classes, buckets, sum_us } = *tally;
            let (service, instance) = (service.clone(), instance.clone());
            calls.push(Calls { service, instance, classes, buckets, sum_us });
        }
        calls
    }
}

/// Writes the counts into a bundle.
pub(super) fn save(calls: &[Calls], dir: &Path) -> io::Result<()> {
    fs::write(dir.join(NEW_FILE), serde_json::to_vec(calls)?)?;
    fs::rename(dir.join(NEW_FILE), dir.join(FILE))
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Protocol {
    /// The container has sent nothing yet.
    Unknown,
    Http,
    Opaque,
    /// The connection was upgraded from HTTP to another protocol, so no more requests follow.
    Upgraded,
}

/// Detects request boundaries in one connection.
struct Meter<'a> {
    log: &'a CallLog,
    callee: Callee,
    protocol: Protocol,
    /// The start time of the request that is awaiting a response.
    pending_since: Option<Instant>,
}

impl Meter<'_> {
    fn record_sent(&mut self, bytes: &[u8]) {
        if self.protocol == Protocol::Unknown {
            let method_len = bytes.iter().take_while(|byte| byte.is_ascii_uppercase()).count();
            let is_http = method_len >= 3 && bytes[method_len..].starts_with(b" /");
            self.protocol = if is_http { Protocol::Http } else { Protocol::Opaque };
        }
        self.pending_since.get_or_insert_with(Instant::now);
    }

    fn record_received(&mut self, mut bytes: &[u8]) {
        if self.protocol == Protocol::Opaque && self.pending_since.take().is_some() {
            self.log.update(&self.callee, Tally::record_opaque);
        }
        while self.protocol == Protocol::Http
            && let Some(status) = status_of(bytes)
        {
            if status >= 200 || status == 101 {
                self.finish(status);
                if status == 101 {
                    self.protocol = Protocol::Upgraded;
                }
                return;
            }
            // The final response may follow an interim one at once.
            let Some(end) = bytes.windows(4).position(|four| four == b"\r\n\r\n") else { return };
            bytes = &bytes[end + 4..];
        }
    }

    /// Counts the pending HTTP request, if there is one.
    fn finish(&mut self, status: u16) {
        if let Some(started) = self.pending_since.take().filter(|_| self.protocol == Protocol::Http)
        {
            let us = started.elapsed().as_micros() as u64;
            self.log.update(&self.callee, |tally| tally.record(status, us));
        }
    }
}

fn status_of(response: &[u8]) -> Option<u16> {
    std::str::from_utf8(response.strip_prefix(b"HTTP/1.")?.get(2..5)?).ok()?.parse().ok()
}

/// A connection to a service that counts its requests.
pub(super) struct MeteredStream<'a> {
    stream: &'a mut TcpStream,
    meter: Meter<'a>,
    /// The status to record for a request that gets no response.
    unanswered_status: u16,
}

impl<'a> MeteredStream<'a> {
    pub fn new(stream: &'a mut TcpStream, log: &'a CallLog, callee: Callee) -> MeteredStream<'a> {
        let meter = Meter { log, callee, protocol: Protocol::Unknown, pending_since: None };
        MeteredStream { stream, meter, unanswered_status: CLIENT_CLOSED }
    }
}

impl Drop for MeteredStream<'_> {
    fn drop(&mut self) {
        self.meter.finish(self.unanswered_status);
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
        let mut meter =
            Meter { log: &log, callee, protocol: Protocol::Unknown, pending_since: None };
        for step in script {
            match step.strip_prefix('>') {
                Some(sent) => meter.record_sent(sent.as_bytes()),
                None => meter.record_received(step.as_bytes()),
            }
        }
        meter.finish(BAD_GATEWAY);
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
