//! Quiescence: an idle cell's protocol gets no ticks and sends no heartbeats.
//!
//! The leader proposes quiescence after an idle period. Each follower pauses its cell's clock and
//! acknowledges, and then the leader pauses its own. Paused clocks cause no timeouts. Any activity
//! wakes a member, which wakes the others: a request, a message, a closed connection or a missing
//! probe echo.
//!
//! **Invariant**: quiescence never leaves an active member without a leader. The leader quiesces
//! only when all other members are quiesced and connected to it.

use bytes::{Buf, Bytes};
use std::collections::BTreeSet;
use std::io;
use synod_base::NodeId;

/// The reserved cell number of quiescence frames.
pub(crate) const QUIESCE_CELL: u32 = u32::MAX - 2;
/// The idle time before a follower agrees to quiesce, and before a leader proposes it.
const FOLLOWER_IDLE_MS: u64 = 500;
const LEADER_IDLE_MS: u64 = 1_000;
/// The interval between quiescence proposals.
const PROPOSAL_INTERVAL_MS: u64 = 500;

/// The type of a quiescence signal.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum SignalKind {
    /// The leader proposes quiescence.
    Propose,
    /// A follower confirms that it has paused its clock.
    Ack,
    /// The sender has resumed activity.
    Wake,
}

/// A quiescence signal, with the sender's term and last index.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct QuiesceSignal {
    pub kind: SignalKind,
    pub term: u64,
    pub last: u64,
}

impl QuiesceSignal {
    pub fn encode(&self, out: &mut Vec<u8>) {
        out.push(self.kind as u8);
        [self.term, self.last].iter().for_each(|n| out.extend_from_slice(&n.to_le_bytes()));
    }

    pub fn decode(mut payload: Bytes) -> io::Result<QuiesceSignal> {
        if payload.len() < 17 {
            return Err(io::Error::other("truncated quiescence message"));
        }
        let kind = match payload.get_u8() {
            0 => SignalKind::Propose,
            1 => SignalKind::Ack,
            _ => SignalKind::Wake,
        };
        Ok(QuiesceSignal { kind, term: payload.get_u64_le(), last: payload.get_u64_le() })
    }
}

/// The parts of a member's status that determine whether it can quiesce.
#[derive(Clone, Copy, Debug)]
pub(crate) struct QuiesceStatus {
    /// Whether the cell is idle and has a leader.
    pub is_idle: bool,
    pub leader: Option<NodeId>,
    pub is_leader: bool,
    pub term: u64,
    pub last: u64,
}

/// One member's quiescence state. Times are in milliseconds of a clock that never pauses.
#[derive(Default, Debug)]
pub(crate) struct Quiescence {
    /// The time of the last activity.
    last_activity: u64,
    /// The term and last index at that time.
    last_position: (u64, u64),
    quiesced_at: Option<u64>,
    /// The total duration of earlier quiescent periods.
    paused_total_ms: u64,
    proposed_at: u64,
    acked: BTreeSet<NodeId>,
}

impl Quiescence {
    pub fn is_quiesced(&self) -> bool {
        self.quiesced_at.is_some()
    }

    /// Returns the total time for which the cell's clock has been paused.
    pub fn paused_ms(&self, now: u64) -> u64 {
        self.paused_total_ms + self.quiesced_at.map_or(0, |since| now.saturating_sub(since))
    }

    /// Records activity and returns whether it ended quiescence.
    pub fn wake(&mut self, now: u64) -> bool {
        self.last_activity = now;
        self.acked.clear();
        let Some(since) = self.quiesced_at.take() else { return false };
        self.paused_total_ms += now.saturating_sub(since);
        true
    }

    fn idle_ms(&mut self, now: u64, status: &QuiesceStatus) -> u64 {
        if !status.is_idle || self.last_position != (status.term, status.last) {
            self.last_position = (status.term, status.last);
            self.last_activity = now;
        }
        now.saturating_sub(self.last_activity)
    }

    /// Returns whether it is time to propose quiescence to the peers. Polled while active.
    pub fn should_propose(&mut self, now: u64, status: &QuiesceStatus) -> bool {
        let due = self.idle_ms(now, status) >= LEADER_IDLE_MS && status.is_leader;
        let proposes = due && now.saturating_sub(self.proposed_at) >= PROPOSAL_INTERVAL_MS;
        if proposes {
            self.proposed_at = now;
            self.acked.clear();
        }
        proposes
    }

    /// Quiesces immediately, for a cell without peers.
    pub fn quiesce(&mut self, now: u64) {
        self.quiesced_at.get_or_insert(now);
    }

    /// Handles a peer's signal and returns the response, if any. `others` are all members except
    /// this one.
    pub fn on_signal(
        &mut self,
        now: u64,
        (from, signal): (NodeId, QuiesceSignal),
        status: &QuiesceStatus,
        others: &BTreeSet<NodeId>,
    ) -> Option<SignalKind> {
        let is_in_sync = (signal.term, signal.last) == (status.term, status.last) && status.is_idle;
        match signal.kind {
            SignalKind::Propose if is_in_sync && status.leader == Some(from) => {
                if !self.is_quiesced() && self.idle_ms(now, status) < FOLLOWER_IDLE_MS {
                    return None;
                }
                self.quiesced_at.get_or_insert(now);
                Some(SignalKind::Ack)
            }
            SignalKind::Ack if is_in_sync && status.is_leader && !self.is_quiesced() => {
                self.acked.insert(from);
                if self.idle_ms(now, status) >= LEADER_IDLE_MS && others.is_subset(&self.acked) {
                    self.quiesced_at = Some(now);
                }
                None
            }
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const STAND: QuiesceStatus = QuiesceStatus {
        is_idle: true,
        leader: Some(NodeId(1)),
        is_leader: false,
        term: 2,
        last: 9,
    };

    fn signal_of(kind: SignalKind) -> QuiesceSignal {
        QuiesceSignal { kind, term: 2, last: 9 }
    }

    #[test]
    fn leader_quiesces_last_and_wakes_on_any_activity() {
        let lead = QuiesceStatus { is_leader: true, ..STAND };
        let peers: BTreeSet<NodeId> = [NodeId(2), NodeId(3)].into();
        let mut leader = Quiescence::default();
        let mut follower = Quiescence::default();
        assert!(!leader.should_propose(10, &lead) && !follower.should_propose(10, &STAND));
        assert!(
            !leader.should_propose(900, &lead)
                && leader.should_propose(1_010, &lead)
                && !leader.should_propose(1_060, &lead)
        );
        let proposal = (NodeId(1), signal_of(SignalKind::Propose));
        assert_eq!(follower.on_signal(1_011, proposal, &STAND, &peers), Some(SignalKind::Ack));
        assert!(follower.is_quiesced());
        leader.on_signal(1_012, (NodeId(2), signal_of(SignalKind::Ack)), &lead, &peers);
        assert!(!leader.is_quiesced(), "the other one is awake");
        leader.on_signal(1_013, (NodeId(3), signal_of(SignalKind::Ack)), &lead, &peers);
        assert!(leader.is_quiesced());
        // The shard's clock resumes from where it paused.
        assert!(leader.wake(5_013) && !leader.wake(5_014));
        assert_eq!(leader.paused_ms(9_000), 4_000);
        assert!(!leader.should_propose(5_900, &lead) && leader.should_propose(6_020, &lead));
    }

    #[test]
    fn busy_or_mismatched_follower_refuses_to_quiesce() {
        let peers = BTreeSet::from([NodeId(1)]);
        for (from, term, is_idle) in [(3, 2, true), (1, 3, true), (1, 2, false)] {
            let mut follower = Quiescence::default();
            let status = QuiesceStatus { is_idle, ..STAND };
            follower.should_propose(10, &status);
            let proposal =
                (NodeId(from), QuiesceSignal { kind: SignalKind::Propose, term, last: 9 });
            assert_eq!(follower.on_signal(2_000, proposal, &status, &peers), None);
            assert!(!follower.is_quiesced());
        }
    }

    #[test]
    fn quiescence_signals_round_trip() {
        for kind in [SignalKind::Propose, SignalKind::Ack, SignalKind::Wake] {
            let mut out = Vec::new();
            signal_of(kind).encode(&mut out);
            assert_eq!(QuiesceSignal::decode(out.into()).unwrap(), signal_of(kind));
        }
        assert!(QuiesceSignal::decode(Bytes::new()).is_err());
    }
}
