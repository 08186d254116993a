//! A temporary server. It is a trial to the rest of the cluster: it has no clients, reaches nothing, is in
//! no backup, and is removed with its volumes when the claim on trials ends.

mod instance;

pub(crate) use instance::{Errand, Instance};

use crate::OpResult;
use crate::cluster::Jobs;
use crate::model::postgres_upgrade::NextWrite;
use crate::model::trial::{TrialNeeds, TrialSite, plan_trial};
use crate::sequence::new_id;
use crate::transfer::Metered;
use crate::trial::plan::{temporary_service, with_script, without_patroni};
use crate::volumes::RemoteCommand;
use std::cell::Cell;
use std::collections::BTreeMap;
use std::io::{self, BufReader, BufWriter, Write};
use std::path::Path;
use std::time::{Duration, Instant};
use synod_jobs_client::exec::{FRAME_BYTES_MAX, VolumeOperation};
use synod_jobs_client::now_ms;
use synod_jobs_records::volumes::load::running_instance;
use synod_jobs_records::volumes::sequence_state::Directory;
use synod_jobs_records::volumes::trial::{end_trial_jobs, end_trials, is_trial};
use synod_jobs_records::{
    CommandCheck, Job, JobSnapshot, JobWrite, StopSettings, VolumeId, VolumeKey, volume_label,
};

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The limit for starting or stopping a container.
const STEP_TIMEOUT: Duration = Duration::from_secs(900);
const OUTAGE_MAX: Duration = Duration::from_secs(30);
/// The real service keeps its own reservation, so these servers reserve little.
const RESERVED_BYTES_MAX: u64 = 256 << 20;
const RESERVED_MILLICORES_MAX: u64 = 100;
const SHUTDOWN_MS: u64 = 600_000;
/// How long a node may take to report an exit.
const REPORT_DELAY: Duration = Duration::from_secs(3);

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Side {
    /// It starts on a copy of the database's files.
    Old,
    /// It starts empty.
    New,
}

pub(crate) struct Workbench<'a> {
    jobs: &'a Jobs<'a>,
    job: Job,
    site: TrialSite,
}

/// Commits the writes that lead to a goal.
pub(crate) fn drive(
    jobs: &Jobs<'_>,
    goal: &str,
    next: &dyn Fn(&JobSnapshot) -> NextWrite,
) -> OpResult {
    let started = Instant::now();
    let mut answered = started;

    while started.elapsed() < STEP_TIMEOUT {
        let Some(write) = next(&jobs.view()?)? else { return Ok(()) };
        let committed = (!write.changes.is_empty()).then(|| jobs.call(jobs.client.commit(write)));

        // The next snapshot shows whether a write without an answer was committed.
        match committed {
            Some(Err(reason)) if answered.elapsed() > OUTAGE_MAX => return Err(reason),
            Some(Err(_)) => {}
            _ => answered = Instant::now(),
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    Err(format!("gave up waiting for {goal}"))
}

/// Copies directories of one node, as they are at one moment, to new directories of other volumes on one node.
pub(crate) fn copy(jobs: &Jobs<'_>, pairs: &[(Directory, Directory)]) -> OpResult {
    let Some((source, target)) = pairs.first() else { return Ok(()) };
    let view = jobs.view()?;
    let start = |operation: VolumeOperation, node: &str, ids: Vec<VolumeId>| {
        RemoteCommand::start_transfer(jobs.context, &view, node, (operation, ids))
    };

    let (old, new) = pairs.iter().map(|(from, to)| (from.id.clone(), to.id.clone())).unzip();
    let progress = jobs.context.progress();
    let receiver = Metered::new(start(VolumeOperation::Receive, &target.node, new)?, &progress);
    let mut sender = Metered::new(start(VolumeOperation::Snapshot, &source.node, old)?, &progress);
    let mut out = BufWriter::with_capacity(FRAME_BYTES_MAX, receiver);

    let label = |directory: &Directory| volume_label(&directory.id.key());
    let names = BTreeMap::from_iter(pairs.iter().map(|(from, to)| (label(from), label(to))));
    let passed = synod_volume_archive::rename(BufReader::new(&mut sender), &names, &mut out);
    let passed = passed.and_then(|()| out.flush());

    // Either node may know the reason for a failure.
    let received = out.into_parts().0.finish(passed, Path::new(&target.node));
    let received = received.map(drop).map_err(io::Error::other);
    sender.finish(received, Path::new("copying the files")).map(drop)
}

/// Returns a temporary job for a service. The new side is asked to end with `signal`, and gets time for that.
pub(crate) fn temporary_server(
    service: &Job,
    name: String,
    side: Side,
    signal: &str,
) -> Option<Job> {
    let mut job = temporary_service(&Job { name, ..service.clone() }, 0, new_id())?;

    // A health check's connection would keep the load from replacing its database.
    job.isolation.as_mut()?.health_check =
        CommandCheck { test: vec!["NONE".into()], ..CommandCheck::default() };
    if side == Side::New {
        job.stop = StopSettings { signal: Some(signal.into()), grace_ms: Some(SHUTDOWN_MS) };
    }

    job.cores_milli = job.cores_milli.min(RESERVED_MILLICORES_MAX);
    if job.memory > RESERVED_BYTES_MAX {
        job.memory_max = job.memory_max.or(Some(job.memory));
        job.memory = RESERVED_BYTES_MAX;
    }
    Some(job)
}

/// Like [`temporary_server`], for a PostgreSQL, which runs without Patroni and without background workers.
pub(crate) fn temporary_postgres(
    service: &Job,
    name: String,
    side: Side,
    has_workers: bool,
) -> Option<Job> {
    let mut job = temporary_server(service, name, side, "SIGINT")?;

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

    Some(job)
}

fn check_no_exit(view: &JobSnapshot, job: &Job) -> OpResult {
    let Some(task) = view.task(&job.name, 0) else { return Ok(()) };
    let Some(run) = task.attempts.last() else { return Ok(()) };

    let stderr = task.backoff.as_ref().map_or("", |last| last.stderr.trim());
    Err(format!("the temporary server {} has ended ({}): {stderr}", job.name, run.end))
}

/// Removes what an interrupted attempt or trial has left.
pub(crate) fn clear(jobs: &Jobs<'_>) -> OpResult {
    drive(jobs, "the removal of earlier trials", &|view| Ok(end_trials(view, now_ms()).pop()))
}

/// Stops all temporary servers, and keeps their volumes.
pub(crate) fn stop_servers(jobs: &Jobs<'_>) -> OpResult {
    drive(jobs, "the temporary servers to stop", &|view| Ok(end_trial_jobs(view).pop()))
}

impl<'a> Workbench<'a> {
    /// Finds a node with room, and marks the volumes. Those at the paths `filled` get files before the start.
    pub fn reserve(
        jobs: &'a Jobs<'a>,
        job: Job,
        filled: &[&str],
        disk_bytes: u64,
    ) -> OpResult<Workbench<'a>> {
        let is_filled = |key: &VolumeKey| {
            job.volumes.iter().any(|mount| mount.name == key.0 && filled.contains(&&*mount.path))
        };
        let volumes = job.mounted_keys(0).map(|key| (key.clone(), is_filled(&key)));
        let needs = TrialNeeds {
            application: job.application_name(),
            volumes: volumes.collect(),
            jobs: vec![&job],
            disk_bytes,
        };
        let site = plan_trial(&jobs.view()?, &needs, now_ms());
        let site = site.map_err(|reason| format!("there is no room: {reason}"))?;

        drive(jobs, "temporary volumes", &|view| Ok((!site.is_marked(view)).then(|| site.mark())))?;
        Ok(Workbench { jobs, job, site })
    }

    /// Returns the directory of the volume at a path. That of an empty one is known once a server has run.
    pub fn directory(&self, path: &str) -> OpResult<Directory> {
        let mount = self.job.volumes.iter().find(|mount| mount.path == path);
        let key = mount.ok_or_else(|| format!("no volume is mounted at {path}"))?.key(0);

        let view = self.jobs.view()?;
        let recorded = view.volumes.get(&key).map(|one| VolumeId::new(&key, &one.record));
        let planned = self.site.copies().into_iter().find(|id| id.key() == key);
        let id = recorded.or(planned).filter(|_| self.site.is_marked(&view));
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

            if !self.job.mounted_keys(0).any(|key| view.volumes.contains_key(&key)) {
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

    /// Starts the server, and returns its answer to `greet`, which waits until it is ready.
    pub fn serve<T>(
        &self,
        greet: impl FnOnce(&Instance<'_>) -> OpResult<T>,
    ) -> OpResult<(Instance<'a>, T)> {
        let instance = self.start(&self.job)?;
        let answer = greet(&instance);
        if answer.is_err() {
            // The server's own last lines say more than a command that has ended with it.
            std::thread::sleep(REPORT_DELAY);
            check_no_exit(&self.jobs.view()?, &self.job)?;
        }

        Ok((instance, answer?))
    }

    /// Starts a container in which no server runs.
    pub fn open_files(&self) -> OpResult<Instance<'a>> {
        let stop = StopSettings { signal: Some("SIGKILL".into()), grace_ms: None };
        self.start(&Job { stop, ..with_script(&self.job, "while :; do sleep 60; done") })
    }
}
