//! Finds and kills process trees through `/proc`, and distinguishes the children this process
//! spawned from the orphans it adopted.

use procfs_core::FromRead;
use procfs_core::process::Stat;
use rustix::io::Errno;
use rustix::process::{
    Pid, Signal, WaitOptions, getpgrp, getpid, kill_process, kill_process_group, waitpid,
};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::{Child, Command, ExitStatus};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::signal::unix::{SignalKind, signal};

/// Delay between scans while processes are being stopped.
const POLL_INTERVAL: Duration = Duration::from_millis(1);
/// Delay before reaping, so that one scan handles orphans that exit together.
const REAP_DELAY: Duration = Duration::from_millis(100);
/// `PF_EXITING` in the flags of `/proc/PID/stat`.
const PF_EXITING: u32 = 0x4;

/// A process's entry in `/proc`.
#[derive(Clone, Copy)]
pub(crate) struct Process {
    pub pid: Pid,
    state: char,
    pub parent: i32,
    group: i32,
    flags: u32,
    /// The start time, which disambiguates reused PIDs.
    start_time: u64,
}

impl Process {
    /// Reads a process's current state.
    pub fn from_pid(pid: Pid) -> Option<Process> {
        Process::read(pid, Path::new(&format!("/proc/{}/stat", pid.as_raw_pid())))
    }

    /// Parses the `stat` file of a process or of one of its threads.
    fn read(pid: Pid, file: &Path) -> Option<Process> {
        let stat = Stat::from_file(file).ok()?;
        Some(Process {
            pid,
            state: stat.state,
            parent: stat.ppid,
            group: stat.pgrp,
            flags: stat.flags,
            start_time: stat.starttime,
        })
    }

    fn list() -> Vec<Process> {
        let entries = std::fs::read_dir("/proc").into_iter().flatten().flatten();
        let pid = |name: &str| name.parse().ok().and_then(Pid::from_raw);
        entries
            .filter_map(|e| e.file_name().to_str().and_then(pid).and_then(Process::from_pid))
            .collect()
    }

    /// Returns whether both entries describe the same process.
    pub fn is_same(&self, other: &Process) -> bool {
        self.pid == other.pid && self.start_time == other.start_time
    }

    /// Returns an identity that survives PID reuse.
    pub fn id(&self) -> (i32, u64) {
        (self.pid.as_raw_pid(), self.start_time)
    }

    /// Returns whether no thread can fork any more, given that the process was sent `STOP`.
    ///
    /// A thread in uninterruptible sleep (`D`) counts: it stops before it returns to user code, and
    /// it may never wake, like the parent of a `vfork` whose child is stopped.
    fn is_frozen(&self) -> bool {
        self.all_threads_are("TtZXD")
    }

    /// Returns whether no thread runs, or is in the middle of a system call.
    pub fn is_stopped(&self) -> bool {
        self.all_threads_are("TtZX")
    }

    fn all_threads_are(&self, states: &str) -> bool {
        let threads = std::fs::read_dir(format!("/proc/{}/task", self.pid.as_raw_pid()));
        let threads = threads.into_iter().flatten().flatten();
        let mut threads =
            threads.filter_map(|thread| Process::read(self.pid, &thread.path().join("stat")));
        threads.all(|thread| states.contains(thread.state) || thread.flags & PF_EXITING != 0)
    }
}

/// Returns the processes whose ancestry (the process, its parent, and so on) matches `is_target`.
/// Parents come before their children.
fn find_by_ancestry(is_target: impl Fn(&[&Process]) -> bool) -> Vec<Process> {
    let processes = Process::list();
    let by_pid: BTreeMap<i32, &Process> =
        processes.iter().map(|p| (p.pid.as_raw_pid(), p)).collect();
    let mut found = Vec::new();
    for process in &processes {
        let ancestry = std::iter::successors(Some(process), |p| by_pid.get(&p.parent).copied());
        // The scan is not atomic, so the ancestry might contain a cycle.
        let ancestry: Vec<&Process> = ancestry.take(processes.len()).collect();
        if is_target(&ancestry) {
            found.push((ancestry.len(), *process));
        }
    }
    found.sort_by_key(|(depth, _)| *depth);
    found.into_iter().map(|(_, process)| process).collect()
}

/// Returns a process's descendants, except those that were reparented.
pub(crate) fn descendants(process: Pid) -> Vec<Process> {
    find_by_ancestry(|ancestry| ancestry[1..].iter().any(|p| p.pid == process))
}

/// Returns the descendants of several processes, parents first.
pub(crate) fn descendants_of_all(roots: &[Pid]) -> Vec<Process> {
    find_by_ancestry(|ancestry| ancestry[1..].iter().any(|p| roots.contains(&p.pid)))
}

/// Signals a process group. An error means that the group is gone.
fn signal_group(group: Pid, signal: Signal) {
    let _ = kill_process_group(group, signal);
}

/// Returns a process, the group it leads (if any), and all their descendants.
fn tree_of(process: Pid) -> Vec<Process> {
    let group = process.as_raw_pid();
    find_by_ancestry(|ancestry| ancestry.iter().any(|p| p.pid == process || p.group == group))
}

/// Resumes a process and its descendants.
pub(crate) fn resume_tree(process: Pid) {
    signal_group(process, Signal::CONT);
    for process in tree_of(process) {
        let _ = kill_process(process.pid, Signal::CONT);
    }
}

/// Sends `signal` to a process and its group, then `CONT` so that stopped processes see it. Returns
/// the descendants in other groups, which become untraceable if their parents exit first.
pub(crate) fn signal_tree(process: Pid, signal: Signal) -> Vec<Process> {
    let group = Process::from_pid(process).map_or(0, |p| p.group);
    let tree = tree_of(process).into_iter();
    let (in_group, others): (Vec<Process>, Vec<Process>) = tree.partition(|p| p.group == group);
    for signal in [signal, Signal::CONT] {
        // If the process leads a group, signal the whole group at once.
        if kill_process_group(process, signal).is_err() {
            signal_each(&in_group, signal);
        }
    }
    others
}

fn signal_each(processes: &[Process], signal: Signal) {
    for process in processes {
        let _ = kill_process(process.pid, signal);
    }
}

/// Signals the new orphans among `processes`, and returns the current state of all that are
/// alive. Others are skipped, because a live parent may forward the signal itself.
pub(crate) fn signal_orphans(processes: &[Process], signal: Signal) -> Vec<Process> {
    let mut alive = Vec::new();
    for process in processes {
        let current = Process::from_pid(process.pid).filter(|current| current.is_same(process));
        let Some(current) = current.filter(|current| !matches!(current.state, 'Z' | 'X')) else {
            continue;
        };
        if current.parent != process.parent {
            signal_each(&[current], signal);
            signal_each(&[current], Signal::CONT);
        }
        alive.push(current);
    }
    alive
}

/// Kills a process, the group it leads (if any), and their descendants in other groups, such as
/// those that an interactive shell creates.
pub fn kill_tree(process: Pid) {
    // Stop them immediately, before scanning.
    signal_group(process, Signal::STOP);
    let _ = kill_process(process, Signal::STOP);
    let group = process.as_raw_pid();
    kill_matching(|ancestry| ancestry.iter().any(|p| p.pid == process || p.group == group));
    signal_group(process, Signal::KILL);
    let _ = kill_process(process, Signal::KILL);
}

/// Kills the remaining members of a group, `others`, and all their descendants.
pub(crate) fn kill_remaining(group: Pid, others: &[Process]) {
    // Stop the group before scanning. Usually it is already empty.
    if kill_process_group(group, Signal::STOP).is_err() && others.is_empty() {
        return;
    }
    let group_id = group.as_raw_pid();
    kill_matching(|ancestry| {
        ancestry.iter().any(|p| p.group == group_id || others.iter().any(|other| other.is_same(p)))
    });
    signal_group(group, Signal::KILL);
}

/// Returns whether a process descends from this one and, unless `any_group` is set, is in its
/// group. Excludes `others` and their descendants.
fn is_own(ancestry: &[&Process], others: &[Process], any_group: bool) -> bool {
    (any_group || ancestry[0].group == getpgrp().as_raw_pid())
        && ancestry[1..].iter().any(|p| p.pid == getpid())
        && !ancestry.iter().any(|p| others.iter().any(|other| other.is_same(p)))
}

/// Returns this process's descendants in other groups, excluding `others`. Direct children are
/// marked as orphans.
pub(crate) fn own_in_other_groups(others: &[Process]) -> Vec<Process> {
    let mut processes = find_by_ancestry(|ancestry| {
        is_own(ancestry, others, true) && !is_own(ancestry, others, false)
    });
    let orphans = processes.iter_mut().filter(|p| p.parent == getpid().as_raw_pid());
    orphans.for_each(|p| p.parent = 0);
    processes
}

/// Kills the processes that match `is_own`.
pub(crate) fn kill_own(others: &[Process], any_group: bool) {
    kill_matching(|ancestry| is_own(ancestry, others, any_group));
}

/// Kills the descendants of `spared`, but not `spared` itself. With `include_adopted`, also kills
/// the other descendants of this process.
pub(crate) fn kill_descendants(spared: Pid, include_adopted: bool) {
    let is_root = |p: &Process| p.pid == spared || include_adopted && p.pid == getpid();
    kill_matching(|ancestry| {
        ancestry[0].pid != spared && ancestry[1..].iter().copied().any(is_root)
    });
}

/// Kills all matching processes. Stops them and rescans until a scan finds nothing new.
///
/// A child forked between a scan and its parent's death would be untraceable. So no process is
/// killed while any of them can still fork, however long that takes on an overloaded machine.
fn kill_matching(is_target: impl Fn(&[&Process]) -> bool) {
    let mut seen: BTreeSet<(i32, u64)> = BTreeSet::new();
    let mut killed: BTreeSet<(i32, u64)> = BTreeSet::new();
    // Process groups whose leader was found.
    let mut groups: BTreeSet<i32> = BTreeSet::new();
    let mut was_frozen = false;
    loop {
        let mut found = find_by_ancestry(|ancestry| {
            // A process that was found stays a target, with its descendants, if its parent exits.
            let is_orphan = |index: usize| {
                seen.contains(&ancestry[index].id()) && !is_target(&ancestry[index..])
            };
            is_target(ancestry)
                || ancestry.iter().any(|p| groups.contains(&p.group))
                || (0..ancestry.len()).any(is_orphan)
        });
        found.retain(|process| !killed.contains(&process.id()));
        // Waiting for a process that we may not signal would never end.
        found.retain(|process| kill_process(process.pid, Signal::STOP) != Err(Errno::PERM));
        if found.is_empty() {
            return;
        }
        let count_before = seen.len();
        seen.extend(found.iter().map(Process::id));
        groups.extend(found.iter().filter(|p| p.group == p.pid.as_raw_pid()).map(|p| p.group));
        let frozen = found.iter().all(Process::is_frozen);
        // A scan is complete only if all processes were stopped before it began.
        if was_frozen && frozen && seen.len() == count_before {
            // Children first, because the kernel resumes a stopped group when it is orphaned.
            for process in found.iter().rev() {
                let _ = kill_process(process.pid, Signal::KILL);
                killed.insert(process.id());
            }
            was_frozen = false;
        } else {
            was_frozen = frozen;
            std::thread::sleep(POLL_INTERVAL);
        }
    }
}

/// The children that this process has spawned and not yet reaped.
static STARTED: Mutex<Vec<Pid>> = Mutex::new(Vec::new());

fn lock_started() -> MutexGuard<'static, Vec<Pid>> {
    STARTED.lock().unwrap_or_else(PoisonError::into_inner)
}

pub(crate) fn started_pids() -> Vec<Pid> {
    lock_started().clone()
}

/// Spawns a child and registers it for [`reap`].
pub(crate) fn spawn(command: &mut Command) -> io::Result<Child> {
    // Hold the lock, so that the new child is not mistaken for an orphan.
    let mut started = lock_started();
    let child = command.spawn()?;
    started.push(Pid::from_child(&child));
    Ok(child)
}

/// Reaps a child and returns its status, if it has exited.
pub(crate) fn reap(child: Pid) -> io::Result<Option<ExitStatus>> {
    let Some((_, status)) = waitpid(Some(child), WaitOptions::NOHANG)? else { return Ok(None) };
    lock_started().retain(|pid| *pid != child);
    Ok(Some(ExitStatus::from_raw(status.as_raw())))
}

/// Reaps the adopted orphans that have exited.
pub fn reap_exited_orphans() {
    let started = lock_started();
    let parent = getpid().as_raw_pid();
    for process in Process::list() {
        let is_zombie_child = process.parent == parent && process.state == 'Z';
        if is_zombie_child && !started.contains(&process.pid) {
            let _ = waitpid(Some(process.pid), WaitOptions::NOHANG);
        }
    }
}

/// Reaps orphans if this process is PID 1, which in a container adopts them all. Otherwise returns
/// immediately.
pub async fn reap_if_init() {
    if getpid().as_raw_pid() == 1 {
        reap_orphans().await;
    }
}

/// Reaps the orphans that this process adopts, for as long as it is polled.
pub async fn reap_orphans() {
    let Ok(mut ended) = signal(SignalKind::child()) else { return };
    loop {
        tokio::time::sleep(REAP_DELAY).await;
        reap_exited_orphans();
        if ended.recv().await.is_none() {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Read;
    use std::process::Stdio;
    use std::time::Instant;

    /// Runs a shell script and kills its process tree after the first line of output. Returns how
    /// long stdout stayed open afterwards, which is as long as any descendant survived.
    fn stdout_open_after_tree_kill(script: &str) -> Duration {
        stdout_open_after(script, kill_tree)
    }

    fn stdout_open_after(script: &str, kill: impl Fn(Pid)) -> Duration {
        let mut shell = std::process::Command::new("sh");
        let shell = shell.args(["-c", script]).stdout(Stdio::piped()).spawn();
        let mut shell = shell.unwrap();
        let mut out = shell.stdout.take().expect("the output is piped");
        out.read_exact(&mut [0; 2]).unwrap();
        let pid = Pid::from_raw(shell.id() as i32).unwrap();
        assert!(!descendants(pid).is_empty());
        kill(pid);
        let started = Instant::now();
        shell.wait().unwrap();
        out.read_to_end(&mut Vec::new()).unwrap();
        started.elapsed()
    }

    #[test]
    fn descendants_are_found_and_killed() {
        // The child has its own process group and session.
        let open = stdout_open_after_tree_kill("setsid sleep 60 & echo 1; wait");
        assert!(open < Duration::from_secs(30), "{open:?}");
    }

    /// A process that keeps forking children, each in its own group, leaves no survivors.
    #[test]
    fn children_forked_during_the_kill_do_not_survive() {
        let fork_loop = "while :; do setsid sleep 60 & sleep 0.001; done";
        for _ in 0..10 {
            let open =
                stdout_open_after_tree_kill(&format!("setsid sh -c '{fork_loop}' & echo 1; wait"));
            assert!(open < Duration::from_secs(30), "{open:?}");
        }
    }

    #[test]
    fn kill_misses_no_process_when_starved_of_cpu() {
        // The command keeps forking between each scan and the signals that follow it.
        let starved = |shell: Pid| {
            kill_matching(|ancestry| {
                if ancestry[0].pid == shell {
                    std::thread::sleep(Duration::from_millis(150));
                }
                ancestry.iter().any(|p| p.pid == shell)
            });
        };
        let fork_loop = "for i in $(seq 500); do setsid sleep 60 & sleep 0.02; done; wait";
        let open =
            stdout_open_after(&format!("setsid sh -c '{fork_loop}' & echo 1; wait"), starved);
        assert!(open < Duration::from_secs(30), "{open:?}");
    }
}
