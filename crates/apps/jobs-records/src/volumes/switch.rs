//! Plans the switch of volumes to copies of their directories, for a move or a restore.
//!
//! **Invariant**: a copy has a new creation time, so it never takes the place of another directory. The old
//! directory becomes an orphan.

use crate::releases::DataReturn;
use crate::state::keys;
use crate::state::snapshot::{JobTable, VolumeTable};
use crate::volumes::orphans::check_volume_readable;
use crate::volumes::placement::{lacks_volume_data, own_volumes_of, volume_records, volumes_on};
use crate::volumes::standby::is_out_of_reach;
use crate::volumes::standby::planned::plan_move_to_standby;
use crate::{Job, JobRecord, JobSnapshot, Stored, VolumeId, VolumeKey, VolumeRecord};
use std::collections::{BTreeMap, BTreeSet};
use synod_facts::Change;
use synod_jobs_placement::{RunningTask, explain, plan};

/// Maximum volumes in one switch. A server accepts 128 changes.
const VOLUMES_MAX: usize = 40;
const CHANGES_PER_VOLUME: usize = 3;
/// Maximum nodes for which an error says why they cannot take a volume.
const REASONS_MAX: usize = 3;

/// A request to switch volumes to new directories on one node.
#[derive(Clone, PartialEq, Debug)]
pub struct VolumeSwitch {
    pub node: String,
    /// The creation time of the new directories.
    pub created_ms: u64,
    /// The volumes, each with the creation time that it had when the switch was planned.
    pub replaced: BTreeMap<VolumeKey, Option<u64>>,
    /// The new records of those that get a copy.
    pub records: BTreeMap<VolumeKey, VolumeRecord>,
    /// The new records of those that start empty where they are. The rest are placed anew.
    pub emptied: BTreeMap<VolumeKey, VolumeRecord>,
    /// What else the transaction writes.
    pub other_changes: Vec<Change>,
    /// The release whose code belongs to the new data.
    pub release: Option<Box<DataReturn>>,
}

impl VolumeSwitch {
    pub fn change_count(&self) -> usize {
        CHANGES_PER_VOLUME * self.replaced.len() + self.other_changes.len()
    }

    pub(super) fn check_size(&self) -> Result<(), String> {
        let room =
            VOLUMES_MAX.saturating_sub(self.other_changes.len().div_ceil(CHANGES_PER_VOLUME));
        match self.replaced.len() <= room {
            true => Ok(()),
            false => Err(format!("at most {room} volumes can be tied to each other")),
        }
    }

    /// Returns one of the volumes that another session holds.
    pub fn contended_volume(&self, view: &JobSnapshot, session: i64) -> Option<&VolumeKey> {
        let mut volumes = self.replaced.keys();
        volumes.find(|key| view.volume_holds.get(*key).is_some_and(|hold| hold.session != session))
    }

    /// Returns the record that a volume gets, if it gets a copy.
    pub fn record_of(&self, key: &VolumeKey) -> Option<&VolumeRecord> {
        self.records.get(key)
    }

    /// Returns the new directories.
    pub fn copies(&self) -> Vec<VolumeId> {
        self.records.iter().map(|(key, record)| VolumeId::new(key, record)).collect()
    }
}

/// Returns the first plan that is possible, or the reasons against the first few.
fn first_plan(
    plans: impl Iterator<Item = Result<VolumeSwitch, String>>,
) -> Result<VolumeSwitch, String> {
    let mut reasons = Vec::new();
    for plan in plans {
        match plan {
            Ok(switch) => return Ok(switch),
            Err(reason) => reasons.push(reason),
        }
    }
    reasons.dedup();
    reasons.truncate(REASONS_MAX);
    Err(if reasons.is_empty() { "no other node runs jobs".into() } else { reasons.join("; ") })
}

impl JobSnapshot {
    /// Returns the jobs that are not stopped and mount one of the volumes.
    pub fn jobs_with<'a>(&self, keys: impl IntoIterator<Item = &'a VolumeKey>) -> Vec<&Job> {
        let names: BTreeSet<&str> =
            keys.into_iter().flat_map(|key| self.volume_users(key)).collect();
        names.into_iter().filter_map(|name| Some(&self.jobs.get(name)?.record.job)).collect()
    }
}

/// Returns a volume, and those on its node that jobs tie to it.
pub fn volume_group(
    jobs: &JobTable,
    volumes: &VolumeTable,
    key: &VolumeKey,
) -> BTreeSet<VolumeKey> {
    let node_of = |key: &VolumeKey| volumes.get(key).map(|stored| &stored.record.node);
    let records = || jobs.values().map(|stored| &stored.record);
    let mounts = records().filter(|r| !r.stopped).flat_map(|r| &r.job.volumes);
    let in_use: BTreeSet<&String> = mounts.map(|mount| &mount.name).collect();
    // A stopped job may have left its application, whose other jobs know the current ties.
    let is_current =
        |r: &&JobRecord| !r.stopped || r.job.volumes.iter().all(|m| !in_use.contains(&m.name));
    let jobs = records().filter(is_current).map(|r| &r.job).filter(|j| !j.volumes.is_empty());
    let tasks = jobs.flat_map(|job| (0..job.count).map(move |task| job.colocated_keys(task)));
    let mut ties: Vec<BTreeSet<VolumeKey>> =
        tasks.map(|keys| keys.filter(|other| node_of(other) == node_of(key)).collect()).collect();
    let mut group = BTreeSet::from([key.clone()]);
    while let Some(position) = ties.iter().position(|tie| !tie.is_disjoint(&group)) {
        group.extend(ties.swap_remove(position));
    }
    group
}

/// Plans to switch volumes to copies on `node`. `records` says which data the copies have, and
/// who owns them. Fails unless `jobs` could run there.
pub fn plan_switch(
    view: &JobSnapshot,
    mut records: BTreeMap<VolumeKey, VolumeRecord>,
    jobs: &[&Job],
    node: &str,
    now_ms: u64,
) -> Result<VolumeSwitch, String> {
    let Some(Stored { record: offer, .. }) = view.offers.get(node) else {
        return Err(format!(
            "node {node:?} is down or does not run jobs; see `synod machine list`"
        ));
    };
    let current = |key: &VolumeKey| view.volumes.get(key).map(|stored| &stored.record);
    let replaced: BTreeMap<_, _> =
        records.keys().map(|key| (key.clone(), current(key).map(|r| r.created_ms))).collect();
    // The client's clock may be behind those that named the existing directories.
    let orphans = offer.orphaned_volumes.iter().map(|orphan| orphan.created_ms);
    let times = replaced.values().flatten().copied().chain(orphans);
    let created_ms = times.map(|ms| ms + 1).fold(now_ms, u64::max);
    for (key, record) in &mut records {
        check_volume_readable(view, key)?;
        view.check_jobs_readable(record.application_name())?;
        if current(key).is_some_and(|current| current.removing) {
            return Err(format!("volume {} is being removed", keys::label(key)));
        }
        if view.drains.contains_key(node) && current(key).is_none_or(|c| c.node != node) {
            return Err(format!("node {node} is being drained"));
        }
        // Another task may have the old port numbers on the new node.
        let ports = current(key).filter(|current| current.node == node).map(|c| c.ports.clone());
        // A restore may have copied this from the record that it replaces.
        let moved_from_ms = record.moved_from_ms.filter(|ms| replaced[key] == Some(*ms));
        let is_whole_move = moved_from_ms.is_some() && !is_out_of_reach(view, key);
        *record = VolumeRecord {
            node: node.to_owned(),
            address: offer.address.clone(),
            machine: offer.machine.clone(),
            ports: ports.unwrap_or_default(),
            moved_from_ms,
            replaced_ms: if is_whole_move { record.replaced_ms } else { created_ms },
            former_major: current(key).and_then(|current| current.former_major.clone()),
            created_ms,
            initialized: true,
            ..record.clone()
        };
    }
    let switch = VolumeSwitch {
        node: node.to_owned(),
        created_ms,
        replaced,
        records,
        emptied: BTreeMap::new(),
        other_changes: Vec::new(),
        release: None,
    };
    switch.check_size()?;
    check_fit(view, &switch, jobs, now_ms).map(|()| switch)
}

/// Plans to move a volume's group to another node.
pub fn plan_move(
    view: &JobSnapshot,
    key: &VolumeKey,
    node: &str,
    now_ms: u64,
) -> Result<VolumeSwitch, String> {
    let group = volume_group(&view.jobs, &view.volumes, key);
    let mut records = BTreeMap::new();
    for key in &group {
        let label = keys::label(key);
        let stored = view.volumes.get(key);
        let record = &stored.ok_or_else(|| format!("volume {label:?} not found"))?.record;
        if !view.offers.contains_key(&record.node) {
            return Err(format!(
                "volume {label} is on {}, which is down. Try again if it rejoins this cluster, or see `synod explain`",
                record.node
            ));
        }
        if view.pending_loads.contains_key(key)
            || !record.initialized
            || lacks_volume_data(view, "", key)
        {
            return Err(format!("volume {label} has no data to move; see `synod volume list`"));
        }
        records.insert(key.clone(), record.moved());
    }
    plan_switch(view, records, &view.jobs_with(&group), node, now_ms)
}

/// Returns the nodes that are up, those with the fewest volumes first.
fn nodes_by_volumes(view: &JobSnapshot) -> Vec<&String> {
    let mut nodes: Vec<&String> = view.offers.keys().collect();
    nodes.sort_by_cached_key(|node| volumes_on(&view.pending_loads, &view.volumes, node).len());
    nodes
}

/// Chooses the node to which a drain moves a volume's group.
pub fn plan_move_away(
    view: &JobSnapshot,
    key: &VolumeKey,
    now_ms: u64,
) -> Result<VolumeSwitch, String> {
    if let Some(switch) = plan_move_to_standby(view, key, None, now_ms) {
        return Ok(switch);
    }
    let home = view.volumes.get(key).map(|stored| &stored.record.node);
    let others = nodes_by_volumes(view).into_iter().filter(|node| Some(*node) != home);
    first_plan(others.map(|node| plan_move(view, key, node, now_ms)))
}

/// Plans to move a volume's group to its standby, to the node that replaces its own, or else to any other.
pub fn plan_handover(
    view: &JobSnapshot,
    key: &VolumeKey,
    heir: &str,
    now_ms: u64,
) -> Result<VolumeSwitch, String> {
    if let Some(switch) = plan_move_to_standby(view, key, None, now_ms) {
        return Ok(switch);
    }
    let preferred = plan_move(view, key, heir, now_ms);
    preferred.or_else(|reason| plan_move_away(view, key, now_ms).map_err(|_| reason))
}

/// Plans to give volumes new data, on the node of their group's intact volumes, or else on the
/// one with the fewest volumes that has room.
pub fn plan_replacement(
    snapshot: &JobSnapshot,
    records: &BTreeMap<VolumeKey, VolumeRecord>,
    jobs: &[&Job],
    now_ms: u64,
) -> Result<VolumeSwitch, String> {
    let tasks = jobs.iter().flat_map(|job| (0..job.count).map(move |task| (*job, task)));
    let tied =
        tasks.filter(|(job, task)| job.mounted_keys(*task).any(|key| records.contains_key(&key)));
    let mut group: BTreeSet<VolumeKey> =
        tied.flat_map(|(job, task)| job.colocated_keys(task)).collect();
    group.extend(records.keys().cloned());
    let homes: BTreeSet<&String> = volume_records(&snapshot.volumes, group.iter().cloned())
        .map(|volume| &volume.node)
        .collect();
    let mut nodes = nodes_by_volumes(snapshot);
    if nodes.iter().any(|node| homes.contains(node)) {
        nodes.retain(|node| homes.contains(node));
    }
    // The group's other volumes are lost too, and follow when their own copies are restored.
    let mut view = snapshot.clone();
    view.volumes.retain(|key, v| {
        records.contains_key(key)
            || !group.contains(key)
            || snapshot.offers.contains_key(&v.record.node)
    });
    first_plan(
        nodes.into_iter().map(|node| plan_switch(&view, records.clone(), jobs, node, now_ms)),
    )
}

/// Checks that the tasks that mount the volumes would be placed after the switch.
fn check_fit(
    view: &JobSnapshot,
    switch: &VolumeSwitch,
    jobs: &[&Job],
    now_ms: u64,
) -> Result<(), String> {
    let mut after = view.clone().without_trials();
    let node = &switch.node;
    for (key, record) in &switch.records {
        // Recorded ports stay reserved, but in one plan another task of the group could take them.
        let record = VolumeRecord { ports: BTreeMap::new(), ..record.clone() };
        let stored = Stored { record, created: 0, modified: 0, session: 0 };
        after.volumes.insert(key.clone(), stored);
    }
    let mut state = after.cluster_state(now_ms);
    state.pending.clear();
    for job in jobs.iter().map(|job| job.to_stored()) {
        let is_switched =
            |task: &u32| job.mounted_keys(*task).any(|key| switch.records.contains_key(&key));
        let (tasks, others): (Vec<u32>, Vec<u32>) = (0..job.count).partition(is_switched);
        let on_machine = |task: &u32| {
            let machine = &view.offers[node].record.machine;
            own_volumes_of(&view.volumes, &job, *task)
                .any(|volume| volume.node == *node || volume.machine == *machine)
        };
        if let Some(other) = others.iter().find(|task| !tasks.is_empty() && on_machine(task)) {
            return Err(format!(
                "the machine of {node} already has instance {other} of {}",
                job.name
            ));
        }
        for task in tasks {
            let reservation = format!("{}/{task}", job.name);
            state.running.retain(|RunningTask { job: name, task: number, .. }| {
                *name != reservation && (name, *number) != (&job.name, task)
            });
            state.pending.push(after.request(&job, vec![task], 0));
        }
    }
    let placed: BTreeSet<usize> =
        plan(&state, usize::MAX).placements.iter().map(|p| p.request).collect();
    let Some(blocked) = (0..state.pending.len()).find(|request| !placed.contains(request)) else {
        return Ok(());
    };
    let request = &state.pending[blocked];
    let reason = explain(&state, request)
        .map_or("it has no room for the whole group".into(), |e| e.to_string());
    Err(format!("{} cannot run on {node}: {reason}", request.job))
}
