//! Loads dumps into the instances of a running cluster. `synod_jobs` decides each step.

use crate::cluster::call;
use crate::model::sequence::{Aftermath, Effect, Outcome, Sequence};
use crate::sequence::{Runner, Turn, new_id};
use crate::volumes::RemoteCommand;
use crate::{Context, OpResult};
use std::time::Duration;
use synod_backup::{Repository, VolumeCopy};
use synod_base::printable;
use synod_jobs_client::JobClient;
use synod_jobs_records::volumes::sequence_state::Health;
use synod_jobs_records::{Database, Job, JobSnapshot, PendingLoad, volume_label};
use synod_jobs_rules::volumes::databases::{Script, load_script};
use synod_jobs_rules::volumes::load::{LoadRequest, RESTORE_VARIABLE};
use tokio::runtime::Runtime;

pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The load of one dump into one instance.
pub(super) struct Load<'a> {
    pub request: LoadRequest,
    pub copy: VolumeCopy<'a>,
    /// It is there while the load waits for its instance.
    runner: Option<Runner>,
    /// Whether the load has failed, and left its mark on the volumes.
    pub is_unloaded: bool,
    /// Whether the dump was loaded or the data was kept, once that is known.
    pub result: Option<OpResult<bool>>,
}

impl<'a> Load<'a> {
    /// Creates a load that overwrites and abandons nothing.
    pub fn new(job: &Job, instance: u32, copy: VolumeCopy<'a>) -> Load<'a> {
        let load = PendingLoad {
            backup: copy.backup.id.clone(),
            attempt: new_id(),
            application: job.application_name().to_owned(),
            ..PendingLoad::default()
        };
        let request =
            LoadRequest { job: job.clone(), instance, load, replace: false, abandon: Vec::new() };
        Load { request, copy, runner: None, is_unloaded: false, result: None }
    }

    /// Names the volumes in messages.
    pub fn label(&self) -> String {
        volumes_label(&self.request.job, self.request.instance)
    }

    pub fn restore_command(&self) -> OpResult<Script> {
        let job = &self.request.job;
        if let Some(name) = &self.copy.volumes.database {
            let unknown = || format!("this version cannot load a dump of {}", printable(name));
            return Ok(load_script(Database::from_name(name).ok_or_else(unknown)?, job));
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
        let mut runner = match load.runner.take() {
            Some(runner) => runner,
            None => {
                let sequence =
                    Sequence::load(&self.view()?, load.request.clone(), Health::Deferred);
                Runner::new(self.context, &self.jobs, sequence)
            }
        };

        loop {
            let turn = self.runtime.block_on(runner.turn());
            let result = match turn {
                Ok(Turn::Run(Effect::Stage)) => self.load(&runner.view, load),
                Ok(Turn::Run(_)) => self.verify(load),
                Ok(Turn::Waiting) => {
                    load.runner = Some(runner);
                    return Ok(None);
                }
                Ok(Turn::Ended) => return Ok(Some(runner.is_done())),
                Err(failure) => {
                    load.is_unloaded = failure.aftermath == Aftermath::Unloaded;
                    return Err(runner.describe(failure));
                }
            };
            runner.answer(result.map(|()| Outcome::Succeeded));
        }
    }

    fn verify(&self, load: &Load<'_>) -> OpResult {
        load.restore_command()?;
        load.copy.dump.verify(self.repository).map_err(|e| e.to_string())?;

        self.context.note(&format!(
            "{} gets no clients until its dump is loaded: if you interrupt this command, run it again",
            load.request.job.name
        ));
        Ok(())
    }

    fn load(&self, view: &JobSnapshot, load: &Load<'_>) -> OpResult {
        let LoadRequest { job, instance, .. } = &load.request;
        self.context.note(&format!("loading the dump of {}", load.label()));

        let command = load.restore_command()?;
        RemoteCommand::start(self.context, view, (&job.name, *instance), &command)
            .and_then(|running| {
                running.load(self.repository, load.copy.dump, &self.context.progress())
            })
            .map_err(|reason| format!("the restore command failed: {}", printable(&reason)))
    }

    /// Advances each load that has no result yet, and returns whether one got its result.
    pub fn advance(&self, loads: &mut [Load<'_>]) -> bool {
        let mut has_progressed = false;
        for index in 0..loads.len() {
            if loads[index].result.is_some() {
                continue;
            }

            loads[index].result = self.try_advance(&mut loads[index]).transpose();
            has_progressed |= loads[index].result.is_some();

            // A dump can take hours, and the other instances may have been waiting for it.
            if loads[index].result == Some(Ok(true)) {
                let waiting = loads.iter_mut().filter_map(|load| load.runner.as_mut());
                waiting.for_each(|runner| runner.sequence.extend_wait());
            }
        }
        has_progressed
    }

    /// Loads each dump as soon as its instance is ready. Instances may wait for each other, and one
    /// that fails stops no other.
    pub fn finish(&self, loads: &mut [Load<'_>]) {
        while loads.iter().any(|load| load.result.is_none()) {
            if !self.advance(loads) {
                std::thread::sleep(POLL_INTERVAL);
            }
        }
    }
}
