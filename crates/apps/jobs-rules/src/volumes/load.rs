//! Loading dumps into volumes.
//!
//! **Invariants**
//! - A volume is marked as *unloaded* before a load begins, and until one has succeeded. The
//!   instance of such a volume gets no clients, and is not dumped.
//! - The transaction that sets the mark stops the instance, so no connection outlives it.
//! - A load overwrites data only if it is asked to. It never deletes a lost volume's files.

use std::collections::BTreeSet;
use synod_base::is_planted;
use synod_facts::Change;
use synod_jobs_records::state::keys;
use synod_jobs_records::state::records::encode;
use synod_jobs_records::state::snapshot::{PendingLoadTable, VolumeTable};
use synod_jobs_records::volumes::load::running_instance;
use synod_jobs_records::volumes::orphans::{check_volume_readable, orphaned_volumes};
use synod_jobs_records::volumes::placement::{grants_with, lacks_volume_data, volume_user};
use synod_jobs_records::{Job, JobSnapshot, JobWrite, PendingLoad, VolumeKey, VolumeRecord};

/// The variable that holds its restore command.
pub const RESTORE_VARIABLE: &str = "SYNOD_BACKUP_RESTORE";

/// A request to load a dump into the volumes of one instance.
#[derive(Clone, PartialEq, Debug)]
pub struct LoadRequest {
    /// The service's spec.
    pub job: Job,
    /// The instance's number.
    pub instance: u32,
    /// The mark to set.
    pub load: PendingLoad,
    /// Whether existing data may be overwritten.
    pub replace: bool,
    /// The volumes that may be abandoned because their node is down. With `replace`, these also get
    /// a new directory instead of being overwritten.
    pub abandon: Vec<VolumeKey>,
}

/// What is known about a volume's data.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum VolumeCondition {
    /// Its instance is running with the data.
    InUse,
    /// Its node is up, but no running instance shows that the data is there.
    Unconfirmed,
    /// It does not exist, or has never been used.
    Empty,
    /// A load into it has not succeeded.
    Unloaded,
    /// It was being loaded when the cluster's backup was made.
    Doubtful,
    /// Its node does not have its directory.
    Missing,
    /// Its node, which has this name, is down.
    NodeDown(String),
    /// Its directory is on the node with this name instead of the recorded one.
    Stranded(String),
    /// It is being removed.
    Removing,
}

impl VolumeCondition {
    /// Returns whether a load would overwrite data.
    pub fn has_data(&self) -> bool {
        use VolumeCondition::*;
        matches!(self, InUse | Unconfirmed | Doubtful)
    }

    /// Returns whether the instance cannot serve until something is done about the volume.
    pub fn needs_load(&self) -> bool {
        use VolumeCondition::*;
        matches!(self, Unloaded | Doubtful | Missing | NodeDown(_) | Stranded(_))
    }
}

/// The next thing to do for a [`LoadRequest`].
#[derive(Clone, PartialEq, Debug)]
pub enum LoadStep {
    /// Commit this write, which marks the volumes and restarts their instance.
    Begin(Box<JobWrite>),
    /// Wait for the instance to start.
    Wait,
    /// Run the restore command, and then commit [`finish_load`].
    Load,
    /// Nothing: the volumes have their data.
    Keep,
    /// Nothing can be done, for this reason.
    Refuse(String),
}

/// Returns what is known about the data of a volume of this service.
pub fn volume_condition(view: &JobSnapshot, job: &str, key: &VolumeKey) -> VolumeCondition {
    let is_unloaded =
        view.pending_loads.contains_key(key) && !is_planted("volume: a failed load counts as data");
    let Some(volume) = view.volumes.get(key).map(|stored| &stored.record) else {
        return if is_unloaded { VolumeCondition::Unloaded } else { VolumeCondition::Empty };
    };
    let is_up = view.offers.contains_key(&volume.node);
    if volume.removing {
        VolumeCondition::Removing
    } else if !is_up || volume.initialized && lacks_volume_data(view, job, key) {
        match orphaned_volumes(view).find(|(_, orphan)| orphan.is(key, volume)) {
            Some((node, _)) => VolumeCondition::Stranded(node.to_owned()),
            None if is_up => VolumeCondition::Missing,
            None => VolumeCondition::NodeDown(volume.node.clone()),
        }
    } else if view.pending_loads.get(key).is_some_and(|mark| mark.record.is_restored)
        && volume.initialized
    {
        VolumeCondition::Doubtful
    } else if is_unloaded {
        VolumeCondition::Unloaded
    } else if !volume.initialized {
        VolumeCondition::Empty
    } else if running_instance(view, job, key.1).is_some() {
        VolumeCondition::InUse
    } else {
        VolumeCondition::Unconfirmed
    }
}

/// Returns the revision at which a request marked its volumes, if the marks are still its own.
pub fn marked_at(pending_loads: &PendingLoadTable, request: &LoadRequest) -> Option<i64> {
    let revision = |key: VolumeKey| {
        let own = pending_loads.get(&key).filter(|mark| mark.record == request.load);
        own.map(|mark| mark.modified)
    };
    request.job.volume_keys(request.instance).map(revision).min().flatten()
}

/// Decides the next step of a load. `has_begun` says whether a [`LoadStep::Begin`] of this
/// request has been committed.
pub fn next_load_step(
    view: &JobSnapshot,
    request: &LoadRequest,
    has_begun: bool,
    now_ms: u64,
) -> LoadStep {
    let LoadRequest { job, instance, replace, abandon, .. } = request;
    let marked_at = marked_at(&view.pending_loads, request);
    let service = &job.name;
    if has_begun && marked_at.is_none() {
        return LoadStep::Refuse("another command has changed the volume meanwhile".into());
    }
    let mut lost = Vec::new();
    let mut with_data = Vec::new();
    let mut needs_load = false;
    for key in job.volume_keys(*instance) {
        if let Err(reason) = check_volume_readable(view, &key) {
            return LoadStep::Refuse(reason);
        }
        let condition = volume_condition(view, service, &key);
        let label = keys::label(&key);
        needs_load |= !condition.has_data();
        if let Some(other) =
            volume_user(&view.grants, &view.jobs, &key).filter(|user| user != service)
        {
            return LoadStep::Refuse(format!("volume {label} is in use by service {other}"));
        }
        match condition {
            VolumeCondition::Doubtful
                if !replace && running_instance(view, service, *instance).is_some() =>
            {
                return LoadStep::Refuse(format!(
                    "volume {label} was being loaded during the backup, and may have newer data \
                     now: {} keeps it as it is, and `--service \
                     {service} --replace` overwrites it",
                    synod_advice::volume_cancel_load(&label)
                ));
            }
            VolumeCondition::Removing => {
                return LoadStep::Refuse(format!("volume {label} is being removed"));
            }
            VolumeCondition::Stranded(node) if !replace => {
                return LoadStep::Refuse(format!(
                    "the data of volume {label} is on {node}: {} reattaches it",
                    synod_advice::volume_adopt_all(&node)
                ));
            }
            VolumeCondition::NodeDown(node) if !abandon.contains(&key) => {
                return LoadStep::Refuse(format!("node {node} has gone down meanwhile"));
            }
            VolumeCondition::Stranded(_)
            | VolumeCondition::NodeDown(_)
            | VolumeCondition::Missing => lost.push(key),
            _ if condition.has_data() && *replace && abandon.contains(&key) => lost.push(key),
            VolumeCondition::InUse | VolumeCondition::Unconfirmed | VolumeCondition::Doubtful => {
                with_data.push(label)
            }
            VolumeCondition::Empty | VolumeCondition::Unloaded => {}
        }
    }
    let running = running_instance(view, service, *instance);
    if !with_data.is_empty() && !replace && marked_at.is_none() {
        return match (needs_load, running) {
            (true, _) => LoadStep::Refuse(format!(
                "one dump covers all volumes of the instance, and {} still has data, which \
                 `--service {service} --replace` would overwrite",
                with_data.join(", ")
            )),
            (false, Some(_)) => LoadStep::Keep,
            (false, None) => LoadStep::Wait,
        };
    }
    let Some(marked_at) = marked_at.filter(|_| lost.is_empty()) else {
        return LoadStep::Begin(Box::new(begin_load(view, request, &lost, now_ms)));
    };
    match running {
        Some((task, token)) if token > marked_at && task.accepts_load => LoadStep::Load,
        _ => LoadStep::Wait,
    }
}

/// Marks the volumes, and forgets the `lost` ones, so that the instance gets new directories.
fn begin_load(
    view: &JobSnapshot,
    request: &LoadRequest,
    lost: &[VolumeKey],
    now_ms: u64,
) -> JobWrite {
    let mut write = JobWrite::fenced(view, now_ms);
    for key in request.job.volume_keys(request.instance) {
        let record = keys::volume(&key.0, key.1);
        let mark = keys::pending_load(&key.0, key.1);
        write.require(record.clone(), view.volumes.get(&key));
        write.require(mark.clone(), view.pending_loads.get(&key));
        if lost.contains(&key) {
            write.changes.push(Change::Delete(record));
        } else if let Some(stored) = view.volumes.get(&key).filter(|one| one.record.initialized) {
            let replaced = VolumeRecord { replaced_ms: now_ms, ..stored.record.clone() };
            write.changes.push(Change::Put(record, encode(&replaced), 0));
        }
        write.changes.push(Change::Put(mark, encode(&request.load), 0));
    }
    // The tasks that share a volume must not go on with its old directory.
    let sharers = lost.iter().flat_map(|key| grants_with(&view.grants, key));
    let mut tasks: BTreeSet<(&str, u32)> =
        sharers.map(|((_, job, task), _)| (job.as_str(), *task)).collect();
    tasks.insert((&request.job.name, request.instance));
    for (job, task) in tasks {
        write.restart(view, job, task);
    }
    write
}

/// Builds the write that lets clients reach an instance whose restore command has succeeded.
/// Returns `None` if the marks are no longer the request's own.
pub fn finish_load(
    pending_loads: &PendingLoadTable,
    volumes: &VolumeTable,
    request: &LoadRequest,
) -> Option<JobWrite> {
    marked_at(pending_loads, request)?;
    let mut write = JobWrite::default();
    for key in request.job.volume_keys(request.instance) {
        let record = keys::volume(&key.0, key.1);
        let mark = keys::pending_load(&key.0, key.1);
        let volume = volumes.get(&key)?;
        write.require(record.clone(), Some(volume));
        write.require(mark.clone(), pending_loads.get(&key));
        let loaded_from = request.load.backup.clone();
        let switched_by = request.load.attempt.max(1);
        let loaded = VolumeRecord { loaded_from, switched_by, ..volume.record.clone() };
        write.changes.extend([Change::Put(record, encode(&loaded), 0), Change::Delete(mark)]);
    }
    Some(write)
}
