//! Decides from probes which other nodes can be reached.

use crate::Subnet;
use std::collections::BTreeMap;

pub const PROBE_INTERVAL_MS: u64 = 2_000;
/// The silence after which a node counts as unreachable. The probes are counted too, so that a stall of
/// this node is not taken for the silence of all others.
const SILENCE_MS: u64 = 10_000;
const UNANSWERED_MIN: u32 = 4;

struct Peer {
    /// The time of its last answer, or of its first probe.
    heard_ms: u64,
    unanswered: u32,
    has_answered: bool,
    is_silent: bool,
}

/// The answers of the other nodes. Times are milliseconds on a monotonic clock.
#[derive(Default)]
pub struct Liveness(BTreeMap<Subnet, Peer>);

impl Liveness {
    /// Continues from an earlier agent, for which these nodes were silent.
    pub fn with_silent(silent: &[Subnet]) -> Liveness {
        let peer = || Peer {
            heard_ms: 0,
            unanswered: UNANSWERED_MIN,
            has_answered: false,
            is_silent: true,
        };
        Liveness(silent.iter().map(|subnet| (*subnet, peer())).collect())
    }

    /// Notes which of `peers` have answered the last probe, before they get the next one.
    pub fn record(&mut self, peers: &[Subnet], answered: &[Subnet], now_ms: u64) {
        self.0.retain(|subnet, _| peers.contains(subnet));
        for subnet in peers {
            let new =
                Peer { heard_ms: now_ms, unanswered: 0, has_answered: false, is_silent: false };
            let peer = self.0.entry(*subnet).or_insert(new);
            if answered.contains(subnet) {
                (peer.heard_ms, peer.unanswered, peer.has_answered) = (now_ms, 0, true);
            } else {
                peer.unanswered = peer.unanswered.saturating_add(1);
            }
            peer.is_silent = peer.unanswered >= UNANSWERED_MIN
                && now_ms.saturating_sub(peer.heard_ms) >= SILENCE_MS;
        }
    }

    pub fn is_reached(&self, subnet: Subnet) -> bool {
        self.0.get(&subnet).is_some_and(|peer| peer.has_answered && !peer.is_silent)
    }

    pub fn is_silent(&self, subnet: Subnet) -> bool {
        self.0.get(&subnet).is_some_and(|peer| peer.is_silent)
    }

    /// Returns the state of each node, to compare it with a later one.
    pub fn summary(&self) -> Vec<(Subnet, bool, bool)> {
        self.0.iter().map(|(subnet, peer)| (*subnet, peer.has_answered, peer.is_silent)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_is_silent_after_ten_seconds_of_probes_but_not_after_a_stall() {
        let mut liveness = Liveness::default();
        let peer = Subnet::of([10, 72, 2, 1].into());
        liveness.record(&[peer], &[peer], 0);
        liveness.record(&[peer], &[], 60_000);
        assert!(liveness.is_reached(peer));
        liveness.record(&[peer], &[peer], 62_000);
        let silent = [64, 66, 68, 70, 72].map(|seconds| {
            liveness.record(&[peer], &[], seconds * 1_000);
            liveness.is_silent(peer)
        });
        assert_eq!(silent, [false, false, false, false, true]);
    }
}
