//! Membership changes (thesis 4; joint consensus 4.3).
//!
//! **Invariants**
//! - The last configuration *in the log* is in effect, committed or not. Truncation restores the
//!   previous one.
//! - A change starts only when no other is in progress (uncommitted or joint) and the leader has
//!   committed an entry in its term (Ongaro 2015).
//! - Two successive memberships either differ by at most one voter or pass through a joint one.
//! - Only learners that are in sync can be promoted.
//! - A removed leader steps down only after its removal is committed.

use super::Raft;
use super::message::Body;
use crate::contract::{EntryKind, Output, Refusal, WriteSeq};
use crate::event::StandDownReason;
use crate::member::{Lead, Member};
use crate::membership::{Change, Membership};
use crate::parts::progress::{Phase, Progress};
use synod_base::NodeId;

impl Member<Raft> {
    pub(super) fn members_changed(&mut self, fell_back: bool) {
        let now = self.now;
        let last = self.protocol.log.last();
        let members = self.protocol.history.current();
        if let Some(lead) = &mut self.lead {
            let member_ids = members.all();
            lead.peers.retain(|id, _| member_ids.contains(id));
            for id in member_ids.into_iter().filter(|&id| id != self.id) {
                lead.peers.entry(id).or_insert_with(|| Progress::new(last, now));
            }
            lead.commit_dirty = true;
        }
        self.emit_members(fell_back);
        self.out.push(Output::Members((**self.protocol.history.current()).clone()));
    }

    pub(super) fn emit_members(&mut self, fell_back: bool) {
        let event =
            self.protocol.history.current().changed_event(self.protocol.history.index(), fell_back);
        self.event(event);
    }

    /// Returns the membership to append for `change`.
    pub(super) fn plan(&self, change: &Change, has_context: bool) -> Result<Membership, Refusal> {
        let Some(lead) = &self.lead else { return Err(self.not_leader()) };
        if self.transfer_state.is_some() {
            return Err(Refusal::Transferring);
        }
        if self.protocol.commit < lead.protocol.first {
            return Err(Refusal::NotReady);
        }
        let current = self.protocol.history.current();
        if current.is_joint() || self.protocol.history.index() > self.protocol.commit {
            return Err(Refusal::ChangeInProgress);
        }
        let mut next = current.apply_change(change, has_context)?;
        for &id in &change.promote {
            if !self.in_sync(lead, id) {
                return Err(Refusal::LearnerBehind);
            }
        }
        if current.voters.symmetric_difference(&next.voters).count() > 1 {
            next.outgoing = current.voters.clone();
        }
        Ok(next)
    }

    /// Returns whether a learner is active and at most one in-flight window behind.
    fn in_sync(&self, lead: &Lead<Raft>, id: NodeId) -> bool {
        lead.peers.get(&id).is_some_and(|p| {
            p.phase() == Phase::Replicate
                && self.now.since(p.last_heard) < self.limits.election_ms
                && p.matched() >= self.protocol.log.start()
                && self.protocol.log.bytes(p.matched(), self.protocol.log.last())
                    <= self.limits.inflight_bytes_max as u64
        })
    }

    /// Appends the final membership once a joint one is committed, even if another leader began the
    /// change.
    pub(super) fn leave_joint(&mut self) {
        let current = self.protocol.history.current();
        if self.lead.is_none()
            || !current.is_joint()
            || self.protocol.history.index() > self.protocol.commit
        {
            return;
        }
        let mut next = (**current).clone();
        next.outgoing.clear();
        self.append_own(EntryKind::Config, next.encode_entry(&[]));
    }

    /// Steps down once this leader's removal is committed. Tells the best successor to campaign
    /// immediately, which avoids an election timeout.
    pub(super) fn leave_if_removed(&mut self) {
        let current = self.protocol.history.current();
        let is_removed =
            !current.is_voter(self.id) && self.protocol.history.index() <= self.protocol.commit;
        if self.lead.is_none() || !is_removed {
            return;
        }
        if let Some(to) = self.best_successor() {
            self.send(to, Body::TimeoutNow, WriteSeq(0));
        }
        self.become_follower(self.protocol.term, None, Some(StandDownReason::Removed));
    }
}
