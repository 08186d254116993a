//! Recognises the trials of backups, and removes what they leave.
//!
//! **Invariant**: only marked volumes, and the jobs that mount them and have [`TRIAL_VARIABLE`], are removed.

use crate::state::keys;
use crate::state::records::encode;
use crate::state::snapshot::{PendingLoadTable, state_if_pending};
use crate::state::transaction::prune_job;
use crate::volumes::orphans::check_volume_readable;
use crate::{
    Job, JobRecord, JobSnapshot, JobWrite, PendingLoad, QuotaKind, TRIAL_VARIABLE, VolumeKey,
    VolumeRecord,
};
use std::collections::BTreeSet;
use std::sync::Arc;
use synod_facts::Change;
use synod_formats::format_bytes;
use synod_jobs_placement::plan;

/// A trial plans to leave this fraction of a disk, or of a quota on volumes.
pub const PLANNED_FREE_DIVISOR: u64 = 8;
/// It ends when less is left of a disk.
const LEAST_FREE_DIVISOR: u64 = 9;
/// A larger disk gets the margins of one with this many bytes.
pub const COUNTED_DISK_MAX: u64 = 64 << 30;

impl Job {
    /// Returns whether the job claims to test a backup. Any user can set that variable.
    pub fn has_trial_variable(&self) -> bool {
        self.env.contains_key(TRIAL_VARIABLE)
    }
}

impl JobSnapshot {
    /// Like [`JobSnapshot::without_trials`], but copies a shared snapshot only if it has a trial.
    pub fn production(self: Arc<Self>) -> Arc<JobSnapshot> {
        if trial_marks(&self.pending_loads).next().is_none() {
            return self;
        }
        Arc::new(Arc::unwrap_or_clone(self).without_trials())
    }

    /// Returns the state of production alone.
    pub fn without_trials(mut self) -> JobSnapshot {
        let volumes =
            BTreeSet::from_iter(trial_marks(&self.pending_loads).map(|(key, _)| key.clone()));
        if volumes.is_empty() {
            return self;
        }
        let trials = self
            .jobs
            .iter()
            .filter(|(_, stored)| is_trial(&self.pending_loads, &stored.record.job));
        let names = BTreeSet::from_iter(trials.map(|(name, _)| name.clone()));
        self.jobs.retain(|name, _| !names.contains(name));
        self.tasks.retain(|(name, _), _| !names.contains(name));
        self.grants.retain(|(_, name, _), _| !names.contains(name));
        self.volumes.retain(|key, _| !volumes.contains(key));
        self.pending_loads.retain(|key, _| !volumes.contains(key));
        self
    }
}

pub fn is_trial_volume(pending_loads: &PendingLoadTable, key: &VolumeKey) -> bool {
    pending_loads.get(key).is_some_and(|mark| mark.record.is_trial)
}

pub fn is_trial(pending_loads: &PendingLoadTable, job: &Job) -> bool {
    job.has_trial_variable() && job.volume_keys(0).any(|key| is_trial_volume(pending_loads, &key))
}

fn trial_marks(
    pending_loads: &PendingLoadTable,
) -> impl Iterator<Item = (&VolumeKey, &PendingLoad)> {
    let marks = pending_loads.iter().map(|(key, mark)| (key, &mark.record));
    marks.filter(|(_, mark)| mark.is_trial)
}

/// Fails unless an application's volumes can grow by this much, and stay clear of their quota.
pub fn check_volume_quota(view: &JobSnapshot, application: &str, bytes: u64) -> Result<(), String> {
    let uses = view.offers.values().filter_map(|one| one.record.volume_bytes.get(application));
    let used: u64 = uses.sum();
    match view.application(application).quota.get(&QuotaKind::Volumes) {
        Some(quota) if used.saturating_add(bytes) > quota - quota / PLANNED_FREE_DIVISOR => {
            let [used, quota, bytes] = [used, *quota, bytes].map(format_bytes);
            Err(format!(
                "it needs {bytes}, and application {application} uses {used} of its volumes quota of {quota}"
            ))
        }
        _ => Ok(()),
    }
}

/// Returns whether production needs the room, or the node, that a trial has.
pub fn trial_must_give_way(snapshot: &JobSnapshot, now_ms: u64) -> bool {
    let is_short =
        |(_, mark): (_, &PendingLoad)| {
            let Some((node, _)) = &mark.directory else { return false };
            let Some(offer) = snapshot.offers.get(node) else { return false };
            offer.record.disk_space.is_some_and(|(free, total)| {
                free < total.min(COUNTED_DISK_MAX) / LEAST_FREE_DIVISOR
            }) || snapshot.drains.contains_key(node)
                || check_volume_quota(snapshot, &mark.application, 0).is_err()
        };
    let placeable = |view: &JobSnapshot| {
        state_if_pending(view, now_ms).map_or(0, |one| plan(&one, usize::MAX).placements.len())
    };
    trial_marks(&snapshot.pending_loads).any(is_short)
        || placeable(&snapshot.clone().without_trials()) > placeable(snapshot)
}

/// Returns the next write towards the removal of each trial's job. It is empty while a job stops.
pub fn end_trial_jobs(view: &JobSnapshot) -> Vec<JobWrite> {
    let trials =
        view.jobs.values().filter(|stored| is_trial(&view.pending_loads, &stored.record.job));
    let writes = trials.map(|stored| match &stored.record {
        record if view.has_ended(record) => {
            let txn = prune_job(stored);
            JobWrite { conditions: txn.conditions, changes: txn.changes, record: None }
        }
        record if record.stopped => JobWrite::default(),
        record => JobWrite::replacing(Some(stored), JobRecord { stopped: true, ..record.clone() }),
    });
    writes.collect()
}

/// Returns the next writes towards the removal of all trials.
pub fn end_trials(view: &JobSnapshot, now_ms: u64) -> Vec<JobWrite> {
    let jobs = end_trial_jobs(view);
    if !jobs.is_empty() {
        return jobs;
    }
    let unused = trial_marks(&view.pending_loads).filter(|(key, _)| {
        view.volume_users(key).is_empty() && check_volume_readable(view, key).is_ok()
    });
    // Each write moves the fence, on which the next one depends.
    let mut writes = unused.filter_map(|(key, mark)| end_trial_volume(view, key, mark, now_ms));
    Vec::from_iter(writes.next())
}

/// Returns `None` while the volume's node is down.
fn end_trial_volume(
    view: &JobSnapshot,
    key: &VolumeKey,
    mark: &PendingLoad,
    now_ms: u64,
) -> Option<JobWrite> {
    let record_key = keys::volume(&key.0, key.1);
    let mark_key = keys::pending_load(&key.0, key.1);
    let stored = view.volumes.get(key);
    let mut write = JobWrite::fenced(view, now_ms);
    // The node may have received files that were never recorded.
    let planned = |(node, created_ms)| VolumeRecord { node, created_ms, ..Default::default() };
    let record = stored.map(|one| one.record.clone()).or(mark.directory.clone().map(planned));
    write.require(record_key.clone(), stored);
    write.require(mark_key.clone(), view.pending_loads.get(key));
    write.changes.push(Change::Delete(mark_key));
    write.changes.push(match record {
        Some(record) if view.offers.contains_key(&record.node) => {
            Change::Put(record_key, encode(&VolumeRecord { removing: true, ..record }), 0)
        }
        Some(record) if view.nodes.contains_key(&record.node) => return None,
        _ => Change::Delete(record_key),
    });
    Some(write)
}
