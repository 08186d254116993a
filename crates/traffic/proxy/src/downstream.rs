//! Activity tracking and timeouts for client connections.

use crate::fields::Fields;
use crate::forwarding::{Networks, was_secure};
use crate::front_proxy::{Front, KEEP_ALIVE};
use crate::listen::Audience;
use crate::metrics::FrontendCounters;
use crate::settings::{Clock, Timeouts, to_millis};
use std::io;
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering::Relaxed};
use std::task::{Context, Poll};
use std::time::Duration;
use synod_base::Tick;
use synod_process::CallerSlot;
use synod_tls::Stream;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// The reason to believe what a peer says about its client.
pub(crate) enum Trust {
    None,
    /// It is in `--trusted-proxies`, and has checked all forwarding headers.
    Listed(Networks),
    /// It is the cluster's proxy, which vouches only for the visitor's address and scheme.
    Front(Arc<Front>),
}

/// The state of a client connection.
pub(crate) struct ClientConnection {
    /// Client address, as forwarded to instances.
    pub name: String,
    pub address: IpAddr,
    pub trust: Trust,
    /// The cluster's setting when a public connection began, even if the peer is not the proxy.
    pub front: Option<Arc<Front>>,
    pub caller: CallerSlot,
    clock: Clock,
    /// HTTP/2 multiplexes requests and has its own pings.
    http2: bool,
    /// `http` or `https`.
    pub scheme: &'static str,
    /// The kind of listener that accepted it.
    pub audience: Audience,
    /// In-flight requests.
    in_flight: AtomicU32,
    /// In-flight requests waiting for an instance, which has its own timeout.
    waiting: AtomicU32,
    /// Time of the last byte in either direction.
    last_activity: AtomicU64,
    /// Start time of the request head being read, or 0.
    head_started: AtomicU64,
    /// The longest timeout, in ms, of the routes that it has used.
    route_timeout: AtomicU64,
    /// Whether to close once no request is in flight.
    closing: AtomicBool,
}

impl ClientConnection {
    pub fn new(
        address: IpAddr,
        trust: Trust,
        front: Option<Arc<Front>>,
        http2: bool,
        secure: bool,
        audience: Audience,
        clock: Clock,
    ) -> Arc<ClientConnection> {
        Arc::new(ClientConnection {
            name: address.to_canonical().to_string(),
            address: address.to_canonical(),
            trust,
            front,
            scheme: if secure { "https" } else { "http" },
            clock,
            http2,
            audience,
            caller: CallerSlot::default(),
            in_flight: AtomicU32::new(0),
            waiting: AtomicU32::new(0),
            last_activity: AtomicU64::new(clock.now().0),
            head_started: AtomicU64::new(0),
            route_timeout: AtomicU64::new(0),
            closing: AtomicBool::new(false),
        })
    }

    /// Returns the visitor that a trusted proxy names in a request.
    pub fn forwarded_for(&self, fields: &Fields) -> Option<IpAddr> {
        match &self.trust {
            Trust::None => None,
            Trust::Listed(proxies) => Some(proxies.client_of(self.address, fields)),
            Trust::Front(front) => Some(front.visitor(self.address, fields)),
        }
    }

    pub fn visitor(&self, fields: &Fields) -> IpAddr {
        self.forwarded_for(fields).unwrap_or(self.address)
    }

    /// Returns whether the visitor has sent a request over TLS, to this balancer or to a trusted proxy.
    pub fn is_secure(&self, fields: &Fields) -> bool {
        let is_encrypted = self.scheme == "https";
        match self.trust {
            Trust::None => is_encrypted,
            Trust::Listed(_) => is_encrypted || was_secure(fields) == Some(true),
            // The proxy may encrypt what it has received in the clear.
            Trust::Front(_) => was_secure(fields).unwrap_or(is_encrypted),
        }
    }

    /// Requests a graceful close, which the serving task sees on its next poll.
    pub fn close(&self) {
        self.closing.store(true, Relaxed);
    }

    pub fn is_closing(&self) -> bool {
        self.closing.load(Relaxed)
    }

    /// Lets the connection's responses and tunnels pause for this long.
    pub fn allow_pauses(&self, timeout: Option<Duration>) {
        self.route_timeout.fetch_max(timeout.map_or(0, to_millis), Relaxed);
    }

    fn patience(&self, default: Duration) -> Duration {
        default.max(Duration::from_millis(self.route_timeout.load(Relaxed)))
    }

    /// Returns the time until the connection times out, or `None` if it has.
    pub fn time_left(&self, timeouts: &Timeouts) -> Option<Duration> {
        let (since, limit) = match self.head_started.load(Relaxed) {
            _ if self.waiting.load(Relaxed) > 0 => return Some(timeouts.idle),
            0 if self.in_flight.load(Relaxed) > 0 => {
                (self.last_activity.load(Relaxed), self.patience(timeouts.idle))
            }
            0 if matches!(self.trust, Trust::Front(_)) => {
                (self.last_activity.load(Relaxed), KEEP_ALIVE)
            }
            0 => (self.last_activity.load(Relaxed), timeouts.idle),
            begun => (begun, timeouts.head),
        };
        let left = to_millis(limit).saturating_sub(self.clock.now().since(Tick(since)));
        Some(Duration::from_millis(left)).filter(|left| !left.is_zero())
    }

    /// Returns a TCP connection's key for the `hash` policy.
    pub fn hash_key(&self) -> u64 {
        synod_base::hash64(&[self.name.as_bytes()])
    }

    /// Waits until the connection has been idle for `limit`, and for its route's timeout.
    pub async fn wait_until_idle(&self, limit: Duration) {
        loop {
            let idle_ms = self.clock.now().since(Tick(self.last_activity.load(Relaxed)));
            match to_millis(self.patience(limit)).saturating_sub(idle_ms) {
                0 => return,
                left => tokio::time::sleep(Duration::from_millis(left)).await,
            }
        }
    }
}

/// Guard for an in-flight request on a connection.
pub(crate) struct RequestGuard {
    client: Arc<ClientConnection>,
    awaits_response: bool,
}

impl RequestGuard {
    pub fn new(client: &Arc<ClientConnection>) -> RequestGuard {
        client.in_flight.fetch_add(1, Relaxed);
        client.waiting.fetch_add(1, Relaxed);
        client.head_started.store(0, Relaxed);
        RequestGuard { client: client.clone(), awaits_response: true }
    }

    /// Creates a guard for an answered request whose client is still sending.
    pub fn already_answered(client: &Arc<ClientConnection>) -> RequestGuard {
        let mut guard = RequestGuard::new(client);
        guard.mark_answered();
        guard
    }

    /// Marks the response as started, so the idle timeout applies again.
    pub fn mark_answered(&mut self) {
        if std::mem::take(&mut self.awaits_response) {
            self.client.last_activity.store(self.client.clock.now().0, Relaxed);
            self.client.waiting.fetch_sub(1, Relaxed);
        }
    }
}

impl Drop for RequestGuard {
    fn drop(&mut self) {
        self.mark_answered();
        self.client.in_flight.fetch_sub(1, Relaxed);
    }
}

/// A client stream that records its activity and byte counts.
pub(crate) struct ClientStream {
    pub stream: Stream,
    pub client: Arc<ClientConnection>,
    pub counters: Arc<FrontendCounters>,
}

impl AsyncRead for ClientStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buf.filled().len();
        let polled = Pin::new(&mut self.stream).poll_read(cx, buf);
        let count = buf.filled().len() - before;
        if count > 0 {
            self.counters.bytes_in.add(count as u64);
            let client = &self.client;
            let now = self.client.clock.now().0;
            client.last_activity.store(now, Relaxed);
            let is_idle = !client.http2 && client.in_flight.load(Relaxed) == 0;
            if is_idle && client.head_started.load(Relaxed) == 0 {
                client.head_started.store(now, Relaxed);
            }
        }
        polled
    }
}

impl ClientStream {
    fn record_write(&self, polled: Poll<io::Result<usize>>) -> Poll<io::Result<usize>> {
        if let Poll::Ready(Ok(count)) = &polled {
            self.counters.bytes_out.add(*count as u64);
            self.client.last_activity.store(self.client.clock.now().0, Relaxed);
        }
        polled
    }
}

impl AsyncWrite for ClientStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        let polled = Pin::new(&mut self.stream).poll_write(cx, buf);
        self.record_write(polled)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let polled = Pin::new(&mut self.stream).poll_write_vectored(cx, bufs);
        self.record_write(polled)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
