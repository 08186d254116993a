//! The vote tally of a campaign.

use crate::event::VoteRefusal;
use crate::membership::Membership;
use std::collections::{BTreeMap, BTreeSet};
use synod_base::NodeId;

/// A campaign for one ballot.
#[derive(Debug)]
pub struct VoteTally {
    /// The requested ballot (Raft: term).
    pub term: u64,
    pub granted: BTreeSet<NodeId>,
    pub refused: BTreeMap<NodeId, VoteRefusal>,
}

impl VoteTally {
    /// Starts a tally with the candidate's own vote.
    pub fn new(term: u64, id: NodeId) -> VoteTally {
        VoteTally { term, granted: BTreeSet::from([id]), refused: BTreeMap::new() }
    }

    /// Records a response. A granted vote is never revoked.
    pub fn record(&mut self, from: NodeId, refused: Option<VoteRefusal>) {
        match refused {
            None => {
                self.refused.remove(&from);
                self.granted.insert(from);
            }
            Some(reason) if !self.granted.contains(&from) => {
                self.refused.insert(from, reason);
            }
            Some(_) => {}
        }
    }

    pub fn is_won(&self, members: &Membership) -> bool {
        members.is_quorum(|id| self.granted.contains(&id))
    }

    /// Returns whether the campaign can no longer win. Expects no vote from the disconnected leader
    /// `departed`, because waiting for it would turn a split vote into a full timeout.
    pub fn is_lost(&self, members: &Membership, departed: Option<NodeId>) -> bool {
        let may_grant = |id| !self.refused.contains_key(&id) && departed != Some(id);
        !self.refused.is_empty() && !members.is_quorum(may_grant)
    }
}
