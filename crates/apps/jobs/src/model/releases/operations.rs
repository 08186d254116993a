//! Plans the work that creates no release: starting, stopping, restarting and removing.

use super::advance::change_of;
use super::plan::{Steps, order};
use super::submit::Draft;
use super::{Action, PlannedStep, RunKind, RunState, secret_file};
use crate::model::volumes::placement::check_volume_removal;
use crate::{JobChange, JobError, VolumeKey, volume_label};
use std::collections::BTreeSet;

impl Draft<'_> {
    /// Cancels the running release, or what was to follow its failure. Returns whether there is one.
    fn cancel_release(&mut self, why: &str) -> bool {
        let by = self.authority.user().map_or(String::new(), |user| format!(" by {user}"));
        let Some(run) = &mut self.target.release else { return false };
        let would_undo = std::mem::take(&mut run.undoes_failure) && run.state == RunState::Failed;
        let would_resume = run.resumes_until_ms.take().is_some();
        if run.state.is_active() {
            self.txn.events.push(run.enter(
                self.archive.application,
                RunState::Cancelled,
                &format!("{why}{by}"),
            ));
        }
        would_undo || would_resume || run.state == RunState::Cancelled
    }

    pub fn cancel(&mut self) -> Result<(), JobError> {
        match self.cancel_release("on request") | self.end_runs(RunState::Cancelled, "on request") {
            true => Ok(()),
            false => Err(JobError::Invalid(format!(
                "no release of {} is running",
                self.archive.application
            ))),
        }
    }

    /// Fails during an adoption: the services would get no visitors, and Docker may be running the
    /// original again.
    pub(super) fn check_open(&self) -> Result<(), JobError> {
        if !self.target.is_closed {
            return Ok(());
        }

        let application = self.archive.application;
        Err(JobError::Invalid(format!(
            "the adoption of {application} has not succeeded: deploy it with --adopt again, or open this copy to visitors with {}",
            synod_advice::deploy_application(application)
        )))
    }

    /// Starts or restarts services and schedules, each after its dependencies.
    pub fn start(&mut self, kind: RunKind, jobs: &[String]) -> Result<(), JobError> {
        self.check_open()?;

        let view = self.cluster.jobs;
        let mut steps = Steps::default();
        let services = self.latest.as_ref().map_or(&[][..], |latest| &latest.content.services);
        let names: BTreeSet<&str> = jobs.iter().map(String::as_str).collect();
        let order = order(services, |job| names.contains(job));
        let mut sorted = Vec::from_iter(names.iter().copied());
        sorted.sort_by_cached_key(|job| {
            services.iter().position(|one| one.job == *job).unwrap_or(usize::MAX)
        });
        for job in sorted {
            let live = self.live(job).filter(|live| live.job.is_lasting());
            let live = live.ok_or_else(|| JobError::NotFound(job.to_owned()))?;
            let has_exited =
                (0..live.job.count).any(|number| view.final_end(live, number).is_some());
            let action = match live.stopped {
                true => Action::Start,
                false if has_exited || kind == RunKind::Restart => Action::Restart,
                false => Action::Unchanged,
            };
            if action != Action::Unchanged {
                self.authority.check_change(view, &change_of(live.job.clone(), false, false))?;
            }
            steps.push(view, job, action, order.get(job));
            self.submission.plan.steps.push(PlannedStep::new(job, action));
        }
        self.operate(kind, steps.all);
        Ok(())
    }

    fn active_jobs(&self) -> Vec<String> {
        let view = self.cluster.jobs;
        let active =
            view.jobs_of(self.archive.application).filter(|record| !view.has_ended(record));
        active.map(|record| record.job.name.clone()).collect()
    }

    pub fn stop(&mut self, jobs: Option<&[String]>) -> Result<(), JobError> {
        self.cluster
            .jobs
            .check_jobs_readable(self.archive.application)
            .map_err(JobError::Invalid)?;
        let steps =
            self.stop_steps(&jobs.map_or_else(|| self.active_jobs(), <[String]>::to_vec))?;
        if jobs.is_none() {
            self.cancel_release("because the application was stopped");
        }
        if !steps.all.is_empty() {
            self.operate(RunKind::Stop, steps.all);
        }
        Ok(())
    }

    pub fn remove(&mut self, deletes_volumes: bool, has_events: bool) -> Result<(), JobError> {
        let view = self.cluster.jobs;
        let application = self.archive.application;
        if crate::owner_of_releases(application) == crate::DEFAULT_APPLICATION {
            return Err(JobError::Invalid(
                "the jobs without an application cannot be removed as one".into(),
            ));
        }
        view.check_jobs_readable(application)
            .and_then(|()| view.check_all_volumes_readable())
            .map_err(JobError::Invalid)?;
        let own = view
            .volumes
            .iter()
            .filter(|(_, stored)| stored.record.application_name() == application);
        let mut volumes = Vec::from_iter(own.map(|(key, stored)| (key.clone(), stored.created)));
        let mut deletions = Vec::from_iter(
            view.jobs_of(application).map(|record| format!("job {}", record.job.name)),
        );
        let is_known =
            !deletions.is_empty() || !volumes.is_empty() || view.targets.contains_key(application);

        // An earlier removal may have left nothing but the secrets for the data in a host path.
        let directory = secret_file(application, "");
        let has_secrets =
            || matches!((self.versions.read)(directory.trim_end_matches('/')), Ok(Some(_)));
        if !(is_known || has_events || deletes_volumes && has_secrets()) {
            return Err(JobError::Invalid(format!(
                "application {application:?} not found; see `synod application list`"
            )));
        }
        // Any secret may be the only way into the data that stays: a stateless service may have encrypted it.
        let keeps_data =
            |job: &crate::Job| !job.volumes.is_empty() || job.written_host_paths().count() > 0;
        let has_data =
            !volumes.is_empty() || view.jobs_of(application).any(|one| keeps_data(&one.job));
        let deletes_data = deletes_volumes || !has_data;
        if deletes_data {
            self.check_data_removal(&volumes)?;
        } else {
            let labels =
                volumes.drain(..).map(|(key, _)| format!(", volume {}", volume_label(&key)));
            let labels = String::from_iter(labels);
            self.notice(format!(
                "its data stays: secrets, etcd keys{labels}. To delete these too, run {}",
                synod_advice::application_remove_with_volumes(application)
            ));
        }
        let steps = self.stop_steps(&self.active_jobs())?;
        for route in self.cluster.routes_to(application)?.into_keys() {
            self.authority.check_route(&route)?;
            deletions.push(format!("route {route}"));
        }
        deletions.extend(volumes.iter().map(|(key, _)| format!("volume {}", volume_label(key))));
        deletions
            .extend(deletes_data.then(|| "its secrets, and its containers' etcd keys".to_owned()));
        deletions.extend(has_events.then(|| "its team's access to its events".to_owned()));
        deletions.push("its releases, and the certificates of its hosts".into());
        self.cancel_release("because the application was removed");
        self.operate(RunKind::Removal { deletes_data, volumes }, steps.all);
        self.submission.plan.deletions = deletions;
        Ok(())
    }

    /// Checks that the submitter may delete the application's data, and that nothing else needs it.
    fn check_data_removal(&self, volumes: &[(VolumeKey, i64)]) -> Result<(), JobError> {
        let view = self.cluster.jobs;
        let application = self.archive.application;
        let secrets = secret_file(application, "");
        self.authority.check_file(secrets.trim_end_matches('/'))?;
        let others = view
            .jobs
            .values()
            .map(|stored| &stored.record)
            .filter(|one| one.job.application_name() != application);
        let may_run =
            |record: &&crate::JobRecord| record.job.is_lasting() || !view.has_ended(record);
        for job in others.filter(may_run).map(|record| &record.job) {
            let mut files = job
                .mounted_files()
                .map(|(file, _)| file)
                .chain(job.env_from.values().map(String::as_str));
            let volume =
                volumes.iter().map(|(key, _)| key.0.as_str()).find(|name| job.mounts(name));
            if let Some(used) = files.find(|file| file.starts_with(&secrets)).or(volume) {
                return Err(JobError::Invalid(format!("a job of another application uses {used}")));
            }
        }
        for (key, created) in volumes {
            let ((volume, instance), node) = (key.clone(), &view.volumes[key].record.node);
            let removal =
                JobChange::RemoveVolume { volume, instance, created: *created, forget: false };
            self.authority.check_change(view, &removal)?;
            if !view.offers.contains_key(node) {
                check_volume_removal(view, key, false).map_err(JobError::Invalid)?;
            }
        }
        Ok(())
    }
}
