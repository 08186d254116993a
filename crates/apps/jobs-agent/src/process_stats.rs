//! Reads the resource usage of a task's processes from `/proc` and from the task's cgroup.

use crate::cgroups::Enforcement;
use crate::programs::Process;
use procfs_core::FromRead;
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::Read;
use std::path::{Path, PathBuf};

/// The unit of CPU times in `/proc`, which Linux fixes at a hundredth of a second.
const TICK_US: u64 = 10_000;
/// The size that a file about one process or cgroup usually stays below, and the most that is read of any.
const USUAL_BYTES_MAX: usize = 4 << 10;
const FILE_BYTES_MAX: u64 = 1 << 20;

/// One measurement of a run. CPU times are in microseconds.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Reading {
    pub cpu_us: u64,
    /// Time spent waiting for a CPU, by thread ID. ID 0 stands for the whole cgroup.
    pub waiting_us: BTreeMap<i32, u64>,
    pub memory_bytes: u64,
    /// The part of that which caches files, and which the kernel drops before it kills anything.
    pub cache_bytes: u64,
    pub threads: u64,
    pub open_files: u64,
    /// The highest count of one process, and its ID.
    pub most_open_files: (u64, i32),
    /// That process's limit on them.
    pub open_files_limit: Option<u64>,
    /// Its threads and unreaped processes, and its cgroup's limit on them.
    pub pids_used: u64,
    pub pids_limit: Option<u64>,
    pub oom_kills: u64,
    /// Time for which the CPU limit has held the task back.
    pub throttled_us: u64,
    pub pids: BTreeSet<i32>,
    pub processes: BTreeMap<i32, Process>,
}

/// The fields of `/proc/PID/stat` that are used here.
#[derive(Clone, PartialEq, Eq, Debug)]
struct Stat {
    parent: i32,
    process: Process,
    /// The CPU time of the children that the process has reaped.
    reaped_us: u64,
    threads: u64,
}

impl Stat {
    fn read(pid: i32) -> Option<Stat> {
        let stat = procfs_core::process::Stat::from_file(format!("/proc/{pid}/stat")).ok()?;
        Some(Stat {
            parent: stat.ppid,
            process: Process {
                name: stat.comm,
                is_stopped: stat.state == 'T',
                cpu_us: (stat.utime + stat.stime) * TICK_US,
                resident_bytes: stat.rss * rustix::param::page_size() as u64,
                open_files: 0,
            },
            reaped_us: u64::try_from(stat.cutime + stat.cstime).ok()? * TICK_US,
            threads: stat.num_threads.try_into().ok()?,
        })
    }
}

/// Reads the start of one of the kernel's files. It may contain a process name, and so need not be UTF-8.
pub(crate) fn read(file: impl AsRef<Path>) -> Option<String> {
    // These files have no size. Without a buffer, the standard library would ask for it, and then read
    // them in tiny steps.
    let mut bytes = Vec::with_capacity(USUAL_BYTES_MAX);
    fs::File::open(file).ok()?.take(FILE_BYTES_MAX).read_to_end(&mut bytes).ok()?;
    Some(String::from_utf8_lossy(&bytes).into_owned())
}

/// Returns the number after `key` in lines of the form `KEY NUMBER`.
fn number_after(text: &str, key: &str) -> Option<u64> {
    text.lines().find_map(|line| {
        let rest = line.strip_prefix(key).filter(|rest| rest.starts_with([' ', '\t']))?;
        rest.split_ascii_whitespace().next()?.parse().ok()
    })
}

/// Returns the entries of a directory whose names are numbers.
fn numbered_entries(dir: &str) -> impl Iterator<Item = i32> + use<> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok())
}

/// The children of every process on the machine. Only needed without cgroups.
pub(crate) struct ProcessTree(BTreeMap<i32, Vec<i32>>);

impl ProcessTree {
    pub fn scan() -> ProcessTree {
        let mut children: BTreeMap<i32, Vec<i32>> = BTreeMap::new();
        for pid in numbered_entries("/proc") {
            if let Some(stat) = Stat::read(pid) {
                children.entry(stat.parent).or_default().push(pid);
            }
        }
        ProcessTree(children)
    }

    fn descendants(&self, root: i32) -> BTreeSet<i32> {
        let mut found = BTreeSet::new();
        let mut pending = vec![root];
        while let Some(pid) = pending.pop() {
            // The scan is not atomic, so the tree might contain a cycle.
            pending.extend(self.0.get(&pid).into_iter().flatten().filter(|c| found.insert(**c)));
        }
        found
    }
}

impl Reading {
    /// Measures the descendants of a task's shim.
    pub fn from_descendants(shim_pid: i32, tree: &ProcessTree) -> Reading {
        let pids = tree.descendants(shim_pid);
        let mut reading = Reading::from_processes(shim_pid, &pids);
        reading.waiting_us = waiting_by_thread(&pids);
        let resident = |pid: &i32| number_after(&read(format!("/proc/{pid}/status"))?, "VmRSS:");
        reading.memory_bytes = pids.iter().filter_map(resident).sum::<u64>() << 10;
        reading
    }

    /// Measures a task's cgroup. With v1, `dirs` are in the hierarchies of the controllers of memory,
    /// the CPU and processes.
    pub fn from_cgroup(shim_pid: i32, enforcement: Enforcement, dirs: &[PathBuf]) -> Reading {
        let Some(dir) = dirs.first() else { return Reading::default() };
        let file = |name: &str| read(dir.join(name)).unwrap_or_default();
        let pids: BTreeSet<i32> =
            file("cgroup.procs").lines().filter_map(|pid| pid.parse().ok()).collect();
        let mut reading = Reading::from_processes(shim_pid, &pids);
        let (usage, inactive, events) = match enforcement {
            Enforcement::CgroupV2 => ("memory.current", "inactive_file", "memory.events"),
            _ => ("memory.usage_in_bytes", "total_inactive_file", "memory.oom_control"),
        };
        reading.oom_kills = number_after(&file(events), "oom_kill").unwrap_or(0);
        let number = |name: &str| read(dirs.last()?.join(name))?.trim().parse().ok();
        reading.pids_used = number("pids.current").unwrap_or(0);
        reading.pids_limit = number("pids.max");
        let cpu = read(dirs.get(1).unwrap_or(dir).join("cpu.stat")).unwrap_or_default();
        let throttled_ns = number_after(&cpu, "throttled_time").unwrap_or(0);
        reading.throttled_us = number_after(&cpu, "throttled_usec").unwrap_or(throttled_ns / 1_000);
        // The kernel drops inactive file pages before it kills anything.
        let stat = file("memory.stat");
        reading.cache_bytes =
            number_after(&stat, &inactive.replace("inactive", "active")).unwrap_or(0);
        reading.cache_bytes += number_after(&stat, "slab_reclaimable").unwrap_or(0);
        let inactive = number_after(&stat, inactive).unwrap_or(0);
        let usage: u64 = file(usage).trim().parse().unwrap_or(0);
        reading.memory_bytes = usage.saturating_sub(inactive);
        reading.cpu_us = number_after(&cpu, "usage_usec").unwrap_or(reading.cpu_us);
        reading.waiting_us = match pressure_us(&file("cpu.pressure")) {
            Some(total) => BTreeMap::from([(0, total)]),
            None => waiting_by_thread(&pids),
        };
        reading
    }

    fn from_processes(shim_pid: i32, pids: &BTreeSet<i32>) -> Reading {
        // The shim reaps the task's orphans.
        let cpu_us = Stat::read(shim_pid).map_or(0, |stat| stat.reaped_us);
        let mut reading = Reading { cpu_us, pids: pids.clone(), ..Reading::default() };
        for &pid in pids {
            let Some(stat) = Stat::read(pid) else { continue };
            reading.cpu_us += stat.process.cpu_us + stat.reaped_us;
            reading.threads += stat.threads;
            let open_files = count_open_files(pid);
            reading.open_files += open_files;
            reading.most_open_files = reading.most_open_files.max((open_files, pid));
            reading.processes.insert(pid, Process { open_files, ..stat.process });
        }

        reading.open_files_limit = open_files_limit(reading.most_open_files.1);
        reading
    }
}

fn open_files_limit(pid: i32) -> Option<u64> {
    let limits = read(format!("/proc/{pid}/limits"))?;
    limits.split_once("Max open files")?.1.split_whitespace().next()?.parse().ok()
}

fn count_open_files(pid: i32) -> u64 {
    let dir = format!("/proc/{pid}/fd");
    // Since Linux 6.2 the directory's size is the count, which saves listing it.
    let size = fs::metadata(&dir).map_or(0, |dir| dir.len());
    if size > 0 { size } else { numbered_entries(&dir).count() as u64 }
}

/// Returns the time in which any thread of a cgroup waited, from its `cpu.pressure`.
fn pressure_us(text: &str) -> Option<u64> {
    let line = text.lines().find(|line| line.starts_with("some "))?;
    line.rsplit_once("total=")?.1.trim().parse().ok()
}

fn waiting_by_thread(pids: &BTreeSet<i32>) -> BTreeMap<i32, u64> {
    let mut stats = BTreeMap::new();
    for pid in pids {
        for thread in numbered_entries(&format!("/proc/{pid}/task")) {
            let text = read(format!("/proc/{pid}/task/{thread}/schedstat")).unwrap_or_default();
            let ns = text.split_whitespace().nth(1).and_then(|ns| ns.parse::<u64>().ok());
            stats.extend(ns.map(|ns| (thread, ns / 1_000)));
        }
    }
    stats
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cgroup_v2_supplies_cpu_waiting_and_memory() {
        let dir = tempfile::tempdir().unwrap();
        let pid = std::process::id().to_string();
        for (name, text) in [
            ("cgroup.procs", pid.as_str()),
            ("cpu.stat", "usage_usec 1500\nuser_usec 1000\nthrottled_usec 40\n"),
            ("memory.events", "oom 3\noom_kill 2\n"),
            ("cpu.pressure", "some avg10=0.00 total=70\nfull avg10=0.00 total=5\n"),
            ("memory.current", "9000\n"),
            ("memory.stat", "active_file 1\ninactive_file 2000\n"),
        ] {
            fs::write(dir.path().join(name), text).unwrap();
        }
        let reading = Reading::from_cgroup(0, Enforcement::CgroupV2, &[dir.path().into()]);
        assert_eq!((reading.throttled_us, reading.oom_kills), (40, 2));
        assert_eq!((reading.cpu_us, reading.memory_bytes), (1_500, 7_000));
        assert_eq!(reading.waiting_us, BTreeMap::from([(0, 70)]));
        assert!(reading.threads >= 1 && reading.open_files >= 1, "{reading:?}");
        assert!(reading.open_files_limit >= Some(reading.open_files), "{reading:?}");
    }

    #[test]
    fn shim_descendants_are_measured_without_cgroups() {
        let tree = ProcessTree([(1, vec![2, 3]), (3, vec![4]), (4, vec![3]), (5, vec![6])].into());
        assert_eq!(tree.descendants(1), BTreeSet::from([2, 3, 4]));
        let parent = Stat::read(std::process::id() as i32).expect("this process").parent;
        let reading = Reading::from_descendants(parent, &ProcessTree::scan());
        assert!(reading.memory_bytes > 1 << 20 && reading.threads >= 1, "{reading:?}");
    }
}
