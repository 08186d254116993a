//! Saves and restores the data in volumes, with the commands of their services or as files.

use super::cluster::{block_on, with_retries};
use crate::CliResult;
use std::time::{Duration, Instant};
use synod_backup::{
    BackupError, Dump, DumpWriter, InstanceVolumes, ProgressFn, Repository, VolumeData,
};
use synod_cli::client::ConnectArgs;
use synod_cli::job::{exec, volume_transfer};
use synod_jobs::exec::{FRAME_BYTES_MAX, FrameKind, VolumeOperation};
use synod_jobs::{
    AUTOMATIC_DUMP_VARIABLE, Database, DumpAction, DumpTarget, Job, JobClient, JobSnapshot, Script,
    VolumeId,
};
use synod_supervisor::access::connect as connect_client;
use tokio::io::DuplexStream;
use tokio::runtime::Runtime;
use tokio::sync::mpsc;

/// How long a command may go without reading or writing.
const IDLE_TIMEOUT: Duration = Duration::from_secs(3_600);
/// The maximum age of the job snapshot before it is refreshed.
const VIEW_MAX_AGE: Duration = Duration::from_secs(1);
/// How long a worker takes to reload, as it does when a member joins.
const RELOAD_TIME: Duration = Duration::from_secs(2);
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
    result: tokio::task::JoinHandle<CliResult>,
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

    fn exceeded(&self, what: &str) -> String {
        let application = &self.application;
        format!(
            "the dumps of application {application} exceed their {what} limit; raise it with `synod application set {application} --dump-{what}`"
        )
    }
}

fn stall_error() -> String {
    format!("the command has made no progress for {} s", IDLE_TIMEOUT.as_secs())
}

impl RemoteCommand {
    pub fn start(
        connect: &ConnectArgs,
        view: &JobSnapshot,
        (service, instance): (&str, u32),
        Script { command, input }: &Script,
    ) -> CliResult<RemoteCommand> {
        let argv = shell_argv(command);
        let running = RemoteCommand::open(true, |frames| {
            exec::start(connect, view, service, instance, argv, frames)
        })?;
        for piece in input.as_bytes().chunks(FRAME_BYTES_MAX) {
            // The queue has room for more than a job's command.
            let _ = running.input.try_send(FrameKind::Stdin.encode(piece));
        }
        Ok(running)
    }

    pub fn start_transfer(
        connect: &ConnectArgs,
        view: &JobSnapshot,
        node: &str,
        request: (VolumeOperation, Vec<VolumeId>),
    ) -> CliResult<RemoteCommand> {
        RemoteCommand::open(false, |frames| {
            volume_transfer::start(connect, view, node, request, frames)
        })
    }

    fn open<F: Future<Output = CliResult<DuplexStream>>>(
        is_command: bool,
        start: impl FnOnce(mpsc::Receiver<Vec<u8>>) -> F,
    ) -> CliResult<RemoteCommand> {
        let runtime = super::new_runtime()?;
        let ((input, frames), (sender, stdout)) =
            (mpsc::channel(QUEUE_MAX), mpsc::channel(QUEUE_MAX));
        let output = runtime.block_on(start(frames))?;
        let result = runtime.spawn(volume_transfer::receive(output, sender, is_command));
        Ok(RemoteCommand { runtime, input, stdout, result })
    }

    /// Sends one frame of input, and discards the output meanwhile. Returns false if the command has
    /// ended.
    pub fn send(&mut self, data: &[u8]) -> CliResult<bool> {
        let (input, stdout) = (&self.input, &mut self.stdout);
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

    /// Returns the next piece of stdout, or `None` when the command has ended.
    pub fn next_output(&mut self) -> CliResult<Option<Vec<u8>>> {
        let stdout = &mut self.stdout;
        let next = async { tokio::time::timeout(IDLE_TIMEOUT, stdout.recv()).await };
        self.runtime.block_on(next).map_err(|_| stall_error())
    }

    /// Ends the input, discards the rest of the output, and fails unless the command exits with 0.
    pub fn finish(mut self) -> CliResult {
        self.send(&[])?;
        while self.next_output()?.is_some() {}
        self.runtime.block_on(&mut self.result).map_err(|e| e.to_string())?
    }

    /// Streams a dump to the command's stdin.
    pub fn load(
        mut self,
        repository: &Repository,
        dump: &Dump,
        progress: ProgressFn<'_>,
    ) -> CliResult {
        let mut done = 0;
        'input: for chunk in dump.read(repository) {
            for piece in chunk.map_err(|e| e.to_string())?.chunks(FRAME_BYTES_MAX) {
                if !self.send(piece)? {
                    break 'input;
                }
                done += piece.len() as u64;
                progress("loading a dump", done, Some(dump.bytes));
            }
        }
        self.finish()?;
        if done < dump.bytes {
            return Err("the command exited without reading the whole dump".into());
        }
        Ok(())
    }

    /// Stores the command's output. The inner error comes from the command, the outer one from the
    /// backup target.
    fn dump(
        mut self,
        repository: &Repository,
        budget: &mut DumpBudget,
        progress: ProgressFn<'_>,
    ) -> Result<CliResult<Dump>, BackupError> {
        let mut writer = DumpWriter::new(repository);
        // The queue has room, so this neither waits nor discards any output.
        let _ = self.input.try_send(FrameKind::Stdin.encode(&[]));
        let next = loop {
            let (started, stdout) = (Instant::now(), &mut self.stdout);
            let limit = budget.time.min(IDLE_TIMEOUT);
            let next =
                self.runtime.block_on(async { tokio::time::timeout(limit, stdout.recv()).await });
            let end = match next {
                Ok(None) => Some(Ok(())),
                Err(_) if limit == IDLE_TIMEOUT => Some(Err(stall_error())),
                Ok(Some(data)) if data.len() as u64 > budget.bytes => {
                    Some(Err(budget.exceeded("size")))
                }
                Ok(Some(data)) if !limit.is_zero() => {
                    budget.bytes -= data.len() as u64;
                    progress("saving a dump", writer.write(&data)?, None);
                    None
                }
                _ => Some(Err(budget.exceeded("time"))),
            };
            budget.time = budget.time.saturating_sub(started.elapsed());
            if let Some(end) = end {
                break end;
            }
        };
        let dump = writer.finish()?;
        Ok(next.and_then(|()| self.finish()).and_then(|()| match dump.bytes {
            0 => Err("the command wrote nothing to stdout".into()),
            _ => Ok(dump),
        }))
    }
}

/// Saves all volumes, and lists those that are left out with the reason.
pub(super) fn dump_all(
    runtime: &Runtime,
    connect: &ConnectArgs,
    repository: &Repository,
    progress: ProgressFn<'_>,
) -> Result<Vec<InstanceVolumes>, BackupError> {
    let read_view = || read_view(runtime, connect);
    let mut view = with_retries(read_view).map_err(BackupError::Cluster)?;
    let mut read_at = Instant::now();
    let (mut volumes, mut budgets) = (Vec::new(), std::collections::BTreeMap::new());
    for target in view.dump_targets() {
        let DumpTarget { application, service, instance, volumes: created_ms, mut action } = target;
        // An instance may have restarted during the previous dump.
        if read_at.elapsed() > VIEW_MAX_AGE {
            view = with_retries(read_view).map_err(BackupError::Cluster)?;
            read_at = Instant::now();
        }
        if matches!(action, DumpAction::Run(_)) {
            let removed = || DumpAction::Fail(format!("service {service} was changed meanwhile"));
            action = view.dump_action(&service, instance).unwrap_or_else(removed);
        }
        // The services without an application are unrelated, so each has its own budget.
        let is_unrelated = application == synod_jobs::DEFAULT_APPLICATION;
        let key = (application.clone(), is_unrelated.then(|| service.clone()));
        // Nobody has asked for the automatic dumps, so they must not use up the budget of the rest.
        let mut save = |is_automatic: bool, started: CliResult<RemoteCommand>| {
            let budget = budgets
                .entry((key.clone(), is_automatic))
                .or_insert_with(|| DumpBudget::new(&view, &application));
            started.map_or_else(
                |reason| Ok(Err(reason)),
                |running| running.dump(repository, budget, progress),
            )
        };
        let automatic = match &action {
            DumpAction::CopyFiles(_, ids) => view.automatic_dumps(ids),
            _ => Vec::new(),
        };
        let is_files = matches!(action, DumpAction::CopyFiles(..));
        let mut attempt = |view: &JobSnapshot| {
            let (started, what) = match &action {
                DumpAction::Skip(reason) => return Ok(VolumeData::Skipped(reason.clone())),
                DumpAction::Fail(reason) => return Ok(VolumeData::Failed(reason.clone())),
                DumpAction::Run(command) => {
                    let script = Script { command: command.clone(), input: String::new() };
                    let started =
                        RemoteCommand::start(connect, view, (&service, instance), &script);
                    (started, format!("the dump of service {service}"))
                }
                DumpAction::CopyFiles(node, ids) => {
                    let request = (VolumeOperation::Snapshot, ids.clone());
                    let started = RemoteCommand::start_transfer(connect, view, node, request);
                    (started, format!("copying its files from {node}"))
                }
            };
            let failed = |reason| VolumeData::Failed(format!("{what} failed: {reason}"));
            save(false, started).map(|saved| saved.map_or_else(failed, VolumeData::Dump))
        };
        let mut data = attempt(&view)?;
        if matches!(data, VolumeData::Failed(_)) && !matches!(action, DumpAction::Fail(_)) {
            // A task that starts during the pause spoils a copy, and a worker that reloads ends any.
            std::thread::sleep(RELOAD_TIME);
            let now = with_retries(read_view).map_err(BackupError::Cluster)?;
            if is_files || has_reloaded(&view, &now) {
                data = attempt(&now)?;
            }
        }
        let names = created_ms.keys().cloned().collect();
        let (database, remark) = (None, None);
        let first = InstanceVolumes {
            service,
            instance,
            names,
            created_ms,
            data,
            is_files,
            database,
            remark,
        };
        let mut dumps = Vec::new();
        for (job, database, is_preferred) in automatic {
            let started =
                RemoteCommand::start(connect, &view, (&job.name, 0), &database.dump_script(job));
            dumps
                .push((automatic_entry(&first, job, database, save(true, started)?), is_preferred));
        }
        volumes.extend(with_automatic_dumps(first, dumps));
    }
    Ok(volumes)
}

/// Returns whether a node's agent has started again between two views.
fn has_reloaded(before: &JobSnapshot, now: &JobSnapshot) -> bool {
    now.offers.iter().any(|(node, offer)| {
        before.offers.get(node).is_some_and(|old| old.record.started_ms != offer.record.started_ms)
    })
}

fn read_view(runtime: &Runtime, connect: &ConnectArgs) -> CliResult<JobSnapshot> {
    block_on(runtime, Duration::from_secs(connect.timeout), async {
        let jobs = JobClient::new(connect_client(&connect.endpoints).await?);
        jobs.view().await.map_err(|e| e.to_string())
    })
}

/// Describes the automatic dump of a service whose volumes are among `files`.
fn automatic_entry(
    files: &InstanceVolumes,
    job: &Job,
    database: Database,
    dump: CliResult<Dump>,
) -> InstanceVolumes {
    let mut created_ms = files.created_ms.clone();
    created_ms.retain(|name, _| job.volume_keys(0).any(|key| key.0 == *name));
    InstanceVolumes {
        service: job.name.clone(),
        instance: 0,
        names: created_ms.keys().cloned().collect(),
        created_ms,
        data: dump.map_or_else(VolumeData::Failed, VolumeData::Dump),
        is_files: false,
        database: Some(database.name().into()),
        remark: None,
    }
}

/// Orders a copy of files and its automatic dumps by preference. If one kind has failed and the
/// other stands in for it, the failure is only a remark.
fn with_automatic_dumps(
    mut files: InstanceVolumes,
    dumps: Vec<(InstanceVolumes, bool)>,
) -> Vec<InstanceVolumes> {
    let (mut before, mut after) = (Vec::new(), Vec::new());
    for (mut dump, is_preferred) in dumps {
        match (dump.omission_reason(), files.omission_reason()) {
            (Some(reason), _) => {
                files.remark = Some(format!(
                    "the automatic dump of service {} failed ({AUTOMATIC_DUMP_VARIABLE}=off turns it off): {reason}",
                    dump.service
                ));
            }
            (None, Some(reason)) if dump.names == files.names => {
                dump.remark = Some(format!("it has only a dump, because {reason}"));
                return vec![dump];
            }
            _ if is_preferred => before.push(dump),
            _ => after.push(dump),
        }
    }
    before.into_iter().chain([files]).chain(after).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_kind_of_copy_stands_in_for_the_other() {
        let copy = |is_files: bool, is_saved: bool| InstanceVolumes {
            service: "db".into(),
            instance: 0,
            names: vec!["data".into()],
            created_ms: Default::default(),
            data: match is_saved {
                true => VolumeData::Dump(Dump { bytes: 1, chunks: Vec::new() }),
                false => VolumeData::Failed("no".into()),
            },
            is_files,
            database: None,
            remark: None,
        };
        let stored = |files: bool, dump: bool| -> Vec<_> {
            let all = with_automatic_dumps(copy(true, files), vec![(copy(false, dump), false)]);
            all.iter().map(|v| (v.is_files, v.dump().is_some(), v.remark.is_some())).collect()
        };
        assert_eq!(stored(true, true), [(true, true, false), (false, true, false)]);
        assert_eq!(stored(true, false), [(true, true, true)]);
        assert_eq!(stored(false, true), [(false, true, true)]);
        assert_eq!(stored(false, false), [(true, false, true)]);
    }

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
