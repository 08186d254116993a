//! Loads dumps into the instances of a running cluster. `synod_jobs` decides each step.

use crate::cluster::call;
use crate::volumes::RemoteCommand;
use crate::{Context, OpResult};
use std::hash::{BuildHasher, RandomState};
use std::time::{Duration, Instant};
use synod_backup::{Repository, VolumeCopy};
use synod_base::printable;
use synod_jobs::{
    ATTEMPTS_MAX, Database, Job, JobClient, JobSnapshot, LoadRequest, LoadStep, PendingLoad,
    RESTORE_VARIABLE, Script, now_ms, volume_label,
};
use tokio::runtime::Runtime;

/// How long to wait until the next instance is ready for its dump.
const READY_TIMEOUT: Duration = Duration::from_secs(600);
/// Delay before reporting which instances are not ready.
const REPORT_DELAY: Duration = Duration::from_secs(15);
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The load of one dump into one instance.
pub(super) struct Load<'a> {
    pub request: LoadRequest,
    pub copy: VolumeCopy<'a>,
    is_verified: bool,
    /// Whether the volumes have this load's mark.
    pub has_begun: bool,
    /// Whether the dump was loaded or the data was kept, once that is known.
    pub result: Option<OpResult<bool>>,
}

impl<'a> Load<'a> {
    /// Creates a load that overwrites and abandons nothing.
    pub fn new(job: &Job, instance: u32, copy: VolumeCopy<'a>) -> Load<'a> {
        let load = PendingLoad {
            backup: copy.backup.id.clone(),
            attempt: RandomState::new().hash_one(&job.name),
            application: job.application_name().to_owned(),
            ..PendingLoad::default()
        };
        let request =
            LoadRequest { job: job.clone(), instance, load, replace: false, abandon: Vec::new() };
        Load { request, copy, is_verified: false, has_begun: false, result: None }
    }

    /// Names the volumes in messages.
    pub fn label(&self) -> String {
        volumes_label(&self.request.job, self.request.instance)
    }

    pub fn restore_command(&self) -> OpResult<Script> {
        let job = &self.request.job;
        if let Some(name) = &self.copy.volumes.database {
            let unknown = || format!("this release cannot load a dump of {}", printable(name));
            return Ok(Database::from_name(name).ok_or_else(unknown)?.load_script(job));
        }
        let script = |command: &str| Script { command: command.into(), input: String::new() };
        job.command_in(RESTORE_VARIABLE).map(script).ok_or_else(|| {
            format!(
                "service {} has no restore command: set {RESTORE_VARIABLE} in its environment, or \
                 get the dump with `synod backup dump`",
                job.name
            )
        })
    }
}

/// Names the volumes of an instance in messages.
pub(super) fn volumes_label(job: &Job, instance: u32) -> String {
    let labels: Vec<String> = job.volume_keys(instance).map(|key| volume_label(&key)).collect();
    format!("volume {}", labels.join(", "))
}

/// A connection to the cluster's jobs, and the backups.
pub(super) struct Loader<'a> {
    pub repository: &'a Repository,
    runtime: &'a Runtime,
    pub context: &'a Context,
    pub jobs: JobClient,
}

impl<'a> Loader<'a> {
    pub fn connect(
        repository: &'a Repository,
        runtime: &'a Runtime,
        context: &'a Context,
    ) -> OpResult<Loader<'a>> {
        let jobs = JobClient::new(call(runtime, context, context.client())?);
        Ok(Loader { repository, runtime, context, jobs })
    }

    /// Runs one request to the cluster.
    pub fn call<T, E: ToString>(&self, request: impl Future<Output = Result<T, E>>) -> OpResult<T> {
        call(self.runtime, self.context, request)
    }

    /// Reads the jobs, and outlasts a leader election.
    pub fn view(&self) -> OpResult<JobSnapshot> {
        super::cluster::with_retries(|| self.call(self.jobs.view()))
    }

    /// Takes all steps that need no waiting. Returns whether the dump was loaded or the data was
    /// kept, or `None` if the instance is not ready.
    fn try_advance(&self, load: &mut Load<'_>) -> OpResult<Option<bool>> {
        for _ in 0..ATTEMPTS_MAX {
            let view = self.view()?;
            match view.next_load_step(&load.request, load.has_begun, now_ms()) {
                LoadStep::Begin(_) if !load.is_verified => {
                    load.restore_command()?;
                    load.copy.dump.verify(self.repository).map_err(|e| e.to_string())?;
                    load.is_verified = true;
                    self.context.note(&format!(
                        "{} gets no clients until its dump is loaded: if you interrupt this command, run it again",
                        load.request.job.name
                    ));
                }
                LoadStep::Begin(write) => load.has_begun |= self.call(self.jobs.commit(*write))?,
                LoadStep::Wait => break,
                LoadStep::Load => return self.load(&view, load).map(|()| Some(true)),
                LoadStep::Keep => return Ok(Some(false)),
                LoadStep::Refuse(reason) => {
                    load.has_begun &= view.finish_load(&load.request).is_some();
                    return Err(reason);
                }
            }
        }
        Ok(None)
    }

    fn load(&self, view: &JobSnapshot, load: &mut Load<'_>) -> OpResult {
        let LoadRequest { job, instance, .. } = &load.request;
        self.context.note(&format!("loading the dump of {}", load.label()));
        let command = load.restore_command()?;
        RemoteCommand::start(self.context, view, (&job.name, *instance), &command)
            .and_then(|running| {
                running.load(self.repository, load.copy.dump, &self.context.progress())
            })
            .map_err(|reason| format!("the restore command failed: {}", printable(&reason)))?;
        for _ in 0..ATTEMPTS_MAX {
            let Some(write) = self.view()?.finish_load(&load.request) else { break };
            if self.call(self.jobs.commit(write))? {
                return Ok(());
            }
        }
        load.has_begun = false;
        Err("another command has changed the volume meanwhile".into())
    }

    /// Advances each load that has no result yet, and returns whether one got its result.
    pub fn advance(&self, loads: &mut [Load<'_>]) -> bool {
        let mut has_progressed = false;
        for load in loads.iter_mut().filter(|load| load.result.is_none()) {
            load.result = self.try_advance(load).transpose();
            has_progressed |= load.result.is_some();
        }
        has_progressed
    }

    /// Loads each dump as soon as its instance is ready. Instances may wait for each other, and one
    /// that fails stops no other.
    pub fn finish(&self, loads: &mut [Load<'_>]) {
        let (mut since, mut has_reported) = (Instant::now(), false);
        while loads.iter().any(|load| load.result.is_none()) {
            if self.advance(loads) {
                (since, has_reported) = (Instant::now(), false);
                continue;
            }
            let should_report = !has_reported && since.elapsed() > REPORT_DELAY;
            has_reported |= should_report;
            for load in loads.iter_mut().filter(|load| load.result.is_none()) {
                let LoadRequest { job: Job { name, .. }, instance, .. } = &load.request;
                let reason = format!(
                    "{name}/{instance} is not ready: see {}",
                    synod_advice::job_status(name)
                );
                if since.elapsed() > READY_TIMEOUT {
                    load.result = Some(Err(reason));
                } else if should_report {
                    self.context.note(&format!("waiting, because {reason}"));
                }
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }
}
