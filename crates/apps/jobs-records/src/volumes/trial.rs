//! Finds room for the trial of a backup's copy, and removes what it leaves.
//!
//! **Invariants**
//! - A trial's volumes are marked before they exist, and its job is written only under these marks.
//!   So the marks lead to everything that an interrupted trial has left.
//! - Only marked volumes, and the jobs that mount them and have [`TRIAL_VARIABLE`], are removed.

use crate::state::keys;
use crate::state::records::encode;
use crate::state::snapshot::{PendingLoadTable, state_if_pending};
use crate::state::transaction::prune_job;
use crate::volumes::orphans::check_volume_readable;
use crate::volumes::switch::plan_switch;
use crate::{
    Job, JobChange, JobRecord, JobSnapshot, JobWrite, PendingLoad, QuotaKind, TRIAL_VARIABLE,
    VolumeId, VolumeKey, VolumeRecord,
};
use std::collections::{BTreeMap, BTreeSet};
use synod_client::Change;
use synod_formats::format_bytes;
use synod_jobs_placement::plan;

/// A trial plans to leave this fraction of a disk, or of a quota on volumes.
const PLANNED_FREE_DIVISOR: u64 = 8;
/// It ends when less is left of a disk.
const LEAST_FREE_DIVISOR: u64 = 9;
/// A larger disk gets the margins of one with this many bytes.
const COUNTED_DISK_MAX: u64 = 64 << 30;
/// Maximum nodes for which an error says why they have no room.
const REASONS_MAX: usize = 3;

/// What a trial needs on one node.
pub struct TrialNeeds<'a> {
    pub application: &'a str,
    /// The volumes, each with whether it gets files. The others start empty.
    pub volumes: BTreeMap<VolumeKey, bool>,
    /// The jobs, which run one after the other.
    pub jobs: Vec<&'a Job>,
    pub disk_bytes: u64,
}

/// The place of a trial.
#[derive(Debug)]
pub struct TrialSite {
    pub node: String,
    records: BTreeMap<VolumeKey, VolumeRecord>,
    mark: PendingLoad,
}

impl Job {
    /// Returns whether the job claims to test a backup. Any user can set that variable.
    pub fn has_trial_variable(&self) -> bool {
        self.env.contains_key(TRIAL_VARIABLE)
    }
}

impl TrialSite {
    /// Returns the directories that get files.
    pub fn copies(&self) -> Vec<VolumeId> {
        let filled = self.records.iter().filter(|(_, record)| record.initialized);
        filled.map(|(key, record)| VolumeId::new(key, record)).collect()
    }

    /// Builds the write that marks the volumes, unless their names are taken.
    pub fn mark(&self) -> JobWrite {
        let mut write = JobWrite::default();
        for (name, number) in self.records.keys() {
            let mark = keys::pending_load(name, *number);
            write.require::<()>(keys::volume(name, *number), None);
            write.require::<()>(mark.clone(), None);
            write.changes.push(Change::Put(mark, encode(&self.mark), 0));
        }
        write
    }

    /// Returns whether the volumes still have this trial's marks.
    pub fn is_marked(&self, view: &JobSnapshot) -> bool {
        let mut marks = self.records.keys().map(|key| view.pending_loads.get(key));
        marks.all(|mark| mark.is_some_and(|mark| mark.record == self.mark))
    }

    fn under_marks(&self, view: &JobSnapshot, mut write: JobWrite) -> Result<JobWrite, String> {
        for key in self.records.keys() {
            write.require(keys::pending_load(&key.0, key.1), view.pending_loads.get(key));
        }
        self.is_marked(view).then_some(write).ok_or_else(|| "its volumes were removed".into())
    }

    /// Builds the write that records the volumes, once the node has their files.
    pub fn record_volumes(&self, view: &JobSnapshot) -> Result<JobWrite, String> {
        let mut write = JobWrite::default();
        for ((name, number), record) in &self.records {
            write.require::<()>(keys::volume(name, *number), None);
            write.changes.push(Change::Put(keys::volume(name, *number), encode(record), 0));
        }
        self.under_marks(view, write)
    }

    /// Builds the write that starts one of the trial's jobs.
    pub fn start(&self, view: &JobSnapshot, job: &Job, now_ms: u64) -> Result<JobWrite, String> {
        if view.jobs.get(&job.name).is_some_and(|other| !other.record.job.has_trial_variable()) {
            return Err(format!("the name {} belongs to another job", job.name));
        }
        let submit = JobChange::Submit { job: job.clone().into(), anyway: true, take_over: false };
        let mut write = view.prepare(&submit, now_ms).map_err(|e| e.to_string())?;

        // A removal from an older view then fails. It would take the marks, and leave the job for good.
        let fence = Change::Put(keys::PLACEMENT_FENCE.into(), encode(&now_ms), 0);
        if !write.changes.contains(&fence) {
            write.changes.push(fence);
        }
        self.under_marks(view, write)
    }
}

impl JobSnapshot {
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
pub(super) fn check_volume_quota(
    view: &JobSnapshot,
    application: &str,
    bytes: u64,
) -> Result<(), String> {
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

/// Chooses the node with the most free disk space among those that have room without a preemption.
pub fn plan_trial(
    view: &JobSnapshot,
    needs: &TrialNeeds<'_>,
    now_ms: u64,
) -> Result<TrialSite, String> {
    check_volume_quota(view, needs.application, needs.disk_bytes)?;
    needs.jobs.iter().try_for_each(|job| view.check_planned_quotas(job))?;
    let disks = view.offers.iter().map(|(node, offer)| {
        (offer.record.disk_space.unwrap_or((offer.record.disk, offer.record.disk)), node)
    });
    let mut reasons = Vec::new();
    for ((free, total), node) in BTreeSet::from_iter(disks).into_iter().rev() {
        let spare = free.saturating_sub(total.min(COUNTED_DISK_MAX) / PLANNED_FREE_DIVISOR);
        if spare < needs.disk_bytes {
            let [needed, spare] = [needs.disk_bytes, spare].map(format_bytes);
            reasons.push(format!("it needs {needed} of disk, and {node} can spare {spare}"));
            continue;
        }
        match plan_trial_on(view, needs, node, now_ms) {
            Ok(site) => return Ok(site),
            Err(reason) => reasons.push(reason),
        }
    }
    reasons.truncate(REASONS_MAX);
    Err(if reasons.is_empty() { "no node runs jobs".into() } else { reasons.join("; ") })
}

fn plan_trial_on(
    view: &JobSnapshot,
    needs: &TrialNeeds<'_>,
    node: &str,
    now_ms: u64,
) -> Result<TrialSite, String> {
    let application = needs.application.to_owned();
    let record = VolumeRecord { application: application.clone(), ..VolumeRecord::default() };
    let records = || needs.volumes.keys().map(|key| (key.clone(), record.clone())).collect();
    for job in &needs.jobs {
        plan_switch(view, records(), &[job], node, now_ms)?;
    }
    let mut switch = plan_switch(view, records(), &[], node, now_ms)?;
    for (key, record) in &mut switch.records {
        record.initialized = needs.volumes[key];
    }
    let directory = Some((node.to_owned(), switch.created_ms));
    let mark = PendingLoad { application, is_trial: true, directory, ..PendingLoad::default() };
    Ok(TrialSite { node: node.to_owned(), records: switch.records, mark })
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Application, NodeOffer, Stored};

    fn stored<T>(record: T) -> Stored<T> {
        Stored { record, created: 1, modified: 1, session: 0 }
    }

    fn cluster(free: u64) -> JobSnapshot {
        let offer = NodeOffer { disk_space: Some((free, 800)), ..NodeOffer::default() };
        JobSnapshot { offers: [("a".into(), stored(offer))].into(), ..JobSnapshot::default() }
    }

    fn site(view: &JobSnapshot) -> Result<TrialSite, String> {
        let volumes = [(("copy".into(), 0), true)].into();
        plan_trial(
            view,
            &TrialNeeds { application: "shop", volumes, jobs: vec![], disk_bytes: 50 },
            7,
        )
    }

    #[test]
    fn trial_leaves_a_margin_of_the_disk_and_of_the_quota() {
        assert!(site(&cluster(149)).unwrap_err().contains("of disk"));
        let mut view = cluster(150);
        let pending_loads =
            BTreeMap::from([(("copy".into(), 0), stored(site(&view).unwrap().mark))]);
        let running = |free| JobSnapshot { pending_loads: pending_loads.clone(), ..cluster(free) };
        assert_eq!([100, 80].map(|free| trial_must_give_way(&running(free), 0)), [false, true]);
        let quota = [(QuotaKind::Volumes, 55)].into();
        view.applications
            .insert("shop".into(), stored(Application { quota, ..Default::default() }));
        assert!(site(&view).unwrap_err().contains("quota"));
    }

    #[test]
    fn files_that_were_never_recorded_are_deleted_and_nothing_else() {
        let mut view = cluster(800);
        view.volumes.insert(("real".into(), 0), stored(VolumeRecord::default()));
        view.pending_loads.insert(("real".into(), 0), stored(PendingLoad::default()));
        assert_eq!(end_trials(&view, 0), []);
        let site = site(&view).unwrap();
        assert!(site.record_volumes(&view).is_err());
        view.pending_loads.insert(("copy".into(), 0), stored(site.mark));
        let doomed =
            VolumeRecord { node: "a".into(), created_ms: 7, removing: true, ..Default::default() };
        let put = Change::Put(keys::volume("copy", 0), encode(&doomed), 0);
        assert!(end_trials(&view, 0)[0].changes.contains(&put));
    }
}
