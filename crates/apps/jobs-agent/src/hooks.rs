//! Runs a container's `post_start` and `pre_stop` hooks. The shim does that, so they outlast the agent.
//!
//! **Invariants**
//! - A task is reported as started only after all its `post_start` hooks have succeeded.
//! - Whatever its `pre_stop` hooks do, a task gets its stop signal within their time limit.

use crate::builtins::{BUILTIN_COMMAND, MainProcess};
use crate::exec;
use crate::main_process::Supervised;
use crate::shim::LaunchSpec;
use rustix::process::{Pid, WaitOptions, getpid, set_child_subreaper, waitpid};
use serde::{Deserialize, Serialize};
use std::io::{self, PipeWriter, Write};
use std::path::Path;
use std::pin::Pin;
use std::process::Command;
use std::time::Duration;
use synod_jobs::{Hook, Job, RunEnd};
use synod_jobs_containers::{ExecDir, ExecProcess};
use synod_process::{EXIT_NOT_EXECUTABLE, Program, Tracking};
use tokio::time::{sleep, timeout};

/// The word by which [`BUILTIN_COMMAND`] calls [`run_detached`]. No client's request can contain it there.
pub(crate) const WAIT_WORD: &str = "wait-for-hook";
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Exit codes above this mean termination by a signal.
const SIGNAL_EXIT_BASE: i32 = 128;

/// The hooks of a task.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug, Default)]
pub struct HookSpec {
    post_start: Vec<Hook>,
    pre_stop: Vec<Hook>,
    pre_stop_limit: Duration,
}

impl HookSpec {
    pub(crate) fn of(job: &Job) -> HookSpec {
        job.isolation.as_ref().map_or_else(HookSpec::default, |isolation| HookSpec {
            post_start: isolation.post_start.clone(),
            pre_stop: isolation.pre_stop.clone(),
            pre_stop_limit: job.pre_stop_time_limit(),
        })
    }

    /// Returns how long the stop signal may have to wait.
    pub(crate) fn stop_delay(&self) -> Duration {
        self.pre_stop_limit
    }
}

/// A hook that has not succeeded.
#[derive(Debug)]
pub(crate) struct Failure {
    pub code: i32,
    pub message: String,
}

/// Starts commands in a task's container.
#[derive(Clone, Copy)]
pub(crate) struct Runner<'a> {
    pub exec_args: &'a [String],
    pub spec: &'a LaunchSpec,
    /// Where the hooks write their output.
    pub output: &'a PipeWriter,
}

impl Runner<'_> {
    fn is_container_up(self) -> bool {
        self.spec.pid_file.as_deref().is_some_and(|file| MainProcess::find(file).is_ok())
    }

    /// Returns the exit code of one hook.
    async fn run(self, hook: &Hook) -> io::Result<i32> {
        let spec = self.spec;
        let bundle = spec.pid_file.as_deref().and_then(Path::parent);
        let bundle = bundle.ok_or_else(|| io::Error::other("the task has no container"))?;

        let variables = hook.environment.iter();
        let process = ExecProcess {
            command: &hook.command,
            user: hook.user.as_ref().map(|name| exec::resolve_user(spec, name)).transpose()?,
            working_dir: hook.working_dir.as_deref(),
            env: variables.map(|(name, value)| (name.as_str(), value.as_str())).collect(),
            terminal: None,
        };
        let files = ExecDir::create(bundle)?;

        let mut argv = spec.container_exec.clone();
        let container = argv.pop();
        argv.push(files.process_option(bundle, &process)?);
        if !spec.uses_crun() {
            // A waiting runc would also wait for a daemon that the hook leaves behind.
            let pid_file = format!("--pid-file={}", files.pid_file().display());
            let waiter = ["/proc/self/exe"].into_iter().chain(BUILTIN_COMMAND);
            let waiter = waiter.chain([pid_file.as_str(), "--", WAIT_WORD]);
            argv.splice(..0, waiter.map(str::to_owned));
            argv.extend(["--detach".to_owned(), pid_file]);
        }
        argv.extend(container.into_iter().chain(hook.command.iter().cloned()));

        let mut command = spec.command_for(self.exec_args, &argv)?;
        command.stdin(io::pipe()?.0);
        command.stdout(self.output.try_clone()?).stderr(self.output.try_clone()?);
        let program = Program::start(&mut command, Tracking::Group)?;

        Ok(program.wait_for_exit().await?.code().unwrap_or(EXIT_NOT_EXECUTABLE))
    }

    /// Runs hooks in turn, up to the first that fails.
    async fn run_all(self, kind: &str, hooks: &[Hook]) -> Result<(), Failure> {
        for (index, hook) in hooks.iter().enumerate() {
            let (code, outcome) = match self.run(hook).await {
                Ok(0) => continue,
                Ok(code) => (code, format!("failed with exit code {code}")),
                Err(e) => (EXIT_NOT_EXECUTABLE, format!("cannot be started: {e}")),
            };

            // Its arguments may hold a password.
            let program = hook.command.first().map_or("", String::as_str);
            let message = format!("error: {kind} hook {} ({program}) {outcome}\n", index + 1);
            return Err(Failure { code, message });
        }
        Ok(())
    }

    async fn post_start(self) -> Result<(), Failure> {
        while !self.is_container_up() {
            sleep(POLL_INTERVAL).await;
        }
        self.run_all("post_start", &self.spec.hooks.post_start).await
    }

    async fn pre_stop(self) {
        let HookSpec { pre_stop, pre_stop_limit, .. } = &self.spec.hooks;
        let message = match timeout(*pre_stop_limit, self.run_all("pre_stop", pre_stop)).await {
            Ok(Ok(())) => return,
            Ok(Err(failure)) => failure.message,
            Err(_) => {
                format!("error: the pre_stop hooks took more than {} s\n", pre_stop_limit.as_secs())
            }
        };
        self.log(message).await;
    }

    /// Adds a message to the task's output. This thread also reads the pipe, so it must not wait for it.
    pub async fn log(self, message: String) {
        if let Ok(mut output) = self.output.try_clone() {
            let _ = synod_task::spawn_blocking(move || output.write_all(message.as_bytes())).await;
        }
    }
}

type RunningHooks<'a, T> = Pin<Box<dyn Future<Output = T> + 'a>>;

enum Phase<'a> {
    PostStart(RunningHooks<'a, Result<(), Failure>>),
    Running,
    PreStop(RunningHooks<'a, ()>),
    Signalled,
}

/// Takes a task from its start, through its hooks, to its stop signal.
pub(crate) struct Lifecycle<'a> {
    program: &'a Supervised<'a>,
    runner: Runner<'a>,
    phase: Phase<'a>,
    has_started: bool,
    failure: Option<Failure>,
}

impl<'a> Lifecycle<'a> {
    pub fn new(program: &'a Supervised<'a>, runner: Runner<'a>) -> Lifecycle<'a> {
        let has_started = runner.spec.hooks.post_start.is_empty();
        let phase = match has_started {
            true => Phase::Running,
            false => Phase::PostStart(Box::pin(runner.post_start())),
        };
        Lifecycle { program, runner, phase, has_started, failure: None }
    }

    /// Returns whether the `post_start` hooks have succeeded.
    pub fn has_started(&self) -> bool {
        self.has_started
    }

    /// Waits for the hooks that are running. Returns whether the task has started by that. Cancel safe.
    pub async fn advance(&mut self) -> bool {
        match &mut self.phase {
            Phase::PostStart(hooks) => {
                self.failure = hooks.await.err();
                self.phase = Phase::Running;
                self.has_started = self.failure.is_none();
                if !self.has_started {
                    self.stop();
                }
                self.has_started
            }
            Phase::PreStop(hooks) => {
                hooks.await;
                self.signal();
                false
            }
            Phase::Running | Phase::Signalled => std::future::pending().await,
        }
    }

    /// Begins to stop the task, unless that has begun.
    pub fn stop(&mut self) {
        if matches!(self.phase, Phase::PreStop(_) | Phase::Signalled) {
            return;
        }
        if self.runner.spec.hooks.pre_stop.is_empty() || !self.runner.is_container_up() {
            return self.signal();
        }
        self.phase = Phase::PreStop(Box::pin(self.runner.pre_stop()));
    }

    fn signal(&mut self) {
        let spec = self.runner.spec;
        self.program.terminate_within(spec.stop_signal(), spec.grace_period());
        self.phase = Phase::Signalled;
    }

    /// Returns the end of a run whose program had this `end`, and the hook that is to blame for it.
    pub fn conclude(self, end: RunEnd) -> (RunEnd, Option<Failure>) {
        // The command of `synod run` may well be shorter than its service's hooks.
        let is_cut_short = matches!(self.phase, Phase::PostStart(_))
            && end.is_success()
            && !self.runner.spec.is_attached;
        let cut_short = is_cut_short.then(|| Failure {
            code: 1,
            message: "error: the program has exited before its post_start hooks finished\n".into(),
        });

        match self.failure.or(cut_short) {
            // A container's larger codes stand for signals, and its program was not killed by one.
            Some(failure) => {
                let code = if failure.code > SIGNAL_EXIT_BASE { 1 } else { failure.code };
                (RunEnd::Exited { code }, Some(failure))
            }
            None => (end, None),
        }
    }
}

/// Runs a runtime's command that leaves a process behind and names it in `pid_file`. Returns the exit code
/// of that process, or of the runtime if it fails.
pub(crate) fn run_detached(runtime: &[String], pid_file: &Path) -> io::Result<i32> {
    let (program, arguments) = runtime.split_first().ok_or(io::ErrorKind::InvalidInput)?;
    set_child_subreaper(Some(getpid()))?;

    if !Command::new(program).args(arguments).status()?.success() {
        return Ok(EXIT_NOT_EXECUTABLE);
    }

    let pid = std::fs::read_to_string(pid_file)?.trim().parse::<i32>().ok();
    let pid =
        pid.filter(|pid| *pid > 0).and_then(Pid::from_raw).ok_or(io::ErrorKind::InvalidData)?;
    let (_, status) = waitpid(Some(pid), WaitOptions::empty())?.ok_or(io::ErrorKind::NotFound)?;

    let signalled = || SIGNAL_EXIT_BASE + status.terminating_signal().unwrap_or(0);
    Ok(status.exit_status().unwrap_or_else(signalled))
}
