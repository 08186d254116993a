//! Membership changes (Lamport 2001, section 3: the window; "Paxos Made Live", section 5).
//!
//! **Invariants**
//! - Only chosen entries change the membership. New voters take effect [`WINDOW`] slots after their
//!   entry. A proposer therefore knows a slot's voters, since all but the last `WINDOW` slots are
//!   chosen. Learner changes take effect immediately.
//! - The membership is joint until a slot of the new voters is chosen. Each slot is chosen by its
//!   own voters, but a promise, heartbeat or lease needs a quorum of both sets. Only one change is
//!   in progress at a time.
//! - No slot of the new voters is proposed until a quorum of them knows every value that the old
//!   voters chose, so the old voters can leave without data loss.
//! - The leader fills the window with no-ops, sent together with the change, so that the change
//!   takes effect promptly.
//! - A removed leader steps down only after a quorum of the new voters knows that the change has
//!   taken effect.

use super::message::Body;
use super::{Paxos, WINDOW};
use crate::contract::{Entry, EntryKind, Output, Refusal, SnapshotMeta, WriteSeq};
use crate::event::StandDownReason;
use crate::member::Member;
use crate::membership::{Change, Membership};
use std::collections::VecDeque;
use std::sync::Arc;
use synod_base::NodeId;

/// The memberships of the retained slots, oldest first. Never empty.
#[derive(Debug)]
pub(super) struct MembershipEras(VecDeque<Era>);

#[derive(Debug)]
struct Era {
    /// The slot of the configuration entry.
    slot: u64,
    /// The first slot that these voters choose. Increases with `slot`.
    from: u64,
    membership: Membership,
}

impl MembershipEras {
    /// Creates the history from snapshot metadata.
    pub fn new(meta: &SnapshotMeta) -> MembershipEras {
        let mut first = Era { slot: 0, from: 0, membership: meta.membership.clone() };
        if meta.joint_until == 0 {
            return MembershipEras(VecDeque::from([first]));
        }
        let mut membership = meta.membership.clone();
        first.membership.voters = std::mem::take(&mut membership.outgoing);
        first.membership.outgoing.clear();
        let second = Era { slot: meta.index, from: meta.joint_until + 1, membership };
        MembershipEras(VecDeque::from([first, second]))
    }

    /// Records a configuration entry. The entry and all earlier ones must be chosen.
    pub fn record(&mut self, entry: &Entry) {
        if entry.kind != EntryKind::Config {
            return;
        }
        // The entry was validated when it was accepted.
        let Ok((membership, _)) = Membership::decode_entry(entry.data.clone()) else { return };
        let slot = entry.index;
        let same_voters = membership.voters == self.0[self.0.len() - 1].membership.voters;
        let from = if same_voters { slot } else { slot + WINDOW };
        self.0.push_back(Era { slot, from, membership });
    }

    /// Returns the membership whose voters choose `slot`.
    pub fn at(&self, slot: u64) -> &Membership {
        let end = self.0.partition_point(|e| e.from <= slot);
        &self.0[end.max(1) - 1].membership
    }

    /// Returns the last slot that has the same membership as `slot`.
    pub fn end_of(&self, slot: u64) -> u64 {
        let end = self.0.partition_point(|e| e.from <= slot);
        self.0.get(end.max(1)).map_or(u64::MAX, |e| e.from - 1)
    }

    /// Returns the first slot that the newest voters choose.
    pub fn last_from(&self) -> u64 {
        self.0[self.0.len() - 1].from
    }

    /// Returns the slot of the newest configuration entry.
    fn last_slot(&self) -> u64 {
        self.0[self.0.len() - 1].slot
    }

    /// Returns the membership after `index`, and the last slot that its outgoing voters choose (0
    /// if it has none).
    pub fn after(&self, index: u64) -> (Membership, u64) {
        let end = self.0.partition_point(|e| e.slot <= index);
        let newest = &self.0[end.max(1) - 1];
        let mut membership = newest.membership.clone();
        if newest.from <= index {
            return (membership, 0);
        }
        membership.outgoing = self.at(newest.from - 1).voters.clone();
        (membership, newest.from - 1)
    }

    /// Returns whether this member started empty. It then needs a snapshot, because the log does
    /// not show who the voters were before its first configuration entry.
    pub fn is_blank(&self) -> bool {
        self.0[0].membership.voters.is_empty()
    }

    /// Drops the memberships that no slot after `upto` needs.
    pub fn drop_to(&mut self, upto: u64) {
        while self.0.get(1).is_some_and(|e| e.from <= upto) {
            self.0.pop_front();
        }
    }
}

impl Member<Paxos> {
    /// Recomputes the effective membership from the chosen entries.
    pub(super) fn refresh_members(&mut self) {
        if !self.protocol.members.is_joint()
            && self.protocol.members_slot == self.protocol.eras.last_slot()
        {
            return;
        }
        // Holding a slot of the new voters proves that all slots of the old voters are chosen, and
        // that a quorum of the new voters stores them (with ballots no lower than the choosing
        // ones). Such a node no longer needs the old voters, even if a crash lost its commit index.
        // A leader waits until such a slot is chosen, because the others must know too.
        let mut index = self.protocol.slots.commit();
        let from = self.protocol.eras.last_from();
        if self.lead.is_none() && self.protocol.slots.last() >= from {
            index = index.max(from);
        }
        let (members, _) = self.protocol.eras.after(index);
        self.protocol.members_slot = self.protocol.eras.last_slot();
        if members == *self.protocol.members {
            return;
        }
        self.protocol.members = Arc::new(members);
        if let Some(lead) = &mut self.lead {
            lead.set_peers(&self.protocol.members.all(), self.id, self.now);
        }
        self.emit_members();
        self.out.push(Output::Members((*self.protocol.members).clone()));
    }

    pub(super) fn emit_members(&mut self) {
        let event = self.protocol.members.changed_event(self.protocol.eras.last_slot(), false);
        self.event(event);
    }

    /// Returns the membership to propose for `change`.
    pub(super) fn plan(&self, change: &Change, has_context: bool) -> Result<Membership, Refusal> {
        let Some(lead) = self.lead.as_ref().filter(|l| l.protocol.first.is_some()) else {
            return Err(self.not_leader());
        };
        if self.transfer_state.is_some() {
            return Err(Refusal::Transferring);
        }
        if !self.is_first_slot_committed() {
            return Err(Refusal::NotReady);
        }
        let config = |e: &Entry| e.kind == EntryKind::Config;
        let from = self.protocol.slots.commit() + 1;
        let to = self.protocol.slots.last();
        let has_open_config =
            self.protocol.slots.range(from, to, u64::MAX).0.iter().any(|s| config(s.entry));
        if self.protocol.members.is_joint()
            || has_open_config
            || lead.protocol.waiting().any(config)
        {
            return Err(Refusal::ChangeInProgress);
        }
        let next = self.protocol.members.apply_change(change, has_context)?;
        if change.promote.iter().any(|&id| !self.in_sync(id)) {
            return Err(Refusal::LearnerBehind);
        }
        Ok(next)
    }

    /// Returns whether the leader's first new slot is committed.
    pub(super) fn is_first_slot_committed(&self) -> bool {
        let first = self.lead.as_ref().and_then(|l| l.protocol.first);
        first.is_some_and(|first| self.protocol.slots.commit() >= first)
    }

    /// Returns the slot up to which a member is known to have learned the chosen values.
    fn reached_by(&self, id: NodeId) -> u64 {
        let peer = self.lead.as_ref().and_then(|l| l.peers.get(&id));
        if id == self.id { self.durable_chosen() } else { peer.map_or(0, |p| p.reached) }
    }

    /// Returns whether `slot` may be proposed. The new voters' first slots wait until a quorum of
    /// them has learned what the old voters chose.
    pub(super) fn may_propose(&self, slot: u64) -> bool {
        let from = self.protocol.eras.last_from();
        slot < from
            || !self.protocol.members.is_joint()
            || self.protocol.eras.at(slot).is_quorum(|id| self.reached_by(id) >= from - 1)
    }

    /// Returns whether a learner is active and at most one window behind.
    fn in_sync(&self, id: NodeId) -> bool {
        let Some(p) = self.lead.as_ref().and_then(|l| l.peers.get(&id)) else { return false };
        self.now.since(p.last_heard) < self.limits.election_ms
            && p.reached > 0
            && p.reached >= self.protocol.slots.start()
            && p.reached + WINDOW >= self.protocol.slots.commit()
    }

    /// Steps down once this leader's removal has taken effect. Tells the best successor to campaign
    /// immediately, which avoids an election timeout.
    pub(super) fn leave_if_removed(&mut self) {
        let quorum_reached =
            |from| self.protocol.members.is_quorum(|id| self.reached_by(id) >= from);
        if self.lead.is_none()
            || self.protocol.members.is_voter(self.id)
            || !quorum_reached(self.protocol.eras.last_from())
        {
            return;
        }
        if let Some(to) = self.best_successor() {
            self.send(to, Body::TimeoutNow, WriteSeq(0));
        }
        self.become_follower(self.protocol.round, None, Some(StandDownReason::Removed));
    }
}
