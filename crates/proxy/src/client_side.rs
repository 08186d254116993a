//! Activity tracking and timeouts for client connections.

use crate::listen::Audience;
use crate::metrics::Front;
use crate::settings::{Clock, Times, whole_ms};
use std::io;
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering::Relaxed};
use std::task::{Context, Poll};
use std::time::Duration;
use synod_base::Tick;
use synod_net::Stream;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// The state of a client connection.
pub(crate) struct ClientSide {
    /// Client address, as forwarded to instances.
    pub name: String,
    clock: Clock,
    /// HTTP/2 multiplexes requests and has its own pings.
    http2: bool,
    /// `http` or `https`.
    pub scheme: &'static str,
    /// The kind of listener that accepted it.
    pub audience: Audience,
    /// In-flight requests.
    open: AtomicU32,
    /// In-flight requests waiting for an instance, which has its own timeout.
    waiting: AtomicU32,
    /// Time of the last byte in either direction.
    moved: AtomicU64,
    /// Start time of the request head being read, or 0.
    head: AtomicU64,
    /// Whether to close once no request is in flight.
    closing: AtomicBool,
}

impl ClientSide {
    pub fn new(
        address: IpAddr,
        http2: bool,
        secure: bool,
        audience: Audience,
        clock: Clock,
    ) -> Arc<ClientSide> {
        Arc::new(ClientSide {
            name: address.to_canonical().to_string(),
            scheme: if secure { "https" } else { "http" },
            clock,
            http2,
            audience,
            open: AtomicU32::new(0),
            waiting: AtomicU32::new(0),
            moved: AtomicU64::new(clock.now().0),
            head: AtomicU64::new(0),
            closing: AtomicBool::new(false),
        })
    }

    /// Requests a graceful close, which the serving task sees on its next poll.
    pub fn close(&self) {
        self.closing.store(true, Relaxed);
    }

    pub fn is_closing(&self) -> bool {
        self.closing.load(Relaxed)
    }

    /// Returns the time until the connection times out, or `None` if it has.
    pub fn left(&self, times: &Times) -> Option<Duration> {
        let (since, limit) = match self.head.load(Relaxed) {
            _ if self.waiting.load(Relaxed) > 0 => return Some(times.idle),
            0 => (self.moved.load(Relaxed), times.idle),
            begun => (begun, times.head),
        };
        let left = whole_ms(limit).saturating_sub(self.clock.now().since(Tick(since)));
        Some(Duration::from_millis(left)).filter(|left| !left.is_zero())
    }

    /// Returns the fallback key for the `hash` policy.
    pub fn key(&self) -> u64 {
        synod_base::hash64(&[self.name.as_bytes()])
    }

    /// Waits until the connection has been idle for `limit`.
    pub async fn stands_still(&self, limit: Duration) {
        loop {
            let still = self.clock.now().since(Tick(self.moved.load(Relaxed)));
            match whole_ms(limit).saturating_sub(still) {
                0 => return,
                left => tokio::time::sleep(Duration::from_millis(left)).await,
            }
        }
    }
}

/// Guard for an in-flight request on a connection.
pub(crate) struct Busy {
    client: Arc<ClientSide>,
    waits: bool,
}

impl Busy {
    pub fn new(client: &Arc<ClientSide>) -> Busy {
        client.open.fetch_add(1, Relaxed);
        client.waiting.fetch_add(1, Relaxed);
        client.head.store(0, Relaxed);
        Busy { client: client.clone(), waits: true }
    }

    /// Creates a guard for an answered request whose client is still sending.
    pub fn answered_already(client: &Arc<ClientSide>) -> Busy {
        let mut busy = Busy::new(client);
        busy.answered();
        busy
    }

    /// Marks the response as started, so the idle timeout applies again.
    pub fn answered(&mut self) {
        if std::mem::take(&mut self.waits) {
            self.client.moved.store(self.client.clock.now().0, Relaxed);
            self.client.waiting.fetch_sub(1, Relaxed);
        }
    }
}

impl Drop for Busy {
    fn drop(&mut self) {
        self.answered();
        self.client.open.fetch_sub(1, Relaxed);
    }
}

/// A client stream that records its activity and byte counts.
pub(crate) struct Watched {
    pub stream: Stream,
    pub client: Arc<ClientSide>,
    pub front: Arc<Front>,
}

impl AsyncRead for Watched {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buf.filled().len();
        let polled = Pin::new(&mut self.stream).poll_read(cx, buf);
        let count = buf.filled().len() - before;
        if count > 0 {
            self.front.bytes_in.add(count as u64);
            let (client, now) = (&self.client, self.client.clock.now().0);
            client.moved.store(now, Relaxed);
            let free = !client.http2 && client.open.load(Relaxed) == 0;
            if free && client.head.load(Relaxed) == 0 {
                client.head.store(now, Relaxed);
            }
        }
        polled
    }
}

impl Watched {
    fn wrote(&self, polled: Poll<io::Result<usize>>) -> Poll<io::Result<usize>> {
        if let Poll::Ready(Ok(count)) = &polled {
            self.front.bytes_out.add(*count as u64);
            self.client.moved.store(self.client.clock.now().0, Relaxed);
        }
        polled
    }
}

impl AsyncWrite for Watched {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        let polled = Pin::new(&mut self.stream).poll_write(cx, buf);
        self.wrote(polled)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let polled = Pin::new(&mut self.stream).poll_write_vectored(cx, bufs);
        self.wrote(polled)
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
