//! Chooses the nodes of volumes that get their data before the release that mounts them.

use std::collections::{BTreeMap, BTreeSet};
use synod_jobs_records::volumes::switch::{plan_replacement, plan_switch};
use synod_jobs_records::{Job, JobSnapshot, Stored, VolumeKey, VolumeRecord, VolumeSwitch};

/// Divides volumes into those that must be on one node.
fn tied_sets(volumes: &BTreeSet<VolumeKey>, jobs: &[&Job]) -> Vec<BTreeSet<VolumeKey>> {
    let mut sets = Vec::from_iter(volumes.iter().map(|key| BTreeSet::from([key.clone()])));
    for job in jobs {
        let tie = BTreeSet::from_iter(job.colocated_keys(0));
        let merged =
            BTreeSet::from_iter(sets.extract_if(.., |set| !set.is_disjoint(&tie)).flatten());
        sets.extend((!merged.is_empty()).then_some(merged));
    }
    sets
}

/// Chooses a node for tied volumes. The deployment's plan may have promised one to their services.
fn choose_node(
    view: &JobSnapshot,
    records: &BTreeMap<VolumeKey, VolumeRecord>,
    jobs: &[&Job],
    now_ms: u64,
) -> Result<String, String> {
    let users =
        jobs.iter().filter(|job| job.colocated_keys(0).any(|key| records.contains_key(&key)));
    let mut preferred = users.filter_map(|job| job.preferred_node());
    match preferred.find(|node| plan_switch(view, records.clone(), jobs, node, now_ms).is_ok()) {
        Some(node) => Ok(node.to_owned()),
        None => plan_replacement(view, records, jobs, now_ms).map(|switch| switch.node),
    }
}

/// Chooses nodes for volumes, where `jobs` could run with them. Returns one switch for each node.
pub fn plan(
    view: &JobSnapshot,
    application: &str,
    volumes: &BTreeSet<VolumeKey>,
    jobs: &[&Job],
    now_ms: u64,
) -> Result<Vec<VolumeSwitch>, String> {
    let mut planned = view.clone();
    let mut by_node: BTreeMap<String, BTreeMap<VolumeKey, VolumeRecord>> = BTreeMap::new();

    let new = VolumeRecord { application: application.into(), ..VolumeRecord::default() };
    for set in tied_sets(volumes, jobs) {
        let records = BTreeMap::from_iter(set.into_iter().map(|key| (key, new.clone())));
        let node = choose_node(&planned, &records, jobs, now_ms)?;

        // The next set then prefers another node.
        for key in records.keys() {
            let record = VolumeRecord { node: node.clone(), ..new.clone() };
            planned
                .volumes
                .insert(key.clone(), Stored { record, created: 0, modified: 0, session: 0 });
        }
        by_node.entry(node).or_default().extend(records);
    }

    let switch = |(node, records): (String, _)| plan_switch(view, records, jobs, &node, now_ms);
    by_node.into_iter().map(switch).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use synod_jobs_records::VolumeMount;

    #[test]
    fn volumes_are_tied_through_the_services_that_mount_them() {
        let job = |names: &[&str]| {
            let volumes = names.iter().map(|name| VolumeMount::new(*name, "/data")).collect();
            Job { count: 1, volumes, ..Job::default() }
        };
        let keys =
            |names: &[&str]| BTreeSet::from_iter(names.iter().map(|name| (name.to_string(), 0)));

        let jobs = [&job(&["a", "b"]), &job(&["d"]), &job(&["b", "c", "other"])];
        let sets = tied_sets(&keys(&["a", "b", "c", "d"]), &jobs);
        assert_eq!(sets, [keys(&["d"]), keys(&["a", "b", "c"])]);
    }
}
