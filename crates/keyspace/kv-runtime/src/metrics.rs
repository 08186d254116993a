//! The host's metrics. Their exported names are defined by the code that exports them.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};
use synod_base::NodeId;
use synod_metrics::{Counter, Gauge, Histogram};

/// Tracks the age of an operation of which only one runs at a time.
#[derive(Default, Debug)]
pub struct InFlight(Mutex<Option<Instant>>);

impl InFlight {
    /// Marks the start of the operation.
    pub fn start(&self) {
        self.set(Some(Instant::now()));
    }

    /// Marks the end of the operation.
    pub fn end(&self) {
        self.set(None);
    }

    /// Returns how long the operation has been running, or zero if none is.
    pub fn age(&self) -> Duration {
        let since = *self.0.lock().unwrap_or_else(|e| e.into_inner());
        since.map_or(Duration::ZERO, |time| time.elapsed())
    }

    fn set(&self, since: Option<Instant>) {
        *self.0.lock().unwrap_or_else(|e| e.into_inner()) = since;
    }
}

/// Metrics for one peer.
#[derive(Debug)]
pub struct PeerMetrics {
    /// Bytes sent to the peer.
    pub sent_bytes: Counter,
    /// Bytes received from the peer.
    pub received_bytes: Counter,
    /// Messages dropped because the peer's queue was full or it was disconnected.
    pub send_failures: Counter,
    /// Probe round-trip times.
    pub round_trip: Histogram,
    /// The number of times that the failure detector suspected the peer.
    pub suspicions: Counter,
    /// The local and remote address of the outbound connection, while it is open.
    pub endpoints: Mutex<Option<(SocketAddr, SocketAddr)>>,
}

impl Default for PeerMetrics {
    fn default() -> PeerMetrics {
        PeerMetrics {
            sent_bytes: Counter::default(),
            received_bytes: Counter::default(),
            send_failures: Counter::default(),
            // The same buckets as etcd.
            round_trip: Histogram::exponential(100, 14),
            suspicions: Counter::default(),
            endpoints: Mutex::default(),
        }
    }
}

/// The host's metrics.
#[derive(Debug)]
pub struct MemberMetrics {
    /// Duration of a journal write, including its sync.
    pub journal_sync: Histogram,
    /// The pending journal write. A stalled disk completes no writes, so the histogram does not
    /// show the stall.
    pub journal_writing: InFlight,
    /// Bytes of records appended to the journal.
    pub journal_bytes: Counter,
    /// Duration of an atomic commit of applied entries to the store.
    pub apply: Histogram,
    /// Leader changes seen.
    pub leader_changes: Counter,
    /// Requests that were refused or lost.
    pub proposals_failed: Counter,
    /// Linearizable reads that were refused or timed out.
    pub reads_failed: Counter,
    /// Requests in flight.
    pub pending: Gauge,
    /// Iterations of the core loop.
    pub turns: Counter,
    /// Total tick delay in microseconds, a measure of CPU starvation.
    pub tick_late_us: Counter,
    /// Messages dropped because a peer's queue was full or it is not connected.
    pub peer_send_failures: Counter,
    /// The peers that this member dials.
    peers: Mutex<BTreeMap<NodeId, Arc<PeerMetrics>>>,
    /// Snapshots installed here.
    pub snapshots_installed: Counter,
    /// Applies of committed entries that took longer than 100 ms.
    pub slow_apply: Counter,
    /// Sorted runs in the store that are waiting to be merged.
    pub store_runs: Gauge,
    /// Full buffers of the store that wait to be written.
    pub store_buffers: Gauge,
    /// Total time that commits were throttled for flushing and merging, in microseconds.
    pub store_throttled_us: Counter,
    /// Linearizable reads that waited longer than a second for their barrier.
    pub slow_reads: Counter,
}

impl MemberMetrics {
    /// Returns the metrics of the peers that this member dials.
    pub fn peers(&self) -> MutexGuard<'_, BTreeMap<NodeId, Arc<PeerMetrics>>> {
        self.peers.lock().unwrap_or_else(|e| e.into_inner())
    }
}

impl Default for MemberMetrics {
    fn default() -> MemberMetrics {
        MemberMetrics {
            journal_sync: Histogram::exponential(1_000, 14),
            journal_writing: InFlight::default(),
            apply: Histogram::exponential(1_000, 14),
            journal_bytes: Counter::default(),
            leader_changes: Counter::default(),
            proposals_failed: Counter::default(),
            reads_failed: Counter::default(),
            pending: Gauge::default(),
            turns: Counter::default(),
            tick_late_us: Counter::default(),
            peer_send_failures: Counter::default(),
            peers: Mutex::default(),
            snapshots_installed: Counter::default(),
            slow_apply: Counter::default(),
            store_runs: Gauge::default(),
            store_buffers: Gauge::default(),
            store_throttled_us: Counter::default(),
            slow_reads: Counter::default(),
        }
    }
}
