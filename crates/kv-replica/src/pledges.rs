//! Tracks the other members' observed durable state ([`Pledge`]), to detect a member that has lost
//! some.

use synod_base::NodeId;
use synod_consensus::{Membership, Pledge, Status};

/// Pledges by member. There are few enough for a linear search.
#[derive(Debug, Default)]
pub(crate) struct PledgeTracker(Vec<(NodeId, Pledge)>);

impl PledgeTracker {
    /// Records the state that a member's message proves.
    pub fn record(&mut self, id: NodeId, observed: &Pledge) {
        match self.0.iter_mut().find(|(known, _)| *known == id) {
            Some((_, pledge)) => pledge.join(observed),
            None => self.0.push((id, *observed)),
        }
    }

    /// Records each follower's committed match index (on a leader).
    pub fn record_matched(&mut self, status: &Status) {
        for (id, matched) in &status.matched {
            let index = (*matched).min(status.commit);
            self.record(*id, &Pledge { index, ..Pledge::default() });
        }
    }

    /// Drops the entries of former members.
    pub fn retain(&mut self, members: &Membership) {
        self.0.retain(|(id, _)| members.contains(*id));
    }

    pub fn all(&self) -> &[(NodeId, Pledge)] {
        &self.0
    }
}
