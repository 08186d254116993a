//! Compares an application with what the cluster runs.

use crate::service::Dependency;
use crate::{Finding, Project, Service};
use synod_jobs::{Job, JobRecord, JobSnapshot};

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
    for service in &project.services {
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
                "job {name} is {change} until it has ended; `synod job stop {name}` stops it"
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
        // A newly started dependency may have an empty volume, so its migration must run again.
        let is_starting = |dependency: &Dependency| {
            let mut steps = steps.iter();
            steps
                .any(|step| step.service.name == dependency.service && step.action == Action::Start)
        };
        if action == Action::Unchanged
            && active.is_none()
            && service.dependencies.iter().any(is_starting)
        {
            action = Action::Start;
        }
        steps.push(Step { service, action, changes });
    }
    if conflicts.is_empty() { Ok(steps) } else { Err(conflicts) }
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
