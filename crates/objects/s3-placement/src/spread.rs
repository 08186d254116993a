//! Spreads a blob's holders over failure domains: zones first, then the racks within them.
//!
//! Nodes without a zone count as one zone. Within a zone, nodes without a rack count as one rack.

use crate::{Candidate, Redundancy, rendezvous_weight};
use std::cmp::Reverse;
use std::collections::BTreeMap;

/// The number of holders that share a zone with a node, and the number that share its rack.
type Crowding = (usize, usize);

fn add_neighbor(crowding: &mut Crowding, node: &Candidate<'_>, holder: &Candidate<'_>) {
    if node.zone == holder.zone {
        crowding.0 += 1;
        crowding.1 += usize::from(node.rack == holder.rack);
    }
}

/// Counts the holders in the zone and in the rack of `node`.
pub(crate) fn crowding(node: &Candidate<'_>, holders: &[Candidate<'_>]) -> Crowding {
    let mut crowding = (0, 0);
    holders.iter().for_each(|holder| add_neighbor(&mut crowding, node, holder));
    crowding
}

/// Chooses up to `count` candidates to join `holders`. Each choice is the reachable node with the
/// highest rendezvous weight in the least used zone and rack.
pub(crate) fn choose<'a>(
    blob: &[u8],
    holders: &[Candidate<'_>],
    candidates: impl Iterator<Item = Candidate<'a>>,
    count: usize,
) -> Vec<Candidate<'a>> {
    let rank = |candidate: Candidate<'a>| {
        (crowding(&candidate, holders), rendezvous_weight(blob, candidate.node), candidate)
    };
    let mut remaining: Vec<_> =
        candidates.filter(|candidate| !candidate.draining).map(rank).collect();
    let mut chosen = Vec::new();
    while chosen.len() < count {
        let best = remaining.iter().min_by_key(|(crowding, weight, candidate)| {
            (!candidate.reachable, *crowding, Reverse(*weight), candidate.node)
        });
        let Some(&(_, _, best)) = best else { break };
        remaining.retain(|(_, _, candidate)| candidate.node != best.node);
        remaining
            .iter_mut()
            .for_each(|(crowding, _, candidate)| add_neighbor(crowding, candidate, &best));
        chosen.push(best);
    }
    chosen
}

/// Returns whether the scheme can be placed so that it survives the loss of any zone. A cluster with
/// one zone has no such requirement.
pub(crate) fn fits_zones(scheme: Redundancy, nodes: &[Candidate<'_>]) -> bool {
    let mut sizes = BTreeMap::<&str, usize>::new();
    nodes.iter().for_each(|node| *sizes.entry(node.zone).or_default() += 1);
    let capacity: usize = sizes.values().map(|size| scheme.parity.min(*size)).sum();
    sizes.len() < 2 || capacity >= scheme.total_shards()
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::choose_holders;

    /// Builds candidates from names such as `a1x`: zone `a`, rack `1`.
    pub(crate) fn zoned_candidates(names: &[String]) -> Vec<Candidate<'_>> {
        let mut candidates: Vec<Candidate<'_>> =
            names.iter().map(|name| Candidate::new(name)).collect();
        for one in &mut candidates {
            (one.zone, one.rack) = (&one.node[..1], &one.node[1..2]);
        }
        candidates
    }

    /// Names the nodes of zones with these sizes. Each zone has two racks.
    pub(crate) fn zones(sizes: &[usize]) -> Vec<String> {
        let zone = |(zone, size): (char, &usize)| {
            (0..*size).map(move |number| format!("{zone}{}-{number}", number % 2))
        };
        ('a'..).zip(sizes).flat_map(zone).collect()
    }

    /// Returns the size of the largest group of holders whose names share their first `length`
    /// characters.
    pub(crate) fn most_in_domain<S: AsRef<str>>(holders: &[S], length: usize) -> usize {
        let domains: Vec<&str> = holders.iter().map(|holder| &holder.as_ref()[..length]).collect();
        let count = |domain: &&str| domains.iter().filter(|other| *other == domain).count();
        domains.iter().map(count).max().unwrap_or(0)
    }

    #[test]
    fn holders_spread_over_zones_and_then_racks() {
        let names = zones(&[8, 4, 4]);
        let all = zoned_candidates(&names);
        let mut held = BTreeMap::<&str, usize>::new();
        for number in 0..1_200_u32 {
            let blob = number.to_be_bytes();
            let replicas = choose_holders(&blob, &all, 3);
            let shards = choose_holders(&blob, &all, 6);
            assert_eq!(most_in_domain(&replicas, 1), 1, "{replicas:?}");
            assert_eq!(
                (most_in_domain(&shards, 1), most_in_domain(&shards, 2)),
                (2, 1),
                "{shards:?}"
            );
            replicas.into_iter().for_each(|node| *held.entry(node).or_default() += 1);
        }
        for (node, count) in held {
            let fair = if node.starts_with('a') { 150 } else { 300 };
            assert!(count.abs_diff(fair) < fair / 3, "{node} holds {count}");
        }
    }

    #[test]
    fn unreachable_zone_and_draining_nodes_get_no_new_blobs() {
        let names = zones(&[3, 3, 3]);
        let mut candidates = zoned_candidates(&names);
        candidates[..3].iter_mut().for_each(|one| one.reachable = false);
        candidates[3].draining = true;
        for number in 0..100_u32 {
            let chosen = choose_holders(&number.to_be_bytes(), &candidates, 4);
            assert!(chosen.iter().all(|node| !node.starts_with('a') && *node != names[3]));
            assert_eq!(most_in_domain(&chosen, 1), 2, "{chosen:?}");
        }
    }

    #[test]
    fn default_code_survives_the_loss_of_any_zone() {
        let cases: [(&[usize], _); 7] = [
            (&[12], (8, 3)),
            (&[3, 3, 3], (4, 2)),
            (&[40, 40, 40], (4, 2)),
            (&[3, 3, 3, 3], (8, 3)),
            (&[5, 5], (2, 2)),
            (&[9, 2, 1], (3, 2)),
            (&[9, 1], (1, 2)),
        ];
        for (sizes, expected) in cases {
            let names = zones(sizes);
            let candidates = zoned_candidates(&names);
            let scheme = Redundancy::select(None, &candidates, Some(1 << 20));
            assert_eq!((scheme.data, scheme.parity), expected, "{sizes:?}");
            for number in 0..50_u32 {
                let holders =
                    choose_holders(&number.to_be_bytes(), &candidates, scheme.total_shards());
                assert!(sizes.len() == 1 || most_in_domain(&holders, 1) <= scheme.parity);
            }
        }
    }
}
