//! Finds the processes of a test, to measure or kill them.
//!
//! A process group would not do: Ctrl-C would no longer reach the test, and servers start sessions
//! of their own. So a test's processes are those that have inherited its mark, and their descendants.

use rustix::process::{Pid, Signal, kill_process};
use std::collections::{BTreeMap, BTreeSet};
use std::process::Command;
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant, UNIX_EPOCH};

const MARK_ENV: &str = "TEST_PROCESS_FAMILY";

/// The unit of the times in `/proc`, which Linux fixes on every architecture that Synod builds for.
const CLOCK_TICK: Duration = Duration::from_millis(10);

#[derive(Clone, Copy)]
pub struct ProcessStat {
    pub parent: i32,
    /// The CPU time of the process, and of the children that it has waited for.
    pub cpu: Duration,
}

impl ProcessStat {
    /// Returns `None` if the process is gone.
    pub fn read(pid: i32) -> Option<ProcessStat> {
        let stat = std::fs::read(format!("/proc/{pid}/stat")).ok()?;
        let stat = String::from_utf8_lossy(&stat);
        // The program's name comes before, and may contain anything.
        let fields: Vec<&str> = stat.rsplit_once(") ")?.1.split(' ').collect();

        let times = fields.get(11..15)?.iter().map(|ticks| ticks.parse::<u32>().ok());
        let ticks = times.sum::<Option<u32>>()?;
        Some(ProcessStat { parent: fields[1].parse().ok()?, cpu: CLOCK_TICK * ticks })
    }
}

pub struct ProcessFamily {
    /// The variable, as `/proc/PID/environ` lists it.
    mark: String,
}

impl ProcessFamily {
    /// Marks a command that has not started yet.
    pub fn of(command: &mut Command) -> Self {
        static COUNT: AtomicUsize = AtomicUsize::new(0);
        let now = UNIX_EPOCH.elapsed().unwrap_or_default().as_nanos();
        let id = format!("{}-{now}-{}", std::process::id(), COUNT.fetch_add(1, Ordering::Relaxed));
        command.env(MARK_ENV, &id);
        Self { mark: format!("{MARK_ENV}={id}") }
    }

    /// Returns the live members by process ID. `root` counts even as a zombie, which shows no mark.
    pub fn members(&self, root: Option<i32>) -> BTreeMap<i32, ProcessStat> {
        self.members_in(&ProcessTable::read(), root)
    }

    /// Returns the members as they were at most `age` ago. All tests share one search.
    pub fn recent_members(&self, root: i32, age: Duration) -> BTreeMap<i32, ProcessStat> {
        static RECENT: Mutex<Option<(Instant, ProcessTable)>> = Mutex::new(None);
        let mut recent = RECENT.lock().expect("the runner does not panic");

        recent.take_if(|(read_at, _)| read_at.elapsed() >= age);
        let (_, table) = recent.get_or_insert_with(|| (Instant::now(), ProcessTable::read()));
        self.members_in(table, Some(root))
    }

    fn members_in(&self, table: &ProcessTable, root: Option<i32>) -> BTreeMap<i32, ProcessStat> {
        let (mut members, mut others) = (BTreeMap::new(), BTreeMap::new());
        for (pid, stat, mark) in &table.0 {
            let is_member = root == Some(*pid) || mark.as_ref() == Some(&self.mark);
            if is_member { &mut members } else { &mut others }.insert(*pid, *stat);
        }

        loop {
            let children = others.extract_if(.., |_, stat| members.contains_key(&stat.parent));
            let children: Vec<_> = children.collect();
            if children.is_empty() {
                return members;
            }
            members.extend(children);
        }
    }

    /// Stops all members first, so that none forks or loses its parent during the search.
    pub fn kill(&self) {
        let mut stopped = BTreeSet::new();
        loop {
            let mut found: Vec<i32> = self.members(None).into_keys().collect();
            found.retain(|pid| !stopped.contains(pid));
            if found.is_empty() {
                break;
            }
            found.iter().for_each(|pid| signal(*pid, Signal::STOP));
            stopped.extend(found);
        }
        stopped.into_iter().for_each(|pid| signal(pid, Signal::KILL));
    }
}

/// The ID, the times and the mark of each process.
struct ProcessTable(Vec<(i32, ProcessStat, Option<String>)>);

impl ProcessTable {
    fn read() -> Self {
        let entries = std::fs::read_dir("/proc").into_iter().flatten().flatten();
        let pids = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
        Self(pids.filter_map(|pid| Some((pid, ProcessStat::read(pid)?, mark_of(pid)))).collect())
    }
}

fn mark_of(pid: i32) -> Option<String> {
    let variables = std::fs::read(format!("/proc/{pid}/environ")).ok()?;
    let variables = String::from_utf8_lossy(&variables);
    variables.split('\0').find(|variable| variable.starts_with(MARK_ENV)).map(str::to_owned)
}

fn signal(pid: i32, signal: Signal) {
    if let Some(pid) = Pid::from_raw(pid) {
        // It may have exited by now.
        let _ = kill_process(pid, signal);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::{BufRead, BufReader, Write};
    use std::process::Stdio;

    #[test]
    fn orphans_and_unmarked_children_die_and_other_families_live() {
        let start = |script: &str| {
            let mut command = Command::new("sh");
            command.args(["-c", script]).stdin(Stdio::piped()).stdout(Stdio::piped());
            (ProcessFamily::of(&mut command), command.spawn().unwrap())
        };
        let member = "/bin/sh -c 'echo started; read line <&3; echo survived'";
        let (family, mut test) =
            start(&format!("exec 3<&0; (setsid {member} &); env -i {member}; :"));
        let (_, mut other) = start("read line");
        let mut lines = BufReader::new(test.stdout.take().unwrap()).lines().map(Result::unwrap);
        assert_eq!(lines.by_ref().take(2).collect::<Vec<_>>(), ["started"; 2]);
        family.kill();
        // Waiting closes the input, which would wake a survivor.
        assert!(!test.wait().unwrap().success());
        assert_eq!(lines.next(), None);
        other.stdin.take().unwrap().write_all(b"\n").unwrap();
        assert!(other.wait().unwrap().success());
    }
}
