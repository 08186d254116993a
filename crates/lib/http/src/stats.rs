//! Protocol-independent connection metrics and limits.

use crate::load::LoadTracker;
use crate::usage::Usage;
use std::collections::{BTreeMap, HashMap};
use std::io;
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use std::task::{Context, Poll, ready};
use std::time::Duration;
use synod_tls::Tls;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::watch;
use tokio::time::{Sleep, sleep};

/// The write timeout: a client that reads nothing for this long is disconnected.
pub const WRITE_TIMEOUT: Duration = Duration::from_secs(120);

/// Request totals for one API.
#[derive(Clone, Copy, Default)]
pub struct RequestTotals {
    /// The number of requests.
    pub requests: u64,
    /// The total time to the response headers, in microseconds.
    pub us: u64,
}

/// A kind of client error that tends to repeat.
#[derive(Clone, Copy)]
pub enum ClientError {
    /// Presenting invalid credentials.
    Credentials,
    /// Watching from a compacted revision.
    Compacted,
    /// Reading a large range without a limit.
    LargeRead,
}

/// A response extension that marks the request's credentials as invalid.
#[derive(Clone, Copy)]
pub struct BadCredentials;

/// A response extension with the time that the client asked to wait, as in a long poll. That time
/// counts neither as load nor towards a slow request.
#[derive(Clone, Copy)]
pub struct IdleTime(pub Duration);

/// Connection, traffic and request counters.
#[derive(Default)]
pub struct ServerStats {
    received: AtomicU64,
    sent: AtomicU64,
    open: AtomicU64,
    max_connections: AtomicU64,
    rejected: AtomicU64,
    /// Open connections per client address.
    by_address: Mutex<HashMap<IpAddr, u64>>,
    max_per_address: AtomicU64,
    rejected_per_address: AtomicU64,
    tls: OnceLock<Arc<Tls>>,
    load: Arc<LoadTracker>,
    usage: Arc<Usage>,
    ineffective: LoadTracker,
    /// Indexed by [`ClientError`].
    client_errors: Arc<[LoadTracker; 3]>,
    /// By API and status.
    request_totals: Arc<Mutex<BTreeMap<(String, u16), RequestTotals>>>,
    /// Whether the node is draining its clients.
    draining: watch::Sender<bool>,
}

/// A future that resolves when an event occurs.
pub type EventFuture = Pin<Box<dyn Future<Output = ()> + Send>>;

impl ServerStats {
    /// Resolves when the node starts draining clients for shutdown. Open-ended streams should end
    /// then.
    pub fn on_drain(&self) -> EventFuture {
        let mut draining = self.draining.subscribe();
        Box::pin(async move {
            let started = draining.wait_for(|draining| *draining).await.is_ok();
            if !started {
                std::future::pending::<()>().await;
            }
        })
    }

    pub(crate) fn start_drain(&self) {
        self.draining.send_replace(true);
    }

    /// Returns the number of bytes received.
    pub fn received(&self) -> u64 {
        self.received.load(Ordering::Relaxed)
    }

    /// Returns the number of bytes sent.
    pub fn sent(&self) -> u64 {
        self.sent.load(Ordering::Relaxed)
    }

    /// Returns the number of open connections.
    pub fn open(&self) -> u64 {
        self.open.load(Ordering::Relaxed)
    }

    /// Returns the connection limit.
    pub fn max_connections(&self) -> u64 {
        self.max_connections.load(Ordering::Relaxed)
    }

    /// Returns the number of connections rejected by a limit.
    pub fn rejected(&self) -> u64 {
        self.rejected.load(Ordering::Relaxed)
    }

    /// Returns the per-address connection limit.
    pub fn max_per_address(&self) -> u64 {
        self.max_per_address.load(Ordering::Relaxed)
    }

    /// Returns the number of connections rejected by the per-address limit.
    pub fn rejected_per_address(&self) -> u64 {
        self.rejected_per_address.load(Ordering::Relaxed)
    }

    /// Returns the client-facing TLS configuration, if any listener uses TLS.
    pub fn tls(&self) -> Option<&Arc<Tls>> {
        self.tls.get()
    }

    /// Creates counters for another router of the same node, sharing the request statistics of
    /// `other`.
    pub fn sharing_with(other: &ServerStats) -> ServerStats {
        let load = other.load.clone();
        let request_totals = other.request_totals.clone();
        ServerStats {
            load,
            request_totals,
            usage: other.usage.clone(),
            client_errors: other.client_errors.clone(),
            ..ServerStats::default()
        }
    }

    /// Returns the counters of the applications' use of keys, locks and buckets.
    pub fn usage(&self) -> &Arc<Usage> {
        &self.usage
    }

    /// Returns the request totals by API and status.
    pub fn request_totals(&self) -> BTreeMap<(String, u16), RequestTotals> {
        self.request_totals.lock().unwrap_or_else(|e| e.into_inner()).clone()
    }

    pub(crate) fn record_response(&self, api: &str, status: u16, us: u64) {
        let mut by_api = self.request_totals.lock().unwrap_or_else(|e| e.into_inner());
        let key = (api.to_owned(), status);
        let totals = by_api.entry(key).or_default();
        totals.requests += 1;
        totals.us += us;
    }

    /// Returns the recent load by client.
    pub fn load(&self) -> &Arc<LoadTracker> {
        &self.load
    }

    /// Returns the recent load of requests that completed without effect, such as a late renewal or
    /// a write whose condition failed.
    pub fn ineffective(&self) -> &LoadTracker {
        &self.ineffective
    }

    /// Returns the recent load of requests with this client error.
    pub fn client_errors(&self, kind: ClientError) -> &LoadTracker {
        &self.client_errors[kind as usize]
    }

    /// Returns the address with the most connections, and their number.
    pub fn busiest_address(&self) -> Option<(IpAddr, u64)> {
        self.addresses().iter().map(|(from, count)| (*from, *count)).max_by_key(|entry| entry.1)
    }

    pub(crate) fn set_tls(&self, tls: &Arc<Tls>) {
        // All listeners of a router use the same certificate.
        let _ = self.tls.set(tls.clone());
    }

    pub(crate) fn set_limits(&self, max: usize, max_per_address: usize) {
        self.max_connections.store(max as u64, Ordering::Relaxed);
        self.max_per_address.store(max_per_address as u64, Ordering::Relaxed);
    }

    fn addresses(&self) -> MutexGuard<'_, HashMap<IpAddr, u64>> {
        self.by_address.lock().unwrap_or_else(|e| e.into_inner())
    }

    /// Admits a connection from this address, unless a limit is reached.
    pub fn admit(self: &Arc<Self>, from: IpAddr) -> Option<ConnectionGuard> {
        // Increment first, so that only one thread gets the last slot. Dropping `guard` undoes the
        // increment.
        let guard = ConnectionGuard(self.clone(), from);
        let total_open = self.open.fetch_add(1, Ordering::Relaxed);
        let address_open = {
            let mut addresses = self.addresses();
            let address_open = addresses.entry(from).or_default();
            *address_open += 1;
            *address_open
        };
        if total_open < self.max_connections() && address_open <= self.max_per_address() {
            return Some(guard);
        }
        self.rejected.fetch_add(1, Ordering::Relaxed);
        if address_open > self.max_per_address() {
            self.rejected_per_address.fetch_add(1, Ordering::Relaxed);
        }
        None
    }
}

/// A guard that counts a connection against the total and per-address limits.
pub struct ConnectionGuard(Arc<ServerStats>, IpAddr);

impl Drop for ConnectionGuard {
    fn drop(&mut self) {
        self.0.open.fetch_sub(1, Ordering::Relaxed);
        let mut addresses = self.0.addresses();
        if let Some(count) = addresses.get_mut(&self.1) {
            *count -= 1;
            if *count == 0 {
                addresses.remove(&self.1);
            }
        }
    }
}

/// A connection with byte counting and a write timeout.
pub(crate) struct Metered<S> {
    pub stream: S,
    pub guard: ConnectionGuard,
    /// The write timeout, which runs while the client is not reading.
    pub write_timer: Option<Pin<Box<Sleep>>>,
}

impl<S> Metered<S> {
    /// Fails a write that has been blocked for too long.
    fn check_timeout<T>(
        &mut self,
        cx: &mut Context<'_>,
        polled: Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        if polled.is_ready() {
            self.write_timer = None;
            return polled;
        }
        let timer = self.write_timer.get_or_insert_with(|| Box::pin(sleep(WRITE_TIMEOUT)));
        timer.as_mut().poll(cx).map(|()| Err(io::ErrorKind::TimedOut.into()))
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Metered<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        ready!(Pin::new(&mut self.stream).poll_read(cx, buffer))?;
        let count = (buffer.filled().len() - before) as u64;
        self.guard.0.received.fetch_add(count, Ordering::Relaxed);
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Metered<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let polled = Pin::new(&mut self.stream).poll_write(cx, bytes);
        let written = ready!(self.check_timeout(cx, polled))?;
        self.guard.0.sent.fetch_add(written as u64, Ordering::Relaxed);
        Poll::Ready(Ok(written))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let polled = Pin::new(&mut self.stream).poll_write_vectored(cx, slices);
        let written = ready!(self.check_timeout(cx, polled))?;
        self.guard.0.sent.fetch_add(written as u64, Ordering::Relaxed);
        Poll::Ready(Ok(written))
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    // With TLS, the end of a response is buffered and can block here instead.
    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let polled = Pin::new(&mut self.stream).poll_flush(cx);
        self.check_timeout(cx, polled)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let polled = Pin::new(&mut self.stream).poll_shutdown(cx);
        self.check_timeout(cx, polled)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::{AsyncWriteExt, BufWriter, duplex};

    /// The buffered writer stands in for TLS, which buffers data that the client has not read.
    #[tokio::test(start_paused = true)]
    async fn flush_times_out_when_client_stops_reading() {
        let counts = Arc::new(ServerStats::default());
        counts.set_limits(1, 1);
        let guard = counts.admit([127, 0, 0, 1].into()).expect("the connection is admitted");
        let (near, _far) = duplex(1);
        let mut metered = Metered { stream: BufWriter::new(near), guard, write_timer: None };
        metered.write_all(b"the end").await.unwrap();
        let ended = tokio::time::timeout(2 * WRITE_TIMEOUT, metered.flush()).await;
        let ended = ended.unwrap().expect_err("the call fails");
        assert_eq!(ended.kind(), io::ErrorKind::TimedOut);
    }
}
