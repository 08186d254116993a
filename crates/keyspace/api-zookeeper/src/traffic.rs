//! Packet counts and request latencies, as the four-letter commands report them.

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Instant;
use synod_metrics::{Counter, Gauge};

/// Request latencies in whole milliseconds, which is ZooKeeper's resolution.
#[derive(Clone, Copy, Default, Debug)]
pub struct Latency {
    pub min_ms: u64,
    pub max_ms: u64,
    total_ms: u64,
    count: u64,
}

impl Latency {
    pub fn record(&mut self, ms: u64) {
        self.min_ms = if self.count == 0 { ms } else { self.min_ms.min(ms) };
        self.max_ms = self.max_ms.max(ms);
        self.total_ms += ms;
        self.count += 1;
    }

    /// Returns the mean as ZooKeeper prints it, with one to four decimals.
    pub fn average(&self) -> String {
        let mean = self.total_ms as f64 / self.count.max(1) as f64;
        format!("{:?}", (mean * 1e4).round() / 1e4)
    }
}

/// A snapshot of one connection.
pub struct ClientSummary {
    pub address: SocketAddr,
    pub queued: i64,
    pub received: u64,
    pub sent: u64,
}

/// A snapshot of a server's traffic. The totals include connections that have ended.
pub struct TrafficSummary {
    pub latency: Latency,
    pub received: u64,
    pub sent: u64,
    pub clients: Vec<ClientSummary>,
}

impl TrafficSummary {
    /// Returns the number of requests that wait for their response.
    pub fn outstanding(&self) -> i64 {
        self.clients.iter().map(|client| client.queued).sum()
    }
}

struct ClientCounters {
    address: SocketAddr,
    queued: Gauge,
    received: Counter,
    sent: Counter,
}

#[derive(Default)]
struct Clients {
    open: BTreeMap<u64, Arc<ClientCounters>>,
    last_id: u64,
}

/// The traffic of all connections of a server.
#[derive(Default)]
pub struct Traffic {
    received: Counter,
    sent: Counter,
    latency: Mutex<Latency>,
    clients: Mutex<Clients>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Traffic {
    /// Tracks a connection until the returned meter is dropped.
    pub fn track(self: &Arc<Self>, address: SocketAddr) -> Meter {
        let (queued, received, sent) = Default::default();
        let counters = Arc::new(ClientCounters { address, queued, received, sent });
        let mut clients = lock(&self.clients);
        clients.last_id += 1;
        let id = clients.last_id;
        clients.open.insert(id, counters.clone());
        Meter { traffic: self.clone(), id, counters, arrivals: VecDeque::new() }
    }

    pub fn summary(&self) -> TrafficSummary {
        let summarize = |client: &Arc<ClientCounters>| ClientSummary {
            address: client.address,
            queued: client.queued.get(),
            received: client.received.get(),
            sent: client.sent.get(),
        };
        let clients = lock(&self.clients).open.values().map(summarize).collect();
        let latency = *lock(&self.latency);
        TrafficSummary { latency, received: self.received.get(), sent: self.sent.get(), clients }
    }
}

/// Records the traffic of one connection.
pub struct Meter {
    traffic: Arc<Traffic>,
    id: u64,
    counters: Arc<ClientCounters>,
    /// When each unanswered request arrived, oldest first.
    arrivals: VecDeque<Instant>,
}

impl Meter {
    /// Records the arrival of a request.
    pub fn on_request(&mut self) {
        self.arrivals.push_back(Instant::now());
        self.counters.queued.add(1);
        self.counters.received.inc();
        self.traffic.received.inc();
    }

    /// Marks all requests as answered, except for the newest `unanswered`.
    pub fn on_answered(&mut self, unanswered: usize) {
        let answered = self.arrivals.len().saturating_sub(unanswered);
        let now = Instant::now();
        let mut latency = lock(&self.traffic.latency);
        for arrival in self.arrivals.drain(..answered) {
            latency.record(now.duration_since(arrival).as_millis() as u64);
        }
        self.counters.queued.set(self.arrivals.len() as i64);
    }

    /// Counts the length-prefixed messages in `output`.
    pub fn on_output(&self, mut output: &[u8]) {
        let mut messages = 0;
        while let Some((length, rest)) = output.split_first_chunk::<4>() {
            output = rest.get(u32::from_be_bytes(*length) as usize..).unwrap_or_default();
            messages += 1;
        }
        self.counters.sent.add(messages);
        self.traffic.sent.add(messages);
    }
}

impl Drop for Meter {
    fn drop(&mut self) {
        lock(&self.traffic.clients).open.remove(&self.id);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn totals_outlive_their_connection() {
        let traffic = Arc::new(Traffic::default());
        let mut meter = traffic.track(([127, 0, 0, 1], 4000).into());
        for _ in 0..3 {
            meter.on_request();
        }
        meter.on_output(&[0, 0, 0, 2, 7, 7, 0, 0, 0, 1, 7]);
        meter.on_answered(1);
        let open = traffic.summary();
        assert_eq!((open.outstanding(), open.clients[0].received, open.clients[0].sent), (1, 3, 2));
        drop(meter);
        let closed = traffic.summary();
        assert!(closed.clients.is_empty());
        assert_eq!((closed.received, closed.sent, closed.latency.count), (3, 2, 2));
    }
}
