//! Membership changes (Shraer et al., USENIX ATC'12).
//!
//! A change is a single entry with the new membership and the old voters, because a joining node's
//! history may not reach back to them. From the entry's append until it is known to be committed,
//! every quorum (of acknowledgements, promises, notifications and reads) needs majorities of both
//! the old and the new voters. On commit, the new membership becomes active and removed voters no
//! longer count.
//!
//! **Why this is safe**: the entry commits with quorums of both voter sets. A later leader that has
//! the entry needs a quorum of the new voters (and of the old, until it learns of the commit). A
//! leader that lacks the entry needs a quorum of the old voters, one of which has acknowledged it,
//! so discovery fetches the entry. Any two deciding quorums therefore intersect. The winning
//! history either commits or truncates an *uncommitted* entry, and truncation restores the previous
//! membership.
//!
//! **Invariants**
//! - A change starts only when no other is in progress and the leader has committed an entry in its
//!   epoch. So all memberships in a history except the last are committed.
//! - A membership's activation is durable before its entry is applied, so that a restarted node
//!   does not depend on removed members.
//! - A removed leader steps down once a quorum of the new voters durably knows that the membership
//!   is active.
//! - Only learners that are in sync can be promoted.

use super::Zab;
use super::discover::Peer;
use super::message::Body;
use crate::contract::{Output, Refusal, Role, WriteSeq};
use crate::event::StandDownReason;
use crate::member::{Member, message_to};
use crate::membership::{Change, Membership};
use crate::parts::progress::Phase;
use std::sync::Arc;
use synod_base::NodeId;

/// The effective membership for quorums, and its log position.
#[derive(Debug, Default)]
pub(super) struct EffectiveMembers {
    pub now: Arc<Membership>,
    /// Index of its entry, that entry's epoch, and whether it is committed.
    position: (u64, u64, bool),
    /// Index of the last membership that is known to be active.
    pub active: u64,
    /// The write that makes `active` durable.
    pub active_seq: WriteSeq,
}

/// Returns the membership without its outgoing voters.
pub(super) fn without_outgoing(membership: &Membership) -> Membership {
    Membership { outgoing: Default::default(), ..membership.clone() }
}

impl Member<Zab> {
    /// Initializes the effective membership at startup.
    pub(super) fn init_members(&mut self) {
        let position = self.members_position();
        let now = self.effective();
        self.event(now.changed_event(position.0, false));
        let active = if position.2 { position.0 } else { 0 };
        self.protocol.members =
            EffectiveMembers { now: Arc::new(now), position, active, active_seq: WriteSeq(0) };
    }

    /// Returns the newest membership, which is joint until it is committed.
    fn effective(&self) -> Membership {
        if self.protocol.history.index() > self.protocol.commit {
            (**self.protocol.history.current()).clone()
        } else {
            without_outgoing(self.protocol.history.current())
        }
    }

    fn members_position(&self) -> (u64, u64, bool) {
        let index = self.protocol.history.index();
        (index, self.protocol.log.term(index).unwrap_or(0), index <= self.protocol.commit)
    }

    /// Recomputes the effective membership from the history and the commit index.
    pub(super) fn refresh_members(&mut self, fell_back: bool) {
        let position @ (index, _, committed) = self.members_position();
        if position == self.protocol.members.position && !fell_back {
            return;
        }
        let now = self.effective();
        let changed = now != *self.protocol.members.now;
        (self.protocol.members.now, self.protocol.members.position) = (Arc::new(now), position);
        if committed && index > self.protocol.members.active {
            self.protocol.members.active = index;
            // The log's boundary already records memberships up to its start.
            if index > self.protocol.log.start() {
                self.mark_hard_state_dirty();
                self.protocol.members.active_seq = self.hard_seq;
            }
        }
        if changed || fell_back {
            self.update_peers();
            self.event(self.protocol.members.now.changed_event(index, fell_back));
            self.out.push(Output::Members((*self.protocol.members.now).clone()));
        }
    }

    /// Updates the leader's peers to match the membership.
    fn update_peers(&mut self) {
        let now = self.now;
        let commit = self.protocol.commit;
        let epoch = self.protocol.accepted;
        let member_ids = self.protocol.members.now.all();
        let Some(lead) = &mut self.lead else { return };
        // Notify removed members of the commit.
        let removed_peers =
            lead.peers.iter().filter(|(id, p)| !member_ids.contains(id) && p.settled);
        let removed_ids: Vec<NodeId> = removed_peers.map(|(&id, _)| id).collect();
        lead.peers.retain(|id, _| member_ids.contains(id));
        for id in member_ids.into_iter().filter(|&id| id != self.id) {
            lead.peers.entry(id).or_insert_with(|| Peer::new(now));
        }
        lead.commit_dirty = true;
        for to in removed_ids {
            self.out.push(message_to(epoch, to, Body::Commit { commit }, WriteSeq(0)));
        }
        self.invite_idle(now);
    }

    /// Returns the membership to propose for `change`.
    pub(super) fn plan(&self, change: &Change, has_context: bool) -> Result<Membership, Refusal> {
        let Some(lead) = self.lead.as_ref().filter(|_| self.role == Role::Leader) else {
            return Err(self.not_leader());
        };
        if self.transfer_state.is_some() {
            return Err(Refusal::Transferring);
        }
        if !lead.is_established(self.protocol.commit) {
            return Err(Refusal::NotReady);
        }
        if self.protocol.history.index() > self.protocol.commit {
            return Err(Refusal::ChangeInProgress);
        }
        let current = without_outgoing(self.protocol.history.current());
        let mut next = current.apply_change(change, has_context)?;
        if change.promote.iter().any(|&id| !self.in_sync(id)) {
            return Err(Refusal::LearnerBehind);
        }
        if next.voters != current.voters {
            next.outgoing = current.voters;
        }
        Ok(next)
    }

    /// Returns whether a learner is active and at most one in-flight window behind.
    fn in_sync(&self, id: NodeId) -> bool {
        let Some(peer) = self.lead.as_ref().and_then(|l| l.peers.get(&id)) else { return false };
        let is_replicating = peer.session.as_ref().is_some_and(|s| s.phase() == Phase::Replicate);
        is_replicating
            && peer.settled
            && self.now.since(peer.last_heard) < self.limits.election_ms
            && peer.acked >= self.protocol.log.start()
            && self.protocol.log.bytes(peer.acked, self.protocol.log.last())
                <= self.limits.inflight_bytes_max as u64
    }

    pub(super) fn leave_if_removed(&mut self) {
        let Some(lead) = &self.lead else { return };
        let active = self.protocol.members.active;
        let is_removed =
            active == self.protocol.history.index() && !self.protocol.members.now.is_voter(self.id);
        let has_activated = |id: NodeId| lead.peers.get(&id).is_some_and(|p| p.active >= active);
        if !is_removed || !self.protocol.members.now.is_quorum(has_activated) {
            return;
        }
        if let Some(to) = self.best_successor() {
            self.send(to, Body::TakeOver, WriteSeq(0));
        }
        self.abandon(Some(StandDownReason::Removed));
    }
}
