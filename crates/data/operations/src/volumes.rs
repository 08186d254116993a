//! Saves and restores the data in volumes, with the commands of their services or as files.

mod automatic;
mod earlier;
mod output;

use crate::cluster::{block_on, with_retries};
use crate::exec::CommandError;
use crate::model::backup::{DumpAction, DumpTarget, dump_action, dump_targets};
use crate::rebuild::ReleaseWatch;
use crate::{Context, OpResult, exec, volume_transfer};
use earlier::EarlierCopies;
use output::{Output, Stored};
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};
use synod_backup::{
    BackupError, Dump, InstanceVolumes, PackedWriter, ProgressFn, Repository, VolumeData,
};
use synod_jobs_client::JobClient;
use synod_jobs_client::exec::{FRAME_BYTES_MAX, FrameKind, VolumeOperation};
use synod_jobs_records::volumes::replicas::{database_with, sole_primary};
use synod_jobs_records::{Job, JobSnapshot, PrimaryCheck, VolumeId};
use synod_jobs_rules::volumes::databases::Script;
use tokio::io::DuplexStream;
use tokio::runtime::Runtime;
use tokio::sync::mpsc;

/// How long a command may go without reading or writing.
const IDLE_TIMEOUT: Duration = Duration::from_secs(3_600);
/// The maximum age of the job snapshot before it is refreshed.
const VIEW_MAX_AGE: Duration = Duration::from_secs(1);
/// How long a worker takes to reload, as it does when a member joins.
const RELOAD_TIME: Duration = Duration::from_secs(2);
/// How many times as long a busy worker may take.
const RELOAD_WAITS_MAX: usize = 5;
/// How long a replicated database may take to elect a primary.
const FAILOVER_TIME: Duration = Duration::from_secs(45);
/// How many primaries of one database a backup tries to copy.
const PRIMARY_COPIES_MAX: usize = 3;
/// The capacity of the frame queue in each direction.
const QUEUE_MAX: usize = 16;

/// Runs its first argument with `pipefail`, without which `pg_dump | gzip` would hide a failure.
/// Some versions of dash lack that option.
const WITH_PIPEFAIL: &str = r#"for shell in sh bash; do
    if $shell -o pipefail -c : 2>/dev/null; then exec $shell -o pipefail -c "$1"; fi
done
exec sh -c "$1""#;

/// Returns the arguments that run a shell command.
fn shell_argv(command: &str) -> Vec<String> {
    let has_pipe = command.split("||").any(|part| part.contains('|'));
    let argv: &[&str] =
        if has_pipe { &["sh", "-c", WITH_PIPEFAIL, "sh", command] } else { &["sh", "-c", command] };
    argv.iter().map(|&arg| arg.to_owned()).collect()
}

/// A shell command that runs in an instance, or an operation on a node's volumes. Dropping it hangs up on the command.
pub(super) struct RemoteCommand {
    /// A dedicated runtime, so that dropping it closes the connection.
    runtime: Runtime,
    input: mpsc::Sender<Vec<u8>>,
    stdout: mpsc::Receiver<Vec<u8>>,
    result: tokio::task::JoinHandle<Result<(), CommandError>>,
}

/// Why a command runs. Each purpose has its own budget: nobody has asked for the automatic dumps, and a
/// flush matters most when a dump has run out of time.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Purpose {
    Requested,
    AutomaticDump,
    Flush,
}

/// What is left of the time and the bytes that an application's dumps may take in this backup.
struct DumpBudget {
    application: String,
    time: Duration,
    bytes: u64,
}

impl DumpBudget {
    fn new(view: &JobSnapshot, application: &str) -> DumpBudget {
        let (seconds, bytes) = view.application(application).dump_limits();
        DumpBudget { application: application.into(), time: Duration::from_secs(seconds), bytes }
    }

    fn exceeded(&self, what: &str, flag: &'static str) -> String {
        let application = &self.application;
        format!(
            "the dumps of application {application} exceed their {what} limit; raise it with {}",
            synod_advice::application_set(application).flag(flag)
        )
    }
}

fn stall_error() -> String {
    format!("the command has made no progress for {} s", IDLE_TIMEOUT.as_secs())
}

impl RemoteCommand {
    pub fn start(
        context: &Context,
        view: &JobSnapshot,
        (service, instance): (&str, u32),
        Script { command, input }: &Script,
    ) -> OpResult<RemoteCommand> {
        let argv = shell_argv(command);
        let running = RemoteCommand::open(true, |frames| {
            exec::start(context, view, service, instance, argv, frames)
        })?;
        for piece in input.as_bytes().chunks(FRAME_BYTES_MAX) {
            // The queue has room for more than a job's command.
            let _ = running.input.try_send(FrameKind::Stdin.encode(piece));
        }
        Ok(running)
    }

    pub fn start_transfer(
        context: &Context,
        view: &JobSnapshot,
        node: &str,
        request: (VolumeOperation, Vec<VolumeId>),
    ) -> OpResult<RemoteCommand> {
        RemoteCommand::open(false, |frames| {
            volume_transfer::start(context, view, node, request, frames)
        })
    }

    pub fn open<F: Future<Output = OpResult<DuplexStream>>>(
        is_command: bool,
        start: impl FnOnce(mpsc::Receiver<Vec<u8>>) -> F,
    ) -> OpResult<RemoteCommand> {
        RemoteCommand::open_on(super::new_runtime()?, is_command, start)
    }

    pub fn open_on<F: Future<Output = OpResult<DuplexStream>>>(
        runtime: Runtime,
        is_command: bool,
        start: impl FnOnce(mpsc::Receiver<Vec<u8>>) -> F,
    ) -> OpResult<RemoteCommand> {
        let ((input, frames), (sender, stdout)) =
            (mpsc::channel(QUEUE_MAX), mpsc::channel(QUEUE_MAX));
        let output = runtime.block_on(start(frames))?;
        let result =
            runtime.spawn(synod_task::boxed(exec::forward_output(output, sender, is_command)));
        Ok(RemoteCommand { runtime, input, stdout, result })
    }

    /// Sends one frame of input, and discards the output meanwhile. Returns false if the command has
    /// ended.
    pub fn send(&mut self, data: &[u8]) -> OpResult<bool> {
        let input = &self.input;
        let stdout = &mut self.stdout;
        let sent = async {
            let ended = async { while stdout.recv().await.is_some() {} };
            tokio::select! {
                sent = input.send(FrameKind::Stdin.encode(data)) => sent.is_ok(),
                () = ended => false,
            }
        };
        let sent = self.runtime.block_on(async { tokio::time::timeout(IDLE_TIMEOUT, sent).await });
        sent.map_err(|_| stall_error())
    }

    /// Ends the input of a command that has got little or none, without discarding any output.
    pub fn end_input(&self) {
        let _ = self.input.try_send(FrameKind::Stdin.encode(&[]));
    }

    /// Returns the next piece of stdout, or `None` when the command has ended.
    pub fn next_output(&mut self) -> OpResult<Option<Vec<u8>>> {
        let stdout = &mut self.stdout;
        let next = async { tokio::time::timeout(IDLE_TIMEOUT, stdout.recv()).await };
        self.runtime.block_on(next).map_err(|_| stall_error())
    }

    /// Ends the input, discards the rest of the output, and fails unless the command exits with 0.
    pub fn wait(mut self) -> Result<(), CommandError> {
        self.send(&[])?;
        while self.next_output()?.is_some() {}
        self.runtime.block_on(&mut self.result).map_err(|e| e.to_string())?
    }

    /// Returns why a command has ended before its input.
    pub fn reason_for_end(&mut self) -> String {
        match self.runtime.block_on(&mut self.result) {
            Ok(Ok(())) => CommandError::InputUnread.into(),
            Ok(Err(error)) => error.into(),
            Err(error) => error.to_string(),
        }
    }

    /// Like [`Self::wait`], for a caller that needs only the message.
    pub fn finish(self) -> OpResult {
        Ok(self.wait()?)
    }

    /// Like [`Self::finish`], but hangs up at a deadline.
    pub fn finish_by(mut self, deadline: Instant) -> OpResult {
        self.end_input();
        let stdout = &mut self.stdout;
        let ended = async { while stdout.recv().await.is_some() {} };
        let ended = async { tokio::time::timeout_at(deadline.into(), ended).await };
        self.runtime.block_on(ended).map_err(|_| "it has run out of time")?;
        self.finish()
    }

    /// Like [`Self::feed`], for a caller that needs only the message.
    pub fn load(self, repository: &Repository, dump: &Dump, progress: ProgressFn<'_>) -> OpResult {
        Ok(self.feed(repository, dump, progress)?)
    }

    /// Streams a dump to the command's stdin.
    pub fn feed(
        mut self,
        repository: &Repository,
        dump: &Dump,
        progress: ProgressFn<'_>,
    ) -> Result<(), CommandError> {
        let mut done = 0;
        for chunk in dump.read(repository) {
            for piece in chunk.map_err(|e| e.to_string())?.chunks(FRAME_BYTES_MAX) {
                if !self.send(piece)? {
                    self.wait()?;
                    return Err(CommandError::InputUnread);
                }
                done += piece.len() as u64;
                progress("loading a dump", done, Some(dump.content_bytes().max(done)));
            }
        }
        self.wait()
    }
}

/// Saves the volumes of one backup.
struct VolumeSaver<'a> {
    runtime: &'a Runtime,
    context: &'a Context,
    repository: &'a Repository,
    progress: ProgressFn<'a>,
    view: JobSnapshot,
    read_at: Instant,
    /// The budgets by application, by unrelated service, and by purpose.
    budgets: BTreeMap<(String, Option<String>, Purpose), DumpBudget>,
    earlier: EarlierCopies,
}

/// Saves all volumes, or those of one application, and lists those that are left out with the reason.
pub(super) fn dump_all(
    runtime: &Runtime,
    context: &Context,
    repository: &Repository,
    application: Option<&str>,
    releases: &ReleaseWatch,
    progress: ProgressFn<'_>,
) -> Result<Vec<InstanceVolumes>, BackupError> {
    let first = read_view(runtime, context)?;
    let view = first.clone();
    let read_at = Instant::now();
    let budgets = BTreeMap::new();
    let earlier = EarlierCopies::default();
    let mut saver =
        VolumeSaver { runtime, context, repository, progress, view, read_at, budgets, earlier };
    let database_of = |target: &DumpTarget| {
        let job = database_with(&first.jobs, target.volumes.keys().next()?)?;
        (job.name == target.service && !matches!(target.action, DumpAction::Skip(_))).then_some(job)
    };
    let mut targets = dump_targets(&first);
    let mut volumes = Vec::new();
    let mut saved = BTreeSet::new();
    targets.retain(|target| application.is_none_or(|name| target.application == name));

    // An application's volumes belong together, and copying those that no service uses pauses nothing.
    let is_skipped = |target: &DumpTarget| matches!(target.action, DumpAction::Skip(_));
    let wanted = targets.iter().filter(|target| !is_skipped(target) && releases.wants(target));
    let wanted = BTreeSet::from_iter(wanted.map(|target| target.application.clone()));
    for target in targets.iter_mut().filter(|target| !is_skipped(target)) {
        let is_unused = |id: &VolumeId| first.volume_users(&id.key()).is_empty();
        let is_idle =
            matches!(&target.action, DumpAction::CopyFiles(_, ids) if ids.iter().all(is_unused));
        if !is_idle && !wanted.contains(&target.application) {
            target.action =
                DumpAction::Skip("the backup is for another application's release".into());
        }
    }

    for target in &targets {
        match database_of(target) {
            None => volumes.extend(saver.save(target)?),
            Some(job) if saved.insert(&job.name) => {
                let replicas = targets.iter().filter(|other| database_of(other) == Some(job));
                volumes.extend(saver.save_database(job, &Vec::from_iter(replicas))?);
            }
            Some(_) => {}
        }
    }
    Ok(volumes)
}

impl VolumeSaver<'_> {
    /// Reads the jobs again, and returns the previous view.
    fn refresh(&mut self) -> Result<JobSnapshot, BackupError> {
        let view = read_view(self.runtime, self.context)?;
        self.read_at = Instant::now();
        Ok(std::mem::replace(&mut self.view, view))
    }

    /// An instance may have restarted during the previous command.
    fn refresh_if_old(&mut self) -> Result<(), BackupError> {
        if self.read_at.elapsed() > VIEW_MAX_AGE {
            self.refresh()?;
        }
        Ok(())
    }

    /// Returns a database's primary and its token, and outlasts a failover.
    fn await_primary(&mut self, job: &Job) -> Result<Option<(u32, i64)>, BackupError> {
        let started = Instant::now();
        loop {
            self.refresh()?;
            let primary = sole_primary(&self.view, job);
            if primary.is_some() || started.elapsed() > FAILOVER_TIME {
                return Ok(primary);
            }
            (self.progress)("waiting for a database to have a primary", 0, None);
            std::thread::sleep(VIEW_MAX_AGE);
        }
    }

    /// Saves the replica that is the primary before and after its copy. It has all earlier commits, and
    /// was not rewound meanwhile. Returns nothing if there is none.
    fn save_primary(
        &mut self,
        job: &Job,
        replicas: &[&DumpTarget],
    ) -> Result<Vec<InstanceVolumes>, BackupError> {
        let interval = job.primary_check().map_or(0, PrimaryCheck::interval_millis);
        let mut primary = self.await_primary(job)?;
        for _ in 0..PRIMARY_COPIES_MAX {
            let Some(before) = primary else { break };
            let mut copies = Vec::new();
            for target in replicas.iter().filter(|target| target.instance == before.0) {
                copies.extend(self.save(target)?);
            }
            // The view must show a check that ran after the copy.
            std::thread::sleep(Duration::from_millis(interval).min(FAILOVER_TIME) + VIEW_MAX_AGE);
            primary = self.await_primary(job)?;
            if primary == Some(before) {
                copies.iter_mut().for_each(|copy| copy.is_primary = true);
                return Ok(copies);
            }
            self.context
                .note(&format!("the primary of {} has changed while it was copied", job.name));
        }
        Ok(Vec::new())
    }

    /// Saves a replicated database. The primary comes first, so that the standbys cannot use up its budget.
    fn save_database(
        &mut self,
        job: &Job,
        replicas: &[&DumpTarget],
    ) -> Result<Vec<InstanceVolumes>, BackupError> {
        let mut volumes = self.save_primary(job, replicas)?;
        let primary = volumes.first().map(|copy| copy.instance);
        for target in replicas.iter().filter(|target| Some(target.instance) != primary) {
            for mut copy in self.save(target)? {
                if primary.is_none() {
                    copy.remark = Some(format!(
                        "{} had no steady primary, so this copy may lack commits",
                        job.name
                    ));
                } else if let VolumeData::Failed(reason) = &copy.data {
                    copy.data = VolumeData::Skipped(format!(
                        "it is a standby, which a restore does not need, and {reason}"
                    ));
                }
                volumes.push(copy);
            }
        }
        volumes.sort_by_key(|copy| copy.instance);
        Ok(volumes)
    }

    /// Stores a command's output.
    fn store(
        &mut self,
        target: &DumpTarget,
        purpose: Purpose,
        started: OpResult<RemoteCommand>,
        files: Option<PackedWriter>,
    ) -> Stored {
        let DumpTarget { application, service, .. } = target;
        // The services without an application are unrelated, so each has its own budget.
        let unrelated =
            (application == synod_jobs_records::DEFAULT_APPLICATION).then(|| service.clone());
        let budget = self.budgets.entry((application.clone(), unrelated, purpose));
        let budget = budget.or_insert_with(|| DumpBudget::new(&self.view, application));
        match (started.map(|running| Output::new(running, budget, self.progress)), files) {
            (Ok(output), Some(writer)) => output.store_files(writer),
            (Ok(output), None) => output.store_whole(self.repository),
            (Err(reason), _) => Ok(Err(reason.into())),
        }
    }

    /// Copies what has changed since an earlier copy, or everything if that copy is damaged.
    fn copy_files(&mut self, target: &DumpTarget, node: &str, ids: &[VolumeId]) -> Stored {
        let repository = self.repository;
        let database = target.volumes.keys().find_map(|name| database_with(&self.view.jobs, name));
        let primary = database.and_then(|job| sole_primary(&self.view, job));
        let is_standby = primary.is_some_and(|(instance, _)| instance != target.instance);

        let earlier = self.earlier.find(repository, target);
        let incremental =
            earlier.map(|earlier| PackedWriter::since(repository, earlier, is_standby));
        let mut copy = |writer: PackedWriter| {
            let request = (VolumeOperation::Snapshot, ids.to_vec());
            let started = RemoteCommand::open(false, |frames| {
                volume_transfer::start_with(self.context, &self.view, node, request, true, frames)
            });
            self.store(target, Purpose::Requested, started, Some(writer))
        };
        let damage = match incremental.map(|writer| writer.and_then(&mut copy)) {
            Some(Err(e @ BackupError::Damaged { .. })) => e,
            Some(stored) => return stored,
            None => return copy(PackedWriter::new(repository)),
        };
        let mut dump = copy(PackedWriter::new(repository))?;
        if let Ok(Dump { packed: Some(packed), .. }) = &mut dump {
            packed.add_warning(&format!(
                "all files were copied again, and its earlier backups may not restore: {damage}"
            ));
        }
        Ok(dump)
    }

    fn attempt(
        &mut self,
        target: &DumpTarget,
        action: &DumpAction,
    ) -> Result<VolumeData, BackupError> {
        let context = self.context;
        let view = &self.view;
        let service = &target.service;
        let (stored, what) = match action {
            DumpAction::Skip(reason) => return Ok(VolumeData::Skipped(reason.clone())),
            DumpAction::Fail(reason) => return Ok(VolumeData::Failed(reason.clone())),
            DumpAction::Run(command) => {
                let script = Script { command: command.clone(), input: String::new() };
                let started =
                    RemoteCommand::start(context, view, (service, target.instance), &script);
                (
                    self.store(target, Purpose::Requested, started, None)?,
                    format!("the dump of service {service}"),
                )
            }
            DumpAction::CopyFiles(node, ids) => {
                (self.copy_files(target, node, ids)?, format!("copying its files from {node}"))
            }
        };
        let failed = |reason| VolumeData::Failed(format!("{what} failed: {reason}"));
        Ok(stored.map_or_else(failed, VolumeData::Dump))
    }

    /// Saves the volumes of one instance.
    fn save(&mut self, target: &DumpTarget) -> Result<Vec<InstanceVolumes>, BackupError> {
        let DumpTarget { service, instance, action, .. } = target;
        self.refresh_if_old()?;
        let action = match action {
            DumpAction::CopyFiles(_, ids) => return self.save_files_and_dumps(target, ids),
            DumpAction::Run(_) => {
                dump_action(&self.view, service, *instance).unwrap_or_else(|| {
                    DumpAction::Fail(format!("service {service} was changed meanwhile"))
                })
            }
            other => other.clone(),
        };
        Ok(with_host_paths_apart(self.save_by(target, &action)?))
    }

    /// Gives the node of the volumes time to finish a reload. Returns whether any node has reloaded.
    fn wait_for_reload(&mut self, target: &DumpTarget) -> Result<bool, BackupError> {
        let before = self.refresh()?;
        let mut keys = target.volumes.keys().map(|name| (name.clone(), target.instance));
        let node = keys.find_map(|key| Some(&before.volumes.get(&key)?.record.node));
        for _ in 0..RELOAD_WAITS_MAX {
            std::thread::sleep(RELOAD_TIME);
            self.refresh()?;
            if node.is_some_and(|node| has_reloaded(&before, &self.view, node)) {
                break;
            }
        }
        Ok(before.offers.keys().any(|node| has_reloaded(&before, &self.view, node)))
    }

    /// Makes one copy, and tries again if the failure may be transient.
    fn save_by(
        &mut self,
        target: &DumpTarget,
        action: &DumpAction,
    ) -> Result<InstanceVolumes, BackupError> {
        let is_files = matches!(action, DumpAction::CopyFiles(..));
        let mut data = self.attempt(target, action)?;
        if matches!(data, VolumeData::Failed(_)) && !matches!(action, DumpAction::Fail(_)) {
            // A task that starts during the pause spoils a copy, and a worker that reloads ends any.
            if self.wait_for_reload(target)? || is_files {
                data = self.attempt(target, action)?;
            }
        }
        Ok(InstanceVolumes {
            service: target.service.clone(),
            instance: target.instance,
            names: target.volumes.keys().cloned().collect(),
            created_ms: target.volumes.clone(),
            data,
            is_files,
            database: None,
            remark: None,
            is_primary: false,
            flushed: Vec::new(),
            may_lack_migrations: false,
        })
    }
}

/// Gives the host paths of a dump an entry of their own, because restores and trials fill only volumes.
fn with_host_paths_apart(copy: InstanceVolumes) -> Vec<InstanceVolumes> {
    let part = |is_of_host: bool| {
        let mut part = copy.clone();
        part.names.retain(|name| name.starts_with('/') == is_of_host);
        part.created_ms.retain(|name, _| name.starts_with('/') == is_of_host);
        (!part.names.is_empty()).then_some(part)
    };
    [false, true].into_iter().filter_map(part).collect()
}

/// Returns whether a node's agent has started again between two views.
fn has_reloaded(before: &JobSnapshot, now: &JobSnapshot, node: &str) -> bool {
    let offers = before.offers.get(node).zip(now.offers.get(node));
    offers.is_some_and(|(old, new)| old.record.started_ms != new.record.started_ms)
}

fn read_view(runtime: &Runtime, context: &Context) -> Result<JobSnapshot, BackupError> {
    let read = || {
        block_on(runtime, Duration::from_secs(context.timeout), async {
            let jobs = JobClient::new(context.client().await?);
            jobs.view().await.map_err(|e| e.to_string())
        })
    };
    with_retries(read).map_err(BackupError::Cluster)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failure_inside_a_pipe_fails_the_command() {
        let run = |command: &str| {
            let argv = shell_argv(command);
            let output = std::process::Command::new(&argv[0]).args(&argv[1..]).output().unwrap();
            (output.status.code(), String::from_utf8(output.stdout).unwrap())
        };
        assert_eq!(run("(echo half; exit 3) | cat"), (Some(3), "half\n".into()));
        assert_eq!(run("echo 'a \"b' | tr a c"), (Some(0), "c \"b\n".into()));
        assert_eq!(run("false || echo ok"), (Some(0), "ok\n".into()));
    }
}
