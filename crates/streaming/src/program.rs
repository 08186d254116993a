//! Runs one of a job's programs, with a thread each for its stdin, stdout and stderr.

use crate::feed::{Care, Feed};
use crate::stderr::{self, Stderr};
use std::collections::BTreeMap;
use std::io::{self, Read};
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{ChildStderr, ChildStdin, ChildStdout, Command, ExitStatus, Stdio};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::{Duration, Instant};
use synod_keeper::{Program as Running, Reach};
use synod_mapreduce::{Broken, Cause, Record};

/// The requested pipe capacity, bytes.
pub const PIPE: usize = 1 << 20;
/// The read buffer size.
const READ: usize = 64 << 10;
/// Poll interval for the inactivity timeout.
const LOOK_EVERY: Duration = Duration::from_millis(500);
/// `ENOEXEC`, returned for a script without a shebang line.
const NO_FORMAT: i32 = 8;

/// A cancellation handle that kills all running programs and prevents new ones.
#[derive(Default)]
pub struct Stop {
    stopped: AtomicBool,
    running: Mutex<Vec<Weak<Running>>>,
}

/// A started program with its pipes.
type Begun = (Arc<Running>, ChildStdin, ChildStdout, ChildStderr);

impl Stop {
    /// Kills all programs and prevents new ones.
    pub fn stop(&self) {
        let running = self.running.lock().unwrap_or_else(PoisonError::into_inner);
        self.stopped.store(true, Ordering::SeqCst);
        running.iter().filter_map(Weak::upgrade).for_each(|program| program.kill());
    }

    /// Returns whether the job was cancelled.
    pub fn is_stopped(&self) -> bool {
        self.stopped.load(Ordering::SeqCst)
    }

    /// Starts a program, unless the job was cancelled.
    fn spawn(&self, command: &mut Command) -> io::Result<Option<Begun>> {
        let mut running = self.running.lock().unwrap_or_else(PoisonError::into_inner);
        if self.is_stopped() {
            return Ok(None);
        }
        let mut program = Running::start(command, Reach::Group)?;
        let pipes = program.stdin.take().zip(program.stdout.take()).zip(program.stderr.take());
        let program = Arc::new(program);
        running.retain(|other| other.strong_count() > 0);
        running.push(Arc::downgrade(&program));
        Ok(pipes.map(|((stdin, stdout), stderr)| (program, stdin, stdout, stderr)))
    }
}

/// The time a program last read, wrote or reported anything.
pub struct Activity {
    begun: Instant,
    last_ms: AtomicU64,
}

impl Activity {
    fn new() -> Activity {
        Activity { begun: Instant::now(), last_ms: AtomicU64::new(0) }
    }

    /// Records activity now.
    pub fn mark(&self) {
        let now = u64::try_from(self.begun.elapsed().as_millis()).unwrap_or(u64::MAX);
        self.last_ms.store(now, Ordering::Relaxed);
    }

    fn quiet(&self) -> Duration {
        let last = Duration::from_millis(self.last_ms.load(Ordering::Relaxed));
        self.begun.elapsed().saturating_sub(last)
    }
}

/// A program to run.
pub struct Program<'a> {
    /// `mapper`, `combiner` or `reducer`.
    pub role: &'static str,
    /// The program and its arguments.
    pub words: &'a [String],
    /// The complete environment.
    pub env: &'a BTreeMap<String, String>,
    /// The working directory, which is searched for the program before `PATH`.
    pub folder: &'a Path,
    /// The inactivity timeout.
    pub quiet: Option<Duration>,
    /// Instructions for feeding a retry.
    pub care: &'a Care,
}

/// The reason feeding a program stopped early.
pub enum Halt {
    /// The program closed its stdin.
    Closed,
    /// Producing the input failed.
    Cause(Cause),
}

impl Program<'_> {
    fn command(&self) -> Command {
        let (name, arguments) = self.words.split_first().map_or(("", &[][..]), |(n, a)| (n, a));
        let own: PathBuf = self.folder.join(name).components().collect();
        let mut command = match own.is_file() {
            true => Command::new(own),
            false => Command::new(name),
        };
        command.args(arguments);
        self.prepare(&mut command);
        command
    }

    fn prepare(&self, command: &mut Command) {
        command.env_clear().envs(self.env).current_dir(self.folder);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    }

    fn spawn(&self, stop: &Stop) -> io::Result<Option<Begun>> {
        let mut command = self.command();
        match stop.spawn(&mut command) {
            // Fall back to `/bin/sh`, as shells and Hadoop do.
            Err(e) if e.raw_os_error() == Some(NO_FORMAT) => {
                let mut shell = Command::new("/bin/sh");
                shell.arg(command.get_program()).args(command.get_args());
                self.prepare(&mut shell);
                stop.spawn(&mut shell)
            }
            spawned => spawned,
        }
    }

    /// Runs the program. `feed` writes its stdin, `take` receives its stdout, and `log` receives
    /// stderr lines other than reporter messages. Returns its counters and stderr tail.
    pub fn run(
        &self,
        stop: &Stop,
        log: &(dyn Fn(&[u8]) + Sync),
        feed: impl FnOnce(&mut Feed) -> Result<(), Halt> + Send,
        mut take: impl FnMut(&[u8]) -> Result<(), Cause>,
    ) -> Result<Stderr, Cause> {
        let begun = self.spawn(stop).map_err(|e| self.not_started(&e))?;
        let (program, stdin, mut stdout, stderr) = begun.ok_or_else(stopped)?;
        let _ = rustix::pipe::fcntl_setpipe_size(&stdout, PIPE);
        let (activity, program) = (&Activity::new(), &*program);
        let too_quiet = &AtomicBool::new(false);
        std::thread::scope(|threads| {
            let (over, ended) = channel::<()>();
            let fed = threads.spawn(move || {
                let mut pipe = Feed::new(stdin, activity, self.care);
                let done = feed(&mut pipe);
                if let Err(Halt::Cause(_)) = done {
                    program.kill();
                }
                (done, pipe.end())
            });
            let said = threads.spawn(move || stderr::read(stderr, activity, log));
            threads.spawn(move || {
                while let (Err(RecvTimeoutError::Timeout), Some(most)) =
                    (ended.recv_timeout(LOOK_EVERY), self.quiet)
                {
                    if activity.quiet() > most {
                        too_quiet.store(true, Ordering::SeqCst);
                        return program.kill();
                    }
                }
            });
            let mut buffer = vec![0; READ];
            let taken = loop {
                match stdout.read(&mut buffer) {
                    Ok(0) => break Ok(()),
                    Ok(count) => {
                        activity.mark();
                        if let Err(cause) = take(&buffer[..count]) {
                            program.kill();
                            break Err(cause);
                        }
                    }
                    Err(e) if e.kind() == io::ErrorKind::Interrupted => {}
                    Err(e) => {
                        break Err(other(&format!("reading what the {} prints", self.role), &e));
                    }
                }
            };
            drop(stdout);
            let (done, (fed, record)) = fed.join().unwrap_or((Err(Halt::Closed), (0, None)));
            let status = program.wait();
            program.end_rest();
            let said = said.join().unwrap_or_default();
            drop(over);
            taken?;
            if let Err(Halt::Cause(cause)) = done {
                return Err(cause);
            }
            if stop.is_stopped() {
                return Err(stopped());
            }
            let end = match status {
                _ if too_quiet.load(Ordering::SeqCst) => {
                    let most = self.quiet.unwrap_or_default().as_secs();
                    format!("ended since it did not read, write or report anything for {most} s")
                }
                Ok(status) if status.success() => return Ok(said),
                Ok(status) => end_of(status),
                Err(e) => return Err(other("waiting for a program", &e)),
            };
            Err(self.failed(end, said.tail, fed, record))
        })
    }

    fn failed(&self, end: String, stderr: Vec<String>, fed: u64, record: Option<Record>) -> Cause {
        let (role, command) = (self.role.to_owned(), self.words.to_vec());
        Cause::Program(Box::new(Broken { role, command, end, stderr, fed, record }))
    }

    /// Builds the error for a failed start, with a hint for the most common mistakes.
    fn not_started(&self, e: &io::Error) -> Cause {
        let name = self.words.first().map_or("", String::as_str);
        let own = self.folder.join(name);
        let first = std::fs::read(&own).unwrap_or_default();
        let first = first.split(|byte| *byte == b'\n').next().unwrap_or_default();
        let hint = match (first.strip_prefix(b"#!"), e.kind()) {
            (Some(line), io::ErrorKind::NotFound) if line.ends_with(b"\r") => {
                "its first line ends with CR LF: save it with LF, as Unix has it".into()
            }
            (Some(line), io::ErrorKind::NotFound) => {
                let line = String::from_utf8_lossy(line);
                format!("its first line wants {:?}, which is not there", line.trim())
            }
            (_, io::ErrorKind::NotFound) => {
                "it is neither among the job's files nor in PATH".into()
            }
            _ => e.to_string(),
        };
        Cause::Final { error: format!("the {} {name:?} cannot be run: {hint}", self.role) }
    }
}

fn end_of(status: ExitStatus) -> String {
    match (status.code(), status.signal()) {
        (Some(code), _) => format!("exit code {code}"),
        (None, signal) => format!("ended by signal {}", signal.unwrap_or(0)),
    }
}

/// Returns the cause for an interrupted task.
pub fn stopped() -> Cause {
    Cause::Other { error: "interrupted".into() }
}

/// Wraps an I/O error as a retryable cause.
pub fn other(what: &str, e: &io::Error) -> Cause {
    Cause::Other { error: format!("{what}: {e}") }
}
