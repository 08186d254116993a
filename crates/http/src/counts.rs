//! Protocol-independent connection metrics and limits.

use crate::demand::Demand;
use std::collections::{BTreeMap, HashMap};
use std::io;
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use std::task::{Context, Poll, ready};
use std::time::Duration;
use synod_net::Tls;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::watch;
use tokio::time::{Sleep, sleep};

/// The write timeout: a client that reads nothing for this long is disconnected.
pub const TAKEN_WITHIN: Duration = Duration::from_secs(120);

/// Request totals for one API.
#[derive(Clone, Copy, Default)]
pub struct Calls {
    /// The number of requests.
    pub requests: u64,
    /// The total time to the response headers, in microseconds.
    pub us: u64,
}

/// A kind of client error that tends to repeat.
#[derive(Clone, Copy)]
pub enum Mistake {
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

/// Connection, traffic and request counters.
#[derive(Default)]
pub struct Counts {
    received: AtomicU64,
    sent: AtomicU64,
    open: AtomicU64,
    most: AtomicU64,
    refused: AtomicU64,
    /// Open connections per client address.
    by_address: Mutex<HashMap<IpAddr, u64>>,
    most_of_one: AtomicU64,
    refused_to_one: AtomicU64,
    tls: OnceLock<Arc<Tls>>,
    demand: Arc<Demand>,
    vain: Demand,
    /// Indexed by [`Mistake`].
    mistakes: Arc<[Demand; 3]>,
    /// By API and status.
    calls: Arc<Mutex<BTreeMap<(String, u16), Calls>>>,
    /// Whether the node is draining its clients.
    leaving: watch::Sender<bool>,
}

/// A future that resolves when an event occurs.
pub type Until = Pin<Box<dyn Future<Output = ()> + Send>>;

impl Counts {
    /// Resolves when the node starts draining clients for shutdown. Open-ended streams should end
    /// then.
    pub fn left(&self) -> Until {
        let mut leaving = self.leaving.subscribe();
        Box::pin(async move {
            let told = leaving.wait_for(|leaving| *leaving).await.is_ok();
            if !told {
                std::future::pending::<()>().await;
            }
        })
    }

    pub(crate) fn leave(&self) {
        self.leaving.send_replace(true);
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
    pub fn most(&self) -> u64 {
        self.most.load(Ordering::Relaxed)
    }

    /// Returns the number of connections rejected by a limit.
    pub fn refused(&self) -> u64 {
        self.refused.load(Ordering::Relaxed)
    }

    /// Returns the per-address connection limit.
    pub fn most_of_one(&self) -> u64 {
        self.most_of_one.load(Ordering::Relaxed)
    }

    /// Returns the number of connections rejected by the per-address limit.
    pub fn refused_to_one(&self) -> u64 {
        self.refused_to_one.load(Ordering::Relaxed)
    }

    /// Returns the client-facing TLS configuration, if any listener uses TLS.
    pub fn tls(&self) -> Option<&Arc<Tls>> {
        self.tls.get()
    }

    /// Creates counters for another router of the same node, sharing the request statistics of
    /// `other`.
    pub fn beside(other: &Counts) -> Counts {
        let (demand, calls) = (other.demand.clone(), other.calls.clone());
        Counts { demand, calls, mistakes: other.mistakes.clone(), ..Counts::default() }
    }

    /// Returns the request totals by API and status.
    pub fn calls(&self) -> BTreeMap<(String, u16), Calls> {
        self.calls.lock().unwrap_or_else(|e| e.into_inner()).clone()
    }

    pub(crate) fn answered(&self, api: &str, status: u16, us: u64) {
        let mut calls = self.calls.lock().unwrap_or_else(|e| e.into_inner());
        let key = (api.to_owned(), status);
        let known = calls.entry(key).or_default();
        known.requests += 1;
        known.us += us;
    }

    /// Returns the recent load by client.
    pub fn demand(&self) -> &Arc<Demand> {
        &self.demand
    }

    /// Returns the recent load of requests that completed without effect, such as a late renewal or
    /// a write whose condition failed.
    pub fn vain(&self) -> &Demand {
        &self.vain
    }

    /// Returns the recent load of requests with this client error.
    pub fn mistakes(&self, which: Mistake) -> &Demand {
        &self.mistakes[which as usize]
    }

    /// Returns the address with the most connections, and their number.
    pub fn greediest(&self) -> Option<(IpAddr, u64)> {
        self.addresses().iter().map(|(from, count)| (*from, *count)).max_by_key(|one| one.1)
    }

    pub(crate) fn shows(&self, tls: &Arc<Tls>) {
        // All listeners of a router use the same certificate.
        let _ = self.tls.set(tls.clone());
    }

    pub(crate) fn allow(&self, most: usize, most_of_one: usize) {
        self.most.store(most as u64, Ordering::Relaxed);
        self.most_of_one.store(most_of_one as u64, Ordering::Relaxed);
    }

    fn addresses(&self) -> MutexGuard<'_, HashMap<IpAddr, u64>> {
        self.by_address.lock().unwrap_or_else(|e| e.into_inner())
    }

    /// Admits a connection from this address, unless a limit is reached.
    pub fn enter(self: &Arc<Self>, from: IpAddr) -> Option<Open> {
        // Increment first, so that only one thread gets the last slot. Dropping `place` undoes the
        // increment.
        let place = Open(self.clone(), from);
        let all = self.open.fetch_add(1, Ordering::Relaxed);
        let own = {
            let mut addresses = self.addresses();
            let own = addresses.entry(from).or_default();
            *own += 1;
            *own
        };
        if all < self.most() && own <= self.most_of_one() {
            return Some(place);
        }
        self.refused.fetch_add(1, Ordering::Relaxed);
        if own > self.most_of_one() {
            self.refused_to_one.fetch_add(1, Ordering::Relaxed);
        }
        None
    }
}

/// A guard that counts a connection against the total and per-address limits.
pub struct Open(Arc<Counts>, IpAddr);

impl Drop for Open {
    fn drop(&mut self) {
        self.0.open.fetch_sub(1, Ordering::Relaxed);
        let mut addresses = self.0.addresses();
        if let Some(own) = addresses.get_mut(&self.1) {
            *own -= 1;
            if *own == 0 {
                addresses.remove(&self.1);
            }
        }
    }
}

/// A connection with byte counting and a write timeout.
pub(crate) struct Metered<S> {
    pub stream: S,
    pub open: Open,
    /// The write timeout, which runs while the client is not reading.
    pub stuck: Option<Pin<Box<Sleep>>>,
}

impl<S> Metered<S> {
    /// Fails a write that has been blocked for too long.
    fn in_time<T>(
        &mut self,
        cx: &mut Context<'_>,
        polled: Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        if polled.is_ready() {
            self.stuck = None;
            return polled;
        }
        let stuck = self.stuck.get_or_insert_with(|| Box::pin(sleep(TAKEN_WITHIN)));
        stuck.as_mut().poll(cx).map(|()| Err(io::ErrorKind::TimedOut.into()))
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
        self.open.0.received.fetch_add(count, Ordering::Relaxed);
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
        let written = ready!(self.in_time(cx, polled))?;
        self.open.0.sent.fetch_add(written as u64, Ordering::Relaxed);
        Poll::Ready(Ok(written))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        pieces: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let polled = Pin::new(&mut self.stream).poll_write_vectored(cx, pieces);
        let written = ready!(self.in_time(cx, polled))?;
        self.open.0.sent.fetch_add(written as u64, Ordering::Relaxed);
        Poll::Ready(Ok(written))
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    // With TLS, the end of a response is buffered and can block here instead.
    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let polled = Pin::new(&mut self.stream).poll_flush(cx);
        self.in_time(cx, polled)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let polled = Pin::new(&mut self.stream).poll_shutdown(cx);
        self.in_time(cx, polled)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::{AsyncWriteExt, BufWriter, duplex};

    /// As with TLS, which takes what its client does not.
    #[tokio::test(start_paused = true)]
    async fn who_leaves_the_end_of_an_answer_is_cut_off() {
        let counts = Arc::new(Counts::default());
        counts.allow(1, 1);
        let open = counts.enter([127, 0, 0, 1].into()).expect("a place");
        let (near, _far) = duplex(1);
        let mut metered = Metered { stream: BufWriter::new(near), open, stuck: None };
        metered.write_all(b"the end").await.expect("it is buffered");
        let ended = tokio::time::timeout(2 * TAKEN_WITHIN, metered.flush()).await;
        let ended = ended.expect("it is given up").expect_err("nobody took it");
        assert_eq!(ended.kind(), io::ErrorKind::TimedOut);
    }
}
