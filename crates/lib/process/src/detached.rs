//! A program whose launcher starts it, writes its ID to a file and exits, as `runc run --detach` does.

use crate::process_tree::{self, Process};
use crate::{GroupGuard, Program};
use rustix::process::{
    Pid, Signal, WaitId, WaitIdOptions, WaitOptions, getpid, kill_process, waitid, waitpid,
};
use std::cell::{Cell, OnceCell};
use std::io;
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::ExitStatus;
use std::time::Duration;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{Instant, sleep, timeout_at};

/// Delay before reaping, so that one scan handles orphans that exit together.
const REAP_DELAY: Duration = Duration::from_millis(100);

/// A launcher that was started with [`crate::Tracking::All`], and then the program that it left as this
/// process's child. The program must lead a process group, which is killed if this process dies.
///
/// [`process_tree::reap_orphans`] would take the program's exit status, so this reaps orphans itself.
pub struct Detached<'a> {
    launcher: &'a Program,
    pid_file: &'a Path,
    main: OnceCell<(Pid, GroupGuard)>,
    status: Cell<Option<ExitStatus>>,
    /// The signal that requests termination, and the end of the grace period.
    stop: OnceCell<(Signal, Instant)>,
}

impl<'a> Detached<'a> {
    pub fn new(launcher: &'a Program, pid_file: &'a Path) -> Detached<'a> {
        let (main, status, stop) = Default::default();
        Detached { launcher, pid_file, main, status, stop }
    }

    /// Like [`Program::terminate_within`], but signals the program's main process, not its group.
    pub fn terminate_within(&self, signal: Signal, grace: Duration) {
        if self.stop.set((signal, Instant::now() + grace)).is_ok() {
            // A launcher that has not got far ends at once.
            self.launcher.request_stop(signal);
            self.send_stop_signal();
        }
    }

    fn send_stop_signal(&self) {
        if let (Some((main, _)), Some((signal, _)), None) =
            (self.main.get(), self.stop.get(), self.status.get())
        {
            let _ = (kill_process(*main, *signal), kill_process(*main, Signal::CONT));
        }
    }

    /// Kills the launcher, the program and their descendants.
    pub fn kill(&self) {
        if self.launcher.pid().is_some() {
            return self.launcher.kill();
        }
        // By now, the launcher's ID may belong to another process.
        let others = process_tree::started_pids().into_iter().filter_map(Process::from_pid);
        process_tree::kill_own(&Vec::from_iter(others), true);
    }

    /// Returns the program's exit status, or that of a launcher that failed. Cancel safe.
    pub async fn wait_for_exit(&self) -> io::Result<ExitStatus> {
        if let Some((_, kill_at)) = self.stop.get() {
            match timeout_at(*kill_at, self.wait()).await {
                Ok(status) => return status,
                Err(_) => self.kill(),
            }
        }
        self.wait().await
    }

    async fn wait(&self) -> io::Result<ExitStatus> {
        let launched = self.launcher.wait_for_exit().await?;
        if !launched.success() {
            return Ok(launched);
        }
        let main = match self.main.get() {
            Some((main, _)) => *main,
            None => self.adopt()?,
        };
        let mut sigchld = signal(SignalKind::child())?;
        loop {
            if let Some(status) = self.reap(main)? {
                return Ok(status);
            }
            if has_exited(WaitId::All)? {
                sleep(REAP_DELAY).await;
                reap_orphans_except(main);
            } else {
                sigchld.recv().await;
            }
        }
    }

    fn adopt(&self) -> io::Result<Pid> {
        let number = std::fs::read_to_string(self.pid_file).unwrap_or_default();
        let main = number.trim().parse().ok().filter(|number| *number > 1).and_then(Pid::from_raw);
        // Only a child may be signaled, because its ID stays reserved until it is reaped.
        let main = main.filter(|main| has_exited(WaitId::Pid(*main)).is_ok()).ok_or_else(|| {
            let file = self.pid_file.display();
            io::Error::other(format!("{file} does not name the process that was started"))
        })?;
        let _ = self.main.set((main, GroupGuard::new(main)?));
        self.send_stop_signal();
        Ok(main)
    }

    fn reap(&self, main: Pid) -> io::Result<Option<ExitStatus>> {
        if self.status.get().is_none() {
            let exited = waitpid(Some(main), WaitOptions::NOHANG)?;
            self.status.set(exited.map(|(_, status)| ExitStatus::from_raw(status.as_raw())));
        }
        Ok(self.status.get())
    }
}

/// Returns whether such a child is waiting to be reaped. Fails if there is no such child.
fn has_exited(child: WaitId<'_>) -> io::Result<bool> {
    let options = WaitIdOptions::EXITED | WaitIdOptions::NOHANG | WaitIdOptions::NOWAIT;
    Ok(waitid(child, options)?.is_some())
}

fn reap_orphans_except(main: Pid) {
    let descendants = process_tree::descendants(getpid());
    let started = process_tree::started_pids();
    for Process { pid, parent, .. } in descendants {
        if parent == getpid().as_raw_pid() && pid != main && !started.contains(&pid) {
            let _ = waitpid(Some(pid), WaitOptions::NOHANG);
        }
    }
}
