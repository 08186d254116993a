//! Local volumes: the records that tie an instance to a node, and the rules for placing, draining
//! and removing them.
//!
//! **Invariants**
//! - A volume is recorded in the transaction that first places its instance, and moves only
//!   when a user adopts its directory on another node.
//! - Placements and removals both write the placement fence, so neither acts on a stale view of
//!   the other.
//! - Data is deleted only after a user has marked its record for removal.

use crate::model::scheduling::decide::Transaction;
use crate::model::state::keys;
use crate::model::state::records::encode;
use crate::{Job, JobSnapshot, RunEnd, TaskState};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use synod_base::is_planted;
use synod_client::{Change, Condition};
use synod_jobs_placement::{Constraint, Operator};

/// The attribute by which a node advertises support for volumes, users, and stop and check settings.
pub const VOLUMES_ATTRIBUTE: (&str, &str) = ("synod.volumes", "1");
/// The attribute that holds a node's name.
const NODE_ATTRIBUTE: &str = "node";

/// The error for an instance whose volume data is missing. A task's record stores only the error's
/// text.
pub const DATA_MISSING: &str =
    "its data is missing, and the instance will not start with an empty volume";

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
}

impl Job {
    /// Returns whether the job has settings that it must never run without, and that an older release
    /// would drop from its record.
    pub(crate) fn needs_v2_record(&self) -> bool {
        self.needs_volume_support()
            || self.needs_lifecycle_support()
            || self.isolation.is_some()
            || !self.stored_application().is_empty()
    }

    /// Returns whether the job has a schedule or a release step, runs on every node, or is
    /// restarted when it hangs.
    pub(crate) fn needs_lifecycle_support(&self) -> bool {
        self.schedule.is_some()
            || !self.release_command.is_empty()
            || self.every_node
            || self.restart_unhealthy_ms.is_some()
    }

    /// Returns whether the job has volumes or a user.
    pub fn needs_volume_support(&self) -> bool {
        !self.volumes.is_empty() || self.user.is_some()
    }

    pub(crate) fn mounts(&self, volume: &str) -> bool {
        self.volumes.iter().any(|mount| mount.name == volume)
    }
}

pub(crate) fn node_constraint(test: Operator, node: &str) -> Constraint {
    Constraint { attribute: NODE_ATTRIBUTE.into(), operator: test, value: node.into() }
}

impl JobSnapshot {
    /// Returns the records of an instance's existing volumes.
    pub(crate) fn volumes_of<'a>(
        &'a self,
        job: &'a Job,
        task: u32,
    ) -> impl Iterator<Item = &'a VolumeRecord> {
        let find = move |name: &String| self.volumes.get(&(name.clone(), task));
        job.volumes.iter().filter_map(move |mount| find(&mount.name)).map(|stored| &stored.record)
    }

    /// Returns the job whose placed instance has the volume.
    fn volume_holder(&self, volume: &str, number: u32) -> Option<&str> {
        let found = self.grants.iter().find(|((_, _, task), grant)| {
            *task == number && grant.record.extras.volumes.iter().any(|name| name == volume)
        });
        found.map(|((_, job, _), _)| job.as_str())
    }

    /// Returns the service that uses a volume, or will as soon as its instance starts.
    pub fn volume_user(&self, (volume, number): &VolumeKey) -> Option<&str> {
        self.volume_holder(volume, *number).or_else(|| {
            let mut active = self.jobs.values().map(|stored| &stored.record).filter(|r| !r.stopped);
            let found = active.find(|record| {
                let rollback = record.rollout.previous.as_ref();
                *number < record.job.count
                    && (record.job.mounts(volume) || rollback.is_some_and(|v| v.job.mounts(volume)))
            });
            found.map(|record| record.job.name.as_str())
        })
    }

    /// Returns whether the directory of a service's volume is gone.
    pub fn lacks_volume_data(&self, job: &str, key: &VolumeKey) -> bool {
        if let Some(crate::Stored { record, .. }) = self.volumes.get(key)
            && let Some(offer) = self.offers.get(&record.node)
            && let Some(missing) = &offer.record.missing_volumes
        {
            return missing.iter().any(|id| id.is(key, record));
        }
        // A node of an older release says so only when the instance fails to start.
        let (volume, number) = key;
        let task = self.task(job, *number).filter(|task| task.state == TaskState::Waiting);
        let end = task.and_then(|task| task.attempts.last()).map(|attempt| &attempt.end);
        let Some(RunEnd::NotStarted { error }) = end else { return false };
        error.starts_with(&format!("volume {volume}/{number}: ")) && error.contains(DATA_MISSING)
    }

    /// Removes the pending tasks that are blocked by their volumes. Keeps only one task that has no
    /// volumes yet, because the next one has to avoid that task's machine.
    pub(crate) fn retain_placeable(&self, job: &Job, tasks: &mut Vec<u32>) {
        if job.volumes.is_empty() {
            return;
        }
        let mut has_new = false;
        tasks.retain(|task| {
            let is_held = job.volumes.iter().any(|m| self.volume_holder(&m.name, *task).is_some());
            if is_held || self.volumes_of(job, *task).any(|volume| volume.removing) {
                return false;
            }
            match self.volumes_of(job, *task).next() {
                Some(_) => !self.awaits_peers(job, *task),
                None => !std::mem::replace(&mut has_new, true),
            }
        });
    }

    /// Returns the constraints that keep an instance with its volumes. A new instance avoids the
    /// machines of the others instead.
    pub(crate) fn volume_constraints(&self, job: &Job, task: u32) -> Vec<Constraint> {
        if job.volumes.is_empty() {
            return Vec::new();
        }
        let mut volume_nodes: BTreeSet<&str> =
            self.volumes_of(job, task).map(|v| v.node.as_str()).collect();
        if is_planted("volume: a lost node is not waited for") {
            volume_nodes.retain(|node| self.offers.contains_key(*node));
        }
        if !volume_nodes.is_empty() {
            return volume_nodes
                .into_iter()
                .map(|node| node_constraint(Operator::Is, node))
                .collect();
        }
        let sibling_volumes =
            self.volumes.iter().filter(|((name, n), _)| *n != task && job.mounts(name));
        let (mut nodes, mut machines): (BTreeSet<&str>, BTreeSet<&str>) = sibling_volumes
            .map(|(_, v)| (v.record.node.as_str(), v.record.machine.as_str()))
            .unzip();
        // A machine's ID changes when it boots.
        let offers = nodes.iter().filter_map(|node| self.offers.get(*node));
        machines.extend(offers.map(|offer| offer.record.machine.as_str()));
        let sharing = self.offers.iter().filter(|(_, o)| machines.contains(&*o.record.machine));
        nodes.extend(sharing.map(|(node, _)| node.as_str()));
        nodes.into_iter().map(|node| node_constraint(Operator::IsNot, node)).collect()
    }

    /// Returns whether an instance may start on a draining node, because its data is there and the
    /// drain did not ask to stop it.
    pub(crate) fn is_exempt_from_drain(&self, job: &Job, task: u32) -> bool {
        let mut drains = self.volumes_of(job, task).filter_map(|v| self.drains.get(&v.node));
        drains.any(|drain| !drain.leave_volumes)
    }

    /// Lists the volumes on a node as `NAME/NUMBER`.
    pub(crate) fn volumes_on(&self, node: &str) -> Vec<String> {
        let node_volumes =
            self.volumes.iter().filter(|(_, v)| v.record.node == node && !v.record.removing);
        node_volumes.map(|((name, number), _)| format!("{name}/{number}")).collect()
    }

    /// Returns the nodes whose release does not support volumes, users, or stop and check settings.
    pub fn nodes_without_volume_support(&self) -> Vec<&str> {
        let offers = self.offers.iter();
        let old =
            offers.filter(|(_, offer)| !offer.record.attributes.contains_key(VOLUMES_ATTRIBUTE.0));
        old.map(|(node, _)| node.as_str()).collect()
    }

    /// Checks that the cluster can give a job its volumes, its user and its isolation.
    pub(crate) fn admit(&self, job: &Job) -> Result<(), String> {
        if !job.needs_v2_record() {
            return Ok(());
        }
        if job.schedule.as_ref().is_some_and(crate::Schedule::lacks_zone_rules) {
            return Err("the rules of the schedule's time zone are missing".into());
        }
        // Any node may become the scheduler, and an older one would stop the job.
        if let Some(node) = self.nodes_without_volume_support().first() {
            return Err(format!(
                "applications, volumes, schedules, release commands, isolated containers, --run-as, \
                 --every-node and --restart-unhealthy need every job node to be upgraded, and {node:?} runs an older release"
            ));
        }
        for mount in &job.volumes {
            let user = self.volume_user(&(mount.name.clone(), 0));
            if let Some(other) = user.filter(|user| *user != job.name) {
                return Err(format!(
                    "volume {} is in use by service {other:?}, and cannot be shared",
                    mount.name
                ));
            }
        }
        Ok(())
    }

    /// Checks that a volume can be removed. With `forget`, its node or its directory must be lost,
    /// and a service may be waiting for the volume.
    pub fn check_volume_removal(&self, key: &VolumeKey, forget: bool) -> Result<(), String> {
        let label = keys::label(key);
        let Some(stored) = self.volumes.get(key) else {
            return Err(format!("volume {label:?} not found; see `synod volume list`"));
        };
        let node = &stored.record.node;
        let user = if forget { self.volume_holder(&key.0, key.1) } else { self.volume_user(key) };
        let is_missing = self.lacks_volume_data(self.volume_user(key).unwrap_or_default(), key);
        match (self.offers.contains_key(node), forget, user) {
            (true, true, _) if !is_missing => Err(format!(
                "volume {label} is on {node:?}, which is up: --forget is only for a lost node or a lost directory"
            )),
            (false, false, _) => Err(format!(
                "volume {label} is on {node:?}, which is down. Start that node, or abandon the data with `synod volume remove {label} --forget`"
            )),
            (_, _, Some(job)) => Err(format!(
                "volume {label} is in use by service {job:?}; `synod job stop {job}` stops it"
            )),
            (_, _, None) => Ok(()),
        }
    }

    /// Builds the transaction that marks a volume for removal, or with `forget` deletes its record.
    pub(crate) fn volume_removal(
        &self,
        key: &VolumeKey,
        forget: bool,
        now_ms: u64,
    ) -> Result<Transaction, String> {
        self.check_volume_removal(key, forget)?;
        let unmark = Change::Delete(keys::pending_load(&key.0, key.1));
        let (stored, key) = (&self.volumes[key], keys::volume(&key.0, key.1));
        let marked = VolumeRecord { removing: true, ..stored.record.clone() };
        let change = match forget {
            true => Change::Delete(key.clone()),
            false => Change::Put(key.clone(), encode(&marked), 0),
        };
        Ok(Transaction {
            events: Vec::new(),
            conditions: vec![
                Condition::Modified(key, stored.modified),
                Condition::Modified(keys::PLACEMENT_FENCE.into(), self.fence_revision),
            ],
            changes: vec![
                change,
                unmark,
                Change::Put(keys::PLACEMENT_FENCE.into(), encode(&now_ms), 0),
            ],
        })
    }
}
