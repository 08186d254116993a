//! Compares an application with what the cluster runs.

use crate::{Finding, Project, Service};
use std::collections::BTreeSet;
use synod_jobs::{Job, JobRecord, JobSnapshot, TaskState};

/// The action that a deployment takes for a service.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Action {
    /// The service is not running, and is started.
    Start,
    /// Its specification has changed.
    Update,
    /// It is unchanged but has failed, and is started again.
    Retry,
    /// It is left alone.
    Unchanged,
}

impl Action {
    /// Returns the action's name in output.
    pub fn name(self) -> &'static str {
        match self {
            Action::Start => "start",
            Action::Update => "update",
            Action::Retry => "retry",
            Action::Unchanged => "unchanged",
        }
    }
}

/// A service, and the action planned for it.
#[derive(Clone, PartialEq, Debug)]
pub struct Step<'a> {
    pub service: &'a Service,
    pub action: Action,
    /// The fields of the job that an update changes.
    pub changes: Vec<String>,
}

fn belongs_to(job: &Job, application: &str) -> bool {
    job.isolation.as_ref().is_some_and(|isolation| isolation.application == application)
}

/// Returns a step for each service, in start order. Images should be resolved to digests first.
/// Fails if one of the application's job or volume names is in use by something else, or if an
/// active job would change between a service and a one-off job.
pub fn plan<'a>(
    project: &'a Project,
    view: &JobSnapshot,
    now_ms: u64,
) -> Result<Vec<Step<'a>>, Vec<Finding>> {
    let (mut steps, mut conflicts) = (Vec::<Step<'a>>::new(), Vec::new());
    for service in project.selected() {
        let mut conflict = |message| conflicts.push(Finding { path: service.path(), message });
        let name = &service.job.name;
        let record = view.jobs.get(name).map(|stored| &stored.record);
        let active = record.filter(|record| !view.has_ended(record));
        if active.is_some_and(|record| !belongs_to(&record.job, &project.name)) {
            conflict(format!(
                "job name {name} is already in use outside this application; stop that job, or choose another application name with --project-name"
            ));
        } else if active.is_some_and(|record| record.job.is_service != service.job.is_service) {
            let change = if service.job.is_service {
                "a one-off job, and cannot become a service"
            } else {
                "a service, and cannot become a one-off job"
            };
            conflict(format!(
                "job {name} is {change} until it has ended; {} stops it",
                synod_advice::job_stop(name)
            ));
        }
        for other in view.jobs.values().map(|stored| &stored.record) {
            if other.job.name != *name
                && let Some(volume) = contested_volume(project, &service.job, &other.job)
                && !view.has_ended(other)
            {
                let is_renamed =
                    belongs_to(&other.job, &project.name) && is_orphan(project, &other.job);
                let how = if is_renamed { ", as --remove-orphans does" } else { "" };
                conflict(format!(
                    "job {} is using volume {volume}; stop that job first{how}",
                    other.job.name
                ));
            }
        }
        if let Err(reason) = view.check_one_node(&service.job) {
            conflict(reason);
        }
        let (mut action, changes) = match record {
            Some(record) => compare(&service.job, record, view, now_ms),
            None => (Action::Start, Vec::new()),
        };
        let is_done = active.is_none() || view.is_finished(&service.job);
        if action == Action::Unchanged && is_done && must_rerun(service, project, &steps, view) {
            action = Action::Start;
        }
        steps.push(Step { service, action, changes });
    }
    if conflicts.is_empty() { Ok(steps) } else { Err(conflicts) }
}

/// Returns whether the work of a service that has finished may be gone, as a migration's is when its
/// database has a new volume. `steps` has the steps of its dependencies.
fn must_rerun(
    service: &Service,
    project: &Project,
    steps: &[Step<'_>],
    view: &JobSnapshot,
) -> bool {
    let Some(TaskState::Ended { at_ms, .. }) =
        view.task(&service.job.name, 0).map(|task| &task.state)
    else {
        return true;
    };
    let mut needed = BTreeSet::from([&service.name]);
    // Each service comes after its dependencies.
    for other in project.services.iter().rev() {
        if !needed.contains(&other.name) {
            continue;
        }
        needed.extend(other.dependencies.iter().map(|dependency| &dependency.service));
        // An earlier deployment may have created the volume, and not have come this far.
        let is_newer = |key| {
            view.volumes
                .get(&key)
                .map_or(!other.is_skipped, |volume| volume.record.data_id() > *at_ms)
        };
        let keeps_nothing = other.job.volumes.is_empty()
            && other.job.written_host_paths().next().is_none()
            && !service.job.is_service;
        let state = view.task(&other.job.name, 0).map(|task| &task.state);
        let has_restarted = other.job.is_service
            && matches!(state, Some(TaskState::Running { since_ms, .. }) if since_ms > at_ms);
        let loses_state = |step: &Step<'_>| match step.action {
            Action::Unchanged => keeps_nothing && has_restarted,
            Action::Start => true,
            Action::Update | Action::Retry => {
                let deployed = view.jobs.get(&other.job.name).map(|stored| &stored.record.job);
                keeps_nothing || deployed.is_none_or(|old| storage(old) != storage(&other.job))
            }
        };
        if other.job.schedule.is_none() && other.job.mounted_keys(0).any(is_newer)
            || steps.iter().any(|step| step.service.name == other.name && loses_state(step))
        {
            return true;
        }
    }
    false
}

/// Returns the volumes and host paths that hold a job's data.
fn storage(job: &Job) -> BTreeSet<&str> {
    let node = job.named_node().filter(|_| job.uses_host());
    job.volumes
        .iter()
        .map(|mount| mount.name.as_str())
        .chain(job.written_host_paths())
        .chain(node)
        .collect()
}

/// Returns a volume that `job` cannot mount while `other` is active. A service that is no longer in
/// the file may be the same program under its old name, so it shares nothing.
fn contested_volume<'a>(project: &Project, job: &Job, other: &'a Job) -> Option<&'a str> {
    let is_own = belongs_to(other, &project.name);
    let is_orphan = is_own && is_orphan(project, other);
    let mut mounts = other.volumes.iter().filter(|_| !(is_orphan && project.stops_orphans));
    let contested = mounts.find(|theirs| {
        let mut same = job.volumes.iter().filter(|mount| mount.name == theirs.name);
        same.any(|mount| !is_own || is_orphan || !mount.shared && !theirs.shared)
    });
    contested.map(|mount| mount.name.as_str())
}

fn is_orphan(project: &Project, job: &Job) -> bool {
    job.is_service
        && !project.disabled_jobs.contains(&job.name)
        && project.services.iter().all(|service| service.job.name != job.name)
}

fn compare(
    job: &Job,
    record: &JobRecord,
    view: &JobSnapshot,
    now_ms: u64,
) -> (Action, Vec<String>) {
    if record.stopped {
        return (Action::Start, Vec::new());
    }
    let changes = record.changed_fields(job);
    let [waiting, running, _, failed] = view.task_counts(record);
    let has_failed = if job.is_service {
        view.failure(record, now_ms).is_some()
    } else {
        waiting + running == 0 && failed > 0
    };
    match (changes.is_empty(), has_failed) {
        (false, _) => (Action::Update, changes),
        (true, true) => (Action::Retry, changes),
        (true, false) => (Action::Unchanged, changes),
    }
}

/// Returns the application's jobs that have not ended, in the order in which to stop them.
pub fn active_jobs(project: &Project, view: &JobSnapshot) -> Vec<String> {
    let records = view.jobs.values().map(|stored| &stored.record);
    let active =
        records.filter(|record| belongs_to(&record.job, &project.name) && !view.has_ended(record));
    let mut names: Vec<String> = active.map(|record| record.job.name.clone()).collect();
    // Jobs that are not in the file come first, then each service before its dependencies.
    names.sort_by_key(|name| project.services.iter().rev().position(|s| s.job.name == *name));
    names
}

/// Returns the application's active services that are no longer in the file. One-off jobs are left
/// to finish, because those of `synod job run --like` belong to the application too.
pub fn orphans(project: &Project, view: &JobSnapshot) -> Vec<String> {
    let mut names = active_jobs(project, view);
    names.retain(|name| view.jobs.get(name).is_some_and(|s| is_orphan(project, &s.record.job)));
    names
}

/// Returns the application's services that are no longer in the file, and that are stopped or will be.
pub fn removed_services(project: &Project, view: &JobSnapshot) -> Vec<String> {
    let records = view.jobs.values().map(|stored| &stored.record);
    let jobs = records.filter(|r| r.stopped || project.stops_orphans).map(|record| &record.job);
    let removed = jobs.filter(|job| belongs_to(job, &project.name) && is_orphan(project, job));
    removed.map(|job| job.name.clone()).collect()
}
