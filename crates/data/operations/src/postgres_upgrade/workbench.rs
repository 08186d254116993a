//! A temporary server of one version. It is a trial to the rest of the cluster: it has no clients, reaches
//! nothing, and is removed when the claim on trials ends.

use super::drive;
use super::instance::Instance;
use crate::OpResult;
use crate::cluster::Jobs;
use crate::model::postgres_upgrade::Server;
use crate::model::trial::{TrialNeeds, TrialSite, plan_trial};
use crate::sequence::new_id;
use crate::trial::plan::{temporary_service, with_script, without_patroni};
use std::cell::Cell;
use std::time::Duration;
use synod_jobs_client::now_ms;
use synod_jobs_records::volumes::load::running_instance;
use synod_jobs_records::volumes::sequence_state::Directory;
use synod_jobs_records::volumes::trial::{end_trial_jobs, end_trials, is_trial};
use synod_jobs_records::{
    CommandCheck, Job, JobSnapshot, JobWrite, StopSettings, VolumeId, VolumeKey,
};

/// The stopped database keeps its own reservation, so these servers reserve little.
const RESERVED_BYTES_MAX: u64 = 256 << 20;
const RESERVED_MILLICORES_MAX: u64 = 100;
/// Both temporary servers and the new directory may be on one node.
const COPIES: u64 = 3;
const SHUTDOWN_MS: u64 = 600_000;
/// How long a node may take to report an exit.
const REPORT_DELAY: Duration = Duration::from_secs(3);

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Side {
    /// It starts on a copy of the database's files.
    Old,
    /// It starts empty.
    New,
}

pub(super) struct Workbench<'a> {
    jobs: &'a Jobs<'a>,
    job: Job,
    site: TrialSite,
    /// The volume with the data directory.
    data: VolumeKey,
}

fn temporary_server(service: &Job, side: Side, has_workers: bool) -> Option<Job> {
    let name = format!("{:.80}-pg{}", service.name, service.postgres_major()?);
    let mut job = temporary_service(&Job { name, ..service.clone() }, 0, new_id())?;

    if service.archives_wal() {
        job = without_patroni(&job, side == Side::New);
    }

    if has_workers {
        // This word replaces the image's command, or is the script's `$0`.
        let has_entrypoint = job.isolation.as_ref()?.container.entrypoint.is_some();
        if service.archives_wal() || job.command.is_empty() && !has_entrypoint {
            job.command.push("postgres".into());
        }
        job.command.push("--max_worker_processes=0".into());
    }

    // A health check's connection would keep the load from replacing its database.
    job.isolation.as_mut()?.health_check =
        CommandCheck { test: vec!["NONE".into()], ..CommandCheck::default() };
    if side == Side::New {
        job.stop = StopSettings { signal: Some("SIGINT".into()), grace_ms: Some(SHUTDOWN_MS) };
    }

    job.cores_milli = job.cores_milli.min(RESERVED_MILLICORES_MAX);
    if job.memory > RESERVED_BYTES_MAX {
        job.memory_max = job.memory_max.or(Some(job.memory));
        job.memory = RESERVED_BYTES_MAX;
    }
    Some(job)
}

fn check_no_exit(view: &JobSnapshot, job: &Job) -> OpResult {
    let Some(task) = view.task(&job.name, 0) else { return Ok(()) };
    let Some(run) = task.attempts.last() else { return Ok(()) };

    let stderr = task.backoff.as_ref().map_or("", |last| last.stderr.trim());
    Err(format!("the temporary server {} has ended ({}): {stderr}", job.name, run.end))
}

/// Removes what an interrupted attempt or trial has left.
pub(super) fn clear(jobs: &Jobs<'_>) -> OpResult {
    drive(jobs, "the removal of earlier trials", &|view| Ok(end_trials(view, now_ms()).pop()))
}

/// Stops all temporary servers, and keeps their volumes.
pub(super) fn stop_servers(jobs: &Jobs<'_>) -> OpResult {
    drive(jobs, "the temporary servers to stop", &|view| Ok(end_trial_jobs(view).pop()))
}

impl<'a> Workbench<'a> {
    /// Finds a node with room, and marks the volumes.
    pub fn reserve(
        jobs: &'a Jobs<'a>,
        service: &Job,
        side: Side,
        original: &Server,
    ) -> OpResult<Workbench<'a>> {
        let job = temporary_server(service, side, original.has_workers)
            .ok_or("it runs in no container of its own")?;
        let mount = service.postgres_mount().and_then(|real| job.mount_with(&real.path));
        let data = mount.ok_or("its data is in no volume")?.key(0);

        let volumes =
            job.mounted_keys(0).map(|key| (key.clone(), side == Side::Old && key == data));
        let needs = TrialNeeds {
            application: service.application_name(),
            volumes: volumes.collect(),
            jobs: vec![&job],
            disk_bytes: original.bytes.saturating_mul(COPIES),
        };
        let site = plan_trial(&jobs.view()?, &needs, now_ms());
        let site = site.map_err(|reason| format!("there is no room: {reason}"))?;

        drive(jobs, "temporary volumes", &|view| Ok((!site.is_marked(view)).then(|| site.mark())))?;
        Ok(Workbench { jobs, job, site, data })
    }

    /// Returns the directory of the data. That of the new side is known once its server has run.
    pub fn directory(&self) -> OpResult<Directory> {
        let view = self.jobs.view()?;
        let recorded =
            view.volumes.get(&self.data).map(|one| VolumeId::new(&self.data, &one.record));
        let id = recorded.or(self.site.copies().pop()).filter(|_| self.site.is_marked(&view));
        let id = id.ok_or("the temporary volumes were removed")?;
        Ok(Directory { node: self.site.node.clone(), id })
    }

    fn start(&self, job: &Job) -> OpResult<Instance<'a>> {
        let was_submitted = Cell::new(false);
        drive(self.jobs, "a temporary server", &|view| {
            let record = view.jobs.get(&job.name).map(|stored| &stored.record);
            let record = record.filter(|record| is_trial(&view.pending_loads, &record.job));
            if was_submitted.replace(record.is_some()) && record.is_none_or(|one| one.stopped) {
                return Err("the cluster has removed the temporary server, because it needs the room or has lost contact with this operation: run it again".into());
            }

            if !view.volumes.contains_key(&self.data) {
                return self.site.record_volumes(view).map(Some);
            }
            if record.is_none() {
                return self.site.start(view, job, now_ms()).map(Some);
            }
            if !view.offers.contains_key(&self.site.node) {
                return Err(format!("node {} has gone down", self.site.node));
            }

            check_no_exit(view, job)?;
            let running = running_instance(view, &job.name, 0);
            Ok(running.is_none_or(|(task, _)| !task.accepts_load).then(JobWrite::default))
        })?;
        Instance::find(self.jobs, job, 0)
    }

    /// Starts the server, and waits until it answers.
    pub fn serve(&self) -> OpResult<(Instance<'a>, Server)> {
        let instance = self.start(&self.job)?;
        let server = instance.describe();
        if server.is_err() {
            // The server's own last lines say more than a command that has ended with it.
            std::thread::sleep(REPORT_DELAY);
            check_no_exit(&self.jobs.view()?, &self.job)?;
        }

        let server = server?;
        server.check_idle()?;
        Ok((instance, server))
    }

    /// Starts a container in which no server runs.
    pub fn open_files(&self) -> OpResult<Instance<'a>> {
        let stop = StopSettings { signal: Some("SIGKILL".into()), grace_ms: None };
        self.start(&Job { stop, ..with_script(&self.job, "while :; do sleep 60; done") })
    }
}
