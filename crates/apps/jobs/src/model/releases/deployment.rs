//! Builds the release for a Compose file, or for a change of variables.

use super::advance::change_of;
use super::route_plan::RouteSource;
use super::submit::{Draft, Wanted};
use super::{Action, Content, Deployment, ReleaseKind, Service, secret_file};
use crate::model::spec::private::is_hidden;
use crate::model::spec::routed::port_of_route;
use crate::{Job, JobError, lone_service};
use base64::prelude::{BASE64_STANDARD, Engine};
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use synod_jobs_placement::validate_name;

fn invalid<T>(reason: String) -> Result<T, JobError> {
    Err(JobError::Invalid(reason))
}

fn check_services(application: &str, deployment: &Deployment) -> Result<(), JobError> {
    if let Some(origin) = &deployment.promoted_from {
        validate_name("application", &origin.application).map_err(JobError::Invalid)?;
    }

    let mut earlier = BTreeSet::new();
    for Service { job, spec, depends_on, .. } in &deployment.services {
        if let Some(spec) = spec {
            spec.validate().map_err(JobError::Invalid)?;
            if spec.name != *job || spec.application_name() != application {
                return invalid(format!(
                    "job {job:?} does not belong to application {application}"
                ));
            }
        }
        if depends_on.iter().any(|one| !earlier.contains(&one.job)) || !earlier.insert(job) {
            return invalid(format!("job {job:?} is listed twice, or before a dependency"));
        }
    }
    let has_spec =
        |job: &str| deployment.services.iter().any(|one| one.job == job && one.spec.is_some());
    if let Some((route, _)) = deployment.routes.iter().find(|(_, route)| !has_spec(&route.service))
    {
        return invalid(format!("route {route} leads to no service of the deployment"));
    }
    match deployment.stop.iter().find(|job| earlier.contains(job)) {
        Some(job) => invalid(format!("job {job:?} is both deployed and stopped")),
        None => Ok(()),
    }
}

/// Sorts services so that each comes after its dependencies. A cycle is broken at its first service.
pub(super) fn after_dependencies(mut services: Vec<Service<Job>>) -> Vec<Service<Job>> {
    let mut left = BTreeSet::from_iter(services.iter().map(|service| service.job.clone()));
    let mut sorted = Vec::new();
    while !services.is_empty() {
        let is_free = |one: &Service<Job>| one.depends_on.iter().all(|on| !left.contains(&on.job));
        let next = services.remove(services.iter().position(is_free).unwrap_or(0));
        left.remove(&next.job);
        sorted.push(next);
    }
    sorted
}

impl Draft<'_> {
    /// Starts a release that changes the `selected` jobs, and carries on with the running release.
    pub(super) fn following(
        &self,
        kind: ReleaseKind,
        content: Content<Job>,
        selected: BTreeSet<String>,
    ) -> Wanted {
        let steps = || self.running().into_iter().flat_map(|run| &run.steps);
        let is_stopped = |job: &String| content.service(job).is_none() && self.live(job).is_some();
        let stop = steps().filter(|step| step.action == Action::Stop && is_stopped(&step.job));
        let stop = stop.map(|step| step.job.clone()).collect();
        let inherited =
            steps().filter(|step| step.action != Action::Stop).map(|step| step.job.clone());
        Wanted {
            kind,
            new_documents: BTreeMap::new(),
            route_source: RouteSource::Declared(BTreeSet::new()),
            covered: inherited.chain(selected.iter().cloned()).collect(),
            selected,
            stop,
            replaced_volumes: Vec::new(),
            major_change: None,
            upgrades: BTreeMap::new(),
            commit: self.latest.as_ref().and_then(|latest| latest.commit.clone()),
            source: self.latest.as_ref().and_then(|latest| latest.source),
            promoted_from: None,
            has_own_source: false,
            undoes_failure: self.running().is_some_and(|run| run.undoes_failure),
            checks_room: false,
            takes_over: false,
            first_write: None,
            content,
        }
    }

    pub fn deployment(&mut self, deployment: &Deployment) -> Result<Wanted, JobError> {
        let application = self.archive.application;
        check_services(application, deployment)?;
        self.enter_environment(deployment)?;
        self.target.points.settings = deployment.restore_points.clone();
        self.target
            .points
            .settings
            .services
            .retain(|job, _| deployment.services.iter().any(|service| service.job == *job));

        let current = self.current_content()?;
        let mut content = Content::default();
        let mut selected = BTreeSet::new();
        for Service { job, spec, depends_on, failure_action } in &deployment.services {
            selected.extend(spec.as_ref().map(|_| job.clone()));
            let kept = || {
                current.service(job).map(|one| &one.spec).or(self.member(job).map(|one| &one.job))
            };
            let service = |spec: &Job| Service {
                job: job.clone(),
                spec: spec.clone(),
                depends_on: depends_on.clone(),
                failure_action: *failure_action,
            };
            content.services.extend(spec.as_ref().or_else(kept).map(service));
        }
        // A hotfix may come from a file that lacks the running release's services and their order.
        if let Some(run) = self.running().filter(|_| selected.len() < deployment.services.len()) {
            let is_inherited = |job: &String| {
                run.step(job).is_some() && !selected.contains(job) && !deployment.stop.contains(job)
            };
            content.services.retain(|service| !is_inherited(&service.job));
            content
                .services
                .extend(current.services.iter().filter(|one| is_inherited(&one.job)).cloned());
            content.services = after_dependencies(content.services);
        }
        // What has left the file, or was deployed by hand, is part of the application until it stops.
        for spec in self.lasting_jobs().map(|record| &record.job) {
            let name = spec.name.as_str();
            let is_leaving =
                current.service(name).is_none() || deployment.stop.iter().any(|job| job == name);
            if content.service(name).is_none() && !is_leaving {
                content.services.push(Service::new(name.into(), spec.clone()));
            }
        }
        self.keep_stopped_services(deployment, &current, &mut content);
        self.keep_own_variables(&mut content, &current, &selected);

        let kept = || content.services.iter().filter(|service| !selected.contains(&service.job));
        let is_mounted = |file: &String| {
            kept().any(|one| one.spec.mounted_files().any(|(name, _)| name == file))
        };
        let mut routes = current.routes.clone();
        let mut secrets = current.secrets.clone();
        let is_taken = |port: u16| content.services.iter().any(|one| one.spec.has_fixed_port(port));
        routes.retain(|name, route| {
            let is_stopped = self.live(&route.service).is_some_and(|live| live.stopped);
            let is_kept = kept().any(|service| service.job == route.service);
            is_kept && !is_stopped
                || (is_kept || deployment.idle.contains(&route.service))
                    && !port_of_route(name).is_some_and(is_taken)
        });
        routes.extend(deployment.routes.clone());
        secrets.retain(|file, _| is_mounted(file));
        (content.routes, content.secrets) = (routes, secrets);
        for (file, value) in &deployment.secrets {
            match value {
                Some(value) => {
                    let value = BASE64_STANDARD
                        .decode(value)
                        .or_else(|_| invalid(format!("{file}: expected Base64")))?;
                    self.bind_own_secret((&mut content, &selected), file, value.into())?;
                }
                None => self.bind_external_secret((&mut content, &selected), file)?,
            }
        }

        // The time for which a new version is watched means nothing to a service that gets none.
        for Service { job, spec, .. } in &mut content.services {
            if let Some(live) =
                self.live(job).filter(|live| !live.stopped && !live.rollout.in_progress)
                && selected.contains(job.as_str())
                && spec.to_stored().has_instances_of(&live.job.to_stored())
            {
                spec.min_healthy_ms = live.job.min_healthy_ms;
            }
        }

        let mut new_documents = BTreeMap::new();
        content.monitoring = self.monitoring(deployment, &current.monitoring, &mut new_documents);

        self.plan_closure(deployment, &content)?;
        self.report_replaced(&content, &selected)?;
        let mut wanted = self.following(ReleaseKind::Deployment, content, selected);
        wanted.stop.extend(deployment.stop.iter().cloned());
        Ok(Wanted {
            new_documents,
            route_source: RouteSource::Declared(deployment.routes.keys().cloned().collect()),
            replaced_volumes: deployment.replaced_volumes.clone(),
            major_change: deployment.major_change.clone(),
            commit: deployment.commit.clone(),
            promoted_from: deployment.promoted_from.clone(),
            source: None,
            has_own_source: !deployment.source.is_empty(),
            undoes_failure: deployment.undoes_failure,
            checks_room: !deployment.anyway,
            takes_over: deployment.take_over,
            ..wanted
        })
    }

    /// Keeps the services that a user has stopped and that the file lacks, so that a file with only a
    /// part of the application does not delete the routes and certificates of the rest.
    fn keep_stopped_services(
        &mut self,
        deployment: &Deployment,
        current: &Content<Job>,
        content: &mut Content<Job>,
    ) {
        for Service { job, spec, .. } in &current.services {
            let is_stopped = spec.is_lasting() && self.member(job).is_some_and(|live| live.stopped);
            let is_leaving = deployment.stop.contains(job) || deployment.idle.contains(job);
            if !is_stopped || is_leaving || content.service(job).is_some() {
                continue;
            }

            content.services.push(Service::new(job.clone(), spec.clone()));
            for (name, route) in &current.routes {
                if route.service == *job && !deployment.routes.contains_key(name) {
                    let remove = synod_advice::route_remove(name);
                    self.notice(format!(
                        "{job} is stopped and not in the file; its route {name} stays until {remove}"
                    ));
                }
            }
        }
    }

    /// Makes some jobs start with this value of a secret, which the release owns.
    pub fn bind_own_secret(
        &mut self,
        (content, jobs): (&mut Content<Job>, &BTreeSet<String>),
        file: &str,
        value: Bytes,
    ) -> Result<(), JobError> {
        let name = file.strip_prefix(&secret_file(self.archive.application, ""));
        if name.is_none_or(|name| name.contains('/')) {
            return invalid(format!(
                "{file:?} is no secret of application {}",
                self.archive.application
            ));
        }
        let latest =
            self.latest.as_ref().and_then(|latest| latest.content.secrets.get(file)).copied();
        let known =
            Vec::from_iter(latest.into_iter().chain(self.settled_content()?.secrets.remove(file)));
        if (self.versions.read)(file)?.is_none_or(|own| own.value != value) {
            self.authority.check_file(file)?;
        }
        let generation = self.versions.find_or_add(file, &value, &known)?;
        content.secrets.insert(file.to_owned(), generation);
        self.bind((content, jobs), file, &value, generation)
    }

    /// Makes some jobs start with the value that a file has. A name without a directory is a file of the
    /// cluster if the submitter can read one, and else a secret of the application.
    pub fn bind_external_secret(
        &mut self,
        (content, jobs): (&mut Content<Job>, &BTreeSet<String>),
        name: &str,
    ) -> Result<(), JobError> {
        let mut file = name.to_owned();
        let mut advice = synod_advice::file_set_secret(name);
        let is_own = self.target.environment.as_ref().is_some_and(|one| one.has_own_secret(name));
        if !name.contains('/')
            && (is_own || matches!((self.versions.read)(name), Ok(None) | Err(JobError::Denied(_))))
        {
            (file, advice) =
                (secret_file(self.archive.application, name), synod_advice::secret_set(name));
            let services = content.services.iter_mut().filter(|one| jobs.contains(&one.job));
            services.for_each(|service| service.spec.rebind_file(name, &file, 0));
        }
        let Some(own) = (self.versions.read)(&file)? else {
            return invalid(format!(
                "{file}: declared as external, but not found in the cluster; create it with {advice}"
            ));
        };
        content.secrets.remove(&file);
        self.bind((content, jobs), &file, &own.value, own.generation)
    }

    fn bind(
        &self,
        (content, jobs): (&mut Content<Job>, &BTreeSet<String>),
        file: &str,
        value: &Bytes,
        generation: i64,
    ) -> Result<(), JobError> {
        for service in content.services.iter_mut().filter(|one| jobs.contains(&one.job)) {
            let live = self.live(&service.job).map(|record| &record.job);
            self.versions.bind((&mut service.spec, live), file, value, generation)?;
        }
        Ok(())
    }

    /// Says which changes a deployment replaces that were made without the Compose file.
    fn report_replaced(
        &mut self,
        content: &Content<Job>,
        selected: &BTreeSet<String>,
    ) -> Result<(), JobError> {
        let by = |user: &Option<String>| {
            user.as_ref().map_or(String::new(), |user| format!(" by {user}"))
        };
        let mut changed = Vec::new();
        for Service { job, spec, .. } in
            content.services.iter().filter(|one| selected.contains(&one.job))
        {
            let overrides = self.target.overrides.remove(job).unwrap_or_default();
            let Some(live) = self.live(job) else { continue };
            for (name, number) in
                overrides.iter().filter(|(name, _)| live.job.env.get(*name) != spec.env.get(*name))
            {
                let author = self
                    .archive
                    .release(*number)
                    .map_or(String::new(), |release| by(&release.user));
                self.notice(format!(
                    "{job}: replaces the value of {name} that was set{author} in release {number}"
                ));
            }
            let recorded = self.latest.as_ref().and_then(|latest| latest.content.service(job));
            let differs =
                |other: &Job| !live.changed_fields(&other.with_size_of(&live.job)).is_empty();
            if live.job.is_lasting() && differs(spec) {
                changed.push((job, recorded.is_some_and(|recorded| differs(&recorded.spec)), live));
            }
        }
        for (job, _, live) in &changed {
            // The release may be too old to be kept.
            let number = live.release_of(live.rollout.version);
            if let Some(release) = number.and_then(|number| self.archive.release(number).ok())
                && let ReleaseKind::Update(_) | ReleaseKind::ServiceRollback { .. } = release.kind
            {
                let author = by(&release.user);
                let number = release.number;
                self.notice(format!(
                    "{job}: replaces a change that was made{author} in release {number}, without the file"
                ));
            }
        }

        if self.has_drifted()? {
            for (job, _, live) in changed.iter().filter(|(_, has_drifted, _)| *has_drifted) {
                let author =
                    live.rollout.origin.as_ref().map_or(String::new(), |origin| by(&origin.user));
                self.notice(format!(
                    "{job}: replaces a change that was made{author} without a release"
                ));
            }
        } else if let Some(latest) = self.latest.as_ref().filter(|_| !changed.is_empty())
            && let ReleaseKind::Rollback(_) = latest.kind
        {
            self.notice(format!(
                "replaces the rollback{} in release {}",
                by(&latest.user),
                latest.number
            ));
        }
        for (route, service) in self.cluster.routes_to(self.archive.application)? {
            let is_known =
                content.routes.contains_key(&route) || self.target.routes.contains_key(&route);
            if !is_known && selected.contains(&service) {
                let remove = synod_advice::route_remove(&route);
                self.notice(format!(
                    "{service}: the route {route} is not in the file, and stays until {remove}"
                ));
            }
        }
        Ok(())
    }

    pub fn variables(
        &mut self,
        job: &str,
        variables: &BTreeMap<String, Option<String>>,
    ) -> Result<Wanted, JobError> {
        let mut content = self.current_content()?;
        let service =
            content.services.iter_mut().find(|one| one.job == job && one.spec.is_lasting());
        let Some(Service { spec, .. }) = service else {
            return invalid(format!(
                "application {} has no running service {job:?}",
                self.archive.application
            ));
        };
        let number = self.next_number() + u64::from(self.has_drifted()?);
        for (name, value) in variables {
            if spec.env_from.contains_key(name) {
                return invalid(format!(
                    "{name} comes from a secret: change it with {}",
                    synod_advice::secret_set_in(self.archive.application, "NAME")
                ));
            }
            let old = match value {
                Some(value) if is_hidden(value) => {
                    return invalid(format!(
                        "nothing was changed, because the value of {name} is a placeholder for a hidden value: pass the real value"
                    ));
                }
                Some(value) => spec.env.insert(name.clone(), value.clone()),
                None => spec.env.remove(name),
            };
            if old != *value {
                self.target
                    .overrides
                    .entry(job.to_owned())
                    .or_default()
                    .insert(name.clone(), number);
            }
        }
        spec.validate().map_err(JobError::Invalid)?;

        // The record of a lone service is its whole history, and has to name the user.
        let view = self.cluster.jobs;
        let is_direct = lone_service(self.archive.application).is_some()
            && self.live(job).is_some_and(|live| !live.stopped)
            && view.is_release(spec, self.cluster.now_ms);
        let first_write = is_direct
            .then(|| view.prepare(&change_of(spec.clone(), false, false), self.cluster.now_ms))
            .transpose()?;

        if self.target.environment.is_some() && !variables.is_empty() {
            content
                .own_variables
                .entry(job.to_owned())
                .or_default()
                .extend(variables.keys().cloned());
        }

        let kind = ReleaseKind::Variables(job.to_owned());
        Ok(Wanted { first_write, ..self.following(kind, content, [job.to_owned()].into()) })
    }
}
