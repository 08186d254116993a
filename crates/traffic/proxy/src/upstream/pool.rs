//! The connection pool for one instance.

use crate::body::RequestBody;
use crate::error::{AttemptFailure, FailureKind};
use crate::metrics::ServerCounters;
use crate::proxy_protocol::ProxiedPorts;
use crate::request_series::RequestCounters;
use crate::settings::{Clock, to_millis};
use crate::upstream::connection::Http1Connection;
use crate::upstream::relay::{RelayAccess, RelayRoute};
use crate::upstream::stream::InstanceStream;
use http::{Request, Response};
use hyper::body::Incoming;
use hyper::client::conn::{TrySendError, http2};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use std::future::poll_fn;
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use synod_base::Tick;
use synod_jobs_relay::{Announcement, ShownVisitors};
use synod_tls::Stream;
use tokio::net::TcpStream;

/// Maximum idle connections per instance.
const IDLE_MAX: usize = 512;
/// Idle timeout in ms, shorter than that of most servers.
const IDLE_MS: u64 = 30_000;
/// Maximum idle time in ms of a connection reused for a non-retryable request. The instance might
/// close an older one just as it is reused.
const FRESH_MS: u64 = 250;
/// The [`FRESH_MS`] limit is also capped at the instance's observed idle timeout divided by this,
/// since either side may be busy.
const FRESH_DIVISOR: u64 = 10;
/// A close within this many ms is a close after a response, not an idle timeout.
const IDLE_MIN_MS: u64 = 8;

/// Maximum concurrent calls per HTTP/2 connection.
const CALLS_MAX: usize = 100;
/// Flow-control windows in bytes, per call and per connection.
const CALL_WINDOW: u32 = 128 << 10;
const CONNECTION_WINDOW: u32 = CALLS_MAX as u32 * CALL_WINDOW;
/// Keep-alive ping interval and timeout for connections with calls.
const PING_INTERVAL: Duration = Duration::from_secs(10);
const PING_TIMEOUT: Duration = Duration::from_secs(5);

/// A call's handle to an HTTP/2 connection. The `Arc` counts open calls.
pub(crate) struct GrpcCall(
    http2::SendRequest<RequestBody>,
    #[expect(dead_code, reason = "a tracked connection")] Arc<()>,
);

/// An HTTP/2 connection shared by calls.
struct SharedConnection {
    sender: http2::SendRequest<RequestBody>,
    /// Cloned into each call, to count them.
    token: Arc<()>,
    /// The instance's limit on concurrent calls.
    max_calls: Arc<AtomicUsize>,
    /// The client whose address the instance sees.
    visitor: Option<IpAddr>,
}

impl SharedConnection {
    fn open_calls(&self) -> usize {
        Arc::strong_count(&self.token) - 1
    }

    fn new_call(&self) -> GrpcCall {
        GrpcCall(self.sender.clone(), self.token.clone())
    }
}

type SendError = TrySendError<Request<RequestBody>>;

impl GrpcCall {
    pub async fn send(
        &mut self,
        message: Request<RequestBody>,
    ) -> Result<Response<Incoming>, SendError> {
        self.0.try_send_request(message).await
    }
}

/// An instance's address and connection pools.
pub(crate) struct InstancePool {
    /// Display name: `instance (address)`.
    pub name: String,
    address: String,
    relay: Mutex<Option<Arc<RelayRoute>>>,
    /// Whether the relay announces [`ShownVisitors::All`]. Each request asks, so this takes no lock.
    sees_visitors: AtomicBool,
    proxied_ports: Mutex<ProxiedPorts>,
    clock: Clock,
    idle: Mutex<Vec<(Box<Http1Connection>, Tick)>>,
    /// Locked while connecting, so that concurrent callers share the new connection.
    calls: tokio::sync::Mutex<Vec<SharedConnection>>,
    /// Time of the last response.
    last_response: AtomicU64,
    /// Shortest observed idle time, in ms, after which the instance closed a connection.
    observed_idle_ms: AtomicU64,
    /// Whether the instance is draining.
    draining: AtomicBool,
    pub counters: ServerCounters,
    /// The client requests that ended at this instance.
    pub requests: Arc<RequestCounters>,
}

/// Extracts `HOST:PORT` from an instance's registered address.
pub(crate) fn host_port(address: &str) -> Result<&str, String> {
    let authority = address.strip_prefix("http://").unwrap_or(address);
    let authority = authority.strip_suffix('/').unwrap_or(authority);
    let port = authority.rsplit_once(':').filter(|(host, _)| !host.is_empty());
    match port.and_then(|(_, port)| port.parse::<u16>().ok()) {
        Some(port) if port > 0 && !authority.contains('/') => Ok(authority),
        _ if address.is_empty() => Err("the instance has no address (--address HOST:PORT)".into()),
        _ => Err(format!("invalid address {address:?}: expected HOST:PORT")),
    }
}

impl InstancePool {
    pub fn new(
        instance: &str,
        address: &str,
        clock: Clock,
        requests: Arc<RequestCounters>,
    ) -> InstancePool {
        InstancePool {
            name: format!("{instance} ({address})"),
            address: address.to_owned(),
            relay: Mutex::default(),
            sees_visitors: AtomicBool::new(false),
            proxied_ports: Mutex::default(),
            clock,
            idle: Mutex::default(),
            calls: tokio::sync::Mutex::default(),
            last_response: AtomicU64::new(0),
            observed_idle_ms: AtomicU64::new(IDLE_MS),
            draining: AtomicBool::new(false),
            counters: ServerCounters::default(),
            requests,
        }
    }

    /// Sets the instance's relay, which a restart replaces even if the address stays.
    pub fn set_relay(&self, relay: Option<Announcement>, access: &Arc<RelayAccess>) {
        let mut route = self.relay.lock().unwrap_or_else(PoisonError::into_inner);
        if route.as_ref().map(|route| &route.relay) != relay.as_ref() {
            let visitors = relay.as_ref().map(|relay| relay.visitors);
            self.sees_visitors.store(visitors == Some(ShownVisitors::All), Relaxed);
            *route = relay.map(|relay| Arc::new(RelayRoute::new(relay, access)));
        }
    }

    fn route(&self) -> Option<Arc<RelayRoute>> {
        self.relay.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Returns the client's address, if the instance is to see it as the source of a request or of a
    /// `routed` connection. Such a client gets connections of its own.
    pub fn shown_visitor(&self, client: Option<IpAddr>, routed: Option<u16>) -> Option<IpAddr> {
        let is_shown = match routed {
            None => self.sees_visitors.load(Relaxed),
            // The instance accepts the header only from a balancer's address.
            Some(port) if self.expects_proxy_header(port) => false,
            Some(_) => {
                self.route().is_some_and(|route| route.relay.visitors != ShownVisitors::None)
            }
        };

        // No container is shown a loopback address.
        client.filter(|client| is_shown && !client.is_loopback())
    }

    /// Records the start of a response.
    pub fn record_response(&self) {
        self.last_response.store(self.clock.now().0, Relaxed);
    }

    /// Returns whether a response has started after `since`.
    pub fn has_answered_since(&self, since: Tick) -> bool {
        self.last_response.load(Relaxed) > since.0
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, Vec<(Box<Http1Connection>, Tick)>> {
        // Ignore poisoning: the list is always consistent.
        self.idle.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Takes the most recently used idle connection that is safe to reuse for this shown visitor.
    pub fn take_idle(
        &self,
        retryable: bool,
        visitor: Option<IpAddr>,
    ) -> Option<Box<Http1Connection>> {
        let fresh = FRESH_MS.min(self.observed_idle_ms.load(Relaxed) / FRESH_DIVISOR);
        let timeout = if retryable { IDLE_MS } else { fresh };
        let now = self.clock.now();
        let mut idle = self.lock();
        while let Some(index) = idle.iter().rposition(|(pooled, _)| pooled.visitor() == visitor)
            && now.since(idle[index].1) < timeout
        {
            let (mut connection, since) = idle.remove(index);
            if connection.is_usable() {
                return Some(connection);
            }
            self.record_close(now.since(since));
        }
        None
    }

    /// Records that the instance closed a connection after `idle` ms.
    fn record_close(&self, idle: u64) {
        if idle >= IDLE_MIN_MS {
            self.observed_idle_ms.fetch_min(idle, Relaxed);
        }
    }

    pub fn set_proxied_ports(&self, ports: ProxiedPorts) {
        *self.proxied_ports.lock().unwrap_or_else(PoisonError::into_inner) = ports;
    }

    pub fn expects_proxy_header(&self, port: u16) -> bool {
        self.proxied_port(port).is_some()
    }

    fn proxied_port(&self, port: u16) -> Option<u16> {
        self.proxied_ports.lock().unwrap_or_else(PoisonError::into_inner).get(&port).copied()
    }

    fn unreachable(&self, reason: &str) -> AttemptFailure {
        let reason = format!("cannot connect to {}: {reason}", self.name);
        AttemptFailure { kind: FailureKind::NotConnected, reason }
    }

    /// Opens a connection for the requests of a shown visitor, or of anybody.
    pub async fn connect(
        &self,
        visitor: Option<IpAddr>,
        timeout: Duration,
    ) -> Result<InstanceStream, AttemptFailure> {
        self.connect_for(None, visitor, timeout).await
    }

    /// Opens a connection. A container gets it at the port that it has published as `routed`.
    pub async fn connect_for(
        &self,
        routed: Option<u16>,
        visitor: Option<IpAddr>,
        timeout: Duration,
    ) -> Result<InstanceStream, AttemptFailure> {
        self.counters.connections.inc();
        match tokio::time::timeout(timeout, self.dial(routed, visitor)).await {
            Ok(Ok(stream)) => Ok(stream),
            Ok(Err(e)) => Err(self.unreachable(&e.to_string())),
            Err(_) => {
                Err(self.unreachable(&format!("no response within {} ms", to_millis(timeout))))
            }
        }
    }

    async fn dial(
        &self,
        routed: Option<u16>,
        visitor: Option<IpAddr>,
    ) -> std::io::Result<InstanceStream> {
        let route = self.route();
        let routed = routed.map(|port| self.proxied_port(port).unwrap_or(port));

        // Boxed, because a handshake's state would enlarge the future of every tunnel.
        if let Some(route) = route
            && let Some(stream) = Box::pin(route.connect(routed, visitor)).await?
        {
            return Ok(stream);
        }
        let stream = TcpStream::connect(&self.address).await?;
        let _ = stream.set_nodelay(true);
        Ok(Stream::Plain(stream).into())
    }

    /// Reserves a slot for a gRPC call on a shared connection.
    pub async fn start_call(
        &self,
        visitor: Option<IpAddr>,
        timeout: Duration,
    ) -> Result<GrpcCall, AttemptFailure> {
        let Ok(mut calls) = tokio::time::timeout(timeout, self.calls.lock()).await else {
            return Err(self.unreachable("earlier connection attempts are still pending"));
        };
        calls.retain(|shared| !shared.sender.is_closed());
        let has_capacity = |shared: &&SharedConnection| {
            shared.visitor == visitor && shared.open_calls() < shared.max_calls.load(Relaxed)
        };
        if let Some(shared) = calls.iter().find(has_capacity) {
            return Ok(shared.new_call());
        }
        let stream = TokioIo::new(self.connect(visitor, timeout).await?);
        let mut http = http2::Builder::new(TokioExecutor::new());
        http.timer(TokioTimer::new())
            .keep_alive_interval(PING_INTERVAL)
            .keep_alive_timeout(PING_TIMEOUT)
            .initial_stream_window_size(CALL_WINDOW)
            .initial_connection_window_size(CONNECTION_WINDOW);
        let established = http.handshake(stream).await;
        let (sender, mut connection) = established.map_err(|e| self.unreachable(&e.to_string()))?;
        let allowed = Arc::new(AtomicUsize::new(CALLS_MAX));
        let shared =
            SharedConnection { sender, token: Arc::new(()), max_calls: allowed.clone(), visitor };
        synod_task::spawn(poll_fn(move |cx| {
            let polled = Pin::new(&mut connection).poll(cx);
            allowed.store(connection.current_max_send_streams().clamp(1, CALLS_MAX), Relaxed);
            polled
        }));
        let call = shared.new_call();
        calls.push(shared);
        Ok(call)
    }

    /// Returns a connection to the pool after a complete response.
    pub fn put_back(&self, connection: Box<Http1Connection>) {
        let mut idle = self.lock();
        if self.draining.load(Relaxed) {
            return;
        }

        // The oldest may belong to a visitor who has left.
        if idle.len() >= IDLE_MAX {
            idle.remove(0);
        }
        idle.push((connection, self.clock.now()));
    }

    /// Sets whether the instance is draining. If so, no connections are pooled, because it may be
    /// waiting for them to close.
    pub fn set_draining(&self, draining: bool) {
        self.route().inspect(|route| route.spares.set_draining(draining));
        if self.draining.swap(draining, Relaxed) != draining && draining {
            self.lock().clear();
            self.sweep();
        }
    }

    /// Closes long-idle connections.
    pub fn sweep(&self) {
        let now = self.clock.now();
        self.route().inspect(|route| route.spares.clear());

        // Relax the estimate, since a close may have had another cause. A real timeout is soon
        // observed again.
        self.observed_idle_ms.store(IDLE_MS.min(2 * self.observed_idle_ms.load(Relaxed)), Relaxed);
        self.lock().retain_mut(|(connection, since)| {
            let usable = connection.is_usable();
            if !usable {
                self.record_close(now.since(*since));
            }
            usable && now.since(*since) <= IDLE_MS
        });
        if let Ok(mut calls) = self.calls.try_lock() {
            // Close idle HTTP/2 connections left over from a peak, keeping one spare.
            let mut spare = usize::from(self.draining.load(Relaxed));
            calls.retain(|shared| {
                spare += usize::from(shared.open_calls() == 0);
                !shared.sender.is_closed() && (shared.open_calls() > 0 || spare == 1)
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::host_port;

    #[test]
    fn parses_host_port_addresses() {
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
