//! Tracks the other members' observed durable state ([`DurableState`]), to detect a member that has lost
//! some.

use synod_base::NodeId;
use synod_consensus::{DurableState, Membership, Status};

/// Observed states by member. There are few enough for a linear search.
#[derive(Debug, Default)]
pub(crate) struct DurableStateTracker(Vec<(NodeId, DurableState)>);

impl DurableStateTracker {
    /// Records the state that a member's message proves.
    pub fn record(&mut self, id: NodeId, observed: &DurableState) {
        match self.0.iter_mut().find(|(known, _)| *known == id) {
            Some((_, state)) => state.join(observed),
            None => self.0.push((id, *observed)),
        }
    }

    /// Records each follower's committed match index (on a leader).
    pub fn record_matched(&mut self, status: &Status) {
        for (id, matched) in &status.matched {
            let index = (*matched).min(status.commit);
            self.record(*id, &DurableState { index, ..DurableState::default() });
        }
    }

    /// Drops the entries of former members.
    pub fn retain(&mut self, members: &Membership) {
        self.0.retain(|(id, _)| members.contains(*id));
    }

    pub fn entries(&self) -> &[(NodeId, DurableState)] {
        &self.0
    }
}
