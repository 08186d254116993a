//! Leadership transfer, on request or after a local disk stall.
//!
//! **Invariants**
//! - Proposals are refused during a transfer, so that the target can catch up. A requested transfer
//!   times out after two election timeouts. A transfer caused by a stall times out after one, and
//!   the leader then steps down.
//! - Once the target is told to take over, leases are invalid for the rest of the ballot.
//! - Entries replicated to the target count even if the leader's stalled journal lacks them.

use super::{Body, Member, Peer, ProtocolRules};
use crate::contract::{Output, Refusal, Role, WriteSeq};
use crate::event::{Event, StandDownReason, TransferReason};
use std::cmp::Reverse;
use synod_base::{NodeId, Tick};

#[derive(Debug)]
pub(crate) struct LeaderTransfer {
    ticket: Option<u64>,
    to: NodeId,
    reason: TransferReason,
    deadline: Tick,
    notified: bool,
}

impl<R: ProtocolRules> Member<R> {
    pub(super) fn transfer(&mut self, ticket: u64, to: Option<NodeId>) {
        if self.role != Role::Leader {
            return self.reject(ticket, self.not_leader());
        }
        if self.transfer_state.is_some() {
            return self.reject(ticket, Refusal::Transferring);
        }
        if to == Some(self.id) {
            return self.acknowledge_transfer(ticket);
        }
        let target = match to {
            Some(id) => Some(id).filter(|id| self.protocol.members().voters.contains(id)),
            None => self.best_successor(),
        };
        match target {
            Some(to) => self.begin_transfer(Some(ticket), to, TransferReason::Asked),
            None => self.reject(ticket, Refusal::UnknownMember),
        }
    }

    fn acknowledge_transfer(&mut self, ticket: u64) {
        let index = self.protocol.last();
        let term = self.protocol.ballot();
        self.out.push(Output::Accepted { tickets: vec![ticket], index, term });
    }

    fn begin_transfer(&mut self, ticket: Option<u64>, to: NodeId, reason: TransferReason) {
        let timeout_ms = match reason {
            TransferReason::Asked => 2 * self.limits.election_ms,
            TransferReason::DiskStalled => self.limits.election_ms,
        };
        let deadline = self.now.plus(timeout_ms);
        self.transfer_state =
            Some(LeaderTransfer { ticket, to, reason, deadline, notified: false });
        self.event(Event::TransferStarted { to, reason });
    }

    /// Returns the most up-to-date of the recently active voters.
    pub fn best_successor(&self) -> Option<NodeId> {
        let lead = self.lead.as_ref()?;
        let voters = &self.protocol.members().voters;
        let is_recent = |t: Tick| self.now.since(t) < self.limits.election_ms;
        let eligible =
            lead.peers.iter().filter(|(id, p)| voters.contains(id) && is_recent(p.last_heard()));
        eligible.max_by_key(|(id, p)| (p.match_index(), Reverse(**id))).map(|(&id, _)| id)
    }

    /// Gives up leadership because the local journal is stalled.
    pub(super) fn yield_on_disk_stall(&mut self) {
        if self.transfer_state.is_some() {
            return;
        }
        match self.best_successor().filter(|_| self.role == Role::Leader) {
            Some(to) => self.begin_transfer(None, to, TransferReason::DiskStalled),
            None => R::step_down(self, Some(StandDownReason::DiskStalled)),
        }
    }

    /// Tells the target to take over once it has caught up.
    pub fn drive_transfer(&mut self) {
        let Some(to) = self.transfer_state.as_ref().filter(|h| !h.notified).map(|h| h.to) else {
            return;
        };
        if self.role != Role::Leader || !R::is_caught_up(self, to) {
            return;
        }
        if let (Some(h), Some(lead)) = (&mut self.transfer_state, &mut self.lead) {
            h.notified = true;
            lead.reads.lease_void = true;
        }
        self.send(to, R::Body::take_over(), WriteSeq(0));
    }

    pub(super) fn tick_transfer(&mut self) {
        let Some(h) = self.transfer_state.take_if(|h| self.now >= h.deadline) else { return };
        let match_index =
            self.lead.as_ref().and_then(|l| l.peers.get(&h.to)).map(R::Peer::match_index);
        let lag =
            match_index.map_or(0, |match_index| self.protocol.last().saturating_sub(match_index));
        self.event(Event::TransferAborted { to: h.to, lag });
        if let Some(ticket) = h.ticket {
            self.reject(ticket, Refusal::TransferTimedOut);
        }
        if self.writes.stalled && self.lead.is_some() && !self.is_sole_voter() {
            match h.reason {
                TransferReason::Asked => self.yield_on_disk_stall(),
                TransferReason::DiskStalled => {
                    R::step_down(self, Some(StandDownReason::DiskStalled));
                }
            }
        }
    }

    /// Completes or fails a pending transfer now that the new leader is known.
    pub fn settle_transfer(&mut self, leader: NodeId) {
        let Some(h) = self.transfer_state.take() else { return };
        if leader == h.to {
            self.event(Event::TransferDone { to: h.to });
        }
        match h.ticket {
            Some(ticket) if leader == h.to => self.acknowledge_transfer(ticket),
            Some(ticket) => self.reject(ticket, Refusal::LeaderChanged),
            None => {}
        }
    }
}
