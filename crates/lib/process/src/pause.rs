//! Pauses the descendants of some processes, so that their files can be copied.
//!
//! This uses signals instead of the cgroup freezer, which needs privileges and would leave the
//! processes frozen if this one died.

use crate::group_guard::signal_on_close;
use crate::process_tree::{Process, descendants_of_all};
use rustix::io::Errno;
use rustix::process::{Pid, Signal, kill_process};
use std::collections::BTreeSet;
use std::io::{self, PipeReader, PipeWriter};
use std::time::{Duration, Instant};

const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// Paused processes. They continue when this is dropped, or when this process dies.
#[must_use = "dropping it ends the pause"]
pub struct Pause {
    /// Parents come before their children.
    resumers: Vec<(PipeReader, PipeWriter)>,
    /// The roots that had descendants when the pause began.
    busy_roots: Vec<Pid>,
}

impl Pause {
    /// Stops all descendants of `roots`, and waits until their system calls have returned. Fails with
    /// [`io::ErrorKind::TimedOut`] at the deadline.
    pub fn new(roots: &[Pid], deadline: Instant) -> io::Result<Pause> {
        let mut pause = Pause { resumers: Vec::new(), busy_roots: Vec::new() };
        let mut signaled = BTreeSet::new();
        // A process may fork after a scan has listed the others, and then stop.
        let mut stopped = BTreeSet::new();
        loop {
            let processes = descendants_of_all(roots);
            let running: Vec<&Process> = processes.iter().filter(|p| !p.is_stopped()).collect();
            let all: BTreeSet<_> = processes.iter().map(Process::id).collect();
            if running.is_empty() && all.is_subset(&stopped) {
                pause.busy_roots.extend(roots.iter().filter(|root| has_child(**root, &processes)));
                return Ok(pause);
            }
            stopped = if running.is_empty() { all } else { BTreeSet::new() };
            // A shell would take a child that stops before it for a suspended job.
            let pids: BTreeSet<i32> = running.iter().map(|p| p.pid.as_raw_pid()).collect();
            for process in running.iter().filter(|process| !pids.contains(&process.parent)) {
                match pause.stop(process.pid, signaled.insert(process.id())) {
                    Err(e) if e.raw_os_error() == Some(Errno::SRCH.raw_os_error()) => {}
                    stopped => stopped?,
                }
            }
            if Instant::now() > deadline {
                return Err(io::ErrorKind::TimedOut.into());
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// Returns whether all descendants of `roots` are still stopped. The roots themselves keep
    /// running, and may have started another, or resumed theirs to stop them.
    pub fn covers(&self, roots: &[Pid]) -> bool {
        let processes = descendants_of_all(roots);
        processes.iter().all(Process::is_stopped)
            && self.busy_roots.iter().all(|root| has_child(*root, &processes))
    }

    fn stop(&mut self, pid: Pid, is_new: bool) -> io::Result<()> {
        if is_new {
            self.resumers.push(signal_on_close(pid.as_raw_pid(), libc::SIGCONT)?);
        }
        Ok(kill_process(pid, Signal::STOP)?)
    }
}

fn has_child(root: Pid, processes: &[Process]) -> bool {
    processes.iter().any(|process| process.parent == root.as_raw_pid())
}

impl Drop for Pause {
    fn drop(&mut self) {
        while self.resumers.pop().is_some() {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::{BufRead, BufReader};
    use std::process::{Command, Stdio};

    #[test]
    fn descendants_stop_and_continue() {
        let mut shell = Command::new("sh");
        shell.args(["-c", "(while :; do /bin/echo row || exit; done) & wait"]);
        let mut shell = shell.stdout(Stdio::piped()).spawn().unwrap();
        let mut lines = BufReader::new(shell.stdout.take().unwrap()).lines();
        lines.next();
        let roots = [Pid::from_child(&shell)];
        let pause = Pause::new(&roots, Instant::now() + Duration::from_secs(60)).unwrap();
        let paused = descendants_of_all(&roots);
        assert!(!paused.is_empty() && paused.iter().all(Process::is_stopped));
        drop(pause);
        assert_eq!(lines.take(200).count(), 200);
        shell.wait().unwrap();
    }

    #[test]
    fn process_that_has_ended_during_the_pause_is_not_covered() {
        let mut shell = Command::new("sh");
        shell.args(["-c", "sleep 600 & echo $!; wait"]).stdout(Stdio::piped());
        let mut shell = shell.spawn().unwrap();
        let child = BufReader::new(shell.stdout.take().unwrap()).lines().next().unwrap().unwrap();
        let roots = [Pid::from_child(&shell)];
        let pause = Pause::new(&roots, Instant::now() + Duration::from_secs(60)).unwrap();
        assert!(pause.covers(&roots));
        kill_process(Pid::from_raw(child.parse().unwrap()).unwrap(), Signal::KILL).unwrap();
        shell.wait().unwrap();
        assert!(!pause.covers(&roots));
    }
}
