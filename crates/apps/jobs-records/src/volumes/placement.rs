//! Local volumes: the records that tie an instance to a node, and the rules for placing, draining
//! and removing them.
//!
//! **Invariants**
//! - A volume is recorded in the transaction that first places its instance, and moves only
//!   when a user adopts its directory, or a copy of it, on another node, or when it fails over.
//! - At most one job owns a volume. Jobs of the same application may share it, on its node.
//! - Placements and removals both write the placement fence, so neither acts on a stale view of
//!   the other.
//! - Data is deleted only after a user has marked its record for removal.

use crate::spec::job::is_zero;
use crate::state::keys;
use crate::state::records::encode;
use crate::state::snapshot::{GrantKey, GrantTable, JobTable, PendingLoadTable, VolumeTable};
use crate::state::transaction::Transaction;
use crate::volumes::pairing::is_application_held;
use crate::volumes::postgres_major::check_postgres_major;
use crate::volumes::standby::failover::awaits_disarming;
use crate::volumes::standby::upkeep::release_standbys;
use crate::volumes::stateful::awaits_peers;
use crate::volumes::trial::is_trial_volume;
use crate::{Grant, Job, JobRecord, JobSnapshot, RunEnd, Stored, TaskState};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use synod_base::is_planted;
use synod_facts::{Change, Condition};
use synod_jobs_placement::{Constraint, Operator};

/// The attribute that holds a node's name.
pub(crate) const NODE_ATTRIBUTE: &str = "node";

/// A volume's name, and the number of the instance that it belongs to.
pub type VolumeKey = (String, u32);

/// One instance's volume. The record outlives its job and its node.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug, Default)]
pub struct VolumeRecord {
    /// The node that holds the data.
    pub node: String,
    /// That node's HTTP address when the instance was last placed.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub address: String,
    /// That node's machine when the instance was last placed.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub machine: String,
    /// The instance's dynamic ports, by name.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub ports: BTreeMap<String, u16>,
    /// The time of the first placement. It also distinguishes this volume's directory from the
    /// directory of an earlier volume with the same name.
    pub created_ms: u64,
    /// If the volume was moved or restored: the first creation time of the volume whose data it has.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub origin_ms: u64,
    /// The creation time of the directory that a move or a standby has last taken its data from.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub moved_from_ms: Option<u64>,
    /// When it last got data that may lack earlier writes, as from a restore or a failover, or 0.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub replaced_ms: u64,
    /// The ID of the [sequence](super::sequence) that gave it its data, or 0. A failover keeps it.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub switched_by: u64,
    /// The session of its node in which a user has discarded the grant of a run that may have no fence.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stray_session: Option<i64>,
    /// Whether the directory was created. From then on, a missing directory is an error.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub initialized: bool,
    /// Whether a user has asked the node to delete the data.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub removing: bool,
    /// The application of the job that created it; empty for the default one.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub application: String,
    /// The backup whose dump was last loaded into it, if any.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub loaded_from: String,
    /// Whether it is the seed of a replicated database that has not been seen to run with its data.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_unconfirmed: bool,
    /// For a seed that must replay WAL: the instance and the creation time of the replaced primary's
    /// directory, to which the database returns if the replay fails.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fallback: Option<(u32, u64)>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_failover: Option<Box<super::standby::failover::PastFailover>>,
    /// The way back from PostgreSQL's last major upgrade.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub former_major: Option<Box<super::postgres_major::FormerMajor>>,
}

impl VolumeRecord {
    /// Returns the record for a copy with which the volume goes on elsewhere.
    pub fn moved(&self) -> VolumeRecord {
        VolumeRecord {
            origin_ms: self.data_id(),
            moved_from_ms: Some(self.created_ms),
            ..self.clone()
        }
    }

    /// Returns the time that identifies the volume's data in backups. A move does not change it.
    pub fn data_id(&self) -> u64 {
        if self.origin_ms == 0 { self.created_ms } else { self.origin_ms }
    }
}

impl Job {
    pub fn mounts(&self, volume: &str) -> bool {
        self.volumes.iter().any(|mount| mount.name == volume)
    }

    /// Returns whether each instance has its own volume with this name.
    pub fn owns(&self, volume: &str) -> bool {
        self.own_volumes().any(|mount| mount.name == volume)
    }
}

pub(crate) fn node_constraint(test: Operator, node: &str) -> Constraint {
    Constraint { attribute: NODE_ATTRIBUTE.into(), operator: test, value: node.into() }
}

impl JobSnapshot {
    /// Returns the jobs that own or share a volume, or will as soon as a task starts. The owner
    /// comes first.
    pub fn volume_users(&self, key: &VolumeKey) -> Vec<&str> {
        let placed =
            self.grants.iter().filter(|((_, _, task), g)| g.record.extras.mounts(*task, key));
        let shares = |job: &Job| job.volumes.iter().any(|m| m.shared && m.key(0) == *key);
        let records = self.jobs.values().map(|stored| &stored.record);
        let sharing = records.filter(|record| {
            let rollback = record.rollout.previous.as_ref();
            (shares(&record.job) || rollback.is_some_and(|version| shares(&version.job)))
                && !record.stopped
                && !self.has_ended(record)
        });
        let mut others: BTreeSet<&str> = placed.map(|((_, job, _), _)| job.as_str()).collect();
        others.extend(sharing.map(|record| record.job.name.as_str()));
        let owner = volume_user(&self.grants, &self.jobs, key);
        owner.into_iter().chain(others.into_iter().filter(|job| Some(*job) != owner)).collect()
    }

    /// Says which of a job's volumes is on a node that is down, if any.
    pub fn describe_lost_volume(&self, job: &str) -> Option<String> {
        let job = &self.jobs.get(job)?.record.job;
        (0..job.count).flat_map(|task| job.mounted_keys(task)).find_map(|key| {
            let node = &self.volumes.get(&key)?.record.node;
            (!self.offers.contains_key(node))
                .then(|| format!("its volume {} is on {node}, which is down", keys::label(&key)))
        })
    }
}

/// Returns the records of those of the volumes that exist.
pub fn volume_records(
    volumes: &VolumeTable,
    keys: impl Iterator<Item = VolumeKey>,
) -> impl Iterator<Item = &VolumeRecord> {
    keys.filter_map(|key| volumes.get(&key)).map(|stored| &stored.record)
}

/// Returns the records of the existing volumes that a task owns or shares.
pub fn volumes_of<'a>(
    volumes: &'a VolumeTable,
    job: &'a Job,
    task: u32,
) -> impl Iterator<Item = &'a VolumeRecord> {
    volume_records(volumes, job.mounted_keys(task))
}

/// Returns the records of the existing volumes that an instance owns.
pub fn own_volumes_of<'a>(
    volumes: &'a VolumeTable,
    job: &'a Job,
    task: u32,
) -> impl Iterator<Item = &'a VolumeRecord> {
    volume_records(volumes, job.volume_keys(task))
}

/// Returns the placed tasks that own or share a volume.
pub fn grants_with<'a>(
    grants: &'a GrantTable,
    key: &'a VolumeKey,
) -> impl Iterator<Item = (&'a GrantKey, &'a Stored<Grant>)> {
    grants.iter().filter(|((_, _, task), grant)| grant.record.extras.mounts(*task, key))
}

/// Returns a job that may be the stopped job `name` under a new name, and the volume that both
/// write to. It was created after the stop, so the two have never run together.
pub fn successor_of<'a>(jobs: &'a JobTable, name: &str) -> Option<(&'a JobRecord, &'a str)> {
    let stopped = jobs.get(name).filter(|stored| stored.record.stopped)?;
    let later = jobs.values().filter(|other| other.created > stopped.written());
    let services = later.map(|other| &other.record).filter(|other| other.job.is_service);
    let writers = services
        .filter_map(|other| Some((other, stopped.record.job.volume_written_with(&other.job)?)));
    writers.min_by_key(|(other, _)| other.stopped)
}

/// Fails if the volumes that a job needs on one node exist on several.
pub fn check_one_node(volumes: &VolumeTable, job: &Job) -> Result<(), String> {
    let place = |key| volumes.get_key_value(&key).map(|(key, v)| (&key.0, &v.record.node));
    let mut places = job.colocated_keys(0).filter_map(place);
    let Some((first, node)) = places.next() else { return Ok(()) };
    match places.find(|(_, other_node)| *other_node != node) {
        Some((other, other_node)) => Err(format!(
            "volume {first} is on {node} and volume {other} is on {other_node}, but they must be on \
             one machine: {} brings them together",
            synod_advice::volume_move(other, node)
        )),
        None => Ok(()),
    }
}

/// Returns the job whose placed instance owns the volume.
fn volume_holder<'a>(grants: &'a GrantTable, volume: &str, number: u32) -> Option<&'a str> {
    let found = grants.iter().find(|((_, _, task), grant)| {
        *task == number && grant.record.extras.volumes.iter().any(|name| name == volume)
    });
    found.map(|((_, job, _), _)| job.as_str())
}

/// Returns the service that owns a volume, or will as soon as its instance starts.
pub fn volume_user<'a>(
    grants: &'a GrantTable,
    jobs: &'a JobTable,
    (volume, number): &VolumeKey,
) -> Option<&'a str> {
    volume_holder(grants, volume, *number).or_else(|| {
        let mut active = jobs.values().map(|stored| &stored.record).filter(|r| !r.stopped);
        let found = active.find(|record| {
            let rollback = record.rollout.previous.as_ref();
            *number < record.job.count
                && (record.job.owns(volume) || rollback.is_some_and(|v| v.job.owns(volume)))
        });
        found.map(|record| record.job.name.as_str())
    })
}

/// Returns whether the directory of a service's volume is gone.
pub fn lacks_volume_data(view: &JobSnapshot, job: &str, key: &VolumeKey) -> bool {
    if let Some(Stored { record, .. }) = view.volumes.get(key)
        && let Some(offer) = view.offers.get(&record.node)
        && let Some(missing) = &offer.record.missing_volumes
    {
        return missing.iter().any(|id| id.is(key, record));
    }
    // Until the node has looked, only the instance's failed start says so.
    let task = view.task(job, key.1).filter(|task| task.state == TaskState::Waiting);
    let end = task.and_then(|task| task.attempts.last()).map(|attempt| &attempt.end);
    matches!(end, Some(RunEnd::DataMissing { volume, .. }) if volume == key)
}

/// Removes the pending tasks that are blocked by their volumes. Keeps only one task that has no
/// volumes yet, because the next one has to avoid that task's machine.
pub fn retain_placeable(view: &JobSnapshot, job: &Job, tasks: &mut Vec<u32>) {
    if is_application_held(&view.volume_holds, job) {
        tasks.clear();
    }
    if job.volumes.is_empty() {
        return;
    }
    let mut has_new = false;
    tasks.retain(|task| {
        let is_taken =
            job.own_volumes().any(|m| volume_holder(&view.grants, &m.name, *task).is_some());
        let is_held = job.mounted_keys(*task).any(|key| view.volume_holds.contains_key(&key));
        let is_held = is_held || awaits_disarming(&view.standbys, job, *task);
        if is_taken
            || is_held
            || volumes_of(&view.volumes, job, *task).any(|volume| volume.removing)
        {
            return false;
        }
        let has_volumes = match job.owns_volumes() {
            true => own_volumes_of(&view.volumes, job, *task).next().is_some(),
            false => volumes_of(&view.volumes, job, *task).next().is_some(),
        };
        if has_volumes {
            !awaits_peers(view, job, *task)
        } else {
            !std::mem::replace(&mut has_new, true)
        }
    });
}

/// Returns the constraints that keep an instance with its volumes. A new instance joins its
/// group instead, or if it has none, avoids the machines of the other instances.
pub(crate) fn volume_constraints(view: &JobSnapshot, job: &Job, task: u32) -> Vec<Constraint> {
    if job.volumes.is_empty() {
        return Vec::new();
    }
    let mut volume_nodes: BTreeSet<&str> =
        volumes_of(&view.volumes, job, task).map(|v| v.node.as_str()).collect();
    if volume_nodes.is_empty() {
        let group = volume_records(&view.volumes, job.colocated_keys(task));
        volume_nodes.extend(group.take(1).map(|volume| volume.node.as_str()));
    }
    if is_planted("volume: a lost node is not waited for") {
        volume_nodes.retain(|node| view.offers.contains_key(*node));
    }
    if !volume_nodes.is_empty() || job.shares_volumes() {
        return volume_nodes.into_iter().map(|node| node_constraint(Operator::Is, node)).collect();
    }
    let sibling_volumes =
        view.volumes.iter().filter(|((name, n), _)| *n != task && job.mounts(name));
    let (mut nodes, mut machines): (BTreeSet<&str>, BTreeSet<&str>) =
        sibling_volumes.map(|(_, v)| (v.record.node.as_str(), v.record.machine.as_str())).unzip();
    // A machine's ID changes when it boots.
    let offers = nodes.iter().filter_map(|node| view.offers.get(*node));
    machines.extend(offers.map(|offer| offer.record.machine.as_str()));
    let sharing = view.offers.iter().filter(|(_, o)| machines.contains(&*o.record.machine));
    nodes.extend(sharing.map(|(node, _)| node.as_str()));
    nodes.into_iter().map(|node| node_constraint(Operator::IsNot, node)).collect()
}

/// Returns whether an instance may start on a draining node, because its data is there and the
/// drain did not ask to stop it.
pub(crate) fn is_exempt_from_drain(view: &JobSnapshot, job: &Job, task: u32) -> bool {
    let mut drains = volumes_of(&view.volumes, job, task).filter_map(|v| view.drains.get(&v.node));
    drains.any(|drain| !drain.leave_volumes)
}

/// Lists the volumes on a node as `NAME/NUMBER`.
pub fn volumes_on(
    pending_loads: &PendingLoadTable,
    volumes: &VolumeTable,
    node: &str,
) -> Vec<String> {
    let node_volumes = volumes.iter().filter(|(_, v)| v.record.node == node && !v.record.removing);
    let node_volumes = node_volumes.filter(|(key, _)| !is_trial_volume(pending_loads, key));
    node_volumes.map(|((name, number), _)| format!("{name}/{number}")).collect()
}

/// Checks that the cluster can give a job its volumes, its user and its isolation.
pub fn admit(view: &JobSnapshot, job: &Job) -> Result<(), String> {
    view.admit_host_resources(job)?;
    check_postgres_major(view, job)?;
    if job.archives_wal() {
        job.archive_days()?;
    }
    if job.schedule.as_ref().is_some_and(crate::Schedule::lacks_zone_rules) {
        return Err("the rules of the schedule's time zone are missing".into());
    }
    for mount in &job.volumes {
        let key = mount.key(0);
        let is_foreign = |other: &str| {
            let stored = view.jobs.get(other);
            stored.is_some_and(|stored| {
                stored.record.job.application_name() != job.application_name()
            })
        };
        if view.volume_users(&key).into_iter().any(|user| user != job.name && is_foreign(user)) {
            return Err(format!("volume {} is in use by another application", mount.name));
        }
        if let Some(other) = volume_user(&view.grants, &view.jobs, &key)
            .filter(|user| *user != job.name && !mount.shared)
        {
            return Err(format!(
                "volume {} is in use by service {other:?}, and cannot be shared unless one Compose file has both",
                mount.name
            ));
        }
    }
    Ok(())
}

/// Checks that a volume can be removed. With `forget`, its node or its directory must be lost,
/// and a service may be waiting for the volume.
pub fn check_volume_removal(
    view: &JobSnapshot,
    key: &VolumeKey,
    forget: bool,
) -> Result<(), String> {
    let label = keys::label(key);
    let Some(stored) = view.volumes.get(key) else {
        return Err(format!("volume {label:?} not found; see `synod volume list`"));
    };
    let node = &stored.record.node;
    let user = match forget {
        true => grants_with(&view.grants, key).next().map(|((_, job, _), _)| job.as_str()),
        false => view.volume_users(key).first().copied(),
    };
    let is_missing = lacks_volume_data(
        view,
        volume_user(&view.grants, &view.jobs, key).unwrap_or_default(),
        key,
    );
    match (view.offers.contains_key(node), forget, user) {
        (true, true, _) if !is_missing => Err(format!(
            "volume {label} is on {node:?}, which is up: --forget is only for a lost node or a lost directory"
        )),
        (false, false, _) => Err(format!(
            "volume {label} is on {node:?}, which is down. Try again if it rejoins this cluster, or abandon the data with {}",
            synod_advice::volume_forget(&label)
        )),
        (_, _, Some(job)) => Err(format!(
            "volume {label} is in use by service {job:?}; {} stops it",
            synod_advice::job_stop(job)
        )),
        (_, _, None) => Ok(()),
    }
}

/// Builds the transaction that marks a volume for removal, or with `forget` deletes its record.
pub fn volume_removal(
    view: &JobSnapshot,
    key: &VolumeKey,
    forget: bool,
    now_ms: u64,
) -> Result<Transaction, String> {
    check_volume_removal(view, key, forget)?;
    let unmark = Change::Delete(keys::pending_load(&key.0, key.1));
    let (volume, stored, key) = (key, &view.volumes[key], keys::volume(&key.0, key.1));
    let marked = VolumeRecord { removing: true, ..stored.record.clone() };
    let change = match forget {
        true => Change::Delete(key.clone()),
        false => Change::Put(key.clone(), encode(&marked), 0),
    };
    let mut txn = Transaction {
        events: Vec::new(),
        conditions: vec![
            Condition::Modified(key, stored.modified),
            Condition::Modified(keys::PLACEMENT_FENCE.into(), view.fence_revision),
        ],
        changes: vec![
            change,
            unmark,
            Change::Put(keys::PLACEMENT_FENCE.into(), encode(&now_ms), 0),
        ],
    };
    if !forget {
        release_standbys(&view.standbys, &view.volumes, volume, &mut txn);
    }
    Ok(txn)
}
