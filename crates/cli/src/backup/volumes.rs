//! Runs the commands with which a service dumps and restores the data in its volumes.

use super::cluster::{block_on, with_retries};
use crate::CliResult;
use crate::client::ConnectArgs;
use crate::job::exec;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};
use synod_backup::{
    BackupError, Dump, DumpWriter, InstanceVolumes, ProgressFn, Repository, VolumeData,
};
use synod_jobs::agent::exec::{FRAME_BYTES_MAX, FrameKind};
use synod_jobs::{JobClient, JobSnapshot};
use synod_supervisor::access::connect as connect_client;
use tokio::io::DuplexStream;
use tokio::runtime::Runtime;
use tokio::sync::mpsc;

/// The variables in a service's environment that hold its commands.
const DUMP_VARIABLE: &str = "SYNOD_BACKUP_DUMP";
pub(super) const RESTORE_VARIABLE: &str = "SYNOD_BACKUP_RESTORE";
/// How long a command may go without reading or writing.
const IDLE_TIMEOUT: Duration = Duration::from_secs(3_600);
/// How long a node may be silent. It sends pings while a command runs.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(60);
/// How much of a failed command's stderr is reported.
const STDERR_BYTES_MAX: usize = 1 << 10;
/// The maximum age of the job snapshot before it is refreshed.
const VIEW_MAX_AGE: Duration = Duration::from_secs(1);
/// The capacity of the frame queue in each direction.
const QUEUE_MAX: usize = 16;

/// Returns the command in one of a service's environment variables.
pub(super) fn command_from_env<'a>(
    view: &'a JobSnapshot,
    service: &str,
    variable: &str,
) -> Option<&'a str> {
    let command = view.jobs.get(service)?.record.job.env.get(variable)?;
    Some(command.trim()).filter(|command| !command.is_empty())
}

/// Forwards a command's stdout, and fails unless the command exits with 0.
async fn receive(mut frames: DuplexStream, stdout: mpsc::Sender<Vec<u8>>) -> CliResult {
    let mut stderr = Vec::new();
    loop {
        let frame = tokio::time::timeout(SILENCE_TIMEOUT, FrameKind::read(&mut frames)).await;
        let frame = frame.map_err(|_| "the node has stopped responding")?;
        match frame.map_err(|e| format!("the connection was lost: {e}"))? {
            (FrameKind::Stdout, data) => drop(stdout.send(data).await),
            (FrameKind::Stderr, data) => {
                stderr.extend(data);
                stderr.drain(..stderr.len().saturating_sub(STDERR_BYTES_MAX));
            }
            (FrameKind::Exit, code) => {
                let stderr = String::from_utf8_lossy(&stderr);
                return match code.first().copied().unwrap_or(1) {
                    0 => Ok(()),
                    code => Err(format!("exit code {code}: {}", stderr.trim())),
                };
            }
            _ => {}
        }
    }
}

/// A shell command that runs in an instance. Dropping it hangs up on the command.
pub(super) struct RemoteCommand {
    /// A dedicated runtime, so that dropping it closes the connection.
    runtime: Runtime,
    input: mpsc::Sender<Vec<u8>>,
    stdout: mpsc::Receiver<Vec<u8>>,
    result: tokio::task::JoinHandle<CliResult>,
}

fn stall_error() -> String {
    format!("the command has made no progress for {} s", IDLE_TIMEOUT.as_secs())
}

impl RemoteCommand {
    pub fn start(
        connect: &ConnectArgs,
        view: &JobSnapshot,
        (service, instance): (&str, u32),
        command: &str,
    ) -> CliResult<RemoteCommand> {
        let runtime = super::new_runtime()?;
        let ((input, frames), (sender, stdout)) =
            (mpsc::channel(QUEUE_MAX), mpsc::channel(QUEUE_MAX));
        let argv = ["sh", "-c", command].map(str::to_owned).to_vec();
        let output =
            runtime.block_on(exec::start(connect, view, service, instance, argv, frames))?;
        let result = runtime.spawn(receive(output, sender));
        Ok(RemoteCommand { runtime, input, stdout, result })
    }

    /// Sends one frame of input, and discards the output meanwhile. Returns false if the command has
    /// ended.
    fn send(&mut self, data: &[u8]) -> CliResult<bool> {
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
    fn next_output(&mut self) -> CliResult<Option<Vec<u8>>> {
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
        progress: ProgressFn<'_>,
    ) -> Result<CliResult<Dump>, BackupError> {
        let mut writer = DumpWriter::new(repository);
        // The queue is empty, so this neither waits nor discards any output.
        let _ = self.input.try_send(FrameKind::Stdin.encode(&[]));
        let mut next = self.next_output();
        while let Ok(Some(data)) = &next {
            progress("saving a dump", writer.write(data)?, None);
            next = self.next_output();
        }
        let dump = writer.finish()?;
        Ok(next.and_then(|_| self.finish()).and_then(|()| match dump.bytes {
            0 => Err("the command wrote nothing to stdout".into()),
            _ => Ok(dump),
        }))
    }
}

/// Dumps the volumes of every instance whose service has a dump command, and lists all other
/// volumes as skipped.
pub(super) fn dump_all(
    runtime: &Runtime,
    connect: &ConnectArgs,
    repository: &Repository,
    progress: ProgressFn<'_>,
) -> Result<Vec<InstanceVolumes>, BackupError> {
    let read_view = || {
        block_on(runtime, Duration::from_secs(connect.timeout), async {
            let jobs = JobClient::new(connect_client(&connect.endpoints).await?);
            jobs.view().await.map_err(|e| e.to_string())
        })
    };
    let mut view = with_retries(read_view).map_err(BackupError::Cluster)?;
    let mut read_at = Instant::now();
    let mut instances: BTreeMap<(String, u32), Vec<String>> = BTreeMap::new();
    for (key, _) in view.volumes.iter().filter(|(_, volume)| !volume.record.removing) {
        let service = view.volume_user(key).unwrap_or_default().to_owned();
        instances.entry((service, key.1)).or_default().push(key.0.clone());
    }
    let mut volumes = Vec::new();
    for ((service, instance), names) in instances {
        // An instance may have restarted during the previous dump.
        if read_at.elapsed() > VIEW_MAX_AGE {
            view = with_retries(read_view).map_err(BackupError::Cluster)?;
            read_at = Instant::now();
        }
        let data = match command_from_env(&view, &service, DUMP_VARIABLE) {
            None if service.is_empty() => VolumeData::Skipped("no service uses it".into()),
            None => VolumeData::Skipped(format!(
                "service {service} has no dump command ({DUMP_VARIABLE} is not set)"
            )),
            Some(command) => {
                let dumped = match RemoteCommand::start(
                    connect,
                    &view,
                    (service.as_str(), instance),
                    command,
                ) {
                    Ok(running) => running.dump(repository, progress)?,
                    Err(reason) => Err(reason),
                };
                let failed = |reason| format!("the dump of service {service} failed: {reason}");
                dumped.map_err(failed).map_or_else(VolumeData::Failed, VolumeData::Dump)
            }
        };
        volumes.push(InstanceVolumes { service, instance, names, data });
    }
    Ok(volumes)
}
