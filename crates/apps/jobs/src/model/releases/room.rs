//! Asks the scheduler whether a release's instances find room.
//!
//! **Invariants**
//! - Only the scheduler's own rounds place a task here, so the plan has no rule of placement to get wrong.
//! - A release is refused only for a service that needs a place that it does not have now.

use super::{Action, Step};
use crate::model::scheduling::projection::reschedule;
use crate::{Job, JobError, JobRecord, JobSnapshot, Stored, Visibility};
use std::collections::{BTreeMap, BTreeSet};
use synod_jobs_placement::explain;

/// Pretends that a job's tasks from this number on are gone.
fn remove_tasks(view: &mut JobSnapshot, job: &str, first: u32) {
    view.grants.retain(|(_, name, number), _| name != job || *number < first);
    view.tasks.retain(|(name, number), _| name != job || *number < first);
}

/// Pretends that a job has stopped, and holds nothing.
pub(super) fn vacate(view: &mut JobSnapshot, job: &str) {
    remove_tasks(view, job, 0);
    view.jobs.entry(job.to_owned()).and_modify(|stored| stored.record.stopped = true);
}

/// Pretends that a job's record is written after all others, which is its place in the queue.
pub(super) fn store(view: &mut JobSnapshot, record: JobRecord) {
    let name = record.job.name.clone();
    let modified = view.jobs.values().map(|stored| stored.modified).max().unwrap_or(0) + 1;
    let created = view.jobs.get(&name).map_or(modified, |stored| stored.created);
    view.jobs.insert(name, Stored { record, created, modified, session: 0 });
}

/// Returns whether the new spec's instances can take the places of the old one's.
fn fits_in_place(old: &Job, new: &Job) -> bool {
    let volumes = |job: &Job| BTreeSet::from_iter(job.mounted_keys(0));
    old.resources() == new.resources()
        && old.constraints == new.constraints
        && volumes(old) == volumes(new)
}

/// Groups the records by the number of changes that their steps wait for in a row.
fn stages(steps: &[Step], records: Vec<JobRecord>) -> BTreeMap<usize, Vec<JobRecord>> {
    let mut depths = Vec::<usize>::new();
    for step in steps {
        let depth_after = |(other, _): &(usize, bool)| {
            depths[*other] + usize::from(steps[*other].action != Action::Unchanged)
        };
        let depth = step.after.iter().map(depth_after).max().unwrap_or(0);
        depths.push(depth);
    }

    let by_job = BTreeMap::from_iter(steps.iter().map(|step| &step.job).zip(depths));
    let mut stages = BTreeMap::<usize, Vec<JobRecord>>::new();
    for record in records {
        let depth = by_job.get(&record.job.name).copied().unwrap_or(0);
        stages.entry(depth).or_default().push(record);
    }
    stages
}

/// Fails if an instance would still wait for a node after all steps. `records` are what the steps write.
pub(super) fn check_room(
    view: &JobSnapshot,
    steps: &[Step],
    records: Vec<JobRecord>,
    now_ms: u64,
) -> Result<(), JobError> {
    let kept = |job: &Job| {
        let live = view.record(&job.name).filter(|live| !live.stopped && live.job.is_lasting());
        live.filter(|live| fits_in_place(&live.job, job)).map_or(0, |live| live.job.count)
    };
    let jobs = records.iter().map(|record| &record.job);
    let growing = jobs.filter(|job| !job.every_node && kept(job) < job.count);
    let counts = BTreeMap::from_iter(growing.map(|job| (job.name.clone(), job.count)));
    if counts.is_empty() {
        return Ok(());
    }

    // The tasks of a job that was stopped a moment ago are on their way out.
    let mut future = view.clone();
    future.grants.retain(|(_, job, _), _| view.record(job).is_none_or(|live| !live.stopped));
    for step in steps.iter().filter(|step| step.action == Action::Stop) {
        vacate(&mut future, &step.job);
    }

    for stage in stages(steps, records).into_values() {
        for record in stage {
            let job = &record.job;
            remove_tasks(&mut future, &job.name, kept(job).min(job.count));
            store(&mut future, record);
        }
        reschedule(&mut future, now_ms);
    }

    let mut state = future.cluster_state(now_ms);
    for request in std::mem::take(&mut state.pending) {
        // The extra task of a move is no instance that the release asks for.
        let count = counts.get(&request.job).copied().unwrap_or(0);
        if request.tasks.iter().all(|number| *number >= count) {
            continue;
        }

        if let Some(reason) = explain(&state, &request) {
            let reason = future.redact(reason, Visibility::Applications(&|_: &str| false));
            return Err(JobError::Invalid(format!(
                "{}: there is no room for it beside the other services (pass --anyway to wait for room): {}",
                request.job,
                Vec::from_iter(reason.to_string().lines().map(str::trim)).join("; ")
            )));
        }
    }
    Ok(())
}
