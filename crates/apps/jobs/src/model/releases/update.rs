//! Builds the release that changes some services, from flags, a job file or the job API.
//!
//! **Invariants**
//! - One service is written together with its release, so the caller learns its version at once.
//! - Several services are written by the leader, so that nothing depends on the caller any more.
//! - A change of nothing but the size makes no release.

use super::deployment::after_dependencies;
use super::routes::{StoredRoute, conflict};
use super::submit::{Draft, Wanted};
use super::{Action, Content, Dependency, PlannedStep, ReleaseKind, Service, Update, archive};
use crate::model::state::records::{decode, encode};
use crate::{Job, JobChange, JobError, JobWrite};
use std::collections::BTreeSet;
use synod_client::{Change, Condition};
use synod_kv_coordination::{CONSOLE_ROUTE, ROUTES};

/// Maximum routes that one request adds. They share a transaction with the release.
const HOSTS_MAX: usize = 50;

impl Draft<'_> {
    /// Returns `None` if the update needs no release.
    pub(super) fn update(&mut self, update: &Update) -> Result<Option<Wanted>, JobError> {
        let Update { services, anyway, take_over, .. } = update;
        let view = self.cluster.jobs;
        let now_ms = self.cluster.now_ms;
        self.check_open()?;
        self.check_specs(services)?;

        let change_of = |spec: &Job| JobChange::Deploy {
            job: Box::new(spec.clone()),
            anyway: *anyway,
            restart: false,
            revision: None,
            take_over: *take_over,
        };
        let mut writes = Vec::new();
        for spec in services {
            // The other errors reveal details of the job.
            self.authority.check_change(view, &change_of(spec))?;
            writes.push(view.prepare(&change_of(spec), now_ms)?);
        }
        self.add_hosts(update)?;

        if let Some(environment) = &mut self.target.environment {
            (environment.deployed_ms, environment.idle_ms) = (now_ms, 0);
        }

        let write = if services.len() == 1 { writes.pop() } else { None };
        match write {
            Some(write) if !view.is_release(&services[0], now_ms) => {
                self.write_without_release(&services[0], write);
                Ok(None)
            }
            Some(_) if self.would_spoil_point(&services[0]) => {
                let application = self.archive.application;
                Err(JobError::Invalid(format!(
                    "{} could change data of which {application} is taking a restore point: {} waits for that release",
                    services[0].name,
                    synod_advice::release_follow(application)
                )))
            }
            write => {
                if write.is_some() && update.revisions.contains_key(&services[0].name) {
                    self.check_base(&services[0])?;
                }
                let jobs = services.iter().map(|spec| spec.name.clone()).collect();
                let wanted = self.changing(ReleaseKind::Update(jobs), services)?;
                Ok(Some(Wanted { first_write: write, takes_over: *take_over, ..wanted }))
            }
        }
    }

    /// Fails if a spec that is based on the job's record would drop a change that is still to come.
    fn check_base(&self, spec: &Job) -> Result<(), JobError> {
        let (name, application) = (&spec.name, self.archive.application);
        let Some(number) = self.pending_change(name) else { return Ok(()) };

        let content = self.current_content()?;
        let is_same = |pending: &Service<Job>| pending.spec.has_instances_of(spec);
        if content.service(name).is_some_and(is_same) {
            return Ok(());
        }
        Err(JobError::Invalid(format!(
            "release {number} has yet to change {name}, and this deployment would drop that change: wait with {}, or give it up with {}",
            synod_advice::release_follow(application),
            synod_advice::release_cancel(application)
        )))
    }

    /// A single service is written at once, so it cannot wait for the point of a running release.
    fn would_spoil_point(&self, spec: &Job) -> bool {
        let is_taking = self.target.pending_point().is_some_and(|point| !point.names.is_empty());
        is_taking && (spec.writes_data() || !spec.release_command.is_empty())
    }

    fn check_specs(&self, specs: &[Job]) -> Result<(), JobError> {
        let application = self.archive.application;
        let mut names = BTreeSet::new();
        for spec in specs {
            let name = &spec.name;
            if spec.released_as() != application {
                let reason = format!("job {name:?} does not belong to {application}");
                return Err(JobError::Invalid(reason));
            }
            if !names.insert(name) {
                return Err(JobError::Invalid(format!("job {name:?} is listed twice")));
            }
        }

        match names.is_empty() {
            true => Err(JobError::Invalid("the request names no service".into())),
            false => Ok(()),
        }
    }

    /// Starts a release that gives some services these specs, each after the one before it.
    pub(super) fn changing(&self, kind: ReleaseKind, specs: &[Job]) -> Result<Wanted, JobError> {
        let mut content = self.current_content()?;
        let selected = BTreeSet::from_iter(specs.iter().map(|spec| spec.name.clone()));
        self.withdraw_untried_secrets(&mut content, specs)?;

        for (index, spec) in specs.iter().enumerate() {
            let name = &spec.name;
            let known = content.services.iter().position(|service| service.job == *name);
            let position = known.unwrap_or_else(|| {
                content.services.push(Service::new(name.clone(), spec.clone()));
                content.services.len() - 1
            });

            let service = &mut content.services[position];
            service.spec = spec.clone();
            service.depends_on.retain(|dependency| !selected.contains(&dependency.job));
            if let Some(before) = index.checked_sub(1) {
                let job = specs[before].name.clone();
                service.depends_on.push(Dependency { job, needs_health: false });
            }
        }

        content.services = after_dependencies(content.services);
        Ok(self.following(kind, content, selected))
    }

    /// Takes back the running release's new value of a secret, if a service no longer gets to try it.
    /// Otherwise its next instance would start with a value that may be the very fault.
    fn withdraw_untried_secrets(
        &self,
        content: &mut Content<Job>,
        specs: &[Job],
    ) -> Result<(), JobError> {
        let mut settled = self.settled_content()?.secrets;

        for (file, generation) in content.secrets.clone() {
            let tries = |spec: &Job| spec.mounted_files().any(|used| used == (&*file, generation));
            let gives_up = |spec: &Job| {
                !tries(spec) && content.service(&spec.name).is_some_and(|old| tries(&old.spec))
            };

            if specs.iter().any(gives_up) {
                content.secrets.remove(&file);
                content.secrets.extend(settled.remove_entry(&file));
            }
        }
        Ok(())
    }

    /// Adds the routes that do not exist yet.
    fn add_hosts(&mut self, Update { services, hosts, .. }: &Update) -> Result<(), JobError> {
        if hosts.len() > HOSTS_MAX {
            return Err(JobError::Invalid(format!("a deployment adds at most {HOSTS_MAX} hosts")));
        }

        for (route, service) in hosts {
            if services.iter().all(|spec| spec.name != *service) {
                let reason = format!("route {route} leads to no service of the deployment");
                return Err(JobError::Invalid(reason));
            }

            let key = format!("{ROUTES}{route}");
            let stored = archive::read_key(self.cluster.read, &key)?;
            let holder = stored.as_ref().and_then(|entry| decode::<StoredRoute>(&entry.value));
            if holder.is_some_and(|holder| holder.service == *service) {
                continue;
            }

            // A stranger must not learn whose route it is.
            self.authority.check_route(route)?;
            match stored {
                Some(entry) if entry.value == CONSOLE_ROUTE => {
                    return Err(JobError::Invalid(format!("{route} is the console's host")));
                }
                Some(entry) => {
                    let other = StoredRoute::read(route, &entry)?.service;
                    return Err(conflict(route, &other, service));
                }
                None => {}
            }

            let value = encode(&StoredRoute::leading_to(service));
            self.submission.routes.push((route.clone(), Some(value.clone())));
            self.txn.conditions.push(Condition::Modified(key.clone(), 0));
            self.txn.changes.push(Change::Put(key, value, 0));
            self.notice(format!("{route} leads to {service}"));
        }
        Ok(())
    }

    /// Scales or starts a service whose description stays the same.
    fn write_without_release(&mut self, spec: &Job, mut write: JobWrite) {
        let name = &spec.name;
        let live = self.cluster.jobs.record(name);
        let changes = live.map(|live| live.changed_fields(spec)).unwrap_or_default();
        let action = match live {
            Some(live) if live.stopped => Action::Start,
            _ if changes.is_empty() => Action::Unchanged,
            _ => Action::Update,
        };

        let plan = &mut self.submission.plan;
        plan.steps.push(PlannedStep { changes, ..PlannedStep::new(name, action) });
        plan.version = Some(write.version());

        write.sign(self.authority.user(), self.id, self.cluster.now_ms);
        self.txn.conditions.extend(write.conditions);
        self.txn.changes.extend(write.changes);
    }
}
