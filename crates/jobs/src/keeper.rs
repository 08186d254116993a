//! A task's keeper: a process of its own that starts the task, keeps what it writes, and ends
//! it with all that it started: when it is told to, and at a deadline that the agent must move on.
//!
//! It outlives its agent, so it listens on a socket in the task's folder, where the next agent finds it.
//! Both send lines, each a JSON value. The next agent may be of a later release: words are only added.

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

/// A keeper's name for the system.
pub(crate) const NAME: &str = "job-keeper";
/// In a task's folder: where its keeper listens, how the task ended, and where it begins.
pub(crate) const SOCKET: &str = "keeper";
pub(crate) const LAST_WORD: &str = "ended";
pub(crate) const WORK: &str = "work";
/// The last of a task's standard error that its record has, bytes.
const STDERR_MAX: usize = 4 << 10;
/// How long what a task has written is still read when it has ended.
const DRAIN_WITHIN: Duration = Duration::from_secs(1);
/// A sleep does not see that the machine was suspended: none is longer.
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// The longest line that is read, bytes: a command and its environment, escaped.
const LINE_MAX: u64 = 4 << 20;

/// What a keeper is told.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
#[serde(rename_all = "snake_case")]
pub enum Word {
    /// First of all: start this.
    Start(Order),
    /// The task may run until then, by [`since_boot_ms`].
    Until(u64),
    /// Ask the task to end.
    Leave,
}

/// What a keeper starts.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
pub struct Order {
    /// The program and its arguments.
    pub command: Vec<String>,
    /// Its whole environment.
    pub env: BTreeMap<String, String>,
    /// Where its output is kept; it begins in `work` there.
    pub folder: PathBuf,
    /// What it enters before it begins.
    pub entrances: Vec<PathBuf>,
    /// A task that runs for longer is ended, s.
    pub run_s: Option<u64>,
    /// Until when it may run if nothing more is heard.
    pub until: u64,
    /// How long it may run without an agent at most, ms.
    pub alone_ms: u64,
    /// The signal that asks it to end, if that is not TERM.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stop_signal: Option<i32>,
    /// If the command is a container runtime: the file to which it writes the ID of the main process.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pid_file: Option<PathBuf>,
}

/// What a keeper tells.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
#[serde(rename_all = "snake_case")]
pub enum Told {
    /// The task has begun; each agent is told so.
    Began,
    /// Its output has a gap, for this reason.
    Gap(String),
    /// It has ended, and all that it started.
    Ended {
        /// How.
        end: End,
        /// The last of what it wrote to its standard error.
        stderr: String,
    },
    /// Its agent did not say in time that it may go on. It has ended, and all that it started.
    Alone,
}

/// Becomes the command, in the groups whose entrances these are. Returns only if it cannot.
pub fn enter(entrances: &[PathBuf], command: &[String]) -> (i32, String) {
    for entrance in entrances {
        if let Err(e) = std::fs::write(entrance, "0") {
            return (NOT_RUNNABLE, format!("cannot enter {}: {e}", entrance.display()));
        }
    }
    // If the keeper is killed, so is the task. (It may have been, before this.)
    let dies = rustix::process::set_parent_process_death_signal(Some(Signal::KILL));
    if dies.is_err() || rustix::process::getppid().is_none_or(|parent| parent == Pid::INIT) {
        return (NOT_RUNNABLE, "its keeper has ended".into());
    }
    // What a task writes for others they may read, though not what its node writes.
    rustix::process::umask(rustix::fs::Mode::from_raw_mode(0o022));
    // Where memory is short the system ends tasks before servers. A kernel may lack it.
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

/// Runs a keeper until its task has ended. `start` is the command line that calls [`enter`], up
/// to the entrances.
pub async fn keep(start: &[String]) -> Result<(), String> {
    let _ = std::ffi::CString::new(NAME).map(|name| rustix::thread::set_name(&name));
    let by_hand = |_| "a keeper is told by an agent what to start".to_owned();
    let mut agent = Agent::on_stdin().map_err(by_hand)?;
    let order = loop {
        match agent.next().await {
            Heard::Came => {}
            Heard::Word(Word::Start(order)) => break order,
            // Its agent has ended before it said anything.
            Heard::Word(_) | Heard::Left => return Ok(()),
        }
    };
    let told = run(start, &order, &mut agent).await.unwrap_or_else(|e| Told::Ended {
        end: End::NotStarted { error: e.to_string() },
        stderr: String::new(),
    });
    // The agent may be away, or the disk full.
    let _ = std::fs::write(order.folder.join(LAST_WORD), line_of(&told));
    agent.tell(&told).await;
    Ok(())
}

fn line_of(told: &Told) -> String {
    serde_json::to_string(told).unwrap_or_default() + "\n"
}

/// The agent that has connected last.
struct Agent {
    listener: UnixListener,
    stream: Option<BufReader<UnixStream>>,
    /// The beginning of a line.
    line: Vec<u8>,
}

enum Heard {
    Came,
    Word(Word),
    Left,
}

impl Agent {
    /// The standard input is the socket.
    fn on_stdin() -> io::Result<Agent> {
        let socket = io::stdin().as_fd().try_clone_to_owned()?;
        let listener = std::os::unix::net::UnixListener::from(socket);
        listener.local_addr()?;
        listener.set_nonblocking(true)?;
        Ok(Agent { listener: UnixListener::from_std(listener)?, stream: None, line: Vec::new() })
    }

    /// Nothing is lost if nobody waits for the answer.
    async fn next(&mut self) -> Heard {
        // A node has one agent at a time: the next one is heard when this one has left.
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

/// Until the task has ended; `None`: it may not run any longer.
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
                // It has not ended by itself then, and runs again.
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
                // No agent finds it when its node's data are removed.
                let is_lost = agent.stream.is_none() && !order.folder.join(SOCKET).exists();
                if is_lost || until <= since_boot_ms() {
                    return Ok(None);
                }
            }
        }
    }
}

/// Keeps all that comes; gives the last of it.
async fn copy(
    pipe: Option<impl AsyncRead + Unpin>,
    mut writer: Writer,
    gap: mpsc::Sender<String>,
) -> String {
    let Some(mut pipe) = pipe else { return String::new() };
    let (mut bytes, mut tail) = (vec![0; 64 << 10], VecDeque::new());
    let mut failed = false;
    while let Ok(count @ 1..) = pipe.read(&mut bytes).await {
        // The task goes on with a full disk, and its output has a gap.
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
