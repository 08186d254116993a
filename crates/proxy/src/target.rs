//! The connection pool for one instance.

use crate::body::Upload;
use crate::metrics::ServerCounters;
use crate::plain::Plain;
use crate::refusal::{Failure, FailureKind};
use crate::settings::{Clock, whole_ms};
use http::{Request, Response};
use hyper::body::Incoming;
use hyper::client::conn::{TrySendError, http2};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use synod_base::Tick;
use tokio::net::TcpStream;

/// Maximum idle connections per instance.
const IDLE_MAX: usize = 512;
/// Idle timeout in ms, shorter than that of most servers.
const IDLE_MS: u64 = 30_000;
/// Maximum idle time in ms of a connection reused for a non-retryable request. The instance might
/// close an older one just as it is reused.
const FRESH_MS: u64 = 250;
/// That idle time is also limited to the instance's observed idle timeout divided by this, since
/// either side may be busy.
const FRESH_PART: u64 = 10;
/// A close within this many ms is a close after a response, not an idle timeout.
const IDLE_MIN_MS: u64 = 8;

/// Maximum concurrent calls per HTTP/2 connection.
const CALLS_MAX: usize = 100;
/// Flow-control windows in bytes, per call and per connection.
const CALL_WINDOW: u32 = 128 << 10;
const WINDOW: u32 = CALLS_MAX as u32 * CALL_WINDOW;
/// Keep-alive ping interval and timeout for connections with calls.
const PING_EVERY: Duration = Duration::from_secs(10);
const PONG_WITHIN: Duration = Duration::from_secs(5);

/// A call's handle to an HTTP/2 connection. The `Arc` counts open calls.
pub(crate) struct Call(
    http2::SendRequest<Upload>,
    #[expect(dead_code, reason = "it is counted")] Arc<()>,
);

/// An HTTP/2 connection shared by calls.
struct Shared {
    sender: http2::SendRequest<Upload>,
    /// Cloned into each call, to count them.
    token: Arc<()>,
    /// The instance's limit on concurrent calls.
    allowed: Arc<AtomicUsize>,
}

impl Shared {
    fn open(&self) -> usize {
        Arc::strong_count(&self.token) - 1
    }

    fn take(&self) -> Call {
        Call(self.sender.clone(), self.token.clone())
    }
}

type Failed = TrySendError<Request<Upload>>;

impl Call {
    pub async fn send(&mut self, message: Request<Upload>) -> Result<Response<Incoming>, Failed> {
        self.0.try_send_request(message).await
    }
}

/// An instance's address and connection pools.
pub(crate) struct Target {
    /// Display name: `instance (address)`.
    pub name: String,
    address: String,
    clock: Clock,
    idle: Mutex<Vec<(Box<Plain>, Tick)>>,
    /// Locked while connecting, so that concurrent callers share the new connection.
    calls: tokio::sync::Mutex<Vec<Shared>>,
    /// Time of the last response.
    answered: AtomicU64,
    /// Shortest observed idle time, in ms, after which the instance closed a connection.
    closes_after: AtomicU64,
    /// Whether the instance is draining.
    rests: AtomicBool,
    pub counters: ServerCounters,
}

/// Extracts `HOST:PORT` from an instance's registered address.
pub(crate) fn host_port(address: &str) -> Result<&str, String> {
    let plain = address.strip_prefix("http://").unwrap_or(address);
    let plain = plain.strip_suffix('/').unwrap_or(plain);
    let port = plain.rsplit_once(':').filter(|(host, _)| !host.is_empty());
    match port.and_then(|(_, port)| port.parse::<u16>().ok()) {
        Some(port) if port > 0 && !plain.contains('/') => Ok(plain),
        _ if address.is_empty() => Err("it has no address (--address HOST:PORT)".into()),
        _ => Err(format!("its address {address:?} is not HOST:PORT")),
    }
}

impl Target {
    pub fn new(instance: &str, address: &str, clock: Clock) -> Target {
        Target {
            name: format!("{instance} ({address})"),
            address: address.to_owned(),
            clock,
            idle: Mutex::default(),
            calls: tokio::sync::Mutex::default(),
            answered: AtomicU64::new(0),
            closes_after: AtomicU64::new(IDLE_MS),
            rests: AtomicBool::new(false),
            counters: ServerCounters::default(),
        }
    }

    /// Records the start of a response.
    pub fn answers(&self) {
        self.answered.store(self.clock.now().0, Relaxed);
    }

    /// Returns whether a response has started since `then`.
    pub fn has_answered_since(&self, then: Tick) -> bool {
        self.answered.load(Relaxed) > then.0
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, Vec<(Box<Plain>, Tick)>> {
        // Ignore poisoning: the list is always consistent.
        self.idle.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Takes the most recently used idle connection that is safe to reuse.
    pub fn idle(&self, repeatable: bool) -> Option<Box<Plain>> {
        let fresh = FRESH_MS.min(self.closes_after.load(Relaxed) / FRESH_PART);
        let within = if repeatable { IDLE_MS } else { fresh };
        let now = self.clock.now();
        let mut idle = self.lock();
        while idle.last().is_some_and(|(_, since)| now.since(*since) < within) {
            let (mut connection, since) = idle.pop()?;
            if connection.is_usable() {
                return Some(connection);
            }
            self.was_closed(now.since(since));
        }
        None
    }

    /// Records that the instance closed a connection after `idle` ms.
    fn was_closed(&self, idle: u64) {
        if idle >= IDLE_MIN_MS {
            self.closes_after.fetch_min(idle, Relaxed);
        }
    }

    fn unreachable(&self, why: &str) -> Failure {
        let why = format!("cannot connect to {}: {why}", self.name);
        Failure { kind: FailureKind::NotConnected, why }
    }

    /// Opens a TCP connection.
    pub async fn open(&self, within: Duration) -> Result<TcpStream, Failure> {
        self.counters.connections.inc();
        let connecting = tokio::time::timeout(within, TcpStream::connect(&self.address)).await;
        let stream = match connecting {
            Ok(Ok(stream)) => stream,
            Ok(Err(e)) => return Err(self.unreachable(&e.to_string())),
            Err(_) => {
                return Err(self.unreachable(&format!("no answer within {} ms", whole_ms(within))));
            }
        };
        let _ = stream.set_nodelay(true);
        Ok(stream)
    }

    /// Reserves a slot for a gRPC call on a shared connection.
    pub async fn share(&self, within: Duration) -> Result<Call, Failure> {
        let Ok(mut calls) = tokio::time::timeout(within, self.calls.lock()).await else {
            return Err(self.unreachable("others try, too, and have not managed it yet"));
        };
        calls.retain(|shared| !shared.sender.is_closed());
        let room = |shared: &&Shared| shared.open() < shared.allowed.load(Relaxed);
        if let Some(shared) = calls.iter().find(room) {
            return Ok(shared.take());
        }
        let stream = TokioIo::new(self.open(within).await?);
        let mut http = http2::Builder::new(TokioExecutor::new());
        http.timer(TokioTimer::new())
            .keep_alive_interval(PING_EVERY)
            .keep_alive_timeout(PONG_WITHIN)
            .initial_stream_window_size(CALL_WINDOW)
            .initial_connection_window_size(WINDOW);
        let made = http.handshake(stream).await;
        let (sender, mut connection) = made.map_err(|e| self.unreachable(&e.to_string()))?;
        let allowed = Arc::new(AtomicUsize::new(CALLS_MAX));
        let shared = Shared { sender, token: Arc::new(()), allowed: allowed.clone() };
        tokio::spawn(poll_fn(move |cx| {
            let polled = Pin::new(&mut connection).poll(cx);
            allowed.store(connection.current_max_send_streams().clamp(1, CALLS_MAX), Relaxed);
            polled
        }));
        let connection = shared.take();
        calls.push(shared);
        Ok(connection)
    }

    /// Returns a connection to the pool after a complete response.
    pub fn keep(&self, connection: Box<Plain>) {
        let mut idle = self.lock();
        if idle.len() < IDLE_MAX && !self.rests.load(Relaxed) {
            idle.push((connection, self.clock.now()));
        }
    }

    /// Sets whether the instance is draining. If so, no connections are pooled, because it may be
    /// waiting for them to close.
    pub fn rest(&self, rests: bool) {
        if self.rests.swap(rests, Relaxed) != rests && rests {
            self.lock().clear();
            self.sweep();
        }
    }

    /// Closes long-idle connections.
    pub fn sweep(&self) {
        let now = self.clock.now();
        // Relax the estimate, since a close may have had another cause. A real timeout is soon
        // observed again.
        self.closes_after.store(IDLE_MS.min(2 * self.closes_after.load(Relaxed)), Relaxed);
        self.lock().retain_mut(|(connection, since)| {
            let usable = connection.is_usable();
            if !usable {
                self.was_closed(now.since(*since));
            }
            usable && now.since(*since) <= IDLE_MS
        });
        if let Ok(mut calls) = self.calls.try_lock() {
            // Close idle HTTP/2 connections left over from a peak, keeping one spare.
            let mut spare = usize::from(self.rests.load(Relaxed));
            calls.retain(|shared| {
                spare += usize::from(shared.open() == 0);
                !shared.sender.is_closed() && (shared.open() > 0 || spare == 1)
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::host_port;

    #[test]
    fn addresses() {
        for (given, wanted) in [
            ("127.0.0.1:80", "127.0.0.1:80"),
            ("http://web-1.local:8080/", "web-1.local:8080"),
            ("[::1]:80", "[::1]:80"),
        ] {
            assert_eq!(host_port(given), Ok(wanted));
        }
        for bad in ["", "web", ":80", "web:http", "web:0", "https://web:443", "http://web:80/path"]
        {
            assert!(host_port(bad).is_err(), "{bad}");
        }
    }
}
