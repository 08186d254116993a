//! Handles stray files: files on a node that the blob's record does not list as a holder.
//!
//! Such files remain after a replica moves, and when disks are restored under other node names.
//!
//! **Invariant**: a file is surplus only if the listed holders have the same data intact.

use crate::ReplicaState;

/// The action to take on a stray file.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum StrayAction {
    /// The file is needed. Contains the blob's new holders, including this node.
    Adopt(Vec<String>),
    /// Other nodes have the same data, so the file may be deleted.
    Surplus,
    /// A holder's state is unknown, so the file stays for now.
    Undecided,
}

/// Decides what to do with a stray replica on node `local_node`. `states` has one entry per holder,
/// and `target_count` is the target replica count.
pub fn classify_stray_replica(
    local_node: &str,
    holders: &[String],
    states: &[ReplicaState],
    target_count: usize,
) -> StrayAction {
    let mut next = holders.to_vec();
    match states.iter().position(|state| is_missing_or_damaged(*state)) {
        _ if holders.len() < target_count.max(1) => next.push(local_node.to_owned()),
        Some(lacking) => local_node.clone_into(&mut next[lacking]),
        None if states.contains(&ReplicaState::Unknown) => return StrayAction::Undecided,
        None => return StrayAction::Surplus,
    }
    StrayAction::Adopt(next)
}

/// Decides what to do with stray shard `shard` on node `local_node`. `state` is the state at the shard's
/// listed holder.
pub fn classify_stray_shard(
    local_node: &str,
    holders: &[String],
    shard: usize,
    state: ReplicaState,
) -> StrayAction {
    if state == ReplicaState::Whole {
        return StrayAction::Surplus;
    }
    if !is_missing_or_damaged(state) || shard >= holders.len() {
        return StrayAction::Undecided;
    }
    let mut next = holders.to_vec();
    // A node holds at most one shard, so the former holder takes over this node's other shard.
    match holders.iter().position(|holder| holder == local_node) {
        Some(own_slot) => next.swap(own_slot, shard),
        None => local_node.clone_into(&mut next[shard]),
    }
    StrayAction::Adopt(next)
}

/// Decides what to do with a shard of a blob that is now stored as full replicas, as after a restore
/// from a backup. The shard occupies the place of a replica. `states` has one entry per holder.
pub fn classify_shard_of_replicas(states: &[ReplicaState]) -> StrayAction {
    if states.contains(&ReplicaState::Whole) {
        StrayAction::Surplus
    } else {
        StrayAction::Undecided
    }
}

fn is_missing_or_damaged(state: ReplicaState) -> bool {
    matches!(state, ReplicaState::Missing | ReplicaState::Damaged)
}

#[cfg(test)]
mod tests {
    use super::*;
    use ReplicaState::{Damaged, Missing, Unknown, Whole};

    fn names(letters: &str) -> Vec<String> {
        letters.chars().map(String::from).collect()
    }

    #[test]
    fn stray_replica_is_surplus_only_with_enough_intact_holders() {
        let classify = |holders, states: &[ReplicaState]| {
            classify_stray_replica("x", &names(holders), states, 3)
        };
        assert_eq!(classify("abc", &[Whole, Whole, Whole]), StrayAction::Surplus);
        assert_eq!(classify("abc", &[Whole, Unknown, Whole]), StrayAction::Undecided);
        assert_eq!(classify("abc", &[Unknown, Missing, Whole]), StrayAction::Adopt(names("axc")));
        assert_eq!(classify("abc", &[Whole, Whole, Damaged]), StrayAction::Adopt(names("abx")));
        assert_eq!(classify("ab", &[Whole, Whole]), StrayAction::Adopt(names("abx")));
        assert_eq!(classify("", &[]), StrayAction::Adopt(names("x")));
    }

    #[test]
    fn shard_gives_way_only_to_an_intact_replica() {
        assert_eq!(classify_shard_of_replicas(&[Missing, Whole]), StrayAction::Surplus);
        assert_eq!(
            classify_shard_of_replicas(&[Missing, Unknown, Damaged]),
            StrayAction::Undecided
        );
    }

    #[test]
    fn shards_on_shuffled_disks_are_adopted() {
        let disks = names("cadb");
        for listed in ["abcd", "dcba", "wxyz", "axbz"] {
            let mut holders = names(listed);
            for (shard, node) in disks.iter().enumerate() {
                if holders[shard] != *node {
                    let StrayAction::Adopt(next) =
                        classify_stray_shard(node, &holders, shard, Missing)
                    else {
                        panic!("{node} has the only part {shard}");
                    };
                    holders = next;
                }
            }
            assert_eq!(holders, disks);
        }
        assert_eq!(classify_stray_shard("x", &disks, 1, Whole), StrayAction::Surplus);
        assert_eq!(classify_stray_shard("x", &disks, 1, Unknown), StrayAction::Undecided);
    }
}
