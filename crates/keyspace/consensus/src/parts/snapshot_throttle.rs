//! Throttles snapshots sent to peers that request compacted entries: one transfer per peer at a
//! time, with exponential backoff after failures.
//!
//! Several members may offer a snapshot at once. The receiver accepts one and refuses the others.

use std::collections::BTreeMap;
use synod_base::{NodeId, Tick};

/// The maximum backoff, in election timeouts. The backoff starts at one and doubles with each
/// failure.
const BACKOFF_MAX: u64 = 8;

/// This node's snapshot transfers, by peer.
#[derive(Debug, Default)]
pub struct SnapshotThrottle(BTreeMap<NodeId, TransferState>);

#[derive(Debug)]
struct TransferState {
    /// The end of the backoff, or `None` during a transfer.
    quiet_until: Option<Tick>,
    /// Consecutive failures.
    failed: u32,
}

impl SnapshotThrottle {
    /// Marks a transfer to `to` as started, if one is allowed now. Returns whether it is.
    pub fn try_start(&mut self, to: NodeId, now: Tick) -> bool {
        let stream =
            self.0.entry(to).or_insert(TransferState { quiet_until: Some(now), failed: 0 });
        let is_allowed = stream.quiet_until.is_some_and(|until| now >= until);
        if is_allowed {
            stream.quiet_until = None;
        }
        is_allowed
    }

    /// Records the end of a transfer, which need not have been started here.
    pub fn on_finished(&mut self, to: NodeId, installed: bool, now: Tick, election_ms: u64) {
        if installed {
            self.0.remove(&to);
        } else if let Some(stream) = self.0.get_mut(&to) {
            // Back off, because the cause of the failure probably persists.
            let multiplier =
                1u64.checked_shl(stream.failed).map_or(BACKOFF_MAX, |t| t.min(BACKOFF_MAX));
            stream.quiet_until = Some(now.plus(election_ms * multiplier));
            stream.failed = stream.failed.saturating_add(1);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_stream_per_peer_with_exponential_backoff() {
        let to = NodeId(2);
        let mut streams = SnapshotThrottle::default();
        let mut now = 0;
        for pause in [100, 200, 400, 800, 800, 800] {
            assert!(streams.try_start(to, Tick(now)));
            assert!(!streams.try_start(to, Tick(now + 10_000)), "it is under way");
            assert!(streams.try_start(NodeId(3), Tick(now)), "another");
            streams.on_finished(NodeId(3), true, Tick(now), 100);
            streams.on_finished(to, false, Tick(now), 100);
            assert!(!streams.try_start(to, Tick(now + pause - 1)));
            now += pause;
        }
        assert!(streams.try_start(to, Tick(now)));
        streams.on_finished(to, true, Tick(now), 100);
        assert!(streams.try_start(to, Tick(now)), "it may need another by now");
        streams.on_finished(to, false, Tick(now), 100);
        assert!(streams.try_start(to, Tick(now + 100)));
    }
}
