//! Compares an application with what the cluster runs, and builds the request for its release.

use crate::{Condition, Finding, Project};
use synod_jobs_records::releases::{Dependency, Deployment, Service};
use synod_jobs_records::volumes::placement::check_one_node;
use synod_jobs_records::{Job, JobRecord, JobSnapshot};

fn belongs_to(job: &Job, application: &str) -> bool {
    job.isolation.as_ref().is_some_and(|isolation| isolation.application == application)
}

/// Lists the application's job and volume names that are in use by something else, and the active jobs
/// that would change between a service and a one-off job.
pub fn conflicts(project: &Project, view: &JobSnapshot) -> Vec<Finding> {
    let mut conflicts = Vec::new();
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
        if let Err(reason) = check_one_node(&view.volumes, &service.job) {
            conflict(reason);
        }
    }
    let mut hosts = std::collections::BTreeMap::new();
    for (service, route) in
        project.services.iter().flat_map(|one| one.routes.iter().map(move |route| (one, route)))
    {
        if let Some(other) =
            hosts.insert(route, &service.name).filter(|other| **other != service.name)
        {
            conflicts.push(Finding {
                path: service.path(),
                message: format!("{route} is a host of {other} too"),
            });
        }
    }
    conflicts
}

impl Project {
    /// Returns the request for a release, without the values of secrets. `view` has the application.
    pub fn deployment(&self, view: &JobSnapshot) -> Deployment {
        let mut deployment = Deployment {
            undoes_failure: self.undoes_failure,
            environment: self.environment.clone(),
            ..Deployment::default()
        };
        for service in &self.services {
            let dependency = |on: &crate::Dependency| {
                let job =
                    self.services.iter().find(|other| other.name == on.service)?.job.name.clone();
                Some(Dependency { job, needs_health: on.condition == Condition::Healthy })
            };
            let job = service.job.name.clone();
            let spec = (!service.is_skipped).then(|| service.job_to_deploy(view));
            deployment
                .routes
                .extend(service.routes.iter().map(|name| (name.clone(), service.route(name))));
            let certificate = service.routing.certificate.clone().filter(|_| !service.is_skipped);
            deployment.certificates.extend(certificate.map(|pem| (job.clone(), pem)));
            let depends_on = service.dependencies.iter().filter_map(dependency).collect();
            deployment
                .restore_points
                .services
                .extend(service.restore_point.map(|is_on| (job.clone(), is_on)));
            deployment.monitoring.ports.extend(service.metrics_port().map(|at| (job.clone(), at)));
            let failure_action = service.failure_action;
            deployment.services.push(Service { job, spec, depends_on, failure_action });
        }
        deployment.monitoring.documents.clone_from(&self.documents);
        deployment.restore_points.is_off = self.skips_restore_points;
        if self.stops_orphans {
            deployment.stop.extend(orphans(self, view));
            deployment.stop.extend(stopped_orphans(self, view));
        }
        deployment.stop.extend(self.scaled_to_zero(view));
        deployment.idle.extend(self.idle.iter().map(|service| service.job.name.clone()));
        deployment
    }

    /// Returns the active jobs that the deployment stops, because their services have no replicas.
    pub fn scaled_to_zero(&self, view: &JobSnapshot) -> Vec<String> {
        let mut names = active_jobs(self, view);
        names.retain(|name| self.stops_idle(name) && view.jobs[name].record.job.is_lasting());
        names
    }

    fn stops_idle(&self, job: &str) -> bool {
        self.idle.iter().any(|service| service.job.name == job && !service.is_skipped)
    }
}

/// Returns a volume that `job` cannot mount while `other` is active. A service that is no longer in
/// the file may be the same program under its old name, so it shares nothing.
fn contested_volume<'a>(project: &Project, job: &Job, other: &'a Job) -> Option<&'a str> {
    let is_own = belongs_to(other, &project.name);
    let is_orphan = is_own && is_orphan(project, other);
    let is_leaving = is_orphan && project.stops_orphans
        || is_own && other.is_lasting() && project.stops_idle(&other.name);
    let mut mounts = other.volumes.iter().filter(|_| !is_leaving);
    let contested = mounts.find(|theirs| {
        let mut same = job.volumes.iter().filter(|mount| mount.name == theirs.name);
        same.any(|mount| !is_own || is_orphan || !mount.shared && !theirs.shared)
    });
    contested.map(|mount| mount.name.as_str())
}

/// Returns the services that have left the file while they were stopped, and that no release has removed.
fn stopped_orphans(project: &Project, view: &JobSnapshot) -> Vec<String> {
    let target = view.targets.get(&project.name).map(|stored| &stored.record);
    let is_left = |record: &&JobRecord| {
        belongs_to(&record.job, &project.name)
            && record.stopped
            && view.has_ended(record)
            && is_orphan(project, &record.job)
            && target.is_some_and(|target| !target.has_dropped(&record.job.name))
    };
    view.jobs_of(&project.name).filter(is_left).map(|record| record.job.name.clone()).collect()
}

fn is_orphan(project: &Project, job: &Job) -> bool {
    // An operation stops its own temporary servers.
    job.is_lasting()
        && !job.has_trial_variable()
        && !project.disabled_jobs.contains(&job.name)
        && project.declared().all(|service| service.job.name != job.name)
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

/// Returns the application's active services and schedules that are no longer in the file. One-off jobs are left
/// to finish, because those of `synod job run --like` belong to the application too.
pub fn orphans(project: &Project, view: &JobSnapshot) -> Vec<String> {
    let mut names = active_jobs(project, view);
    names.retain(|name| view.jobs.get(name).is_some_and(|s| is_orphan(project, &s.record.job)));
    names
}
