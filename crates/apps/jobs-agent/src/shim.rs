//! The shim (`job-keeper`): a per-task process that starts the task, captures its output, and kills its
//! process tree on request or at a deadline that the agent must keep extending.
//!
//! A shim outlives its agent, so it listens on a socket in the task's directory for the next
//! agent. The protocol is one JSON value per line. The next agent may be a later release, so
//! messages can only be added.

use crate::hooks::{Failure, HookSpec, Lifecycle, Runner};
use crate::main_process::Supervised;
use crate::run_as::RunAs;
use crate::{exec, volumes};
use rustix::process::{Pid, Signal};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, VecDeque};
use std::fs::File;
use std::io;
use std::mem::ManuallyDrop;
use std::os::fd::AsFd;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::PathBuf;
use std::process::{Command, ExitStatus, Stdio};
use std::time::Duration;
use synod_client::since_boot_ms;
use synod_jobs::logs::OutputStream;
use synod_jobs::spec::lifecycle::DEFAULT_GRACE;
use synod_jobs::{RunEnd, now_ms};
use synod_jobs_containers::{Network, NetworkSpec};
use synod_jobs_output::files::OutputWriter;
use synod_jobs_output::{FINAL_REPORT, SOCKET, WORK_DIR};
use synod_process::{
    EXIT_NOT_EXECUTABLE, EXIT_NOT_FOUND, GroupGuard, Program, Tracking, exit_code_of, serve_forks,
};
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::unix::pipe;
use tokio::net::{UnixListener, UnixStream};
use tokio::process::ChildStdout;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;

/// The shim's process name.
pub(crate) const PROCESS_NAME: &str = "job-keeper";
/// The process name of the shims' fork server.
const SERVER_NAME: &std::ffi::CStr = c"job-launcher";
/// The size of the stderr tail kept in a task's record, bytes.
const STDERR_MAX: usize = 4 << 10;
/// What a failed task's record has instead of its stderr, if that is discarded.
const DISCARDED: &str = "(its output is not stored, because its logging driver is none)\n";
/// Timeout for draining a task's output after it exits.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum sleep, since timers do not count time spent in system suspend.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How long a task waits for its volumes, in addition to the grace period that the previous run may
/// need.
const VOLUME_WAIT: Duration = Duration::from_secs(30);
const VOLUME_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Maximum message size, bytes. Fits an escaped command and environment.
const LINE_MAX: u64 = 4 << 20;

/// A message from the agent to a shim.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
#[serde(rename_all = "snake_case")]
pub enum ShimCommand {
    /// Start the task. Always the first message.
    Start(Box<LaunchSpec>),
    /// Set the task's deadline, on the [`since_boot_ms`] clock.
    #[serde(rename = "until")]
    Deadline(u64),
    /// Stop the task gracefully.
    #[serde(rename = "leave")]
    Stop,
}

/// The launch spec of a task.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
pub struct LaunchSpec {
    /// The program and its arguments.
    pub command: Vec<String>,
    /// The complete environment.
    pub env: BTreeMap<String, String>,
    /// The directory for output. The task starts in its `work` subdirectory.
    #[serde(rename = "folder")]
    pub dir: PathBuf,
    /// The `cgroup.procs` files to join before starting.
    #[serde(rename = "entrances")]
    pub procs_files: Vec<PathBuf>,
    /// The network that the shim provides for an isolated container.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub network: Option<Box<NetworkSpec>>,
    /// The run time limit, s.
    pub run_s: Option<u64>,
    /// The initial deadline.
    #[serde(rename = "until")]
    pub deadline_ms: u64,
    /// Maximum time to run without an agent, ms.
    #[serde(rename = "alone_ms")]
    pub adoption_timeout_ms: u64,
    /// The stop signal, if not TERM.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stop_signal: Option<i32>,
    /// The time between the stop signal and `SIGKILL`, if not the default, ms.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub grace_ms: Option<u64>,
    /// The directories of the volumes, in the order in which the job lists them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub volumes: Vec<PathBuf>,
    /// The locks that the task holds on them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub locks: Vec<volumes::VolumeLock>,
    /// The user to switch to, for a task without an image.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub run_as: Option<RunAs>,
    /// If the command is a container runtime: the file to which it writes the ID of the main process.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pid_file: Option<PathBuf>,
    /// Whether that runtime exits once the main process runs, which is then the shim's child.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_detached: bool,
    /// For a container: the argument prefix for running another command in it. The last argument is
    /// the container's name.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub container_exec: Vec<String>,
    /// The task's stdin, to which nothing is ever written.
    #[serde(default)]
    pub stdin: Stdin,
    /// Whether the task's streams are a client's instead. See [`synod_jobs::Job::is_attached`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_attached: bool,
    /// The commands that run in its container after the start, and before the stop signal.
    #[serde(default)]
    pub hooks: HookSpec,
    /// Whether its output is read and dropped.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub discards_output: bool,
}

/// The kind of a task's stdin.
#[derive(Serialize, Deserialize, Clone, Copy, PartialEq, Eq, Debug, Default)]
#[serde(rename_all = "snake_case")]
pub enum Stdin {
    #[default]
    Null,
    Pipe,
    /// A terminal, which is also the task's stdout and stderr.
    Terminal,
}

impl LaunchSpec {
    /// Builds a command that runs `argv` with the task's user, environment, directory and cgroups.
    pub(crate) fn command_for(&self, exec_args: &[String], argv: &[String]) -> io::Result<Command> {
        let mut command = Command::new("/proc/self/exe");
        command.args(exec_args);
        if let Some(user) = &self.run_as {
            command.arg("--run-as").arg(serde_json::to_string(user)?);
        }
        command.args(&self.procs_files).arg("--").args(argv);
        command.env_clear().envs(&self.env).current_dir(self.dir.join(WORK_DIR));
        Ok(command)
    }

    pub(crate) fn uses_crun(&self) -> bool {
        self.container_exec.first().is_some_and(|runtime| runtime == "crun")
    }

    pub(crate) fn stop_signal(&self) -> Signal {
        self.stop_signal.and_then(Signal::from_named_raw).unwrap_or(Signal::TERM)
    }

    pub(crate) fn grace_period(&self) -> Duration {
        self.grace_ms.map_or(DEFAULT_GRACE, Duration::from_millis)
    }
}

/// A message from a shim to the agent.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
#[serde(rename_all = "snake_case")]
pub enum ShimReport {
    /// The task has started. Sent to every agent that connects.
    #[serde(rename = "began")]
    Started,
    /// Some output was lost, for this reason.
    #[serde(rename = "gap")]
    OutputLost(String),
    /// The task and all its descendants have exited.
    Ended {
        /// The outcome.
        end: RunEnd,
        /// The tail of its stderr.
        stderr: String,
    },
    /// The agent did not extend the deadline in time, so the task and its descendants were killed.
    #[serde(rename = "alone")]
    DeadlineMissed,
}

/// Joins the cgroups, switches to the user in `run_as` (a [`RunAs`] in JSON), and execs the command.
/// Returns only on failure.
pub fn exec_task(
    procs_files: &[PathBuf],
    run_as: Option<&str>,
    command: &[String],
) -> (i32, String) {
    // Make the OOM killer prefer tasks to servers. The agent refines this once the process is in
    // its cgroup. Some kernels lack this file.
    let _ = std::fs::write("/proc/self/oom_score_adj", "500");
    for procs_file in procs_files {
        if let Err(e) = std::fs::write(procs_file, "0") {
            return (
                EXIT_NOT_EXECUTABLE,
                format!("cannot join the control group at {}: {e}", procs_file.display()),
            );
        }
    }
    if let Err(e) = exec::set_controlling_terminal() {
        return (EXIT_NOT_EXECUTABLE, format!("cannot set the controlling terminal: {e}"));
    }
    // Unlike the node's own files, a task's files are world-readable.
    rustix::process::umask(rustix::fs::Mode::from_raw_mode(0o022));
    if let Some(run_as) = run_as {
        let user = serde_json::from_str::<RunAs>(run_as).map_err(io::Error::from);
        if let Err(e) = user.and_then(|user| user.assume()) {
            return (EXIT_NOT_EXECUTABLE, format!("cannot switch to the task's user: {e}"));
        }
    }
    // Die with the shim, which may have been killed already. Switching users resets this.
    let death_signal_set = rustix::process::set_parent_process_death_signal(Some(Signal::KILL));
    if death_signal_set.is_err()
        || rustix::process::getppid().is_none_or(|parent| parent == Pid::INIT)
    {
        return (EXIT_NOT_EXECUTABLE, "the task's job-keeper process has exited".into());
    }
    let Some((program, arguments)) = command.split_first() else {
        return (EXIT_NOT_EXECUTABLE, "no command specified".into());
    };
    let e = Command::new(program).args(arguments).exec();
    let code = exit_code_of(&e);
    let hint = if code == EXIT_NOT_FOUND && program.contains('/') && !program.starts_with('/') {
        "; a task starts in an empty directory, so use the program's absolute path"
    } else {
        ""
    };
    (code, format!("cannot run {program}: {e}{hint}"))
}

/// Runs the node's fork server for shims, which thus share most of their memory. Returns `true` in each
/// new shim, and `false` in the server once its agent is gone.
///
/// # Safety
/// This process must have one thread.
#[allow(unsafe_code)]
pub unsafe fn fork_shims() -> io::Result<bool> {
    // SAFETY: left to the caller.
    let Some([listener, dir, agent]) = (unsafe { serve_forks(SERVER_NAME) })? else {
        return Ok(false);
    };

    rustix::stdio::dup2_stdin(listener)?;
    rustix::process::setpgid(None, None)?;
    // A balancer identifies a process's job by this name and this working directory.
    rustix::thread::set_name(&std::ffi::CString::new(PROCESS_NAME)?)?;
    rustix::process::fchdir(dir)?;

    rustix::io::write(agent, &rustix::process::getpid().as_raw_pid().to_ne_bytes())?;
    Ok(true)
}

/// Runs a shim until its task has ended. `exec_args` holds the arguments that invoke [`exec_task`], up to
/// the cgroup paths.
pub async fn run_shim(exec_args: &[String]) -> io::Result<()> {
    // The agent takes the end of this connection for the exit of this process, and reuses its ports.
    let mut agent = ManuallyDrop::new(AgentConnection::from_stdin()?);
    let mut spec = loop {
        match agent.next().await {
            AgentEvent::Connected => {}
            AgentEvent::Command(ShimCommand::Start(spec)) => break spec,
            // The agent exited before sending `Start`.
            AgentEvent::Command(_) | AgentEvent::Disconnected => return Ok(()),
        }
    };
    let report =
        run_task(exec_args, &mut spec, &mut agent).await.unwrap_or_else(|e| ShimReport::Ended {
            end: RunEnd::NotStarted { error: e.to_string() },
            stderr: String::new(),
        });
    // Report both ways: the agent may be gone, or the disk full.
    let _ = std::fs::write(spec.dir.join(FINAL_REPORT), encode_line(&report));
    agent.send(&report).await;
    Ok(())
}

fn encode_line(report: &ShimReport) -> String {
    serde_json::to_string(report).unwrap_or_default() + "\n"
}

/// The connection to the current agent.
pub(crate) struct AgentConnection {
    listener: UnixListener,
    stream: Option<BufReader<UnixStream>>,
    /// A partially read line.
    line: Vec<u8>,
}

pub(crate) enum AgentEvent {
    Connected,
    Command(ShimCommand),
    Disconnected,
}

impl AgentConnection {
    /// Uses stdin as the listening socket.
    fn from_stdin() -> io::Result<AgentConnection> {
        let socket = io::stdin().as_fd().try_clone_to_owned()?;
        let listener = std::os::unix::net::UnixListener::from(socket);
        listener.local_addr()?;
        listener.set_nonblocking(true)?;
        Ok(AgentConnection {
            listener: UnixListener::from_std(listener)?,
            stream: None,
            line: Vec::new(),
        })
    }

    /// Waits for the next message or connection change. Cancel safe.
    pub async fn next(&mut self) -> AgentEvent {
        // A node has one agent at a time, so accept only after the current one disconnects.
        while let Some(stream) = &mut self.stream {
            let read = stream.take(LINE_MAX).read_until(b'\n', &mut self.line).await;
            let line = std::mem::take(&mut self.line);
            if read.is_err() || !line.ends_with(b"\n") {
                self.stream = None;
                return AgentEvent::Disconnected;
            }
            if let Ok(message) = serde_json::from_slice(&line) {
                return AgentEvent::Command(message);
            }
        }
        loop {
            match self.listener.accept().await {
                Ok((stream, _)) => {
                    self.stream = Some(BufReader::new(stream));
                    return AgentEvent::Connected;
                }
                Err(_) => tokio::time::sleep(POLL_INTERVAL).await,
            }
        }
    }

    pub async fn send(&mut self, report: &ShimReport) {
        if let Some(stream) = &mut self.stream {
            let _ = stream.write_all(encode_line(report).as_bytes()).await;
        }
    }
}

/// Locks the task's volumes, waiting for an earlier run that is still stopping.
async fn lock_volumes(spec: &mut LaunchSpec, agent: &mut AgentConnection) -> io::Result<Vec<File>> {
    let deadline =
        tokio::time::Instant::now() + spec.hooks.stop_delay() + spec.grace_period() + VOLUME_WAIT;
    loop {
        let busy = match volumes::lock_for_task(&spec.locks) {
            Err(e) if e.kind() == io::ErrorKind::WouldBlock => e,
            locked => return locked,
        };
        match tokio::time::timeout(VOLUME_POLL_INTERVAL, agent.next()).await {
            Ok(AgentEvent::Command(ShimCommand::Deadline(later @ 1..))) => spec.deadline_ms = later,
            Err(_) if tokio::time::Instant::now() < deadline => {}
            // The time is up, the task is to stop, or the agent is gone.
            _ => return Err(busy),
        }
    }
}

/// Returns whether the task may start. A slow start can outlast the first deadline while the agent
/// has already sent later ones.
async fn renew_deadline(deadline_ms: &mut u64, agent: &mut AgentConnection) -> bool {
    while *deadline_ms <= since_boot_ms() {
        match tokio::time::timeout(POLL_INTERVAL, agent.next()).await {
            Ok(AgentEvent::Command(ShimCommand::Deadline(later @ 1..))) => *deadline_ms = later,
            _ => return false,
        }
    }
    true
}

async fn run_task(
    exec_args: &[String],
    spec: &mut LaunchSpec,
    agent: &mut AgentConnection,
) -> io::Result<ShimReport> {
    let _locks = lock_volumes(spec, agent).await?;
    let mut network = match &spec.network {
        Some(network) => Some(Network::start(network).await?),
        None => None,
    };
    if !renew_deadline(&mut spec.deadline_ms, agent).await {
        return Ok(ShimReport::DeadlineMissed);
    }
    let work = spec.dir.join(WORK_DIR);
    std::fs::create_dir_all(&work)
        .map_err(|e| io::Error::other(format!("{}: {e}", work.display())))?;
    if spec.is_attached {
        return crate::attached::run(exec_args, spec, agent, network).await;
    }
    let spec = &*spec;
    // A task runs even if its socket cannot be created.
    let exec_listener = exec::listen(&spec.dir).ok();
    let mut command = spec.command_for(exec_args, &spec.command)?;
    let stdin = match spec.stdin {
        // crun would make the container's user the owner of the machine's /dev/null.
        Stdin::Null if spec.uses_crun() => Stdio::from(io::pipe()?.0),
        Stdin::Null => Stdio::null(),
        _ => Stdio::piped(),
    };
    // The hooks write to this pipe too.
    let (stderr, output) = io::pipe()?;
    command.stdin(stdin).stdout(Stdio::piped()).stderr(output.try_clone()?);
    let terminal = (spec.stdin == Stdin::Terminal).then(|| exec::output_terminal(&mut command));
    let terminal = terminal.transpose()?;
    let mut program = Program::start(&mut command, Tracking::All)?;
    // The terminal reports its end only when this process's copies of the other side are closed.
    drop(command);
    // If the shim is killed, the parent-death signal reaches only the task's first process.
    let _guard = program.pid().map(GroupGuard::new).transpose()?;
    let (gap, gaps) = mpsc::channel(1);
    let stdout = program.stdout.take().map(ChildStdout::from_std).transpose()?;
    let writer = |stream| (!spec.discards_output).then(|| OutputWriter::new(&spec.dir, stream));
    let stdout = copy_output(stdout, writer(OutputStream::Stdout), gap.clone());
    let stderr = pipe::Receiver::from_owned_fd(stderr.into())?;
    let stderr = copy_output(Some(stderr), writer(OutputStream::Stderr), gap.clone());
    let terminal = copy_output(terminal, writer(OutputStream::Stdout), gap);
    let copied = synod_task::spawn(async {
        let (_, stderr, terminal) = tokio::join!(stdout, stderr, terminal);
        terminal + &stderr
    });
    let runner = Runner { exec_args, spec, output: &output };
    let program = Supervised::new(&program, spec);
    let mut network_error = None;
    // A container that has lost its network can still save its data.
    let stop_without_network = async {
        network_error = Some(watch_container(&program, &mut network).await);
        program.terminate_within(spec.stop_signal(), spec.grace_period());
        // A wait for the exit that has begun does not see the new time limit.
        tokio::time::sleep(spec.grace_period()).await;
        program.kill();
        std::future::pending().await
    };
    let end = tokio::select! {
        end = supervise(&program, runner, agent, gaps) => end,
        never = exec::serve(exec_listener, exec_args, spec) => match never {},
        never = stop_without_network => never,
    };
    program.kill();
    let _ = program.wait_for_exit().await;
    let Some((end, failure)) = end? else { return Ok(ShimReport::DeadlineMissed) };
    network_error.map_or(Ok(()), Err)?;
    if let Some(network) = &network {
        network.flush().await;
    }

    let failure = failure.map(|failure| failure.message);
    if let Some(message) = &failure {
        runner.log(message.clone()).await;
    }
    drop(output);

    let tail = tokio::time::timeout(DRAIN_TIMEOUT, copied).await;
    let stderr = match spec.discards_output && !end.is_success() {
        true => DISCARDED.to_owned() + &failure.unwrap_or_default(),
        false => tail.ok().and_then(Result::ok).unwrap_or_default(),
    };
    Ok(ShimReport::Ended { end, stderr })
}

/// Cleans up after a container's main process. Returns only if the network fails before that.
pub(crate) async fn watch_container(
    program: &Supervised<'_>,
    network: &mut Option<Network>,
) -> io::Error {
    let failure = async { Some(network.as_mut()?.wait_for_failure().await) };
    tokio::select! {
        Some(error) = failure => error,
        () = program.clean_up() => std::future::pending().await,
    }
}

fn run_end_from_status(status: ExitStatus) -> RunEnd {
    match (status.code(), status.signal()) {
        (Some(code), _) => RunEnd::Exited { code },
        (None, signal) => RunEnd::Signalled { signal: signal.unwrap_or(0) },
    }
}

/// Reports the task's start, and waits for its exit. Returns its end and the hook that has failed it, or
/// `None` if it may not run any longer.
pub(crate) async fn supervise(
    program: &Supervised<'_>,
    runner: Runner<'_>,
    agent: &mut AgentConnection,
    mut output_errors: mpsc::Receiver<String>,
) -> io::Result<Option<(RunEnd, Option<Failure>)>> {
    let spec = runner.spec;
    let mut lifecycle = Lifecycle::new(program, runner);
    if lifecycle.has_started() {
        agent.send(&ShimReport::Started).await;
    }

    let time_limit = tokio::time::sleep(spec.run_s.map_or(Duration::MAX, Duration::from_secs));
    tokio::pin!(time_limit);
    let mut terminate = signal(SignalKind::terminate())?;
    // Such a task may run beside its replacement, so its end has no deadline.
    let outlives_agent = spec.deadline_ms == u64::MAX && spec.adoption_timeout_ms > 0;
    let mut deadline = spec.deadline_ms;
    let mut timed_out = None;
    let mut terminated = false;
    loop {
        let remaining = Duration::from_millis(deadline.saturating_sub(since_boot_ms()));
        let is_unlimited = deadline == u64::MAX && agent.stream.is_some();
        tokio::select! {
            biased;
            status = program.wait_for_exit() => {
                // If the shim got SIGTERM, the task did not exit on its own and is rerun.
                let end = timed_out.unwrap_or(run_end_from_status(status?));
                return Ok((!terminated).then(|| lifecycle.conclude(end)));
            }
            has_started = lifecycle.advance() => {
                if has_started {
                    agent.send(&ShimReport::Started).await;
                }
            }
            event = agent.next() => match event {
                AgentEvent::Connected if lifecycle.has_started() => agent.send(&ShimReport::Started).await,
                AgentEvent::Command(ShimCommand::Deadline(0)) => return Ok(None),
                AgentEvent::Command(ShimCommand::Deadline(later)) => deadline = later,
                AgentEvent::Command(ShimCommand::Stop) => lifecycle.stop(),
                AgentEvent::Connected | AgentEvent::Command(ShimCommand::Start(_)) => {}
                AgentEvent::Disconnected => deadline = deadline.min(since_boot_ms().saturating_add(spec.adoption_timeout_ms)),
            },
            Some(reason) = output_errors.recv() => agent.send(&ShimReport::OutputLost(reason)).await,
            _ = terminate.recv() => {
                terminated = true;
                lifecycle.stop();
            }
            () = &mut time_limit, if timed_out.is_none() => {
                timed_out = Some(RunEnd::TimedOut { limit_s: spec.run_s.unwrap_or(0) });
                lifecycle.stop();
            }
            () = tokio::time::sleep(remaining.min(POLL_INTERVAL)), if !is_unlimited => {
                // If the node's data directory was removed, no agent can find this shim.
                let is_lost = agent.stream.is_none() && !spec.dir.join(SOCKET).exists();
                let is_due = deadline <= since_boot_ms();
                if is_lost || is_due && !outlives_agent {
                    return Ok(None);
                } else if is_due {
                    (deadline, terminated) = (u64::MAX, true);
                    lifecycle.stop();
                }
            }
        }
    }
}

/// Copies a pipe to the output files, and returns the tail. Without a writer, it keeps nothing.
async fn copy_output(
    pipe: Option<impl AsyncRead + Unpin>,
    writer: Option<OutputWriter>,
    output_errors: mpsc::Sender<String>,
) -> String {
    let Some(mut pipe) = pipe else { return String::new() };
    let Some(mut writer) = writer else {
        let _ = tokio::io::copy(&mut pipe, &mut tokio::io::sink()).await;
        return String::new();
    };

    let mut bytes = vec![0; 64 << 10];
    let mut tail = VecDeque::new();
    let mut failed = false;
    while let Ok(count @ 1..) = pipe.read(&mut bytes).await {
        // A full disk leaves a gap in the output but does not stop the task.
        if let (Err(e), false) = (writer.write(&bytes[..count], now_ms()), failed) {
            let _ = output_errors.try_send(e.to_string());
            failed = true;
        }
        tail.extend(&bytes[..count]);
        let excess = tail.len().saturating_sub(STDERR_MAX);
        tail.drain(..excess);
    }

    let is_cut = tail.len() == STDERR_MAX;
    let text = String::from_utf8_lossy(tail.make_contiguous());
    if is_cut { synod_jobs::masking::without_cut_word(&text).to_owned() } else { text.into_owned() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn slow_start_uses_the_renewed_deadline() {
        let dir = tempfile::tempdir().unwrap();
        let listener = UnixListener::bind(dir.path().join(SOCKET)).unwrap();
        let (mut sender, stream) = UnixStream::pair().unwrap();
        let stream = Some(BufReader::new(stream));
        let mut agent = AgentConnection { listener, stream, line: Vec::new() };
        let deadline_ms = since_boot_ms() + 3_600_000;
        for command in
            [ShimCommand::Deadline(2), ShimCommand::Deadline(deadline_ms), ShimCommand::Deadline(0)]
        {
            let line = serde_json::to_string(&command).unwrap() + "\n";
            sender.write_all(line.as_bytes()).await.unwrap();
        }
        let mut until = 1;
        assert!(renew_deadline(&mut until, &mut agent).await && until == deadline_ms);
        assert!(!renew_deadline(&mut 1, &mut agent).await, "the agent has withdrawn the task");
    }
}
