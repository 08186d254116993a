//! Handles stray files: files on a node that the blob's record does not list as a holder.
//!
//! Such files remain after a replica moves, and when disks are restored under other node names.
//!
//! **Invariant**: a file is surplus only if the listed holders have the same data intact.

use crate::CopyState;

/// The action to take on a stray file.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Stray {
    /// The file is needed. Contains the blob's new holders, including this node.
    Adopt(Vec<String>),
    /// Other nodes have the same data, so the file may be deleted.
    Surplus,
    /// A holder's state is unknown, so the file stays for now.
    Undecided,
}

/// Decides what to do with a stray replica on node `here`. `states` has one entry per holder, and
/// `wanted` is the target replica count.
pub fn stray_copy(here: &str, holders: &[String], states: &[CopyState], wanted: usize) -> Stray {
    let mut next = holders.to_vec();
    match states.iter().position(|state| lacks(*state)) {
        _ if holders.len() < wanted.max(1) => next.push(here.to_owned()),
        Some(lacking) => here.clone_into(&mut next[lacking]),
        None if states.contains(&CopyState::Unknown) => return Stray::Undecided,
        None => return Stray::Surplus,
    }
    Stray::Adopt(next)
}

/// Decides what to do with stray shard `part` on node `here`. `state` is the state at the shard's
/// listed holder.
pub fn stray_part(here: &str, holders: &[String], part: usize, state: CopyState) -> Stray {
    if state == CopyState::Whole {
        return Stray::Surplus;
    }
    if !lacks(state) || part >= holders.len() {
        return Stray::Undecided;
    }
    let mut next = holders.to_vec();
    // A node holds at most one shard, so the former holder takes over this node's other shard.
    match holders.iter().position(|holder| holder == here) {
        Some(own) => next.swap(own, part),
        None => here.clone_into(&mut next[part]),
    }
    Stray::Adopt(next)
}

fn lacks(state: CopyState) -> bool {
    matches!(state, CopyState::Missing | CopyState::Damaged)
}

#[cfg(test)]
mod tests {
    use super::*;
    use CopyState::{Damaged, Missing, Unknown, Whole};

    fn names(letters: &str) -> Vec<String> {
        letters.chars().map(String::from).collect()
    }

    #[test]
    fn a_copy_is_surplus_only_if_enough_holders_are_whole() {
        let of = |holders, states: &[CopyState]| stray_copy("x", &names(holders), states, 3);
        assert_eq!(of("abc", &[Whole, Whole, Whole]), Stray::Surplus);
        assert_eq!(of("abc", &[Whole, Unknown, Whole]), Stray::Undecided);
        assert_eq!(of("abc", &[Unknown, Missing, Whole]), Stray::Adopt(names("axc")));
        assert_eq!(of("abc", &[Whole, Whole, Damaged]), Stray::Adopt(names("abx")));
        assert_eq!(of("ab", &[Whole, Whole]), Stray::Adopt(names("abx")));
        assert_eq!(of("", &[]), Stray::Adopt(names("x")));
    }

    #[test]
    fn parts_on_shuffled_disks_find_their_places() {
        let disks = names("cadb");
        for listed in ["abcd", "dcba", "wxyz", "axbz"] {
            let mut holders = names(listed);
            for (part, node) in disks.iter().enumerate() {
                if holders[part] != *node {
                    let Stray::Adopt(next) = stray_part(node, &holders, part, Missing) else {
                        panic!("{node} has the only part {part}");
                    };
                    holders = next;
                }
            }
            assert_eq!(holders, disks);
        }
        assert_eq!(stray_part("x", &disks, 1, Whole), Stray::Surplus);
        assert_eq!(stray_part("x", &disks, 1, Unknown), Stray::Undecided);
    }
}
