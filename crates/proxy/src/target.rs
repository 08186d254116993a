//! Connections to one instance.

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

/// Connections to an instance that wait for a request.
const IDLE_MAX: usize = 512;
/// How long they do, ms: less than most servers keep theirs.
const IDLE_MS: u64 = 30_000;
/// What cannot be repeated takes a connection only if it was in use so shortly before, ms: the
/// instance may close one that is idle for longer at the very moment.
const FRESH_MS: u64 = 250;
/// And only in the first part of the time after which the instance closes one: both may be busy.
const FRESH_PART: u64 = 10;
/// One that it has closed sooner was not idle for too long: it has closed it behind an answer, ms.
const IDLE_MIN_MS: u64 = 8;

/// Calls at once on one connection of HTTP/2; more take another.
const CALLS_MAX: usize = 100;
/// What an instance may send of one call before the client has taken it, bytes; and of all.
const CALL_WINDOW: u32 = 128 << 10;
const WINDOW: u32 = CALLS_MAX as u32 * CALL_WINDOW;
/// A connection with calls is asked for a sign of life, and given up without one.
const PING_EVERY: Duration = Duration::from_secs(10);
const PONG_WITHIN: Duration = Duration::from_secs(5);

/// A call's part of a connection of HTTP/2. Each has the token, so they can be counted.
pub(crate) struct Call(
    http2::SendRequest<Upload>,
    #[expect(dead_code, reason = "it is counted")] Arc<()>,
);

/// A connection of HTTP/2 that calls share.
struct Shared {
    sender: http2::SendRequest<Upload>,
    /// Each call has it.
    token: Arc<()>,
    /// Calls that the instance allows at once.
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

/// Where an instance is.
pub(crate) struct Target {
    /// `instance (address)`, for people.
    pub name: String,
    address: String,
    clock: Clock,
    idle: Mutex<Vec<(Box<Plain>, Tick)>>,
    /// Whoever makes one lets the others wait, so that they share it.
    calls: tokio::sync::Mutex<Vec<Shared>>,
    /// When it answered last.
    answered: AtomicU64,
    /// After how long it was seen to close an idle connection at the earliest, ms.
    closes_after: AtomicU64,
    /// It gets nothing new.
    rests: AtomicBool,
    pub counters: ServerCounters,
}

/// `HOST:PORT` of what an instance says of its address.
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

    /// An answer of it has begun.
    pub fn answers(&self) {
        self.answered.store(self.clock.now().0, Relaxed);
    }

    /// Whether one has since then.
    pub fn has_answered_since(&self, then: Tick) -> bool {
        self.answered.load(Relaxed) > then.0
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, Vec<(Box<Plain>, Tick)>> {
        // Nothing is left half done if a thread panics: the list is always whole.
        self.idle.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The connection that was in use last, if it can be used again.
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

    /// The instance has closed a connection that was idle for so long, ms.
    fn was_closed(&self, idle: u64) {
        if idle >= IDLE_MIN_MS {
            self.closes_after.fetch_min(idle, Relaxed);
        }
    }

    fn unreachable(&self, why: &str) -> Failure {
        let why = format!("cannot connect to {}: {why}", self.name);
        Failure { kind: FailureKind::NotConnected, why }
    }

    /// A bare connection.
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

    /// A connection for one more call of gRPC, shared with others.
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

    /// Keeps a connection whose answer has come to its end for the next request.
    pub fn keep(&self, connection: Box<Plain>) {
        let mut idle = self.lock();
        if idle.len() < IDLE_MAX && !self.rests.load(Relaxed) {
            idle.push((connection, self.clock.now()));
        }
    }

    /// Says whether it gets nothing new. Then no connection is kept: it may wait for their end.
    pub fn rest(&self, rests: bool) {
        if self.rests.swap(rests, Relaxed) != rests && rests {
            self.lock().clear();
            self.sweep();
        }
    }

    /// Closes connections that nobody has used for long.
    pub fn sweep(&self) {
        let now = self.clock.now();
        // It may have closed one for another reason. If not, that is soon seen again.
        self.closes_after.store(IDLE_MS.min(2 * self.closes_after.load(Relaxed)), Relaxed);
        self.lock().retain_mut(|(connection, since)| {
            let usable = connection.is_usable();
            if !usable {
                self.was_closed(now.since(*since));
            }
            usable && now.since(*since) <= IDLE_MS
        });
        if let Ok(mut calls) = self.calls.try_lock() {
            // What has no calls now was made for a peak, but for one.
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
