//! Rebalances a blob's holders after nodes join or leave.

use crate::{Candidate, rendezvous_weight};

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
/// replica count, or `None` for an erasure-coded blob. `all` lists the existing nodes; any other
/// node is permanently lost.
///
/// Lost holders are replaced first. Then the blob moves to where a new write would place it.
pub fn plan_rebalance<'a>(
    blob: &[u8],
    holders: &'a [String],
    replicas: Option<usize>,
    all: &[Candidate<'a>],
) -> Option<RebalanceStep<'a>> {
    let is_member = |node: &str| all.iter().any(|candidate| candidate.node == node);
    let is_reachable =
        |node: &str| all.iter().any(|candidate| candidate.node == node && candidate.reachable);
    let holds = |node: &str| holders.iter().any(|holder| holder == node);
    let free = all.iter().filter(|candidate| candidate.reachable && !holds(candidate.node));
    let mut free: Vec<&str> = free.map(|candidate| candidate.node).collect();
    free.sort_by_key(|node| rendezvous_weight(blob, node));
    let mut next: Vec<&str> = holders.iter().map(String::as_str).collect();
    for holder in next.iter_mut().filter(|holder| !is_member(holder)) {
        *holder = free.pop().unwrap_or(holder);
    }
    if let Some(replicas) = replicas {
        let live_count = |next: &[&str]| next.iter().filter(|holder| is_member(holder)).count();
        while live_count(&next) < replicas
            && let Some(new) = free.pop()
        {
            next.push(new);
        }
        if live_count(&next) >= replicas {
            next.retain(|holder| is_member(holder));
        }
    }
    if !next.iter().eq(holders.iter()) {
        return Some(RebalanceStep::SetHolders(next));
    }
    let least = (0..next.len()).min_by_key(|at| rendezvous_weight(blob, next[*at]))?;
    let best = free.pop().filter(|_| is_reachable(next[least]))?;
    (rendezvous_weight(blob, best) > rendezvous_weight(blob, next[least]))
        .then_some(RebalanceStep::Move(least, best))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Redundancy, choose_holders};
    use synod_base::Rng;

    fn places(nodes: &[String]) -> Vec<Candidate<'_>> {
        nodes.iter().map(|node| Candidate { node, reachable: true }).collect()
    }

    /// A blob in a cluster whose nodes join and leave.
    struct Blob {
        id: [u8; 4],
        copies: bool,
        by: Vec<String>,
        /// The holders that have a complete replica or shard.
        whole: Vec<String>,
    }

    impl Blob {
        /// Applies one placement step, and returns whether one was needed.
        fn plan_rebalance(&mut self, nodes: &[String]) -> bool {
            let (holders, all) = (self.by.clone(), places(nodes));
            let replicas =
                self.copies.then(|| Redundancy::default_for(nodes.len(), None).total_shards());
            match plan_rebalance(&self.id, &holders, replicas, &all) {
                None => return false,
                Some(RebalanceStep::SetHolders(next)) => {
                    self.by = next.into_iter().map(str::to_owned).collect();
                    self.whole.retain(|node| self.by.contains(node));
                }
                Some(RebalanceStep::Move(at, to)) => {
                    // A node with no data yet has nothing to hand over.
                    if let Some(own) = self.whole.iter_mut().find(|node| **node == holders[at]) {
                        *own = to.to_owned();
                        self.by[at] = to.to_owned();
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
            let of = Redundancy::default_for(nodes.len(), (round % 2 == 1).then_some(1 << 20));
            let id = round.to_be_bytes();
            let first = choose_holders(&id, &places(&nodes), of.total_shards());
            let by: Vec<String> = first.into_iter().map(str::to_owned).collect();
            let mut blob = Blob { id, copies: of.data == 1, whole: by.clone(), by };
            let mut lost = 0;
            for step in 0..200 {
                match rng.below(8) {
                    0 if lost < of.parity && nodes.len() > of.total_shards() + 1 => {
                        let gone = nodes.remove(rng.below(nodes.len() as u64) as usize);
                        blob.whole.retain(|node| *node != gone);
                        lost += 1;
                    }
                    1 if nodes.len() < 12 => nodes.push(format!("m{step}")),
                    2 => {
                        blob.whole = blob.by.iter().filter(|n| nodes.contains(n)).cloned().collect()
                    }
                    _ => drop(blob.plan_rebalance(&nodes)),
                }
                assert!(blob.whole.len() >= of.data, "{:?}, whole at {:?}", blob.by, blob.whole);
                if blob.whole.len() == blob.by.len() {
                    lost = 0;
                }
            }
            while blob.plan_rebalance(&nodes) {
                blob.whole.clone_from(&blob.by);
            }
            let all = places(&nodes);
            let mut wanted = choose_holders(&id, &all, of.total_shards());
            let mut found: Vec<&str> = blob.by.iter().map(String::as_str).collect();
            wanted.sort_unstable();
            found.sort_unstable();
            assert_eq!(found, wanted, "it is where it would be written now");
        }
    }

    #[test]
    fn placement_is_unchanged_without_a_replacement_node() {
        let names = |text: &str| text.chars().map(String::from).collect::<Vec<String>>();
        let (three, two) = (names("abc"), names("ab"));
        // One of three nodes is temporarily lost, and there is no replacement.
        assert_eq!(plan_rebalance(b"x", &three, Some(3), &places(&two)), None);
        // The node was removed: two nodes can hold only two replicas.
        let found = plan_rebalance(b"x", &three, Some(2), &places(&two));
        assert_eq!(found, Some(RebalanceStep::SetHolders(vec!["a", "b"])));
        // An unresponsive node is not used as a replacement.
        let four = names("abcd");
        let mut all = places(&four[1..]);
        assert_eq!(
            plan_rebalance(b"x", &three, Some(3), &all),
            Some(RebalanceStep::SetHolders(vec!["d", "b", "c"]))
        );
        all[2].reachable = false;
        assert_eq!(plan_rebalance(b"x", &three, Some(3), &all), None);
    }
}
