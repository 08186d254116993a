//! The keeper: a per-task shim process that starts the task, captures its output, and kills its
//! process tree on request or at a deadline that the agent must keep extending.
//!
//! A keeper outlives its agent, so it listens on a socket in the task's directory for the next
//! agent. The protocol is one JSON value per line. The next agent may be a later release, so
//! messages can only be added.

use crate::End;
use crate::main_process;
use crate::output::{Stream, Writer};
use rustix::process::{Pid, Signal};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::os::fd::AsFd;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::PathBuf;
use std::process::{Command, ExitStatus, Stdio};
use std::time::Duration;
use synod_client::since_boot_ms;
use synod_keeper::{GroupGuard, NOT_RUNNABLE, NOT_THERE, Program, Reach, exit_code_of, processes};
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{UnixListener, UnixStream};
use tokio::process::{ChildStderr, ChildStdout};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;

/// The keeper's process name.
pub(crate) const NAME: &str = "job-keeper";
/// Entries in a task's directory: the keeper's socket, its final report, and the working directory.
pub(crate) const SOCKET: &str = "keeper";
pub(crate) const LAST_WORD: &str = "ended";
pub(crate) const WORK: &str = "work";
/// The size of the stderr tail kept in a task's record, bytes.
const STDERR_MAX: usize = 4 << 10;
/// Timeout for draining a task's output after it exits.
const DRAIN_WITHIN: Duration = Duration::from_secs(1);
/// Maximum sleep, since timers do not count time spent in system suspend.
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// Maximum message size, bytes. Fits an escaped command and environment.
const LINE_MAX: u64 = 4 << 20;

/// A message from the agent to a keeper.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
#[serde(rename_all = "snake_case")]
pub enum Word {
    /// Start the task. Always the first message.
    Start(Order),
    /// Set the task's deadline, on the [`since_boot_ms`] clock.
    Until(u64),
    /// Stop the task gracefully.
    Leave,
}

/// The launch spec of a task.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
pub struct Order {
    /// The program and its arguments.
    pub command: Vec<String>,
    /// The complete environment.
    pub env: BTreeMap<String, String>,
    /// The directory for output. The task starts in its `work` subdirectory.
    pub folder: PathBuf,
    /// The `cgroup.procs` files to join before starting.
    pub entrances: Vec<PathBuf>,
    /// The run time limit, s.
    pub run_s: Option<u64>,
    /// The initial deadline.
    pub until: u64,
    /// Maximum time to run without an agent, ms.
    pub alone_ms: u64,
    /// The stop signal, if not TERM.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stop_signal: Option<i32>,
    /// If the command is a container runtime: the file to which it writes the ID of the main process.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pid_file: Option<PathBuf>,
}

/// A message from a keeper to the agent.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
#[serde(rename_all = "snake_case")]
pub enum Told {
    /// The task has started. Sent to every agent that connects.
    Began,
    /// Some output was lost, for this reason.
    Gap(String),
    /// The task and all its descendants have exited.
    Ended {
        /// The outcome.
        end: End,
        /// The tail of its stderr.
        stderr: String,
    },
    /// The agent did not extend the deadline in time, so the task and its descendants were killed.
    Alone,
}

/// Joins the cgroups and execs the command. Returns only on failure.
pub fn enter(entrances: &[PathBuf], command: &[String]) -> (i32, String) {
    for entrance in entrances {
        if let Err(e) = std::fs::write(entrance, "0") {
            return (NOT_RUNNABLE, format!("cannot enter {}: {e}", entrance.display()));
        }
    }
    // Die with the keeper, which may have been killed already.
    let dies = rustix::process::set_parent_process_death_signal(Some(Signal::KILL));
    if dies.is_err() || rustix::process::getppid().is_none_or(|parent| parent == Pid::INIT) {
        return (NOT_RUNNABLE, "its keeper has ended".into());
    }
    // Unlike the node's own files, a task's files are world-readable.
    rustix::process::umask(rustix::fs::Mode::from_raw_mode(0o022));
    // Make the OOM killer prefer tasks to servers. Some kernels lack this file.
    let _ = std::fs::write("/proc/self/oom_score_adj", "500");
    let Some((program, arguments)) = command.split_first() else {
        return (NOT_RUNNABLE, "there is no command".into());
    };
    let e = Command::new(program).args(arguments).exec();
    let code = exit_code_of(&e);
    let hint = match code == NOT_THERE && program.contains('/') && !program.starts_with('/') {
        true => "; a task begins in an empty folder: name the program by its whole path",
        false => "",
    };
    (code, format!("cannot run {program}: {e}{hint}"))
}

/// Runs a keeper until its task has ended. `start` holds the arguments that invoke [`enter`], up to
/// the cgroup paths.
pub async fn keep(start: &[String]) -> Result<(), String> {
    let _ = std::ffi::CString::new(NAME).map(|name| rustix::thread::set_name(&name));
    let by_hand = |_| "a keeper is told by an agent what to start".to_owned();
    let mut agent = Agent::on_stdin().map_err(by_hand)?;
    let order = loop {
        match agent.next().await {
            Heard::Came => {}
            Heard::Word(Word::Start(order)) => break order,
            // The agent exited before sending `Start`.
            Heard::Word(_) | Heard::Left => return Ok(()),
        }
    };
    let told = run(start, &order, &mut agent).await.unwrap_or_else(|e| Told::Ended {
        end: End::NotStarted { error: e.to_string() },
        stderr: String::new(),
    });
    // Report both ways: the agent may be gone, or the disk full.
    let _ = std::fs::write(order.folder.join(LAST_WORD), line_of(&told));
    agent.tell(&told).await;
    Ok(())
}

fn line_of(told: &Told) -> String {
    serde_json::to_string(told).unwrap_or_default() + "\n"
}

/// The connection to the current agent.
struct Agent {
    listener: UnixListener,
    stream: Option<BufReader<UnixStream>>,
    /// A partially read line.
    line: Vec<u8>,
}

enum Heard {
    Came,
    Word(Word),
    Left,
}

impl Agent {
    /// Uses stdin as the listening socket.
    fn on_stdin() -> io::Result<Agent> {
        let socket = io::stdin().as_fd().try_clone_to_owned()?;
        let listener = std::os::unix::net::UnixListener::from(socket);
        listener.local_addr()?;
        listener.set_nonblocking(true)?;
        Ok(Agent { listener: UnixListener::from_std(listener)?, stream: None, line: Vec::new() })
    }

    /// Waits for the next message or connection change. Cancel safe.
    async fn next(&mut self) -> Heard {
        // A node has one agent at a time, so accept only after the current one disconnects.
        while let Some(stream) = &mut self.stream {
            let read = stream.take(LINE_MAX).read_until(b'\n', &mut self.line).await;
            let line = std::mem::take(&mut self.line);
            if read.is_err() || !line.ends_with(b"\n") {
                self.stream = None;
                return Heard::Left;
            }
            if let Ok(word) = serde_json::from_slice(&line) {
                return Heard::Word(word);
            }
        }
        loop {
            match self.listener.accept().await {
                Ok((stream, _)) => {
                    self.stream = Some(BufReader::new(stream));
                    return Heard::Came;
                }
                Err(_) => tokio::time::sleep(LOOK_EVERY).await,
            }
        }
    }

    async fn tell(&mut self, told: &Told) {
        if let Some(stream) = &mut self.stream {
            let _ = stream.write_all(line_of(told).as_bytes()).await;
        }
    }
}

async fn run(start: &[String], order: &Order, agent: &mut Agent) -> io::Result<Told> {
    if order.until <= since_boot_ms() {
        return Ok(Told::Alone);
    }
    let work = order.folder.join(WORK);
    std::fs::create_dir_all(&work)
        .map_err(|e| io::Error::other(format!("{}: {e}", work.display())))?;
    let mut command = Command::new("/proc/self/exe");
    command.args(start).args(&order.entrances).arg("--").args(&order.command);
    command.env_clear().envs(&order.env).current_dir(&work);
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut program = Program::start(&mut command, Reach::All)?;
    // If the keeper is killed, the parent-death signal reaches only the task's first process.
    let _guard = program.pid().map(GroupGuard::new).transpose()?;
    let (gap, gaps) = mpsc::channel(1);
    let stdout = program.stdout.take().map(ChildStdout::from_std).transpose()?;
    let stdout = copy(stdout, Writer::new(&order.folder, Stream::Stdout), gap.clone());
    let stderr = program.stderr.take().map(ChildStderr::from_std).transpose()?;
    let stderr = copy(stderr, Writer::new(&order.folder, Stream::Stderr), gap);
    let copied = tokio::spawn(async { tokio::join!(stdout, stderr).1 });
    agent.tell(&Told::Began).await;
    tokio::spawn(processes::reap_orphans());
    let end = tokio::select! {
        end = wait(&program, order, agent, gaps) => end,
        never = main_process::watch(&program, order.pid_file.as_deref()) => match never {},
    };
    program.kill();
    let _ = program.ended().await;
    let Some(end) = end? else { return Ok(Told::Alone) };
    let tail = tokio::time::timeout(DRAIN_WITHIN, copied).await;
    Ok(Told::Ended { end, stderr: tail.ok().and_then(Result::ok).unwrap_or_default() })
}

fn end_of(status: ExitStatus) -> End {
    match (status.code(), status.signal()) {
        (Some(code), _) => End::Exited { code },
        (None, signal) => End::Signalled { signal: signal.unwrap_or(0) },
    }
}

/// Waits for the task to exit. Returns `None` if it may not run any longer.
async fn wait(
    program: &Program,
    order: &Order,
    agent: &mut Agent,
    mut gaps: mpsc::Receiver<String>,
) -> io::Result<Option<End>> {
    let over = tokio::time::sleep(order.run_s.map_or(Duration::MAX, Duration::from_secs));
    tokio::pin!(over);
    let mut terminate = signal(SignalKind::terminate())?;
    let stop = order.stop_signal.and_then(Signal::from_named_raw).unwrap_or(Signal::TERM);
    let (mut until, mut late, mut terminated) = (order.until, None, false);
    loop {
        let left = Duration::from_millis(until.saturating_sub(since_boot_ms()));
        tokio::select! {
            biased;
            status = program.ended() => {
                // If the keeper got SIGTERM, the task did not exit on its own and is rerun.
                return Ok(Some(late.unwrap_or(end_of(status?))).filter(|_| !terminated));
            }
            heard = agent.next() => match heard {
                Heard::Came => agent.tell(&Told::Began).await,
                Heard::Word(Word::Until(0)) => return Ok(None),
                Heard::Word(Word::Until(later)) => until = later,
                Heard::Word(Word::Leave) => program.leave(stop),
                Heard::Word(Word::Start(_)) => {}
                Heard::Left => until = until.min(since_boot_ms().saturating_add(order.alone_ms)),
            },
            Some(why) = gaps.recv() => agent.tell(&Told::Gap(why)).await,
            _ = terminate.recv() => {
                terminated = true;
                program.leave(stop);
            }
            () = &mut over, if late.is_none() => {
                late = Some(End::TimeOver { limit_s: order.run_s.unwrap_or(0) });
                program.leave(stop);
            }
            () = tokio::time::sleep(left.min(LOOK_EVERY)) => {
                // If the node's data directory was removed, no agent can find this keeper.
                let is_lost = agent.stream.is_none() && !order.folder.join(SOCKET).exists();
                if is_lost || until <= since_boot_ms() {
                    return Ok(None);
                }
            }
        }
    }
}

/// Copies a pipe to the output files, and returns the tail.
async fn copy(
    pipe: Option<impl AsyncRead + Unpin>,
    mut writer: Writer,
    gap: mpsc::Sender<String>,
) -> String {
    let Some(mut pipe) = pipe else { return String::new() };
    let (mut bytes, mut tail) = (vec![0; 64 << 10], VecDeque::new());
    let mut failed = false;
    while let Ok(count @ 1..) = pipe.read(&mut bytes).await {
        // A full disk leaves a gap in the output but does not stop the task.
        if let (Err(e), false) = (writer.write(&bytes[..count]), failed) {
            let _ = gap.try_send(e.to_string());
            failed = true;
        }
        tail.extend(&bytes[..count]);
        let old = tail.len().saturating_sub(STDERR_MAX);
        tail.drain(..old);
    }
    String::from_utf8_lossy(tail.make_contiguous()).into_owned()
}
