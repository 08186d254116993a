//! The lifecycle of one program and its descendants.

use crate::processes::{self, Process};
use rustix::process::{Pid, Signal, WaitId, WaitIdOptions, getpid, kill_process, waitid};
use std::io;
use std::os::unix::process::CommandExt;
use std::process::{ChildStderr, ChildStdin, ChildStdout, Command, ExitStatus};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{Instant, sleep, timeout_at};

/// Grace period between a termination request and `SIGKILL`.
pub const END_WITHIN: Duration = Duration::from_secs(5);
/// Polling interval for descendants to exit.
const LOOK_EVERY: Duration = Duration::from_millis(10);
/// The shell's exit code for a program that is not found.
pub const NOT_THERE: i32 = 127;
/// The shell's exit code for a program that is not executable.
pub const NOT_RUNNABLE: i32 = 126;

/// Returns the exit code for a program that failed to start.
pub fn exit_code_of(e: &io::Error) -> i32 {
    if e.kind() == io::ErrorKind::NotFound { NOT_THERE } else { NOT_RUNNABLE }
}

/// The strategy for tracking a program's descendants.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Reach {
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
    reach: Reach,
    /// Descendants of this process that predate the program, inherited from a shell that called
    /// `exec`.
    others: Vec<Process>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The exit status, once reaped.
    status: Option<ExitStatus>,
    /// The signal that requested termination.
    asked: Option<Signal>,
    /// Descendants that were in other groups at that time.
    elsewhere: Vec<Process>,
    /// The end of the grace period.
    kill_at: Option<Instant>,
}

impl Program {
    /// Starts the program.
    pub fn start(command: &mut Command, reach: Reach) -> io::Result<Program> {
        if reach != Reach::Group {
            rustix::process::set_child_subreaper(Some(getpid()))?;
        }
        let mut others = Vec::new();
        if reach == Reach::Terminal {
            others = processes::below(getpid());
        } else {
            command.process_group(0);
        }
        let mut child = processes::spawn(command)?;
        let (stdin, stdout, stderr) =
            (child.stdin.take(), child.stdout.take(), child.stderr.take());
        let (pid, state) = (Pid::from_child(&child), Mutex::default());
        Ok(Program { stdin, stdout, stderr, pid, reach, others, state })
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Locks the state if the program is not reaped. It cannot be reaped while the guard is held.
    fn unreaped(&self) -> Option<MutexGuard<'_, State>> {
        Some(self.state()).filter(|state| state.status.is_none())
    }

    /// Returns the PID, unless the process has been reaped.
    pub fn pid(&self) -> Option<Pid> {
        self.unreaped().map(|_| self.pid)
    }

    /// Signals only the main process.
    pub fn signal(&self, signal: Signal) {
        if let Some(_unreaped) = self.unreaped() {
            let _ = kill_process(self.pid, signal);
        }
    }

    /// Resumes the program and its descendants if they are stopped.
    pub fn wake(&self) {
        if let Some(_unreaped) = self.unreaped() {
            processes::wake_all(self.pid);
        }
    }

    /// Sends a termination signal to the program and its group. [`Program::rest_ends`] signals
    /// other groups later, so a program that forwards signals can do so first.
    pub fn ask(&self, signal: Signal) {
        let Some(mut state) = self.unreaped() else { return };
        state.asked = Some(signal);
        let mut new = processes::ask(self.pid, signal);
        new.retain(|process| !state.elsewhere.iter().any(|known| known.is(process)));
        state.elsewhere.append(&mut new);
    }

    /// Like `ask`, but only once, since many programs treat a second signal as a forced exit. After
    /// [`END_WITHIN`], the next call to [`Program::ended`] kills the program.
    pub fn leave(&self, signal: Signal) {
        if self.state().kill_at.is_none() {
            self.state().kill_at = Some(Instant::now() + END_WITHIN);
            self.ask(signal);
        }
    }

    /// Kills the program and its descendants.
    pub fn kill(&self) {
        if let Some(_unreaped) = self.unreaped() {
            processes::end_all(self.pid);
        }
        self.end_rest();
    }

    /// Kills the descendants but leaves the main process running.
    pub fn kill_descendants(&self) {
        if let Some(_unreaped) = self.unreaped() {
            processes::end_descendants(self.pid, self.reach == Reach::All);
        }
    }

    /// Kills any processes that the program left behind.
    pub fn end_rest(&self) {
        let state = self.state();
        if self.reach != Reach::Group {
            let any_group = self.reach == Reach::All || state.asked.is_some();
            processes::end_own(&self.not_its_own(), any_group);
        }
        processes::end_rest(self.pid, &state.elsewhere);
    }

    /// Returns this process's descendants that do not belong to the program.
    fn not_its_own(&self) -> Vec<Process> {
        let started = processes::started().into_iter().filter(|pid| *pid != self.pid);
        started.filter_map(Process::of).chain(self.others.iter().copied()).collect()
    }

    /// Reaps the main process if it has exited.
    fn reap(&self) -> io::Result<Option<ExitStatus>> {
        let mut state = self.state();
        if state.status.is_none() {
            state.status = processes::reap(self.pid)?;
        }
        Ok(state.status)
    }

    /// Blocks until the main process exits. Its descendants keep running.
    pub fn wait(&self) -> io::Result<ExitStatus> {
        loop {
            if let Some(status) = self.reap()? {
                return Ok(status);
            }
            until_ended(self.pid);
        }
    }

    /// Waits asynchronously until the main process exits.
    pub async fn ended(&self) -> io::Result<ExitStatus> {
        let mut children = signal(SignalKind::child())?;
        let mut kill_at = self.state().kill_at;
        loop {
            if let Some(status) = self.reap()? {
                return Ok(status);
            }
            match kill_at {
                None => drop(children.recv().await),
                Some(at) if timeout_at(at, children.recv()).await.is_ok() => {}
                Some(_) => {
                    self.kill();
                    kill_at = None;
                }
            }
        }
    }

    /// After a requested termination, signals the descendants in other groups and waits up to
    /// [`END_WITHIN`] for them. `typed` is a signal that the terminal sent only to the program's
    /// group.
    pub async fn rest_ends(&self, typed: Option<Signal>) {
        let (signal, mut rest) = {
            let mut state = self.state();
            state.asked = state.asked.or(typed);
            let Some(signal) = state.asked else { return };
            if self.reach == Reach::Terminal {
                state.elsewhere = processes::own_elsewhere(&self.not_its_own());
            }
            (signal, processes::ask_orphans(&state.elsewhere, signal))
        };
        let late = Instant::now() + END_WITHIN;
        while !rest.is_empty() && Instant::now() < late {
            sleep(LOOK_EVERY).await;
            rest = processes::ask_orphans(&rest, signal);
        }
    }
}

/// Blocks until a child exits or a signal arrives. Does not reap, so the PID stays reserved.
fn until_ended(pid: Pid) {
    let _ = waitid(WaitId::Pid(pid), WaitIdOptions::EXITED | WaitIdOptions::NOWAIT);
}

impl Drop for Program {
    fn drop(&mut self) {
        let Some(pid) = self.pid() else { return };
        self.kill();
        // Reap on another thread, because a process blocked on disk I/O may not exit at once.
        let _ = std::thread::Builder::new().spawn(move || {
            while let Ok(None) = processes::reap(pid) {
                until_ended(pid);
            }
        });
    }
}
