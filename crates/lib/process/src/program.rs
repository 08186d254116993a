//! The lifecycle of one program and its descendants.

use crate::process_tree::{self, Process};
use rustix::process::{Pid, Signal, WaitId, WaitIdOptions, getpid, kill_process, waitid};
use std::io;
use std::os::unix::process::CommandExt;
use std::process::{ChildStderr, ChildStdin, ChildStdout, Command, ExitStatus};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{Instant, sleep, timeout_at};

/// Grace period between a termination request and `SIGKILL`.
pub const GRACE_PERIOD: Duration = Duration::from_secs(5);
/// Polling interval for descendants to exit.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// The shell's exit code for a program that is not found.
pub const EXIT_NOT_FOUND: i32 = 127;
/// The shell's exit code for a program that is not executable.
pub const EXIT_NOT_EXECUTABLE: i32 = 126;

/// Returns the exit code for a program that failed to start.
pub fn exit_code_of(e: &io::Error) -> i32 {
    if e.kind() == io::ErrorKind::NotFound { EXIT_NOT_FOUND } else { EXIT_NOT_EXECUTABLE }
}

/// The strategy for tracking a program's descendants.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Tracking {
    /// The program has its own process group. Descendants that leave it are found by ancestry.
    Group,
    /// Like `Group`, but this process runs no other program, so all adopted orphans are included.
    All,
    /// The program stays in this process's group, as a terminal requires. Orphans in that group are
    /// included, and so are those in other groups once termination was requested.
    Terminal,
}

/// A started program. It can be shared between threads.
pub struct Program {
    /// The program's stdin, if piped.
    pub stdin: Option<ChildStdin>,
    /// The program's stdout, if piped.
    pub stdout: Option<ChildStdout>,
    /// The program's stderr, if piped.
    pub stderr: Option<ChildStderr>,
    pid: Pid,
    tracking: Tracking,
    /// Descendants of this process that predate the program, inherited from a shell that called
    /// `exec`.
    inherited: Vec<Process>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The exit status, once reaped.
    status: Option<ExitStatus>,
    /// The signal that requested termination.
    stop_signal: Option<Signal>,
    /// Descendants that were in other groups when termination was requested.
    other_groups: Vec<Process>,
    /// The end of the grace period.
    kill_at: Option<Instant>,
}

impl Program {
    pub fn start(command: &mut Command, tracking: Tracking) -> io::Result<Program> {
        if tracking != Tracking::Group {
            #[cfg(target_os = "linux")]
            rustix::process::set_child_subreaper(Some(getpid()))?;
            #[cfg(not(target_os = "linux"))]
            return Err(io::Error::other("only Linux can track a program's descendants"));
        }
        let mut inherited = Vec::new();
        if tracking == Tracking::Terminal {
            inherited = process_tree::descendants(getpid());
        } else {
            command.process_group(0);
        }
        let mut child = process_tree::spawn(command)?;
        let stdin = child.stdin.take();
        let stdout = child.stdout.take();
        let stderr = child.stderr.take();
        let pid = Pid::from_child(&child);
        let state = Mutex::default();
        Ok(Program { stdin, stdout, stderr, pid, tracking, inherited, state })
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Locks the state if the program is not reaped. It cannot be reaped while the guard is held.
    fn lock_if_unreaped(&self) -> Option<MutexGuard<'_, State>> {
        Some(self.state()).filter(|state| state.status.is_none())
    }

    /// Returns the PID, unless the process has been reaped.
    pub fn pid(&self) -> Option<Pid> {
        self.lock_if_unreaped().map(|_| self.pid)
    }

    /// Signals only the main process.
    pub fn signal(&self, signal: Signal) {
        if let Some(_unreaped) = self.lock_if_unreaped() {
            let _ = kill_process(self.pid, signal);
        }
    }

    /// Resumes the program and its descendants if they are stopped.
    pub fn resume(&self) {
        if let Some(_unreaped) = self.lock_if_unreaped() {
            process_tree::resume_tree(self.pid);
        }
    }

    /// Sends a termination signal to the program and its group. [`Program::wait_for_descendants`] signals
    /// other groups later, so a program that forwards signals can do so first.
    pub fn request_stop(&self, signal: Signal) {
        let Some(mut state) = self.lock_if_unreaped() else { return };
        state.stop_signal = Some(signal);
        let mut new = process_tree::signal_tree(self.pid, signal);
        new.retain(|process| !state.other_groups.iter().any(|known| known.is_same(process)));
        state.other_groups.append(&mut new);
    }

    /// Like `request_stop`, but signals only once, since many programs treat a second signal as a
    /// forced exit. After [`GRACE_PERIOD`], the next call to [`Program::wait_for_exit`] kills the
    /// program.
    pub fn terminate(&self, signal: Signal) {
        self.terminate_within(signal, GRACE_PERIOD);
    }

    /// Like [`Program::terminate`], with a custom grace period.
    pub fn terminate_within(&self, signal: Signal, grace: Duration) {
        if self.state().kill_at.is_none() {
            self.state().kill_at = Some(Instant::now() + grace);
            self.request_stop(signal);
        }
    }

    /// Kills the program and its descendants.
    pub fn kill(&self) {
        if let Some(_unreaped) = self.lock_if_unreaped() {
            process_tree::kill_tree(self.pid);
        }
        self.kill_remaining();
    }

    /// Kills the descendants but leaves the main process running.
    pub fn kill_descendants(&self) {
        if let Some(_unreaped) = self.lock_if_unreaped() {
            process_tree::kill_descendants(self.pid, self.tracking == Tracking::All);
        }
    }

    /// Kills any processes that the program left behind.
    pub fn kill_remaining(&self) {
        let state = self.state();
        if self.tracking != Tracking::Group {
            let any_group = self.tracking == Tracking::All || state.stop_signal.is_some();
            process_tree::kill_own(&self.unrelated_processes(), any_group);
        }
        process_tree::kill_remaining(self.pid, &state.other_groups);
    }

    /// Returns this process's descendants that do not belong to the program.
    fn unrelated_processes(&self) -> Vec<Process> {
        let started = process_tree::started_pids().into_iter().filter(|pid| *pid != self.pid);
        started.filter_map(Process::from_pid).chain(self.inherited.iter().copied()).collect()
    }

    /// Reaps the main process if it has exited.
    fn reap(&self) -> io::Result<Option<ExitStatus>> {
        let mut state = self.state();
        if state.status.is_none() {
            state.status = process_tree::reap(self.pid)?;
        }
        Ok(state.status)
    }

    /// Blocks until the main process exits. Its descendants keep running.
    pub fn wait(&self) -> io::Result<ExitStatus> {
        loop {
            if let Some(status) = self.reap()? {
                return Ok(status);
            }
            wait_without_reaping(self.pid);
        }
    }

    /// Waits asynchronously until the main process exits.
    pub async fn wait_for_exit(&self) -> io::Result<ExitStatus> {
        let mut sigchld = signal(SignalKind::child())?;
        let mut kill_at = self.state().kill_at;
        loop {
            if let Some(status) = self.reap()? {
                return Ok(status);
            }
            match kill_at {
                None => drop(sigchld.recv().await),
                Some(deadline) if timeout_at(deadline, sigchld.recv()).await.is_ok() => {}
                Some(_) => {
                    self.kill();
                    kill_at = None;
                }
            }
        }
    }

    /// After a requested termination, signals the descendants in other groups and waits up to
    /// [`GRACE_PERIOD`] for them. `terminal_signal` is a signal that the terminal sent only to the program's
    /// group.
    pub async fn wait_for_descendants(&self, terminal_signal: Option<Signal>) {
        let (signal, mut rest) = {
            let mut state = self.state();
            state.stop_signal = state.stop_signal.or(terminal_signal);
            let Some(signal) = state.stop_signal else { return };
            if self.tracking == Tracking::Terminal {
                state.other_groups = process_tree::own_in_other_groups(&self.unrelated_processes());
            }
            (signal, process_tree::signal_orphans(&state.other_groups, signal))
        };
        let deadline = Instant::now() + GRACE_PERIOD;
        while !rest.is_empty() && Instant::now() < deadline {
            sleep(POLL_INTERVAL).await;
            rest = process_tree::signal_orphans(&rest, signal);
        }
    }
}

/// Blocks until a child exits or a signal arrives. Does not reap, so the PID stays reserved.
fn wait_without_reaping(pid: Pid) {
    let _ = waitid(WaitId::Pid(pid), WaitIdOptions::EXITED | WaitIdOptions::NOWAIT);
}

impl Drop for Program {
    fn drop(&mut self) {
        let Some(pid) = self.pid() else { return };
        self.kill();
        // Reap on another thread, because a process blocked on disk I/O may not exit at once.
        let _ = std::thread::Builder::new().spawn(move || {
            while let Ok(None) = process_tree::reap(pid) {
                wait_without_reaping(pid);
            }
        });
    }
}
