//! The membership history of the retained log, and validation of membership changes.

use crate::contract::{Entry, EntryKind, Refusal};
use crate::event::Event;
use crate::membership::{Change, Membership};
use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use synod_base::NodeId;
use synod_base::codec::DecodeError;

/// Memberships with the index from which each is in force. Never empty; the
/// first is the one at the log's start.
#[derive(Debug)]
pub struct MembershipHistory(VecDeque<(u64, Arc<Membership>)>);

impl MembershipHistory {
    pub fn new(start: u64, membership: Membership) -> MembershipHistory {
        MembershipHistory(VecDeque::from([(start, Arc::new(membership))]))
    }

    pub fn reset(&mut self, start: u64, membership: Membership) {
        *self = MembershipHistory::new(start, membership);
    }

    /// Records an entry if it is a configuration, and returns whether it was.
    pub fn record(&mut self, entry: &Entry) -> Result<bool, DecodeError> {
        if entry.kind != EntryKind::Config {
            return Ok(false);
        }
        let (membership, _) = Membership::decode_entry(entry.data.clone())?;
        self.push(entry.index, membership);
        Ok(true)
    }

    /// Records that `membership` takes effect at `index`.
    pub fn push(&mut self, index: u64, membership: Membership) {
        self.0.push_back((index, Arc::new(membership)));
    }

    /// Removes the memberships at or above `from`, and returns whether there were any.
    pub fn truncate(&mut self, from: u64) -> bool {
        let before = self.0.len();
        while self.0.len() > 1 && self.index() >= from {
            self.0.pop_back();
        }
        self.0.len() < before
    }

    /// Removes the memberships that are superseded at `upto`.
    pub fn drop_to(&mut self, upto: u64) {
        while self.0.get(1).is_some_and(|(index, _)| *index <= upto) {
            self.0.pop_front();
        }
    }

    pub fn current(&self) -> &Arc<Membership> {
        &self.0[self.0.len() - 1].1
    }

    /// Returns the index at which the current membership took effect.
    pub fn index(&self) -> u64 {
        self.0[self.0.len() - 1].0
    }

    /// Returns the membership in effect at `index` (at or above the log's start).
    pub fn at(&self, index: u64) -> &Membership {
        let end = self.0.partition_point(|(i, _)| *i <= index);
        &self.0[end.max(1) - 1].1
    }
}

impl Membership {
    /// Returns the final membership after `change`. An empty change is valid only with a context,
    /// such as a new address.
    pub(crate) fn apply_change(
        &self,
        change: &Change,
        has_context: bool,
    ) -> Result<Membership, Refusal> {
        self.check(change)?;
        let mut next = self.clone();
        for id in &change.remove {
            next.voters.remove(id);
        }
        let changed_ids = change.promote.iter().chain(&change.add_voters).chain(&change.remove);
        for id in changed_ids.chain(&change.remove_learners) {
            next.learners.remove(id);
        }
        next.learners.extend(&change.add_learners);
        next.voters.extend(change.promote.iter().chain(&change.add_voters));
        if next.voters.is_empty() || (next == *self && !has_context) {
            return Err(Refusal::BadChange);
        }
        Ok(next)
    }

    fn check(&self, change: &Change) -> Result<(), Refusal> {
        let Change { add_learners, promote, add_voters, remove, remove_learners } = change;
        let sets = [add_learners, promote, add_voters, remove, remove_learners];
        let total: usize = sets.iter().map(|s| s.len()).sum();
        let distinct: BTreeSet<_> = sets.into_iter().flatten().collect();
        if distinct.len() < total || distinct.contains(&NodeId::NONE) {
            return Err(Refusal::BadChange);
        }
        let mut learners = add_learners.iter().chain(remove_learners);
        if learners.any(|id| self.is_voter(*id)) {
            return Err(Refusal::BadChange);
        }
        let members = self.all();
        if promote.iter().chain(remove).chain(remove_learners).any(|id| !members.contains(id)) {
            return Err(Refusal::UnknownMember);
        }
        if promote.iter().any(|id| !self.learners.contains(id)) {
            return Err(Refusal::NotLearner);
        }
        Ok(())
    }

    /// Returns the event that announces this membership.
    pub(crate) fn changed_event(&self, index: u64, fell_back: bool) -> Event {
        let list = |set: &BTreeSet<NodeId>| set.iter().copied().collect();
        Event::MembersChanged {
            index,
            voters: list(&self.voters),
            outgoing: list(&self.outgoing),
            learners: list(&self.learners),
            fell_back,
        }
    }

    /// Returns all voters except `id`.
    pub(crate) fn voters_except(&self, id: NodeId) -> Vec<NodeId> {
        self.voters.union(&self.outgoing).copied().filter(|&other| other != id).collect()
    }
}
