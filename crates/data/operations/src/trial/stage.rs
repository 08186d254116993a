//! The temporary volumes of one trial, and the containers that run on them.

use super::archive;
use super::plan::Plan;
use crate::exec::CommandError;
use crate::load::{Loader, POLL_INTERVAL};
use crate::model::trial::{TrialSite, plan_trial};
use crate::recover::replay::Replay;
use crate::volumes::RemoteCommand;
use crate::{OpResult, exec};
use std::io::{self, BufReader, BufWriter, ErrorKind, Write};
use std::time::{Duration, Instant};
use synod_backup::BackupError;
use synod_jobs_client::exec::{Builtin, FRAME_BYTES_MAX, VolumeOperation};
use synod_jobs_client::{ATTEMPTS_MAX, now_ms};
use synod_jobs_records::volumes::load::running_instance;
use synod_jobs_records::volumes::trial::{end_trial_jobs, end_trials, is_trial, is_trial_volume};
use synod_jobs_records::{Job, JobSnapshot, JobWrite, RunEnd, volume_label};
use synod_jobs_rules::volumes::databases::Script;

/// How long a trial waits for room. The nodes may not have measured since the last one was removed.
const ROOM_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a container may take to get its image and to start, and a trial to be removed.
const STEP_TIMEOUT: Duration = Duration::from_secs(600);
const CHECK_TIMEOUT: Duration = Duration::from_secs(3_600);
/// How long a service must stay healthy, and how long its node may take to report an exit.
const SETTLE_TIME: Duration = Duration::from_secs(3);
/// The number of exits after which a service is given up.
const EXITS_MAX: usize = 3;
pub(super) const OUTPUT_BYTES_MAX: usize = 16 << 20;
const GAVE_WAY: &str = "the trial was stopped, or gave way because production needed its room";

/// Why a trial cannot go on.
pub(super) enum Halt {
    /// The copy is at fault.
    Failed(String),
    /// The service's program has exited.
    Crashed(String),
    /// This says nothing about the copy.
    Blocked(String),
}

impl From<String> for Halt {
    fn from(reason: String) -> Halt {
        Halt::Blocked(reason)
    }
}

impl From<BackupError> for Halt {
    fn from(error: BackupError) -> Halt {
        match error {
            BackupError::Damaged { .. } => Halt::Failed(error.to_string()),
            _ => Halt::Blocked(error.to_string()),
        }
    }
}

/// A command's output, or its exit code with the end of its errors.
pub(super) type Exit = Result<String, (u8, String)>;

/// Commits the writes that `next` returns, until there are none.
fn drive(loader: &Loader<'_>, next: impl Fn(&JobSnapshot) -> Vec<JobWrite>) -> OpResult {
    let started = Instant::now();
    while started.elapsed() < STEP_TIMEOUT {
        let writes = next(&loader.view()?);
        if writes.is_empty() {
            return Ok(());
        }
        for write in writes.into_iter().filter(|write| !write.changes.is_empty()) {
            loader.call(loader.jobs.commit(write))?;
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    Err("a temporary service or its volumes are still there: see `synod volume list`".into())
}

/// Removes all trials, and waits until the nodes that are up have deleted their volumes.
pub(super) fn clear(loader: &Loader<'_>) -> OpResult {
    let before = loader.view()?;
    drive(loader, |view| {
        let is_deleting = view.volumes.iter().any(|(key, one)| {
            is_trial_volume(&before.pending_loads, key)
                && one.record.removing
                && view.offers.contains_key(&one.record.node)
        });
        end_trials(view, now_ms()).into_iter().chain(is_deleting.then(JobWrite::default)).collect()
    })
}

pub(super) struct Stage<'a> {
    loader: &'a Loader<'a>,
    pub plan: &'a Plan<'a>,
    site: TrialSite,
}

/// Sends files to a node for as long as the trial has its place.
struct Sender<'a> {
    stage: &'a Stage<'a>,
    remote: RemoteCommand,
    checked: Instant,
}

impl Write for Sender<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.checked.elapsed() > SETTLE_TIME {
            self.stage.view().map_err(io::Error::other)?;
            self.checked = Instant::now();
        }
        let piece = &bytes[..bytes.len().min(FRAME_BYTES_MAX)];
        // An empty frame would end the input.
        match piece.is_empty() || self.remote.send(piece).map_err(io::Error::other)? {
            true => Ok(piece.len()),
            false => Err(ErrorKind::BrokenPipe.into()),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Explains the end of a temporary service's last run.
fn last_exit(view: &JobSnapshot, job: &Job) -> Halt {
    let task = view.task(&job.name, 0);
    let stderr = task.and_then(|task| task.backoff.as_ref()).map_or("", |last| last.stderr.trim());
    match task.and_then(|task| task.attempts.last()).map(|run| &run.end) {
        Some(end @ (RunEnd::Exited { .. } | RunEnd::Signalled { .. })) => {
            Halt::Crashed(format!("its program exited ({end}) {stderr}"))
        }
        Some(end) => Halt::Blocked(end.to_string()),
        None => Halt::Blocked("it did not start".into()),
    }
}

impl<'a> Stage<'a> {
    /// Creates the volumes, with the files of the replay or the copy, if there are any.
    pub fn set_up(
        loader: &'a Loader<'a>,
        plan: &'a Plan<'a>,
        replay: Option<&Replay>,
    ) -> Result<Stage<'a>, Halt> {
        let started = Instant::now();
        let site = loop {
            match plan_trial(&loader.view()?, &plan.needs(), now_ms()) {
                Err(_) if started.elapsed() < ROOM_TIMEOUT => std::thread::sleep(POLL_INTERVAL),
                site => break site.map_err(|reason| format!("there is no room: {reason}"))?,
            }
        };
        let stage = Stage { loader, plan, site };
        stage.commit(|_| Ok(stage.site.mark()))?;
        match plan.has_files() {
            true => stage.send_files(replay)?,
            false => plan.copy.dump.verify(loader.repository)?,
        }
        stage.commit(|view| stage.site.record_volumes(view))?;
        Ok(stage)
    }

    /// Reads the jobs. Fails if the trial is being removed.
    pub fn view(&self) -> OpResult<JobSnapshot> {
        let view = self.loader.view()?;
        let is_stopped = view
            .jobs
            .values()
            .any(|one| one.record.stopped && is_trial(&view.pending_loads, &one.record.job));
        if !view.offers.contains_key(&self.site.node) {
            return Err(format!("node {} has gone down", self.site.node));
        }
        (self.site.is_marked(&view) && !is_stopped).then_some(view).ok_or_else(|| GAVE_WAY.into())
    }

    fn commit(&self, build: impl Fn(&JobSnapshot) -> OpResult<JobWrite>) -> OpResult {
        for _ in 0..ATTEMPTS_MAX {
            if self.loader.call(self.loader.jobs.commit(build(&self.loader.view()?)?))? {
                return Ok(());
            }
        }
        Err("the jobs kept changing".into())
    }

    fn send_files(&self, replay: Option<&Replay>) -> Result<(), Halt> {
        let (Loader { repository, context, .. }, copy) = (self.loader, self.plan.copy);
        let request = (VolumeOperation::Receive, self.site.copies());
        let remote =
            RemoteCommand::start_transfer(context, &self.view()?, &self.site.node, request)?;
        let sender = Sender { stage: self, remote, checked: Instant::now() };
        let mut out = BufWriter::with_capacity(FRAME_BYTES_MAX, sender);
        let targets = Vec::from_iter(self.plan.targets().map(|key| volume_label(&key)));
        let first = targets.first().cloned().unwrap_or_default();
        let names = copy.volumes.labels().into_iter().zip(targets).collect();
        let (reader, mut writer) = io::pipe().map_err(|e| e.to_string())?;
        let read = move || -> Result<(), Halt> {
            if let Some(replay) = replay {
                return archive::write(replay, writer);
            }

            let progress = context.progress();
            let mut done = 0;
            for chunk in copy.dump.read(repository) {
                let chunk = chunk?;
                // The other end has the reason.
                let Ok(()) = writer.write_all(&chunk) else { break };
                done += chunk.len() as u64;
                progress("restoring files", done, Some(copy.dump.content_bytes()));
            }
            Ok(())
        };
        let (sent, read) = std::thread::scope(|scope| {
            let reading = scope.spawn(read);
            let sent = match replay {
                Some(_) => synod_volume_archive::from_tar(reader, &first, 0, &mut out),
                None => synod_volume_archive::rename(BufReader::new(reader), &names, &mut out),
            };
            (sent.and_then(|()| out.flush()), reading.join())
        });
        read.map_err(|_| "reading the copy has panicked".to_owned())??;
        match sent {
            Err(e) if e.kind() == ErrorKind::InvalidData => Err(Halt::Failed(e.to_string())),
            Err(e) if e.kind() != ErrorKind::BrokenPipe => Err(e.to_string().into()),
            _ => Ok(out.into_parts().0.remote.finish()?),
        }
    }

    /// Replaces the trial's job.
    pub fn start(&self, job: &Job) -> OpResult {
        drive(self.loader, end_trial_jobs)?;
        self.commit(|view| self.site.start(view, job, now_ms()))
    }

    /// Waits until a job runs steadily. Returns whether it has become healthy within `patience`.
    pub fn await_health(&self, job: &Job, patience: Duration) -> Result<bool, Halt> {
        let started = Instant::now();
        let mut running = None;
        let mut healthy = None::<(i64, Instant)>;
        loop {
            let view = self.view()?;
            let exits = view.task(&job.name, 0).map_or(0, |task| task.attempts.len());
            let instance = running_instance(&view, &job.name, 0);
            if !view.jobs.contains_key(&job.name) {
                return Err(Halt::Blocked(GAVE_WAY.into()));
            } else if exits >= EXITS_MAX || instance.is_none() && started.elapsed() > STEP_TIMEOUT {
                return Err(last_exit(&view, job));
            }
            if let Some((task, token)) = instance {
                healthy = healthy.filter(|(run, _)| *run == token && task.accepts_load);
                if !task.accepts_load {
                    if running.get_or_insert_with(Instant::now).elapsed() > patience {
                        return Ok(false);
                    }
                } else if healthy.get_or_insert((token, Instant::now())).1.elapsed() > SETTLE_TIME {
                    return Ok(true);
                }
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// Runs a command in a job's container, and tells its own failure from that of its surroundings.
    fn execute(
        &self,
        job: &Job,
        converse: impl FnOnce(&JobSnapshot) -> Result<String, CommandError>,
    ) -> Result<Exit, Halt> {
        let before = self.view()?;
        let error = match converse(&before) {
            Ok(output) => return Ok(Ok(output)),
            Err(error) => error,
        };
        std::thread::sleep(SETTLE_TIME);
        let after = self.view()?;
        let run = |view: &JobSnapshot| running_instance(view, &job.name, 0).map(|(_, token)| token);
        if !after.jobs.contains_key(&job.name) {
            return Err(Halt::Blocked(GAVE_WAY.into()));
        } else if run(&after).is_none() || run(&after) != run(&before) {
            return Err(last_exit(&after, job));
        }
        match error {
            CommandError::Exited { code, stderr } => Ok(Err((code, stderr))),
            CommandError::InputUnread => Err(Halt::Failed(error.to_string())),
            CommandError::Other(reason) => Err(Halt::Blocked(reason)),
        }
    }

    /// Runs a script with the dump as its input.
    pub fn load(&self, job: &Job, script: &Script) -> Result<Exit, Halt> {
        self.execute(job, |view| {
            let remote = RemoteCommand::start(self.loader.context, view, (&job.name, 0), script)?;
            let loaded = remote.feed(
                self.loader.repository,
                self.plan.copy.dump,
                &self.loader.context.progress(),
            );
            loaded.map(|()| String::new())
        })
    }

    /// Returns the whole dump, if it is smaller than `bytes_max`.
    pub fn small_dump(&self, bytes_max: u64) -> Result<Option<Vec<u8>>, Halt> {
        let dump = self.plan.copy.dump;
        let mut bytes = Vec::new();
        if dump.bytes >= bytes_max {
            return Ok(None);
        }
        for chunk in dump.read(self.loader.repository) {
            bytes.extend_from_slice(&chunk?);
        }
        Ok(Some(bytes))
    }

    pub fn check(&self, job: &Job, script: &Script) -> Result<Exit, Halt> {
        self.execute(job, |view| {
            read_output(RemoteCommand::start(self.loader.context, view, (&job.name, 0), script)?)
        })
    }

    pub fn run_builtin(&self, job: &Job, builtin: &Builtin) -> Result<Exit, Halt> {
        self.execute(job, |view| {
            read_output(RemoteCommand::open(true, |frames| {
                exec::start(self.loader.context, view, &job.name, 0, builtin.to_command(), frames)
            })?)
        })
    }
}

fn read_output(mut remote: RemoteCommand) -> Result<String, CommandError> {
    let started = Instant::now();
    let mut output = Vec::new();
    remote.end_input();
    while let Some(piece) = remote.next_output()? {
        output.extend(piece);
        output.truncate(OUTPUT_BYTES_MAX);
        if started.elapsed() > CHECK_TIMEOUT {
            return Err("a check took more than an hour".to_owned().into());
        }
    }
    remote.wait().map(|()| String::from_utf8_lossy(&output).into_owned())
}
