//! Detects a member that has lost durable state, by comparing its state with what its peers have
//! observed.
//!
//! A member whose disk holds less than its peers have observed has lost promises: it was restored
//! from an old backup, or its disk lost acknowledged writes. Like a member that lost its whole
//! disk, it must never vote under its ID again.
//!
//! **Invariant**: an intact member never holds less than any peer has observed. A message therefore
//! counts as evidence only for state that was durable before it was sent, and only for log entries
//! that are never truncated: committed entries and, in Multi-Paxos, all accepted ones.

use crate::{Message, paxos, raft, zab};
use synod_base::is_planted;

/// A summary of a member's durable promises and log.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct DurableState {
    /// The latest ballot in which it took part.
    pub ballot: u64,
    /// The stage reached in that ballot: seen, voted or promised, or (Zab) acknowledged the epoch's
    /// initial history.
    pub stage: u8,
    /// The last log index. As observed by peers, the last index that can never be truncated.
    pub index: u64,
}

/// Stages of a ballot.
pub(crate) const SEEN: u8 = 0;
pub(crate) const VOTED: u8 = 1;
pub(crate) const ENTERED: u8 = 2;

impl DurableState {
    /// Returns whether this state is behind the state that peers have observed (`known`).
    pub fn is_behind(&self, known: &DurableState) -> bool {
        let is_older = (self.ballot, self.stage) < (known.ballot, known.stage);
        (is_older || self.index < known.index) && !is_planted("member: lost state is not detected")
    }

    /// Merges another observation, keeping the maximum.
    pub fn join(&mut self, other: &DurableState) {
        (self.ballot, self.stage) = (self.ballot, self.stage).max((other.ballot, other.stage));
        self.index = self.index.max(other.index);
    }
}

impl Message {
    /// Returns the durable state of the sender that this message proves, if any.
    pub fn durable_state(&self) -> Option<DurableState> {
        let (ballot, stage, index) = match self {
            Message::Raft(raft::Message { term, body }) => {
                use raft::Body;
                let stage = match body {
                    Body::Vote(_) | Body::VoteAnswer(raft::VoteResponse { refused: None, .. }) => {
                        VOTED
                    }
                    Body::VoteAnswer(_)
                    | Body::Appended { .. }
                    | Body::HeartbeatAnswer { .. }
                    | Body::OldTerm => SEEN,
                    _ => return None,
                };
                (*term, stage, 0)
            }
            Message::Paxos(paxos::Message { round, body }) => {
                use paxos::Body;
                let (stage, index) = match body {
                    Body::Prepare(_) | Body::Promise(_) => (VOTED, 0),
                    Body::Accepted { last, .. } => (SEEN, *last),
                    Body::HeartbeatAnswer { .. } | Body::OldRound => (SEEN, 0),
                    _ => return None,
                };
                (*round, stage, index)
            }
            Message::Zab(zab::Message { epoch, body }) => {
                use zab::Body;
                let stage = match body {
                    Body::NewLeaderAck { .. } | Body::Ack { .. } => ENTERED,
                    Body::LeaderInfo { .. } | Body::AckEpoch(_) | Body::Pong { .. } => VOTED,
                    Body::Refused { .. } => SEEN,
                    _ => return None,
                };
                (*epoch, stage, 0)
            }
        };
        Some(DurableState { ballot, stage, index })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn state_behind_observed_state_reveals_data_loss() {
        let known = DurableState { ballot: 3, stage: VOTED, index: 9 };
        let has = |ballot, stage, index| DurableState { ballot, stage, index };
        for whole in [known, has(3, VOTED, 12), has(4, SEEN, 9)] {
            assert!(!whole.is_behind(&known), "{whole:?}");
        }
        for less in [has(3, VOTED, 8), has(3, SEEN, 9), has(2, VOTED, 20), has(7, VOTED, 8)] {
            assert!(less.is_behind(&known), "{less:?}");
        }
    }

    #[test]
    fn messages_sent_before_persisting_prove_no_durable_state() {
        let request = raft::VoteRequest { term: 5, last_index: 1, last_term: 1, transfer: false };
        let state_of = |body| Message::Raft(raft::Message { term: 5, body }).durable_state();
        assert_eq!(state_of(raft::Body::PreVote(request)), None);
        assert_eq!(
            state_of(raft::Body::Vote(request)),
            Some(DurableState { ballot: 5, stage: VOTED, index: 0 })
        );
        let refused = Some(crate::VoteRefusal::LogBehind);
        let no = raft::Body::VoteAnswer(raft::VoteResponse { term: 5, refused });
        assert_eq!(state_of(no), Some(DurableState { ballot: 5, stage: SEEN, index: 0 }));
    }
}
