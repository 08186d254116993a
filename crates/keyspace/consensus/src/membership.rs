//! Cell membership and quorums.

use bytes::Bytes;
use std::collections::BTreeSet;
use synod_base::NodeId;
use synod_base::codec::{DecodeError, Reader, put_bytes, put_varint};

/// The members of a cell. While `outgoing` is not empty the membership is
/// *joint* (Raft thesis 4.3): a decision needs a majority of `voters` and one
/// of `outgoing`.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Membership {
    /// The voters (the new voters if the membership is joint).
    pub voters: BTreeSet<NodeId>,
    /// The old voters of a joint membership.
    pub outgoing: BTreeSet<NodeId>,
    /// Non-voting members that receive the log. Disjoint from `voters`.
    pub learners: BTreeSet<NodeId>,
}

/// A requested membership change, applied atomically. Replacing a voter or changing several voters
/// automatically goes through a joint membership.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Change {
    /// Nodes to add as learners. Naming a voter makes the change invalid, so that a delayed join
    /// request cannot demote it.
    pub add_learners: BTreeSet<NodeId>,
    /// Learners that become voters; they must be in sync.
    pub promote: BTreeSet<NodeId>,
    /// Nodes to add directly as voters.
    pub add_voters: BTreeSet<NodeId>,
    /// Members to remove.
    pub remove: BTreeSet<NodeId>,
    /// Learners to remove. Naming one that has since been promoted makes the change invalid,
    /// because the request is stale.
    pub remove_learners: BTreeSet<NodeId>,
}

impl Membership {
    /// Creates a membership without learners.
    pub fn of_voters(voters: impl IntoIterator<Item = NodeId>) -> Membership {
        Membership { voters: voters.into_iter().collect(), ..Membership::default() }
    }

    /// Returns whether the membership is joint.
    pub fn is_joint(&self) -> bool {
        !self.outgoing.is_empty()
    }

    /// Returns whether `id` is a current or outgoing voter.
    pub fn is_voter(&self, id: NodeId) -> bool {
        self.voters.contains(&id) || self.outgoing.contains(&id)
    }

    /// Returns whether `id` is a voter or a learner.
    pub fn contains(&self, id: NodeId) -> bool {
        self.is_voter(id) || self.learners.contains(&id)
    }

    /// Returns all members, sorted.
    pub fn all(&self) -> BTreeSet<NodeId> {
        self.voters.iter().chain(&self.outgoing).chain(&self.learners).copied().collect()
    }

    /// Returns whether the nodes that satisfy `is_counted` form a quorum (of both voter sets if
    /// joint).
    pub fn is_quorum(&self, is_counted: impl Fn(NodeId) -> bool) -> bool {
        let majority = |set: &BTreeSet<NodeId>| {
            set.is_empty() || set.iter().filter(|&&id| is_counted(id)).count() * 2 > set.len()
        };
        !self.voters.is_empty() && majority(&self.voters) && majority(&self.outgoing)
    }

    /// Returns the highest value that a quorum has reached, given each voter's value.
    pub fn quorum_value(&self, value: impl Fn(NodeId) -> u64) -> u64 {
        let reached = |set: &BTreeSet<NodeId>| {
            // Called on every step, so avoid allocating for cells of typical size.
            let mut inline = [0; 8];
            let mut spilled = Vec::new();
            let values = match inline.get_mut(..set.len()) {
                Some(values) => values,
                None => {
                    spilled.resize(set.len(), 0);
                    &mut spilled[..]
                }
            };
            values.iter_mut().zip(set).for_each(|(v, &id)| *v = value(id));
            values.sort_unstable();
            // With n values in ascending order a majority is at or above [(n-1)/2].
            values.get(values.len().wrapping_sub(1) / 2).copied()
        };
        match (reached(&self.voters), reached(&self.outgoing)) {
            (Some(a), Some(b)) => a.min(b),
            (Some(a), None) => a,
            (None, _) => 0,
        }
    }

    /// Appends the encoded membership.
    pub fn encode(&self, out: &mut Vec<u8>) {
        for set in [&self.voters, &self.outgoing, &self.learners] {
            put_varint(out, set.len() as u64);
            for id in set {
                put_varint(out, id.0);
            }
        }
    }

    /// Reads an encoded membership.
    pub fn decode(r: &mut Reader) -> Result<Membership, DecodeError> {
        let mut set = || -> Result<BTreeSet<NodeId>, DecodeError> {
            let n = r.count("member count")?;
            (0..n).map(|_| Ok(NodeId(r.varint("member id")?))).collect()
        };
        Ok(Membership { voters: set()?, outgoing: set()?, learners: set()? })
    }

    /// Encodes the data of an [`EntryKind::Config`](crate::EntryKind) entry.
    pub fn encode_entry(&self, context: &[u8]) -> Bytes {
        let mut out = Vec::new();
        self.encode(&mut out);
        put_bytes(&mut out, context);
        out.into()
    }

    /// Decodes a configuration entry into its membership and context.
    pub fn decode_entry(data: Bytes) -> Result<(Membership, Bytes), DecodeError> {
        let mut r = Reader::new(data);
        let m = Membership::decode(&mut r)?;
        let context = r.bytes("context")?;
        r.end("end of the configuration entry")?;
        Ok((m, context))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ids(bits: u64) -> BTreeSet<NodeId> {
        (0..5).filter(|i| bits >> i & 1 == 1).map(|i| NodeId(i + 1)).collect()
    }

    fn memberships() -> impl Iterator<Item = Membership> {
        let sets = (0..32).flat_map(|new| (0..32).map(move |old| (ids(new), ids(old))));
        sets.map(|(voters, outgoing)| Membership { voters, outgoing, learners: [NodeId(9)].into() })
    }

    /// openraft #1802. Checks every membership of five nodes, joint or not, against every subset of
    /// nodes.
    #[test]
    fn quorum_needs_majority_of_new_and_outgoing_voters() {
        let half = |set: &BTreeSet<NodeId>, has: &BTreeSet<NodeId>| {
            set.is_empty() || set.intersection(has).count() > set.len() / 2
        };
        for m in memberships() {
            for has in (0..32).map(ids) {
                let expected =
                    !m.voters.is_empty() && half(&m.voters, &has) && half(&m.outgoing, &has);
                let learner = NodeId(9);
                assert_eq!(m.is_quorum(|id| id == learner || has.contains(&id)), expected, "{m:?}");
            }
        }
    }

    /// openraft #1802: a quorum has reached the value, and no greater one. A learner that is ahead
    /// has no effect.
    #[test]
    fn quorum_value_is_greatest_reached_by_quorum() {
        for m in memberships() {
            for values in [[1, 2, 3, 4, 5], [5, 4, 3, 2, 1], [7, 0, 7, 3, 0], [2, 9, 2, 9, 1]] {
                let value = |id: NodeId| if id.0 == 9 { 99 } else { values[id.0 as usize - 1] };
                let reached = m.quorum_value(value);
                let by_quorum = |least: u64| m.is_quorum(|id| value(id) >= least);
                assert_eq!(by_quorum(reached), !m.voters.is_empty(), "{m:?} {values:?}");
                assert!(!by_quorum(reached + 1), "{m:?} {values:?}: {reached}");
            }
        }
    }

    /// Large voter sets use a different allocation path.
    #[test]
    fn quorum_value_is_correct_for_many_voters() {
        for count in [7, 8, 9, 10, 31] {
            let m = Membership::of_voters((1..=count).map(NodeId));
            assert_eq!(m.quorum_value(|id| id.0), count.div_ceil(2), "of {count}");
        }
    }
}
