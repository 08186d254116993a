//! What a release does for an application that is an environment: it becomes one only on purpose,
//! stays that environment, keeps away from the others, and keeps its own variables.

use super::routes::host_of;
use super::submit::{Draft, Wanted};
use super::{Content, Deployment, Environment, ReleaseKind, Service};
use crate::{Job, JobError};
use std::collections::BTreeSet;

/// Returns whether two contents give a job's variable the same value.
fn have_same_value(first: &Content<Job>, second: &Content<Job>, job: &str, name: &str) -> bool {
    let specs = first.service(job).zip(second.service(job));
    specs.is_some_and(|(first, second)| first.spec.env.get(name) == second.spec.env.get(name))
}

/// Marks the own variables of `from` whose values `content` has too.
pub(super) fn inherit_own_variables(content: &mut Content<Job>, from: &Content<Job>) {
    for (job, names) in &from.own_variables {
        for name in names {
            if have_same_value(content, from, job, name) {
                content.own_variables.entry(job.clone()).or_default().insert(name.clone());
            }
        }
    }
}

impl Draft<'_> {
    /// Records the environment of a deployment, unless the application is another one.
    pub(super) fn enter_environment(&mut self, deployment: &Deployment) -> Result<(), JobError> {
        let application = self.archive.application;
        let old = self.target.environment.take();
        let new = deployment.environment.as_ref();

        // A file without environments reads production's variables.
        if let Some(Environment { project, name, .. }) =
            old.as_ref().filter(|old| new.is_none() && !old.is_production())
        {
            return Err(JobError::Invalid(format!(
                "{application} is the environment {name} of {project}: deploy it with --env {name}, from a file that declares it"
            )));
        }

        let was_protected = old.as_ref().is_some_and(|old| old.is_protected);
        if was_protected && !new.is_some_and(|new| new.is_protected) {
            let warning = format!("{application} is no longer protected");
            self.submission.plan.widenings.push(warning.clone());
            self.notice(warning);
        }

        let Some(new) = new else { return Ok(()) };
        new.validate().map_err(JobError::Invalid)?;
        if new.application() != application {
            return Err(JobError::Invalid(format!(
                "the environment {} is the application {}, not {application}",
                new.name,
                new.application()
            )));
        }

        self.check_conversion(old.as_ref(), new, deployment.use_existing)?;
        if !new.is_production() {
            self.spare_production(deployment, new)?;
            self.cluster.check_apart(deployment, new)?;
        }

        let deployed_ms = self.cluster.now_ms;
        self.target.environment = Some(Environment { deployed_ms, idle_ms: 0, ..new.clone() });
        Ok(())
    }

    /// Returns whether the application has anything that a deployment or an expiry could destroy.
    fn exists(&self) -> bool {
        self.latest.is_some() || self.cluster.jobs.has_contents(self.archive.application)
    }

    /// An environment's name can be that of an unrelated application, such as `shop-admin`.
    fn check_conversion(
        &mut self,
        old: Option<&Environment>,
        new: &Environment,
        is_wanted: bool,
    ) -> Result<(), JobError> {
        let application = self.archive.application;
        let Environment { project, name, .. } = new;

        let state = match old {
            Some(old) if old.project == *project => return Ok(()),
            Some(old) => format!("is the environment {} of {}", old.name, old.project),
            // The file has had this application before it declared environments.
            None if new.is_production() || !self.exists() => return Ok(()),
            None => "exists, and is no environment".to_owned(),
        };
        if is_wanted {
            self.notice(format!("{application} becomes the environment {name} of {project}"));
            return Ok(());
        }

        let expiry = if new.lifetime_ms().is_some() { ", and expire with it" } else { "" };
        Err(JobError::Invalid(format!(
            "the application {application} {state}. If it is unrelated, choose another name for the environment or the project. \
             If its services and data are to become {name} of {project}{expiry}, deploy once with --use-existing"
        )))
    }

    /// The submitter may lack production's variables, and then cannot tell its hosts from the file.
    fn spare_production(
        &self,
        deployment: &Deployment,
        Environment { project, name, .. }: &Environment,
    ) -> Result<(), JobError> {
        if deployment.take_over {
            return Err(JobError::Invalid(format!(
                "{name} cannot take over another application's services or volumes: give it its own names"
            )));
        }

        let routes = self.cluster.routes_to(project)?;
        let taken = BTreeSet::from_iter(routes.keys().map(|route| host_of(route)));
        match deployment.routes.keys().map(|route| host_of(route)).find(|host| taken.contains(host))
        {
            Some(host) => Err(JobError::Invalid(format!(
                "{host} belongs to production: give {name} its own under `x-synod.hosts`"
            ))),
            None => Ok(()),
        }
    }

    /// Gives a deployment's services the variables that belong to the environment.
    pub(super) fn keep_own_variables(
        &mut self,
        content: &mut Content<Job>,
        current: &Content<Job>,
        selected: &BTreeSet<String>,
    ) {
        let application = self.archive.application;

        for Service { job, spec, .. } in &mut content.services {
            let Some((names, now)) = current.own_variables.get(job).zip(current.service(job))
            else {
                continue;
            };

            let mut names = names.clone();
            if selected.contains(job) {
                names.retain(|name| {
                    let value = now.spec.env.get(name);
                    if spec.env_from.contains_key(name) {
                        self.notice(format!("{job}: a secret replaces the environment's {name}"));
                        return false;
                    }

                    let in_file = match value {
                        Some(value) => spec.env.insert(name.clone(), value.clone()),
                        None => spec.env.remove(name),
                    };
                    if in_file.is_some() && in_file.as_ref() != value {
                        let service = synod_advice::service(application, job);
                        let reset = synod_advice::env(service).option("--reset", Some(name));
                        let verb =
                            if value.is_some() { "overrides the file" } else { "stays unset" };
                        self.notice(format!(
                            "{job}: {name} belongs to the environment, and {verb} until {reset}"
                        ));
                    }
                    value.is_some() || in_file.is_some()
                });
            }
            content.own_variables.extend((!names.is_empty()).then(|| (job.clone(), names)));
        }
    }

    /// Returns variables to the Compose file. They keep their values until the next deployment.
    pub(super) fn reset_variables(
        &mut self,
        job: &str,
        names: &[String],
    ) -> Result<Wanted, JobError> {
        let mut content = self.current_content()?;
        let mut own = content.own_variables.remove(job).unwrap_or_default();

        for name in BTreeSet::from_iter(names) {
            if !own.remove(name) {
                return Err(JobError::Invalid(format!(
                    "{job} has no variable {name} that belongs to its environment"
                )));
            }
        }

        content.own_variables.extend((!own.is_empty()).then(|| (job.to_owned(), own)));
        Ok(self.following(ReleaseKind::Variables(job.to_owned()), content, [job.to_owned()].into()))
    }
}
