//! Gives subnets to nodes and virtual addresses to names, and decides when a node joins.

use crate::{NameRecord, NetworkRecord, NodeNetwork, RESERVED_NAMES, Range};
use std::collections::{BTreeMap, BTreeSet};

/// The most names of one network. Only at this limit do unused names lose their addresses.
const NAMES_MAX: usize = 4_096;

/// A node that can isolate containers.
#[derive(Clone, Copy, Debug)]
pub struct Machine<'a> {
    pub is_live: bool,
    /// `None` if it has not reported one, or is revoked.
    pub network: Option<&'a NodeNetwork>,
}

pub type Machines<'a> = BTreeMap<&'a str, Machine<'a>>;

/// Returns the first index from `*next` on that is not taken, and moves `next` past it.
fn take_next(taken: &mut BTreeSet<u32>, next: &mut u32, count: u32) -> Option<u32> {
    let start = *next % count;
    let index = (start..count).chain(0..start).find(|index| taken.insert(*index))?;
    *next = index + 1;
    Some(index)
}

/// Returns the record in which each of `machines` has a subnet, and no other node has one.
pub fn assign_subnets(current: Option<&NetworkRecord>, machines: &Machines<'_>) -> NetworkRecord {
    let reports = || machines.iter().filter_map(|(name, machine)| Some((*name, machine.network?)));
    let mut record = current.cloned().unwrap_or_else(|| {
        let routes = reports().flat_map(|(_, network)| network.routes.iter().copied());
        NetworkRecord::new(Range::avoiding(&Vec::from_iter(routes)))
    });
    let range = record.range;
    let count = record.range.subnet_count();
    record.subnets.retain(|name, index| machines.contains_key(&**name) && *index < count);
    // A node that was revoked may return with another key, or on another machine.
    let has_report = |name: &str| machines[name].network.is_some();
    record.joined.retain(|name| record.subnets.contains_key(name) && has_report(name));
    let mut taken = BTreeSet::from_iter(record.subnets.values().copied());
    // A node that the cluster has forgotten may still run containers in its last subnet.
    let mut waiting = Vec::from_iter(reports().filter(|(n, _)| !record.subnets.contains_key(*n)));
    waiting.sort_by_key(|(_, network)| network.subnet.is_none());
    for (name, network) in waiting {
        let last = (0..count).find(|index| range.subnet(*index) == network.subnet);
        let index = last.filter(|index| taken.insert(*index));
        let index = index.or_else(|| take_next(&mut taken, &mut record.next_subnet, count));
        record.subnets.extend(index.map(|index| (name.to_owned(), index)));
    }
    join(&mut record, machines);
    record
}

/// The first nodes join together, once all have reached each other. A later node joins once it has
/// reached those.
fn join(record: &mut NetworkRecord, machines: &Machines<'_>) {
    let live = Vec::from_iter(machines.iter().filter(|(_, one)| one.is_live).map(|(n, _)| *n));
    let reaches = |name: &str, others: &[&str]| {
        machines[name].network.is_some_and(|network| {
            network.tunnel.is_some()
                && others.iter().all(|other| *other == name || network.reached.contains(*other))
        })
    };
    if record.joined.is_empty() && !live.iter().all(|name| reaches(name, &live)) {
        return;
    }
    let mut joined = Vec::from_iter(live.iter().copied().filter(|n| record.joined.contains(*n)));
    for name in &live {
        if record.subnets.contains_key(*name)
            && reaches(name, &joined)
            && record.joined.insert((*name).to_owned())
        {
            joined.push(name);
        }
    }
}

/// Gives each of the `wanted` names an address, by network. Returns the records that change, with
/// `None` for a network that is gone.
pub fn assign_names(
    record: &mut NetworkRecord,
    stored: &BTreeMap<&str, &NameRecord>,
    wanted: &BTreeMap<String, BTreeSet<String>>,
) -> Vec<(String, Option<NameRecord>)> {
    let count = record.range.virtual_count();
    let used = stored.values().flat_map(|one| one.names.values().copied());
    let mut taken = BTreeSet::from_iter((0..RESERVED_NAMES).chain(used));
    let gone = stored.keys().filter(|network| !wanted.contains_key(**network));
    let mut changes = Vec::from_iter(gone.map(|network| ((*network).to_owned(), None)));
    let empty = NameRecord::default();
    let mut is_full = false;
    for (network, names) in wanted {
        let before = stored.get(&**network).copied().unwrap_or(&empty);
        let mut after = before.clone();
        after.names.retain(|_, index| *index < count);
        let missing = Vec::from_iter(names.iter().filter(|name| !after.names.contains_key(*name)));
        if after.names.len() + missing.len() > NAMES_MAX {
            after.names.retain(|name, _| names.contains(name));
        }
        for name in missing.into_iter().take(NAMES_MAX.saturating_sub(after.names.len())) {
            if !is_full && let Some(index) = take_next(&mut taken, &mut record.next_name, count) {
                after.names.insert(name.clone(), index);
            } else {
                is_full = true;
            }
        }
        if after != *before {
            changes.push((network.clone(), Some(after)));
        }
    }
    changes
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::Tunnel;

    pub fn report(reached: &[&str]) -> NodeNetwork {
        let tunnel = Tunnel { public_key: [0; 32], endpoint: "m:2380".into(), is_userspace: false };
        let reached = reached.iter().map(|name| name.to_string()).collect();
        NodeNetwork { tunnel: Some(tunnel), reached, ..NodeNetwork::default() }
    }

    pub fn live<'a>(machines: &[(&'a str, Option<&'a NodeNetwork>)]) -> Machines<'a> {
        machines.iter().map(|&(name, network)| (name, Machine { is_live: true, network })).collect()
    }

    #[test]
    fn cluster_switches_only_after_all_have_reached_each_other() {
        let to_all = report(&["a", "b", "c"]);
        let to_a = report(&["a"]);
        let step = |record: Option<&NetworkRecord>, c| {
            assign_subnets(record, &live(&[("a", Some(&to_all)), ("b", Some(&to_all)), ("c", c)]))
        };
        let with_old_release = step(None, None);
        assert_eq!((with_old_release.subnets.len(), with_old_release.joined.len()), (2, 0));
        let behind_firewall = step(Some(&with_old_release), Some(&to_a));
        assert_eq!((behind_firewall.subnets.len(), behind_firewall.joined.len()), (3, 0));
        let switched = step(Some(&behind_firewall), Some(&to_all));
        assert_eq!(switched.joined.len(), 3);
        assert_eq!(step(Some(&switched), Some(&to_a)), switched, "a fault does not undo it");
    }

    #[test]
    fn later_node_joins_once_it_has_reached_the_running_ones() {
        let alone = report(&[]);
        let to_a = report(&["a"]);
        let first = assign_subnets(None, &live(&[("a", Some(&alone))]));
        let mut machines = live(&[("a", Some(&alone)), ("b", Some(&to_a)), ("c", Some(&to_a))]);
        let second = assign_subnets(Some(&first), &machines);
        assert_eq!(Vec::from_iter(&second.joined), ["a", "b"]);
        machines.insert("b", Machine { is_live: false, network: Some(&to_a) });
        assert_eq!(assign_subnets(Some(&second), &machines).joined.len(), 3);
    }

    #[test]
    fn subnet_of_a_forgotten_node_is_kept_for_its_return() {
        let new = report(&[]);
        let both = assign_subnets(None, &live(&[("a", Some(&new)), ("b", Some(&new))]));
        let replaced = assign_subnets(Some(&both), &live(&[("b", None), ("c", Some(&new))]));
        assert_eq!(format!("{:?}", replaced.subnets), r#"{"b": 1, "c": 2}"#);
        let [back, clone] =
            ["a", "b"].map(|n| NodeNetwork { subnet: both.subnet(n), ..report(&[]) });
        let machines = live(&[("a", Some(&back)), ("b", None), ("d", Some(&clone))]);
        let returned = assign_subnets(Some(&replaced), &machines);
        assert_eq!(format!("{:?}", returned.subnets), r#"{"a": 0, "b": 1, "d": 3}"#);
    }

    #[test]
    fn name_keeps_its_address_while_its_network_has_a_job() {
        let mut record = NetworkRecord::new(Range::avoiding(&[]));
        let mut stored = BTreeMap::<String, NameRecord>::new();
        let mut step = |wanted: &[(&str, &str)]| {
            let names = |list: &str| list.split_whitespace().map(String::from).collect();
            let wanted = wanted.iter().map(|(id, list)| (id.to_string(), names(list))).collect();
            let view = stored.iter().map(|(id, names)| (&**id, names)).collect();
            for (network, names) in assign_names(&mut record, &view, &wanted) {
                stored.remove(&network);
                stored.extend(names.map(|names| (network, names)));
            }
            format!("{:?}", Vec::from_iter(stored.values().map(|one| &one.names)))
        };
        assert_eq!(step(&[("blog", "db"), ("shop", "db")]), r#"[{"db": 16}, {"db": 17}]"#);
        assert_eq!(step(&[("shop", "web")]), r#"[{"db": 17, "web": 18}]"#);
        assert_eq!(step(&[("wiki", "db")]), r#"[{"db": 19}]"#);
    }
}
