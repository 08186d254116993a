//! One program, from its start to the end of all that it has started.

use crate::processes::{self, Process};
use rustix::process::{Pid, Signal, WaitId, WaitIdOptions, getpid, kill_process, waitid};
use std::io;
use std::os::unix::process::CommandExt;
use std::process::{ChildStderr, ChildStdin, ChildStdout, Command, ExitStatus};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{Instant, sleep, timeout_at};

/// How long a program may take to end when it is asked to, before it is killed.
pub const END_WITHIN: Duration = Duration::from_secs(5);
/// Between two looks whether what it started has ended.
const LOOK_EVERY: Duration = Duration::from_millis(10);
/// A shell's exit code for a program that is not there.
pub const NOT_THERE: i32 = 127;
/// A shell's exit code for a program that cannot be run.
pub const NOT_RUNNABLE: i32 = 126;

/// The exit code for a program that could not be started.
pub fn exit_code_of(e: &io::Error) -> i32 {
    if e.kind() == io::ErrorKind::NotFound { NOT_THERE } else { NOT_RUNNABLE }
}

/// How the processes that a program has started are found.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Reach {
    /// It has a process group of its own. What leaves the group is found by its parents.
    Group,
    /// The same, and this process runs no other program, so all orphans below it are this one's.
    All,
    /// It stays in this process's group, which a terminal needs. The orphans in that group are its own,
    /// and the others too once it was asked to end.
    Terminal,
}

/// A program that was started. Threads may share it.
pub struct Program {
    /// Its standard input, if that is a pipe.
    pub stdin: Option<ChildStdin>,
    /// Its standard output, if that is a pipe.
    pub stdout: Option<ChildStdout>,
    /// Its standard error, if that is a pipe.
    pub stderr: Option<ChildStderr>,
    pid: Pid,
    reach: Reach,
    /// What was below this process before the program: a shell that becomes this process (`exec`) leaves
    /// it what it had started.
    others: Vec<Process>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// How it ended, once it is reaped.
    status: Option<ExitStatus>,
    /// By what it was asked to end.
    asked: Option<Signal>,
    /// What it had started in other groups then.
    elsewhere: Vec<Process>,
    /// When its time to end is over.
    kill_at: Option<Instant>,
}

impl Program {
    /// Starts it.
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

    /// Its state if it is not reaped, which it will not be while that is held.
    fn unreaped(&self) -> Option<MutexGuard<'_, State>> {
        Some(self.state()).filter(|state| state.status.is_none())
    }

    /// Its process, unless that is reaped.
    pub fn pid(&self) -> Option<Pid> {
        self.unreaped().map(|_| self.pid)
    }

    /// Signals its first process alone.
    pub fn signal(&self, signal: Signal) {
        if let Some(_unreaped) = self.unreaped() {
            let _ = kill_process(self.pid, signal);
        }
    }

    /// Lets it go on if it is stopped, with all that it started.
    pub fn wake(&self) {
        if let Some(_unreaped) = self.unreaped() {
            processes::wake_all(self.pid);
        }
    }

    /// Asks it to end with its group. What is in other groups is asked by [`Program::rest_ends`]: a
    /// program that passes signals on does that before.
    pub fn ask(&self, signal: Signal) {
        let Some(mut state) = self.unreaped() else { return };
        state.asked = Some(signal);
        let mut new = processes::ask(self.pid, signal);
        new.retain(|process| !state.elsewhere.iter().any(|known| known.is(process)));
        state.elsewhere.append(&mut new);
    }

    /// The same, but only once: many programs take a second signal for "at once". After [`END_WITHIN`]
    /// the next call of [`Program::ended`] kills it.
    pub fn leave(&self, signal: Signal) {
        if self.state().kill_at.is_none() {
            self.state().kill_at = Some(Instant::now() + END_WITHIN);
            self.ask(signal);
        }
    }

    /// Kills it with all that it started.
    pub fn kill(&self) {
        if let Some(_unreaped) = self.unreaped() {
            processes::end_all(self.pid);
        }
        self.end_rest();
    }

    /// Kills all that it started, and lets its first process run on.
    pub fn kill_descendants(&self) {
        if let Some(_unreaped) = self.unreaped() {
            processes::end_descendants(self.pid, self.reach == Reach::All);
        }
    }

    /// Kills what it has left behind.
    pub fn end_rest(&self) {
        let state = self.state();
        if self.reach != Reach::Group {
            let any_group = self.reach == Reach::All || state.asked.is_some();
            processes::end_own(&self.not_its_own(), any_group);
        }
        processes::end_rest(self.pid, &state.elsewhere);
    }

    /// What is below this process and not the program's.
    fn not_its_own(&self) -> Vec<Process> {
        let started = processes::started().into_iter().filter(|pid| *pid != self.pid);
        started.filter_map(Process::of).chain(self.others.iter().copied()).collect()
    }

    /// Reaps it if it has ended.
    fn reap(&self) -> io::Result<Option<ExitStatus>> {
        let mut state = self.state();
        if state.status.is_none() {
            state.status = processes::reap(self.pid)?;
        }
        Ok(state.status)
    }

    /// Blocks until its first process has ended. What that has started runs on.
    pub fn wait(&self) -> io::Result<ExitStatus> {
        loop {
            if let Some(status) = self.reap()? {
                return Ok(status);
            }
            until_ended(self.pid);
        }
    }

    /// The same without blocking.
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

    /// If it was asked to end, and has: asks what it had started in other groups, and waits for that for
    /// [`END_WITHIN`] at most. `typed`: the terminal has asked it, and not those.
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

/// Blocks until a child has ended, or a signal comes. It is not reaped, so its number stays its own.
fn until_ended(pid: Pid) {
    let _ = waitid(WaitId::Pid(pid), WaitIdOptions::EXITED | WaitIdOptions::NOWAIT);
}

impl Drop for Program {
    fn drop(&mut self) {
        let Some(pid) = self.pid() else { return };
        self.kill();
        // One that waits for a disk does not end at once, and must hold nobody up.
        let _ = std::thread::Builder::new().spawn(move || {
            while let Ok(None) = processes::reap(pid) {
                until_ended(pid);
            }
        });
    }
}
