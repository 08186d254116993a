//! Detects that a cell is idle, so that it can be quiesced.

use crate::cell::Cell;
use synod_mvcc::{State, Store};

impl<S: Store> Cell<S> {
    /// Returns whether the cell is idle: it has no requests, leases, snapshots or membership
    /// changes, and on a leader all peers have caught up.
    pub fn is_at_rest(&self) -> bool {
        let (status, members) = (&self.status, &self.status.membership);
        let whole = |state: &State<S>| {
            state.next_lease_due().is_none()
                && !state.compaction_due()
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
            && self.state.as_ref().is_some_and(whole)
    }
}
