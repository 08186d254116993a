//! Rebalances a blob's holders after nodes join, leave, drain or change their zone.

use crate::spread::{choose, crowding};
use crate::{Candidate, rendezvous_weight};
use std::cmp::Reverse;

/// A change to a blob's holders.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum RebalanceStep<'a> {
    /// The new list of holders. New holders rebuild the lost data from the others.
    SetHolders(Vec<&'a str>),
    /// Moves the data of the holder at this index to this node, which then replaces that holder.
    Move(usize, &'a str),
}

/// Returns the next rebalancing step, or `None` if none is needed.
///
/// `holders` lists the replica holders, or the shard holders in shard order. `replicas` is the target
/// replica count, or `None` for an erasure-coded blob. `candidates` lists the existing nodes; any
/// other node is permanently lost.
///
/// Lost holders are replaced first. Then the blob moves to where a new write would place it.
pub fn plan_rebalance<'a>(
    blob: &[u8],
    holders: &'a [String],
    replicas: Option<usize>,
    candidates: &[Candidate<'a>],
) -> Option<RebalanceStep<'a>> {
    let find = |node: &str| candidates.iter().copied().find(|candidate| candidate.node == node);
    let is_member = |node: &str| find(node).is_some();
    let live: Vec<Candidate<'a>> = holders.iter().filter_map(|holder| find(holder)).collect();
    let is_holder = |node: &str| holders.iter().any(|holder| holder == node);
    let available =
        candidates.iter().copied().filter(|other| other.reachable && !is_holder(other.node));
    let missing_count = holders.len().max(replicas.unwrap_or(0)) - live.len();
    let mut added =
        choose(blob, &live, available.clone(), missing_count).into_iter().map(|other| other.node);
    let mut next: Vec<&str> = holders.iter().map(String::as_str).collect();
    for holder in next.iter_mut().filter(|holder| !is_member(holder)) {
        *holder = added.next().unwrap_or(holder);
    }
    next.extend(added);
    let live_count = next.iter().filter(|holder| is_member(holder)).count();
    if replicas.is_some_and(|replicas| live_count >= replicas) {
        next.retain(|holder| is_member(holder));
    }
    if !next.iter().eq(holders.iter()) {
        return Some(RebalanceStep::SetHolders(next));
    }
    let (from, to) = plan_move(blob, &live, available)?;
    Some(RebalanceStep::Move(holders.iter().position(|holder| holder == from)?, to))
}

/// Returns the source and the target of the next move towards the placement of a new write.
///
/// Prefers the move that leaves the best spread, so that no step puts more holders into one zone
/// than the initial or the final placement has.
fn plan_move<'a>(
    blob: &[u8],
    holders: &[Candidate<'a>],
    available: impl Iterator<Item = Candidate<'a>>,
) -> Option<(&'a str, &'a str)> {
    // A briefly unreachable holder remains a holder.
    let present = holders.iter().map(|holder| Candidate { reachable: true, ..*holder });
    let targets = choose(blob, &[], present.chain(available), holders.len());
    let contains =
        |list: &[Candidate<'_>], node: &str| list.iter().any(|candidate| candidate.node == node);
    let mut moves = Vec::new();
    for from in holders
        .iter()
        .filter(|candidate| candidate.reachable && !contains(&targets, candidate.node))
    {
        let other_holders: Vec<Candidate<'a>> =
            holders.iter().copied().filter(|candidate| candidate.node != from.node).collect();
        for to in targets.iter().filter(|candidate| !contains(holders, candidate.node)) {
            let before = crowding(from, &other_holders);
            let after = crowding(to, &other_holders);
            let change = (after.0 as i64 - before.0 as i64, after.1 as i64 - before.1 as i64);
            let weights = (rendezvous_weight(blob, from.node), rendezvous_weight(blob, to.node));
            moves.push((change, !from.draining, weights.0, Reverse(weights.1), from.node, to.node));
        }
    }
    moves.into_iter().min().map(|(.., from, to)| (from, to))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::spread::tests::{most_in_domain, zoned_candidates, zones};
    use crate::{Redundancy, choose_holders};
    use synod_base::Rng;

    fn make_candidates(nodes: &[String]) -> Vec<Candidate<'_>> {
        nodes.iter().map(|node| Candidate::new(node)).collect()
    }

    /// A blob in a cluster whose nodes join and leave.
    struct Blob {
        id: [u8; 4],
        copies: bool,
        holders: Vec<String>,
        /// The holders that have a complete replica or shard.
        whole: Vec<String>,
    }

    impl Blob {
        /// Applies one placement step, and returns whether one was needed.
        fn plan_rebalance(&mut self, nodes: &[String]) -> bool {
            let holders = self.holders.clone();
            let all = make_candidates(nodes);
            let replicas =
                self.copies.then(|| Redundancy::default_for(nodes.len(), None).total_shards());
            match plan_rebalance(&self.id, &holders, replicas, &all) {
                None => return false,
                Some(RebalanceStep::SetHolders(next)) => {
                    self.holders = next.into_iter().map(str::to_owned).collect();
                    self.whole.retain(|node| self.holders.contains(node));
                }
                Some(RebalanceStep::Move(slot, to)) => {
                    // A node with no data yet has nothing to hand over.
                    if let Some(holder) = self.whole.iter_mut().find(|node| **node == holders[slot])
                    {
                        *holder = to.to_owned();
                        self.holders[slot] = to.to_owned();
                    }
                }
            }
            true
        }
    }

    /// Up to the tolerated number of nodes leave permanently before repair completes.
    #[test]
    fn no_data_is_lost_under_membership_churn() {
        let mut rng = Rng::new(7);
        for round in 0..400_u32 {
            let mut nodes: Vec<String> = (0..9).map(|n| format!("n{n}")).collect();
            let scheme = Redundancy::default_for(nodes.len(), (round % 2 == 1).then_some(1 << 20));
            let id = round.to_be_bytes();
            let first = choose_holders(&id, &make_candidates(&nodes), scheme.total_shards());
            let holders: Vec<String> = first.into_iter().map(str::to_owned).collect();
            let mut blob = Blob { id, copies: scheme.data == 1, whole: holders.clone(), holders };
            let mut lost = 0;
            for step in 0..200 {
                match rng.below(8) {
                    0 if lost < scheme.parity && nodes.len() > scheme.total_shards() + 1 => {
                        let removed = nodes.remove(rng.below(nodes.len() as u64) as usize);
                        blob.whole.retain(|node| *node != removed);
                        lost += 1;
                    }
                    1 if nodes.len() < 12 => nodes.push(format!("m{step}")),
                    2 => {
                        blob.whole =
                            blob.holders.iter().filter(|n| nodes.contains(n)).cloned().collect()
                    }
                    _ => drop(blob.plan_rebalance(&nodes)),
                }
                assert!(
                    blob.whole.len() >= scheme.data,
                    "{:?}, whole at {:?}",
                    blob.holders,
                    blob.whole
                );
                if blob.whole.len() == blob.holders.len() {
                    lost = 0;
                }
            }
            while blob.plan_rebalance(&nodes) {
                blob.whole.clone_from(&blob.holders);
            }
            let candidates = make_candidates(&nodes);
            let mut expected = choose_holders(&id, &candidates, scheme.total_shards());
            let mut found: Vec<&str> = blob.holders.iter().map(String::as_str).collect();
            expected.sort_unstable();
            found.sort_unstable();
            assert_eq!(found, expected, "it is where it would be written now");
        }
    }

    /// Applies steps until none is left, and returns the holders after each.
    fn settle(blob: &[u8], start: &[String], candidates: &[Candidate<'_>]) -> Vec<Vec<String>> {
        let mut history = vec![start.to_vec()];
        loop {
            let holders = history.last().expect("the history has a start").clone();
            let mut next = holders.clone();
            match plan_rebalance(blob, &holders, None, candidates) {
                None => return history,
                Some(RebalanceStep::Move(slot, to)) => to.clone_into(&mut next[slot]),
                Some(RebalanceStep::SetHolders(nodes)) => {
                    next = nodes.into_iter().map(str::to_owned).collect();
                }
            }
            history.push(next);
            assert!(history.len() <= start.len() + 2, "{history:?}");
        }
    }

    fn new_write_holders(blob: &[u8], candidates: &[Candidate<'_>]) -> Vec<String> {
        choose_holders(blob, candidates, 6).into_iter().map(str::to_owned).collect()
    }

    #[test]
    fn lost_zone_is_replaced_and_spread_recovers_when_it_returns() {
        let names = zones(&[3, 3, 3]);
        let candidates = zoned_candidates(&names);
        for blob in (0..200_u32).map(u32::to_be_bytes) {
            let mut first = new_write_holders(&blob, &candidates);
            let evacuated = settle(&blob, &first, &candidates[3..]).pop().unwrap();
            assert!(evacuated.iter().all(|node| !node.starts_with('a')), "{evacuated:?}");
            let mut restored = settle(&blob, &evacuated, &candidates).pop().unwrap();
            first.sort();
            restored.sort();
            assert_eq!(restored, first);
        }
    }

    #[test]
    fn growth_and_drains_keep_the_spread_at_every_step() {
        let few = zones(&[2, 2, 2]);
        let many = zones(&[9, 4, 6]);
        let mut candidates = zoned_candidates(&many);
        candidates[0].draining = true;
        for blob in (0..200_u32).map(u32::to_be_bytes) {
            let history =
                settle(&blob, &new_write_holders(&blob, &zoned_candidates(&few)), &candidates);
            for pair in history.windows(2) {
                let moved = pair[0].iter().zip(&pair[1]).filter(|(old, new)| old != new).count();
                assert_eq!((moved, most_in_domain(&pair[1], 1)), (1, 2), "{history:?}");
            }
            assert!(history.last().is_some_and(|last| !last.contains(&many[0])), "{history:?}");
        }
    }

    #[test]
    fn draining_holder_stays_until_another_node_can_take_over() {
        let names = zones(&[1, 1, 2]);
        let mut candidates = zoned_candidates(&names);
        candidates[2].draining = true;
        assert_eq!(plan_rebalance(b"x", &names[..3], Some(3), &candidates[..3]), None);
        let step = plan_rebalance(b"x", &names[..3], Some(3), &candidates);
        assert_eq!(step, Some(RebalanceStep::Move(2, &names[3])));
    }

    #[test]
    fn placement_is_unchanged_without_a_replacement_node() {
        let names = |text: &str| text.chars().map(String::from).collect::<Vec<String>>();
        let three = names("abc");
        let two = names("ab");
        // One of three nodes is temporarily lost, and there is no replacement.
        assert_eq!(plan_rebalance(b"x", &three, Some(3), &make_candidates(&two)), None);
        // The node was removed: two nodes can hold only two replicas.
        let found = plan_rebalance(b"x", &three, Some(2), &make_candidates(&two));
        assert_eq!(found, Some(RebalanceStep::SetHolders(vec!["a", "b"])));
        // An unresponsive node is not used as a replacement.
        let four = names("abcd");
        let mut candidates = make_candidates(&four[1..]);
        assert_eq!(
            plan_rebalance(b"x", &three, Some(3), &candidates),
            Some(RebalanceStep::SetHolders(vec!["d", "b", "c"]))
        );
        candidates[2].reachable = false;
        assert_eq!(plan_rebalance(b"x", &three, Some(3), &candidates), None);
    }
}
