//! Runs a command, with all its descendants, only while a lock or similar resource is held.

use super::print;
use super::signals::{Signals, came_from_terminal, is_termination};
use super::terminal::{Dispositions, Terminal};
use super::watchdog::{PidLine, Watchdog};
use crate::CliResult;
use rustix::process::Signal;
use std::io::ErrorKind;
use std::io::IsTerminal;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::{Command, ExitStatus, Stdio};
use std::time::Duration;
use synod_client::{Session, since_boot_ms};
use synod_process::{GRACE_PERIOD, Program, Tracking, exit_code_of, process_tree};
use tokio::signal::unix::{SignalKind, signal};

/// A description of the held resource.
pub struct HeldResource {
    /// Environment variables for the command.
    pub environment: Vec<(&'static str, String)>,
    /// The line to print if there is no command.
    pub message: String,
}

/// The way a held command ended.
pub enum CommandEnd {
    /// The command exited with this code.
    Exited(i32),
    /// The command was stopped so that the resource can be released, for this reason.
    Stopped(String),
    /// The command was killed because the resource may be lost, for this reason.
    Lost(String),
}

/// Runs the command and returns its exit code (128 plus the signal number if a signal ended it).
/// Kills the command if `in_doubt` resolves, and returns that reason as the error. Forwards signals to
/// the command. Without a command, waits for a termination signal.
pub async fn run_held(
    command: &[String],
    resource: &HeldResource,
    session: Option<&Session>,
    signals: &mut Signals,
    in_doubt: impl Future<Output = String>,
) -> CliResult<i32> {
    match run_until(command, resource, session, signals, in_doubt, std::future::pending()).await? {
        CommandEnd::Exited(code) => Ok(code),
        CommandEnd::Stopped(error) | CommandEnd::Lost(error) => Err(error),
    }
}

/// Like `run_held`, but also terminates the command gracefully when `stop` resolves, and kills it
/// if it takes too long.
pub async fn run_until(
    command: &[String],
    resource: &HeldResource,
    session: Option<&Session>,
    signals: &mut Signals,
    in_doubt: impl Future<Output = String>,
    stop: impl Future<Output = String>,
) -> CliResult<CommandEnd> {
    tokio::pin!(in_doubt, stop);
    // This process may have been paused since it acquired the resource.
    if let Ok(reason) = tokio::time::timeout(Duration::ZERO, in_doubt.as_mut()).await {
        return Ok(CommandEnd::Lost(format!("the command was not started: {reason}")));
    }
    let Some((program, args)) = command.split_first() else {
        print::out(&resource.message);
        // Tell an interactive user why this does not exit.
        if std::io::stderr().is_terminal() {
            print::note("no command was given; waiting until you press Ctrl-C to release it");
        }
        return Ok(tokio::select! {
            reason = in_doubt => CommandEnd::Lost(reason),
            reason = stop => CommandEnd::Stopped(reason),
            _ = signals.termination() => CommandEnd::Exited(0),
        });
    };
    let listen_error = |e| format!("cannot listen for signals: {e}");
    let mut sigchld = signal(SignalKind::child()).map_err(listen_error)?;
    let mut guarded =
        match GuardedCommand::start(program, args, resource, session, Terminal::controlling()) {
            Ok(held) => held,
            Err(StartError::Lost(reason)) => return Ok(CommandEnd::Lost(reason)),
            Err(StartError::Spawn { code, reason }) => {
                print::note(&reason);
                return Ok(CommandEnd::Exited(code));
            }
        };
    let mut stop_reason = None;
    let mut terminating = false;
    loop {
        tokio::select! {
            status = guarded.program.wait_for_exit() => {
                let status = status.map_err(|e| format!("{program}: {e}"))?;
                // Leftover descendants must not outlive the lock either.
                let lost = tokio::select! {
                    biased;
                    () = guarded.wait_for_descendants(&status, session) => None,
                    reason = &mut in_doubt => Some(reason),
                    _ = signals.termination() => None,
                };
                guarded.program.kill_remaining();
                if let Some(reason) = lost {
                    return Ok(CommandEnd::Lost(format!("the child processes of {program} were killed: {reason}")));
                }
                return Ok(match stop_reason {
                    // If a termination signal arrived as well, this process should exit too.
                    Some(reason) if !terminating => CommandEnd::Stopped(reason),
                    _ => match guarded.loss_reason(status, in_doubt.as_mut()).await {
                        Some(reason) => CommandEnd::Lost(format!("{program} was killed: {reason}")),
                        None => CommandEnd::Exited(code_of(status)),
                    },
                });
            }
            reason = &mut in_doubt => {
                // The command must not act on a lock that others may hold.
                guarded.kill().await;
                return Ok(CommandEnd::Lost(format!("{program} was killed: {reason}")));
            }
            reason = &mut stop, if stop_reason.is_none() => {
                guarded.program.terminate(Signal::TERM);
                stop_reason = Some(reason);
            }
            () = guarded.watchdog.feed(session) => {}
            signal = signals.next() => {
                terminating |= stop_reason.is_some() && is_termination(signal);
                guarded.forward_signal(signal);
            }
            _ = sigchld.recv() => guarded.on_sigchld().await,
        }
    }
}

fn code_of(status: ExitStatus) -> i32 {
    status.code().unwrap_or_else(|| 128 + status.signal().unwrap_or(0))
}

/// The reason a command did not start.
enum StartError {
    /// Spawning failed; `code` is the exit code to report.
    Spawn { code: i32, reason: String },
    /// The session's deadline passed just before the command would have started.
    Lost(String),
}

impl From<String> for StartError {
    fn from(reason: String) -> StartError {
        StartError::Spawn { code: 1, reason }
    }
}

impl StartError {
    fn from_io(program: &str, e: &std::io::Error) -> StartError {
        if e.kind() == ErrorKind::TimedOut {
            return StartError::Lost(format!(
                "{program} was not started: the session was not renewed in time and may have expired"
            ));
        }
        StartError::Spawn { code: exit_code_of(e), reason: format!("cannot run {program}: {e}") }
    }

    fn into_message(self) -> String {
        match self {
            StartError::Spawn { reason, .. } | StartError::Lost(reason) => reason,
        }
    }
}

/// A running command and its descendants. They have their own process group, except at a terminal,
/// where they share this process's group.
pub struct GuardedCommand {
    /// The command itself.
    pub program: Program,
    /// The watchdog, which kills the command if this process cannot.
    pub watchdog: Watchdog,
    terminal: Option<Terminal>,
}

impl GuardedCommand {
    /// Starts the command in the background, without terminal input.
    pub fn spawn(
        program: &str,
        args: &[String],
        resource: &HeldResource,
        session: Option<&Session>,
    ) -> CliResult<GuardedCommand> {
        GuardedCommand::start(program, args, resource, session, None)
            .map_err(StartError::into_message)
    }

    /// Starts the command, in this process's group if `terminal` is set and otherwise in a new one.
    fn start(
        program: &str,
        args: &[String],
        resource: &HeldResource,
        session: Option<&Session>,
        terminal: Option<Terminal>,
    ) -> Result<GuardedCommand, StartError> {
        let mut watchdog = Watchdog::start(session)?;
        let mut command = Command::new(program);
        command.args(args);
        command.envs(resource.environment.iter().map(|(name, value)| (name, value)));
        if terminal.is_none() && rustix::termios::isatty(std::io::stdin()) {
            command.stdin(Stdio::null());
        }
        let dispositions = terminal.as_ref().map(Terminal::original_dispositions);
        let deadline = session.map_or(u64::MAX, Session::may_run_until_ms);
        install_pre_exec(&mut command, watchdog.input(), deadline, dispositions);
        let tracking = if terminal.is_some() { Tracking::Terminal } else { Tracking::Group };
        let program =
            Program::start(&mut command, tracking).map_err(|e| StartError::from_io(program, &e))?;
        watchdog.set_pid(program.pid());
        Ok(GuardedCommand { program, watchdog, terminal })
    }

    /// Terminates the command and its descendants, and waits for them. Kills them on timeout, when
    /// the session is in doubt, or when `force_kill` resolves.
    pub async fn terminate(mut self, session: &Session, force_kill: impl Future<Output = ()>) {
        self.program.request_stop(Signal::TERM);
        let must_kill = async {
            tokio::select! {
                () = tokio::time::sleep(GRACE_PERIOD) => {}
                () = session.closer_than(session.kill_margin()) => {}
                () = force_kill => {}
            }
        };
        tokio::select! {
            () = self.wait_for_exit(session) => self.program.kill_remaining(),
            () = must_kill => self.kill().await,
        }
    }

    /// Waits for the command and its signaled descendants to exit, while feeding the watchdog.
    async fn wait_for_exit(&mut self, session: &Session) {
        loop {
            tokio::select! {
                status = self.program.wait_for_exit() => {
                    if let Ok(status) = status {
                        self.wait_for_descendants(&status, Some(session)).await;
                    }
                    return;
                }
                () = self.watchdog.feed(Some(session)) => {}
            }
        }
    }

    /// Kills the command and its descendants, in any process group, and waits for it to exit.
    pub async fn kill(&mut self) {
        self.program.kill();
        let _ = self.program.wait_for_exit().await;
    }

    /// After a requested termination, gives the command's descendants time to exit too.
    async fn wait_for_descendants(&mut self, status: &ExitStatus, session: Option<&Session>) {
        let ended_by = |s: &Signal| came_from_terminal(*s) && code_of(*status) == 128 + s.as_raw();
        let keyboard_signal = [Signal::INT, Signal::QUIT].into_iter().find(ended_by);
        let descendants_exited =
            self.program.wait_for_descendants(keyboard_signal.filter(|_| self.terminal.is_some()));
        tokio::pin!(descendants_exited);
        loop {
            tokio::select! {
                biased;
                () = &mut descendants_exited => return,
                () = self.watchdog.feed(session) => {}
            }
        }
    }

    /// Returns the reason if the command was killed because the resource was lost. The watchdog
    /// kills the command when this process does not react in time.
    async fn loss_reason(
        &mut self,
        status: ExitStatus,
        in_doubt: impl Future<Output = String>,
    ) -> Option<String> {
        if status.signal() != Some(Signal::KILL.as_raw()) {
            return None;
        }
        match tokio::time::timeout(Duration::ZERO, in_doubt).await {
            Ok(reason) => Some(reason),
            Err(_) if self.watchdog.has_killed().await => {
                Some("the watchdog's deadline was not renewed in time".to_owned())
            }
            Err(_) => None,
        }
    }

    /// Forwards a signal. Termination signals go to the descendants too, and application-defined
    /// signals only to the command.
    fn forward_signal(&mut self, signal: Signal) {
        let already_delivered = self.terminal.is_some() && came_from_terminal(signal);
        if signal == Signal::CONT || (already_delivered && is_termination(signal)) {
            self.program.resume();
        } else if is_termination(signal) {
            self.program.request_stop(signal);
        } else {
            self.program.signal(signal);
        }
    }

    /// Handles `SIGCHLD` at a terminal: stops this process if the command was stopped, and reaps
    /// orphans.
    async fn on_sigchld(&mut self) {
        let (Some(terminal), Some(command)) = (&self.terminal, self.program.pid()) else { return };
        terminal.follow_stop(command).await;
        process_tree::reap_exited_orphans();
    }
}

/// Installs the pre-exec hook. The child registers its PID with the watchdog, so it never runs
/// unguarded, then checks the deadline and restores the job control signals.
#[allow(unsafe_code)]
fn install_pre_exec(
    command: &mut Command,
    watchdog_fd: i32,
    deadline: u64,
    dispositions: Option<Dispositions>,
) {
    let prepare = move || {
        PidLine::write_own(watchdog_fd)?;
        // Everything may have been paused since the holder last checked.
        if deadline <= since_boot_ms() {
            return Err(std::io::Error::from_raw_os_error(libc::ETIMEDOUT));
        }
        if let Some(dispositions) = dispositions {
            dispositions.restore();
        }
        Ok(())
    };
    // SAFETY: the closure does not allocate or take locks, and only makes system calls.
    unsafe {
        command.pre_exec(prepare);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::fd::AsRawFd;

    #[tokio::test]
    async fn command_does_not_start_after_its_deadline() {
        let watchdog = std::fs::File::options().write(true).open("/dev/null").unwrap();
        let start = |deadline| {
            let mut command = Command::new("true");
            install_pre_exec(&mut command, watchdog.as_raw_fd(), deadline, None);
            Program::start(&mut command, Tracking::Group)
                .map_err(|e| StartError::from_io("true", &e))
        };
        assert!(matches!(start(since_boot_ms()), Err(StartError::Lost(_))));
        let Ok(begun) = start(u64::MAX) else { panic!("it did not begin") };
        assert!(begun.wait_for_exit().await.is_ok_and(|status| status.success()));
    }
}
