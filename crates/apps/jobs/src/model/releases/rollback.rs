//! Builds the release that returns an application to an earlier one.

use super::environments::inherit_own_variables;
use super::passwords::ReplacedPasswords;
use super::plan::runs_the_same;
use super::points::{has_point, rollback_warning};
use super::progress::has_completed;
use super::record::{guarded, size_of, sized};
use super::route_plan::RouteSource;
use super::secrets::Versions;
use super::submit::{Draft, Wanted};
use super::{
    Archive, Cluster, Content, Outcome, Release, ReleaseKind, RunState, Service, Submission,
    Unrestricted,
};
use crate::model::status::overview::ApplicationOverview;
use crate::{Job, JobError, JobRecord, last_change};
use std::collections::{BTreeMap, BTreeSet};

fn rolled_back_already(job: &str) -> JobError {
    JobError::Invalid(format!(
        "the last change of {job} was rolled back already. To go elsewhere, name a release with --to"
    ))
}

impl Cluster<'_> {
    /// Adds the release that a rollback returns to by default. Nothing is offered after a rollback,
    /// unless that was cancelled, or if the releases cannot be read.
    pub fn offer_rollback(&self, overview: &mut ApplicationOverview) {
        let application = overview.name.as_str();
        let Some(stored) = self.jobs.targets.get(application) else { return };
        let Some(run) = &stored.record.release else { return };
        overview.newest_release = Some(run.number());
        let archive = Archive { read: self.read, application };
        let mut draft = Draft {
            cluster: *self,
            archive,
            authority: &Unrestricted,
            versions: Versions { read: &|_: &str| Ok(None), next: 0, writes: Vec::new() },
            id: 0,
            is_dry_run: true,
            target: stored.record.clone(),
            latest: archive.whole_release(run.number()).ok(),
            submission: Submission::default(),
            txn: guarded(application, Some(stored)),
        };

        let drift = draft.has_drifted();
        if matches!(drift, Ok(true)) {
            overview.has_drifted = true;
            return;
        }

        let is_offered = |latest: &Release<Job>| {
            let is_rollback = matches!(latest.kind, ReleaseKind::Rollback(_));
            drift.is_ok() && (!is_rollback || run.state == RunState::Cancelled)
        };
        let latest = draft.latest.clone().filter(is_offered);
        let goal = latest.and_then(|latest| draft.default_goal(latest).ok().flatten());
        overview.rollback_release = goal.and_then(|(_, to)| to);
        if overview.rollback_release.is_none() {
            overview.rollback.clear();
        }
    }
}

/// What a rollback returns to, and the number that it records as its goal.
type Destination = (Release<Job>, Option<u64>);

impl Draft<'_> {
    /// Returns what undoes the newest release, or `None` if that is a rollback which has succeeded.
    fn default_goal(&mut self, latest: Release<Job>) -> Result<Option<Destination>, JobError> {
        let state = self.target.release.as_ref().map(|run| run.state);
        Ok(Some(match latest.kind {
            // The command may be the repetition of one that was interrupted.
            ReleaseKind::Rollback(to) if state == Some(RunState::Succeeded) => {
                let application = self.archive.application;
                let number = latest.number;
                let goal = to.map_or(String::new(), |to| format!(" to release {to}"));
                self.notice(format!(
                        "{application} was rolled back{goal} already, in release {number}; to go elsewhere, pass --to with a number from `synod release list`"
                    ));
                return Ok(None);
            }
            ReleaseKind::Rollback(Some(to)) if self.whole_release(to).is_ok() => {
                (self.whole_release(to)?, Some(to))
            }
            ReleaseKind::Rollback(to) => (latest, to),
            ReleaseKind::ServiceRollback { job, .. } if state != Some(RunState::Failed) => {
                return Err(rolled_back_already(&job));
            }
            _ => {
                let number = self.release_before(&latest, state == Some(RunState::Succeeded))?;
                let release = self.archive.whole_release(number)?;
                if state == Some(RunState::Succeeded) {
                    self.refuse_former_database(&release)?;
                }
                (release, Some(number))
            }
        }))
    }

    /// Returns `None` if the application has been rolled back already.
    pub fn rollback(
        &mut self,
        to: Option<u64>,
        widen_access: bool,
    ) -> Result<Option<Wanted>, JobError> {
        let (release, to) = match (to, self.latest.clone()) {
            (Some(number), _) => (self.whole_release(number)?, to),
            (None, Some(latest)) if !self.has_drifted()? => match self.default_goal(latest)? {
                Some(goal) => goal,
                None => return Ok(None),
            },
            (None, _) => (self.previous_versions()?, None),
        };
        let Release { number, commit, source, mut content, .. } = release;
        let covered = self.cover(&mut content, number);
        let migrates = |service: &Service<Job>| {
            !covered.contains(&service.job) || !service.spec.release_command.is_empty()
        };
        if self.target.is_undone(number)
            && self.target.pending_return().is_none()
            && content.services.iter().any(migrates)
        {
            return Err(JobError::Invalid(format!(
                "the data of release {number} was discarded, and a rollback runs no migration: deploy that release's files instead"
            )));
        }
        if self.target.last_return().is_none()
            && self
                .target
                .point_of(number)
                .is_some_and(|point| has_point(&self.cluster.jobs.offers, point))
        {
            self.notice(format!("the data may have been migrated since release {number}, and stays as it is unless you pass --with-data"));
        } else if let Some(to) = to {
            let warning = rollback_warning(self.cluster.jobs, self.archive.application, to);
            self.submission.plan.notices.extend(warning);
        }
        self.keep_majors(&mut content, number);
        self.keep_secrets((&mut content, &covered), number)?;
        self.keep_passwords((&mut content, &covered), number)?;
        // Otherwise the next deployment would bring back the file's password, which was replaced.
        inherit_own_variables(&mut content, &self.current_content()?);
        let is_later = |job: &&JobRecord| {
            let name = &job.job.name;
            let run = self.target.release.as_ref().filter(|run| run.state != RunState::Succeeded);
            content.service(name).is_none()
                && (self.latest.as_ref().is_some_and(|one| one.content.service(name).is_some())
                    || run.is_some_and(|run| run.step(name).is_some()))
        };
        let stop =
            self.lasting_jobs().filter(is_later).map(|record| record.job.name.clone()).collect();
        Ok(Some(Wanted {
            kind: ReleaseKind::Rollback(to),
            content,
            new_documents: BTreeMap::new(),
            route_source: RouteSource::Rollback { widen_access },
            selected: covered.clone(),
            covered,
            stop,
            replaced_volumes: Vec::new(),
            major_change: None,
            upgrades: BTreeMap::new(),
            commit,
            promoted_from: None,
            source,
            has_own_source: false,
            undoes_failure: false,
            checks_room: false,
            takes_over: false,
            first_write: None,
        }))
    }

    fn successes(&self) -> impl Iterator<Item = Outcome> {
        self.target.outcomes().filter(|outcome| outcome.state == RunState::Succeeded)
    }

    /// Reads a release that has succeeded.
    pub(super) fn whole_release(&self, number: u64) -> Result<Release<Job>, JobError> {
        if self.successes().any(|outcome| outcome.number == number) {
            return self.archive.whole_release(number);
        }
        let numbers = Vec::from_iter(self.successes().map(|outcome| outcome.number.to_string()));
        let application = self.archive.application;
        Err(JobError::Invalid(match numbers.is_empty() {
            true => format!("{application} has no release that has succeeded"),
            false => format!("{application} can only return to releases {}", numbers.join(", ")),
        }))
    }

    /// Returns the last whole release that differs from the newest one.
    fn release_before(&self, latest: &Release<Job>, has_succeeded: bool) -> Result<u64, JobError> {
        if has_succeeded {
            self.refuse_second_rollback(latest.at_ms)?;
        }
        let mut newest = latest.number - 1;
        for Outcome { number, .. } in self.successes() {
            if number > newest || self.target.is_undone(number) {
                continue;
            }
            let release = self.archive.whole_release(number)?;
            if !has_succeeded || !runs_the_same(&release.content, &latest.content) {
                return Ok(number);
            }
            // The releases that it has undone are no better.
            if let ReleaseKind::Rollback(Some(to)) = release.kind {
                newest = to;
            }
        }
        let application = self.archive.application;
        Err(JobError::Invalid(format!(
            "{application} has no earlier release that has succeeded; see `synod release list`"
        )))
    }

    /// Fails if a release would take a database off its volume, which has the writes since that release.
    fn refuse_former_database(&self, release: &Release<Job>) -> Result<(), JobError> {
        for JobRecord { job, .. } in self.lasting_jobs() {
            let Some(earlier) = release.content.service(&job.name) else { continue };
            let left = job.volumes.iter().find(|mount| {
                job.database_in(mount).is_some() && !earlier.spec.mounts(&mount.name)
            });
            if let Some(mount) = left {
                return Err(JobError::Invalid(format!(
                    "in release {}, {} lacks volume {}, which has its present data. To go on without that data, run {}",
                    release.number,
                    job.name,
                    mount.name,
                    synod_advice::rollback_to(self.archive.application, release.number)
                )));
            }
        }
        Ok(())
    }

    /// Fails if the last change, since `since_ms`, was rolled back without a release.
    fn refuse_second_rollback(&self, since_ms: u64) -> Result<(), JobError> {
        match self
            .lasting_jobs()
            .find(|one| one.rollout.has_returned() && one.submitted_ms > since_ms)
        {
            Some(JobRecord { job, .. }) => Err(rolled_back_already(&job.name)),
            None => Ok(()),
        }
    }

    /// Returns the application before the last change that was made without a release.
    fn previous_versions(&mut self) -> Result<Release<Job>, JobError> {
        let records = Vec::from_iter(self.lasting_jobs());
        let mut content = self.current_content()?;
        let changed = last_change(&records, |record| *record);
        let origins = changed.iter().filter_map(|record| record.rollout.origin.as_ref());
        let Some(at_ms) = origins.map(|origin| origin.at_ms).max() else {
            return Err(JobError::Invalid(
                "no running service has a recorded deployment: name the service".into(),
            ));
        };
        self.refuse_second_rollback(at_ms.saturating_sub(1))?;
        let mut has_earlier = false;
        for service in &mut content.services {
            let Some(record) = changed.iter().find(|record| record.job.name == service.job) else {
                continue;
            };
            match record.versions().get(1) {
                Some((_, spec, _)) => {
                    (service.spec, has_earlier) = (spec.with_size_of(&record.job), true)
                }
                None => self
                    .notice(format!("{} stays as it is: it has no earlier version", service.job)),
            }
        }
        if !has_earlier {
            return Err(JobError::Invalid(
                "the last change only created or started services; see `synod releases`".into(),
            ));
        }
        // Their values were not kept.
        content.secrets.clear();
        Ok(Release {
            number: 0,
            kind: ReleaseKind::Observed,
            user: None,
            at_ms,
            commit: None,
            source: None,
            promoted_from: None,
            content,
        })
    }

    /// Returns the size that a Compose file has last given a job, if that release is still known. Other
    /// releases record the size that they find, which someone may have set by hand.
    fn deployed_size(&self, job: &str) -> Option<(u32, u32)> {
        let run = self.target.release.as_ref()?;
        let mut number = run.number();

        loop {
            let is_newest = number == run.number();
            number = match self.archive.release(number).ok()?.kind {
                ReleaseKind::Deployment if !is_newest || run.step(job).is_some() => break,
                ReleaseKind::Rollback(Some(to)) if to < number => to,
                _ => {
                    self.successes().map(|outcome| outcome.number).find(|older| *older < number)?
                }
            };
        }

        let release = self.archive.whole_release(number).ok()?;
        release.content.service(job).map(|service| size_of(&service.spec))
    }

    /// Returns the jobs of a release that a rollback changes, and gives them their sizes.
    fn cover(&mut self, content: &mut Content<Job>, number: u64) -> BTreeSet<String> {
        let completed = self.completed_in(number);
        // Only an earlier release says for certain which services it has kept running.
        let is_certain = self.target.earlier.iter().any(|outcome| outcome.number == number);
        let mut covered = BTreeSet::new();
        for service in &mut content.services {
            let job = &service.job;
            let live = self.live(&service.job);
            let has_run = completed.contains(job)
                || !is_certain && live.is_some_and(|live| has_completed(self.cluster.jobs, live));
            if service.spec.is_lasting()
                && (!has_run || synod_base::is_planted("releases: a rollback repeats a seed"))
            {
                let is_current = self
                    .latest
                    .as_ref()
                    .is_some_and(|latest| latest.content.service(job).is_some());
                if let Some(live) =
                    live.filter(|live| is_current && size_of(&live.job) != size_of(&service.spec))
                {
                    let deployed = self.deployed_size(job).unwrap_or(size_of(&service.spec));
                    service.spec = sized(&service.spec, &live.job, deployed);
                }
                covered.insert(job.clone());
            }
        }
        let latest = self.latest.iter().flat_map(|latest| &latest.content.services);
        let jobs: BTreeSet<&String> = latest.chain(&content.services).map(|one| &one.job).collect();
        let is_migration = |live: &&JobRecord| {
            let old = content.service(&live.job.name);
            let has_own_work = !live.job.is_lasting()
                || !live.job.release_command.is_empty()
                || has_completed(self.cluster.jobs, live);
            has_own_work
                && old.is_none_or(|old| {
                    !live.changed_fields(&old.spec.with_size_of(&live.job)).is_empty()
                })
        };
        let migrations = jobs.into_iter().filter_map(|job| self.live(job)).filter(is_migration);
        for JobRecord { job, .. } in Vec::from_iter(migrations) {
            let subject = if job.release_command.is_empty() {
                job.name.clone()
            } else {
                job.release_job_name()
            };
            self.notice(format!("what {subject} has done to the data is not undone"));
        }
        covered
    }

    /// Returns the specs of the last release that has succeeded, with the changes by hand since.
    fn settled_specs(&self, goal: u64) -> Result<BTreeMap<String, Job>, JobError> {
        // The switch of a rollback with data has chosen the passwords that fit that data.
        if self.target.last_return().is_some_and(|returned| returned.to == goal) {
            let records = self.cluster.jobs.jobs_of(self.archive.application);
            return Ok(records.map(|live| (live.job.name.clone(), live.job.clone())).collect());
        }

        let mut specs = BTreeMap::new();
        if let Some(number) = self.target.last_success() {
            let services = self.archive.whole_release(number)?.content.services;
            specs.extend(services.into_iter().map(|service| (service.job, service.spec)));
        }

        if self.has_drifted()? {
            let settled = self.lasting_jobs().map(|live| self.cluster.jobs.settled_spec(live));
            specs.extend(settled.map(|spec| (spec.name.clone(), spec.clone())));
        }
        Ok(specs)
    }

    /// Does for the passwords in variables and commands what [`Self::keep_secrets`] does for secrets.
    fn keep_passwords(
        &mut self,
        (content, jobs): (&mut Content<Job>, &BTreeSet<String>),
        number: u64,
    ) -> Result<(), JobError> {
        let current = self.settled_specs(number)?;
        let earlier = Vec::from_iter(content.services.iter().map(|service| &service.spec));
        let replaced = ReplacedPasswords::between(&earlier, &Vec::from_iter(current.values()));

        // Those without a step are recorded, and a later release may run them.
        for Service { job, spec, .. } in &mut content.services {
            let notices = replaced.keep(spec)?;
            self.submission.plan.notices.extend(notices.into_iter().filter(|_| jobs.contains(job)));
        }
        Ok(())
    }

    /// Gives the jobs the value that each secret has now, because an earlier one may have leaked. A release
    /// changes that value only when it succeeds, so the secrets of a failed one are taken back.
    fn keep_secrets(
        &mut self,
        (content, jobs): (&mut Content<Job>, &BTreeSet<String>),
        number: u64,
    ) -> Result<(), JobError> {
        let specs =
            content.services.iter().filter(|one| jobs.contains(&one.job)).map(|one| &one.spec);
        let files: BTreeSet<String> =
            specs.flat_map(Job::mounted_files).map(|(file, _)| file.to_owned()).collect();
        let earlier = std::mem::take(&mut content.secrets);
        for file in files {
            let Some(own) = (self.versions.read)(&file)? else {
                let set = synod_advice::file_set_secret(&file);
                return Err(JobError::Invalid(format!(
                    "the secret {file} was removed; create it again with {set}"
                )));
            };
            let Some(generation) = earlier.get(&file) else {
                self.bind_external_secret((content, jobs), &file)?;
                continue;
            };

            if self.versions.value_of(&file, *generation)?.is_none_or(|old| old.value != own.value)
            {
                self.notice(format!("the secret {file} keeps its current value, which differs from that of release {number}"));
            }
            self.bind_own_secret((content, jobs), &file, own.value)?;
        }
        Ok(())
    }
}
