//! Finds the migrations that a deployment repeats although they are unchanged, because their work may be gone.

use super::migrations::upstream;
use super::plan::Steps;
use super::submit::{Draft, Wanted};
use super::{Action, Service};
use crate::{Job, JobRecord, JobSnapshot, TaskState};
use std::collections::BTreeSet;

/// Returns the volumes and host paths that hold a job's data.
fn storage(job: &Job) -> BTreeSet<&str> {
    let node = job.named_node().filter(|_| job.uses_host());
    let volumes = job.volumes.iter().map(|mount| mount.name.as_str());
    volumes.chain(job.written_host_paths()).chain(node).collect()
}

/// Returns whether a volume that a job may have migrated has got other data since `since_ms`.
fn is_data_replaced(
    view: &JobSnapshot,
    service: &Service<Job>,
    wanted: &Wanted,
    since_ms: u64,
) -> bool {
    let services = &wanted.content.services;
    let needed = upstream(services, &service.job);

    // A job that declares no service with data still has a database somewhere.
    let declares_data = services
        .iter()
        .any(|one| one.job != service.job && needed.contains(&*one.job) && one.spec.writes_data());
    let reached = services.iter().filter(|one| !declares_data || needed.contains(&*one.job));
    let mounts = reached.flat_map(|one| &one.spec.volumes);
    let names = BTreeSet::from_iter(mounts.map(|mount| &mount.name));

    let mut volumes = view.volumes.iter().filter(|((name, _), _)| names.contains(name));
    volumes.any(|(_, stored)| stored.record.replaced_ms > since_ms)
        || wanted.replaced_volumes.iter().any(|name| names.contains(name))
}

/// Returns whether the work of a job that has finished may be gone, as a migration's is when its
/// database has a new volume. `steps` has the steps of its dependencies.
pub(super) fn must_rerun(
    view: &JobSnapshot,
    service: &Service<Job>,
    wanted: &Wanted,
    steps: &Steps,
) -> bool {
    let state = |job: &str| view.task(job, 0).map(|task| &task.state);
    let Some(TaskState::Ended { at_ms, .. }) = state(&service.job) else { return true };
    if is_data_replaced(view, service, wanted, *at_ms) {
        return true;
    }

    let mut needed = BTreeSet::from([&service.job]);
    for Service { job, spec, depends_on, .. } in wanted.content.services.iter().rev() {
        if !needed.contains(job) {
            continue;
        }
        needed.extend(depends_on.iter().map(|dependency| &dependency.job));
        // An earlier deployment may have created the volume, and not have come this far.
        let is_newer = |key| match view.volumes.get(&key) {
            Some(volume) => volume.record.data_id() > *at_ms,
            None => wanted.covered.contains(job),
        };
        let keeps_nothing = spec.volumes.is_empty()
            && spec.written_host_paths().next().is_none()
            && !service.spec.is_service;
        let has_restarted = spec.is_service
            && matches!(state(job), Some(TaskState::Running { since_ms, .. }) if since_ms > at_ms);
        let loses_state = match steps.action_of(job) {
            None => false,
            Some(Action::Unchanged) => keeps_nothing && has_restarted,
            Some(Action::Start) => true,
            Some(_) => {
                keeps_nothing
                    || view.record(job).is_none_or(|old| storage(&old.job) != storage(spec))
            }
        };
        if loses_state || spec.schedule.is_none() && spec.mounted_keys(0).any(is_newer) {
            return true;
        }
    }
    false
}

impl Draft<'_> {
    /// Returns whether a service has to start anew, because it migrates at its start or with a release
    /// command, and has not done so for the present data.
    pub fn must_migrate_again(
        &self,
        service: &Service<Job>,
        live: &JobRecord,
        wanted: &Wanted,
    ) -> bool {
        let view = self.cluster.jobs;
        let state = |job: &str| view.task(job, 0).map(|task| &task.state);

        let migrated_ms = if !live.job.release_command.is_empty() {
            match state(&live.job.release_job_name()) {
                _ if live.rollout.release.is_some() => None,
                Some(TaskState::Ended { at_ms, end, .. }) if end.is_success() => Some(*at_ms),
                _ => live.rollout.origin.as_ref().map(|origin| origin.at_ms),
            }
        } else if self.target.points.settings.services.get(&service.job) == Some(&true)
            && let Some(TaskState::Running { since_ms, .. }) = state(&service.job)
        {
            Some(*since_ms)
        } else {
            None
        };
        migrated_ms.is_some_and(|ms| is_data_replaced(view, service, wanted, ms))
    }
}
