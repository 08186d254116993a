//! Runs one of a job's programs, with a thread each for its stdin, stdout and stderr.

use crate::stderr::{self, StderrOutput};
use crate::stdin::{RetryHints, StdinWriter};
use std::collections::BTreeMap;
use std::io::{self, Read};
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{ChildStderr, ChildStdin, ChildStdout, Command, ExitStatus, Stdio};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::{Duration, Instant};
use synod_mapreduce::{BadRecord, FailureCause, ProgramFailure};
use synod_process::{Program as Running, Tracking};

/// The requested pipe capacity, bytes.
pub const PIPE_BYTES: usize = 1 << 20;
/// The read buffer size.
const READ_BUFFER_BYTES: usize = 64 << 10;
/// Poll interval for the inactivity timeout.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// `ENOEXEC`, returned for a script without a shebang line.
const ENOEXEC: i32 = 8;

/// A cancellation handle that kills all running programs and prevents new ones.
#[derive(Default)]
pub struct CancelHandle {
    cancelled: AtomicBool,
    running: Mutex<Vec<Weak<Running>>>,
}

/// A started program with its pipes.
type Spawned = (Arc<Running>, ChildStdin, ChildStdout, ChildStderr);

impl CancelHandle {
    /// Kills all programs and prevents new ones.
    pub fn cancel(&self) {
        let running = self.running.lock().unwrap_or_else(PoisonError::into_inner);
        self.cancelled.store(true, Ordering::SeqCst);
        running.iter().filter_map(Weak::upgrade).for_each(|program| program.kill());
    }

    /// Returns whether the job was cancelled.
    pub fn is_cancelled(&self) -> bool {
        self.cancelled.load(Ordering::SeqCst)
    }

    /// Starts a program, unless the job was cancelled.
    fn spawn(&self, command: &mut Command) -> io::Result<Option<Spawned>> {
        let mut running = self.running.lock().unwrap_or_else(PoisonError::into_inner);
        if self.is_cancelled() {
            return Ok(None);
        }
        let mut program = Running::start(command, Tracking::Group)?;
        let pipes = program.stdin.take().zip(program.stdout.take()).zip(program.stderr.take());
        let program = Arc::new(program);
        running.retain(|other| other.strong_count() > 0);
        running.push(Arc::downgrade(&program));
        Ok(pipes.map(|((stdin, stdout), stderr)| (program, stdin, stdout, stderr)))
    }
}

/// The time a program last read, wrote or reported anything.
pub struct Activity {
    started: Instant,
    last_ms: AtomicU64,
}

impl Activity {
    fn new() -> Activity {
        Activity { started: Instant::now(), last_ms: AtomicU64::new(0) }
    }

    /// Records activity now.
    pub fn touch(&self) {
        let now = u64::try_from(self.started.elapsed().as_millis()).unwrap_or(u64::MAX);
        self.last_ms.store(now, Ordering::Relaxed);
    }

    fn idle_time(&self) -> Duration {
        let last = Duration::from_millis(self.last_ms.load(Ordering::Relaxed));
        self.started.elapsed().saturating_sub(last)
    }
}

/// A program to run.
pub struct Program<'a> {
    /// `mapper`, `combiner` or `reducer`.
    pub role: &'static str,
    /// The program and its arguments.
    pub args: &'a [String],
    /// The complete environment.
    pub env: &'a BTreeMap<String, String>,
    /// The working directory, which is searched for the program before `PATH`.
    pub dir: &'a Path,
    /// The inactivity timeout.
    pub idle_timeout: Option<Duration>,
    /// Hints for feeding input to a retried attempt.
    pub retry: &'a RetryHints,
}

/// The reason feeding a program stopped early.
pub enum FeedError {
    /// The program closed its stdin.
    Closed,
    /// Producing the input failed.
    Failed(FailureCause),
}

impl Program<'_> {
    fn command(&self) -> Command {
        let (name, arguments) = self.args.split_first().map_or(("", &[][..]), |(n, a)| (n, a));
        let local_path: PathBuf = self.dir.join(name).components().collect();
        let mut command =
            if local_path.is_file() { Command::new(local_path) } else { Command::new(name) };
        command.args(arguments);
        self.prepare(&mut command);
        command
    }

    fn prepare(&self, command: &mut Command) {
        command.env_clear().envs(self.env).current_dir(self.dir);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    }

    fn spawn(&self, cancel: &CancelHandle) -> io::Result<Option<Spawned>> {
        let mut command = self.command();
        match cancel.spawn(&mut command) {
            // Fall back to `/bin/sh`, as shells and Hadoop do.
            Err(e) if e.raw_os_error() == Some(ENOEXEC) => {
                let mut shell = Command::new("/bin/sh");
                shell.arg(command.get_program()).args(command.get_args());
                self.prepare(&mut shell);
                cancel.spawn(&mut shell)
            }
            spawned => spawned,
        }
    }

    /// Runs the program. `feed` writes its stdin, `on_stdout` receives its stdout, and `log` receives
    /// stderr lines other than reporter messages. Returns its counters and stderr tail.
    pub fn run(
        &self,
        cancel: &CancelHandle,
        log: &(dyn Fn(&[u8]) + Sync),
        feed: impl FnOnce(&mut StdinWriter) -> Result<(), FeedError> + Send,
        mut on_stdout: impl FnMut(&[u8]) -> Result<(), FailureCause>,
    ) -> Result<StderrOutput, FailureCause> {
        let started = self.spawn(cancel).map_err(|e| self.spawn_error(&e))?;
        let (program, stdin, mut stdout, stderr) = started.ok_or_else(interrupted)?;
        let _ = rustix::pipe::fcntl_setpipe_size(&stdout, PIPE_BYTES);
        let activity = &Activity::new();
        let program = &*program;
        let timed_out = &AtomicBool::new(false);
        std::thread::scope(|threads| {
            let (over, ended) = channel::<()>();
            let feeder = threads.spawn(move || {
                let mut pipe = StdinWriter::new(stdin, activity, self.retry);
                let feed_result = feed(&mut pipe);
                if let Err(FeedError::Failed(_)) = feed_result {
                    program.kill();
                }
                (feed_result, pipe.finish())
            });
            let stderr_output = threads.spawn(move || stderr::read(stderr, activity, log));
            threads.spawn(move || {
                while let (Err(RecvTimeoutError::Timeout), Some(max)) =
                    (ended.recv_timeout(POLL_INTERVAL), self.idle_timeout)
                {
                    if activity.idle_time() > max {
                        timed_out.store(true, Ordering::SeqCst);
                        return program.kill();
                    }
                }
            });
            let mut buffer = vec![0; READ_BUFFER_BYTES];
            let read_result = loop {
                match stdout.read(&mut buffer) {
                    Ok(0) => break Ok(()),
                    Ok(count) => {
                        activity.touch();
                        if let Err(cause) = on_stdout(&buffer[..count]) {
                            program.kill();
                            break Err(cause);
                        }
                    }
                    Err(e) if e.kind() == io::ErrorKind::Interrupted => {}
                    Err(e) => {
                        break Err(retryable(
                            &format!("reading the output of the {}", self.role),
                            &e,
                        ));
                    }
                }
            };
            drop(stdout);
            let (done, (feeder, record)) =
                feeder.join().unwrap_or((Err(FeedError::Closed), (0, None)));
            let status = program.wait();
            program.kill_remaining();
            let stderr_output = stderr_output.join().unwrap_or_default();
            drop(over);
            read_result?;
            if let Err(FeedError::Failed(cause)) = done {
                return Err(cause);
            }
            if cancel.is_cancelled() {
                return Err(interrupted());
            }
            let exit_reason = match status {
                _ if timed_out.load(Ordering::SeqCst) => {
                    let max = self.idle_timeout.unwrap_or_default().as_secs();
                    format!("killed because it did not read, write or report anything for {max} s")
                }
                Ok(status) if status.success() => return Ok(stderr_output),
                Ok(status) => describe_exit(status),
                Err(e) => return Err(retryable("waiting for a program", &e)),
            };
            Err(self.failure(exit_reason, stderr_output.tail, feeder, record))
        })
    }

    fn failure(
        &self,
        exit_reason: String,
        stderr: Vec<String>,
        bytes_fed: u64,
        record: Option<BadRecord>,
    ) -> FailureCause {
        let role = self.role.to_owned();
        let command = self.args.to_vec();
        FailureCause::Program(Box::new(ProgramFailure {
            role,
            command,
            exit_reason,
            stderr,
            bytes_fed,
            record,
        }))
    }

    /// Builds the error for a failed start, with a hint for the most common mistakes.
    fn spawn_error(&self, e: &io::Error) -> FailureCause {
        let name = self.args.first().map_or("", String::as_str);
        let local_path = self.dir.join(name);
        let first = std::fs::read(&local_path).unwrap_or_default();
        let first = first.split(|byte| *byte == b'\n').next().unwrap_or_default();
        let hint = match (first.strip_prefix(b"#!"), e.kind()) {
            (Some(line), io::ErrorKind::NotFound) if line.ends_with(b"\r") => {
                "its first line ends with CR LF: save it with Unix line endings (LF)".into()
            }
            (Some(line), io::ErrorKind::NotFound) => {
                let line = String::from_utf8_lossy(line);
                format!("its interpreter {:?} does not exist", line.trim())
            }
            (_, io::ErrorKind::NotFound) => "not found among the job's files or in PATH".into(),
            _ => e.to_string(),
        };
        FailureCause::Final { error: format!("the {} {name:?} cannot be run: {hint}", self.role) }
    }
}

fn describe_exit(status: ExitStatus) -> String {
    match (status.code(), status.signal()) {
        (Some(code), _) => format!("exit code {code}"),
        (None, signal) => format!("ended by signal {}", signal.unwrap_or(0)),
    }
}

/// Returns the cause for an interrupted task.
pub fn interrupted() -> FailureCause {
    FailureCause::Other { error: "interrupted".into() }
}

/// Wraps an I/O error as a retryable cause.
pub fn retryable(action: &str, e: &io::Error) -> FailureCause {
    FailureCause::Other { error: format!("{action}: {e}") }
}
