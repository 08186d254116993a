//! Detects that a cell is idle, so that it can be quiesced.

use crate::cell::Replica;
use synod_kv_state::{StateMachine, Store};

impl<S: Store> Replica<S> {
    /// Returns whether the cell is idle: it has no requests, leases, snapshots or membership
    /// changes, and on a leader all peers have caught up.
    pub fn is_idle(&self) -> bool {
        let status = &self.status;
        let members = &self.status.membership;
        let is_caught_up = |state: &StateMachine<S>| {
            state.next_lease_expiry().is_none()
                && !state.is_compaction_due()
                && state.applied() == status.last
        };
        // Lease reads require running clocks.
        !self.limits.consensus.lease_reads
            && status.leader.is_some()
            && status.commit == status.last
            && status.matched.iter().all(|(_, matched)| *matched == status.last)
            && members.learners.is_empty()
            && !members.is_joint()
            && self.requests.len() + self.reads.len() == 0
            && self.transfers.is_idle()
            && !self.syncing
            && self.state.as_ref().is_some_and(is_caught_up)
    }
}
