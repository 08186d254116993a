//! Decides when a call with the `hasleader` header is refused or ended.
//!
//! A client whose stream ends loses its watches, and Kubernetes then rebuilds its caches. So
//! streams survive an election, while unary calls fail at once and can be retried elsewhere.

use crate::gateway::DESCRIPTOR_POOL;
use crate::handler::EtcdApi;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use synod_kv_runtime::{MemberHandle, sleep_aligned};

/// The number of election timeouts that a stream survives without a leader, as in etcd.
const GRACE_ELECTIONS: u64 = 3;
/// Minimum grace period. It matches etcd's default election timeout, which clients are tuned for;
/// Synod's is much shorter.
const GRACE_MIN_MS: u64 = 3_000;
const SAMPLE_MS: u64 = 250;

/// Measures how long this member has been without a known leader. It counts samples instead of
/// reading a clock, so that a pause of this process does not count.
pub(crate) struct LeaderMonitor {
    misses: AtomicU64,
    misses_max: u64,
}

impl LeaderMonitor {
    pub fn new(election_ms: u64) -> LeaderMonitor {
        let grace_ms = election_ms.saturating_mul(GRACE_ELECTIONS).max(GRACE_MIN_MS);
        LeaderMonitor { misses: AtomicU64::new(0), misses_max: grace_ms.div_ceil(SAMPLE_MS) }
    }

    /// Samples until the task is aborted.
    pub async fn run(self: Arc<Self>, handle: MemberHandle) {
        loop {
            sleep_aligned(Duration::from_millis(SAMPLE_MS)).await;
            self.sample(handle.leader().is_some());
        }
    }

    fn sample(&self, has_leader: bool) {
        if has_leader {
            self.misses.store(0, Ordering::Relaxed);
        } else {
            self.misses.fetch_add(1, Ordering::Relaxed);
        }
    }

    fn is_lost(&self) -> bool {
        self.misses.load(Ordering::Relaxed) > self.misses_max
    }
}

impl EtcdApi {
    /// Returns whether this member has had no leader for longer than the grace period.
    pub(crate) fn has_lost_leader(&self) -> bool {
        self.handle().leader().is_none() && self.leader_monitor().is_lost()
    }

    /// Returns whether a call to this gRPC method that requires a leader must be rejected now.
    pub(crate) fn lacks_leader_for(&self, path: &str) -> bool {
        self.handle().leader().is_none() && (!is_stream(path) || self.leader_monitor().is_lost())
    }
}

fn is_stream(path: &str) -> bool {
    let Some((service, name)) = path.trim_start_matches('/').split_once('/') else { return false };
    let Some(service) = DESCRIPTOR_POOL.get_service_by_name(service) else { return false };
    service.methods().any(|method| method.name() == name && method.is_server_streaming())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn leader_is_lost_after_three_consecutive_election_timeouts() {
        for (election_ms, grace_ms) in [(150, 3_000), (1_000, 3_000), (5_000, 15_000)] {
            let monitor = LeaderMonitor::new(election_ms);
            for _ in 0..2 {
                (0..grace_ms / SAMPLE_MS).for_each(|_| monitor.sample(false));
                assert!(!monitor.is_lost(), "{election_ms}");
                monitor.sample(false);
                assert!(monitor.is_lost(), "{election_ms}");
                monitor.sample(true);
            }
        }
    }

    #[test]
    fn streams_are_distinguished_from_unary_calls() {
        assert!(is_stream("/etcdserverpb.Watch/Watch"));
        assert!(is_stream("/etcdserverpb.Lease/LeaseKeepAlive"));
        assert!(!is_stream("/etcdserverpb.KV/Put") && !is_stream("/unknown"));
    }
}
