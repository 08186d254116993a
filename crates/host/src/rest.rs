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
pub(crate) const REST_CELL: u32 = u32::MAX - 2;
/// The idle time before a follower agrees to quiesce, and before a leader proposes it.
const QUIET_MS: u64 = 500;
const PROPOSE_MS: u64 = 1_000;
/// The interval between quiescence proposals.
const AGAIN_MS: u64 = 500;

/// The type of a quiescence signal.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Word {
    /// The leader proposes quiescence.
    Rest,
    /// A follower confirms that it has paused its clock.
    Rests,
    /// The sender has resumed activity.
    Wake,
}

/// A quiescence signal, with the sender's term and last index.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Signal {
    pub word: Word,
    pub term: u64,
    pub last: u64,
}

impl Signal {
    pub fn encode(&self, out: &mut Vec<u8>) {
        out.push(self.word as u8);
        [self.term, self.last].iter().for_each(|n| out.extend_from_slice(&n.to_le_bytes()));
    }

    pub fn decode(mut payload: Bytes) -> io::Result<Signal> {
        if payload.len() < 17 {
            return Err(io::Error::other("a word about rest is too short"));
        }
        let word = match payload.get_u8() {
            0 => Word::Rest,
            1 => Word::Rests,
            _ => Word::Wake,
        };
        Ok(Signal { word, term: payload.get_u64_le(), last: payload.get_u64_le() })
    }
}

/// The parts of a member's status that determine whether it can quiesce.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Stand {
    /// Whether the cell is idle and has a leader.
    pub at_rest: bool,
    pub leader: Option<NodeId>,
    pub leads: bool,
    pub term: u64,
    pub last: u64,
}

/// One member's quiescence state. Times are in milliseconds of a clock that never pauses.
#[derive(Default, Debug)]
pub(crate) struct Rest {
    /// The time of the last activity.
    busy: u64,
    /// The term and last index at that time.
    seen: (u64, u64),
    since: Option<u64>,
    /// The total duration of earlier quiescent periods.
    rested: u64,
    proposed: u64,
    agreed: BTreeSet<NodeId>,
}

impl Rest {
    pub fn is_on(&self) -> bool {
        self.since.is_some()
    }

    /// Returns the total time for which the cell's clock has been paused.
    pub fn stood(&self, now: u64) -> u64 {
        self.rested + self.since.map_or(0, |since| now.saturating_sub(since))
    }

    /// Records activity and returns whether it ended quiescence.
    pub fn disturb(&mut self, now: u64) -> bool {
        self.busy = now;
        self.agreed.clear();
        let Some(since) = self.since.take() else { return false };
        self.rested += now.saturating_sub(since);
        true
    }

    fn quiet_ms(&mut self, now: u64, stand: &Stand) -> u64 {
        if !stand.at_rest || self.seen != (stand.term, stand.last) {
            self.seen = (stand.term, stand.last);
            self.busy = now;
        }
        now.saturating_sub(self.busy)
    }

    /// Returns whether it is time to propose quiescence to the peers. Polled while active.
    pub fn look(&mut self, now: u64, stand: &Stand) -> bool {
        let due = self.quiet_ms(now, stand) >= PROPOSE_MS && stand.leads;
        let proposes = due && now.saturating_sub(self.proposed) >= AGAIN_MS;
        if proposes {
            self.proposed = now;
            self.agreed.clear();
        }
        proposes
    }

    /// Quiesces immediately, for a cell without peers.
    pub fn begin(&mut self, now: u64) {
        self.since.get_or_insert(now);
    }

    /// Handles a peer's signal and returns the response, if any. `others` are all members except
    /// this one.
    pub fn told(
        &mut self,
        now: u64,
        (from, said): (NodeId, Signal),
        stand: &Stand,
        others: &BTreeSet<NodeId>,
    ) -> Option<Word> {
        let same = (said.term, said.last) == (stand.term, stand.last) && stand.at_rest;
        match said.word {
            Word::Rest if same && stand.leader == Some(from) => {
                if !self.is_on() && self.quiet_ms(now, stand) < QUIET_MS {
                    return None;
                }
                self.since.get_or_insert(now);
                Some(Word::Rests)
            }
            Word::Rests if same && stand.leads && !self.is_on() => {
                self.agreed.insert(from);
                if self.quiet_ms(now, stand) >= PROPOSE_MS && others.is_subset(&self.agreed) {
                    self.since = Some(now);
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

    const STAND: Stand =
        Stand { at_rest: true, leader: Some(NodeId(1)), leads: false, term: 2, last: 9 };

    fn said(word: Word) -> Signal {
        Signal { word, term: 2, last: 9 }
    }

    #[test]
    fn a_leader_rests_last_and_any_disturbance_ends_it() {
        let lead = Stand { leads: true, ..STAND };
        let others: BTreeSet<NodeId> = [NodeId(2), NodeId(3)].into();
        let (mut leader, mut follower) = (Rest::default(), Rest::default());
        assert!(!leader.look(10, &lead) && !follower.look(10, &STAND));
        assert!(
            !leader.look(900, &lead) && leader.look(1_010, &lead) && !leader.look(1_060, &lead)
        );
        let ask = (NodeId(1), said(Word::Rest));
        assert_eq!(follower.told(1_011, ask, &STAND, &others), Some(Word::Rests));
        assert!(follower.is_on());
        leader.told(1_012, (NodeId(2), said(Word::Rests)), &lead, &others);
        assert!(!leader.is_on(), "the other one is awake");
        leader.told(1_013, (NodeId(3), said(Word::Rests)), &lead, &others);
        assert!(leader.is_on());
        // The cell's clock goes on from where it stood.
        assert!(leader.disturb(5_013) && !leader.disturb(5_014));
        assert_eq!(leader.stood(9_000), 4_000);
        assert!(!leader.look(5_900, &lead) && leader.look(6_020, &lead));
    }

    #[test]
    fn nobody_agrees_who_stands_elsewhere_or_is_busy() {
        let others = BTreeSet::from([NodeId(1)]);
        for (from, term, at_rest) in [(3, 2, true), (1, 3, true), (1, 2, false)] {
            let mut follower = Rest::default();
            let stand = Stand { at_rest, ..STAND };
            follower.look(10, &stand);
            let ask = (NodeId(from), Signal { word: Word::Rest, term, last: 9 });
            assert_eq!(follower.told(2_000, ask, &stand, &others), None);
            assert!(!follower.is_on());
        }
    }

    #[test]
    fn words_come_back_as_they_were() {
        for word in [Word::Rest, Word::Rests, Word::Wake] {
            let mut out = Vec::new();
            said(word).encode(&mut out);
            assert_eq!(Signal::decode(out.into()).unwrap(), said(word));
        }
        assert!(Signal::decode(Bytes::new()).is_err());
    }
}
