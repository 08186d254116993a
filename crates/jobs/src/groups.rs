//! Cgroups, used to limit and kill all of a task's processes together. Without cgroups, a task's
//! processes are found by ancestry.

use rustix::process::{Pid, Signal, kill_process};
use std::collections::BTreeSet;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use synod_base::hash64;
use synod_schedule::memory_high;

/// Maximum processes and threads per task.
const PROCESSES_MAX: u64 = 4_096;
/// Timeout for a killed cgroup to become empty.
const ENDS_WITHIN: Duration = Duration::from_secs(5);
const LOOK_EVERY: Duration = Duration::from_millis(2);

/// The mechanism that enforces a task's limits.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Level {
    /// Cgroup v2.
    Groups2,
    /// Cgroup v1.
    Groups1,
    /// No cgroups, so no limit covers all of a task's processes.
    Processes,
}

impl Level {
    /// Returns the value of the node attribute `limits`.
    pub fn name(self) -> &'static str {
        match self {
            Level::Groups2 => "cgroup2",
            Level::Groups1 => "cgroup1",
            Level::Processes => "none",
        }
    }

    /// Returns a description for users.
    pub fn meaning(self) -> &'static str {
        match self {
            Level::Groups2 | Level::Groups1 => {
                "memory, cores and processes of each task are limited by control groups"
            }
            Level::Processes => {
                "tasks are not held to the memory and cores that they ask for: this process may \
                 not make control groups"
            }
        }
    }
}

/// The parent cgroup of a node's tasks.
#[derive(Debug)]
pub struct Groups {
    level: Level,
    /// One directory for v2, or one per hierarchy for v1.
    folders: Vec<PathBuf>,
    /// This process's own memory limit, bytes.
    memory_limit: Option<u64>,
}

/// A task's resource limits.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// The CPU weight under contention, in millicores.
    pub cores_milli: u64,
    /// Requested memory, bytes.
    pub memory: u64,
    /// The hard memory limit, bytes.
    pub memory_max: u64,
}

/// The v2 cgroup of the node's own process, a sibling of its tasks' parent cgroup.
const SERVER: &str = "synod-server";
/// The controllers in use.
const CONTROLLERS: [&str; 3] = ["memory", "cpu", "pids"];

/// Returns this process's cgroup directory for a v1 controller, or for v2 if `None`.
fn own_folder(controller: Option<&str>) -> Option<PathBuf> {
    let mounts = std::fs::read_to_string("/proc/self/mounts").ok()?;
    let mount = mounts.lines().find_map(|line| {
        let mut words = line.split(' ');
        let (folder, kind, options) = (words.nth(1)?, words.next()?, words.next()?);
        let found = match controller {
            Some(name) => kind == "cgroup" && options.split(',').any(|option| option == name),
            None => kind == "cgroup2",
        };
        found.then_some(folder)
    })?;
    let groups = std::fs::read_to_string("/proc/self/cgroup").ok()?;
    let group = groups.lines().find_map(|line| {
        let (_, rest) = line.split_once(':')?;
        let (names, group) = rest.split_once(':')?;
        let found = match controller {
            Some(name) => names.split(',').any(|n| n == name),
            None => names.is_empty(),
        };
        found.then_some(group)
    })?;
    let folder = Path::new(mount).join(group.trim_start_matches('/'));
    // Inside a container, the path may be relative to the host's root.
    Some(if folder.exists() { folder } else { mount.into() })
}

fn read_number(file: &Path) -> Option<u64> {
    std::fs::read_to_string(file).ok()?.trim().parse().ok()
}

fn write(folder: &Path, file: &str, value: impl ToString) -> io::Result<()> {
    let file = folder.join(file);
    let told = |e: io::Error| io::Error::new(e.kind(), format!("{}: {e}", file.display()));
    std::fs::write(&file, value.to_string()).map_err(told)
}

impl Groups {
    /// Detects cgroup support and creates the node's parent cgroup. Its name derives from `folder`,
    /// because node names can repeat across clusters.
    pub fn prepare(folder: &Path) -> Groups {
        let name = format!("synod-jobs-{:016x}", hash64(&[folder.as_os_str().as_bytes()]));
        // The process is already in `SERVER` after a reload, or if systemd started it there.
        let own = own_folder(None).map(|own| match own.parent() {
            Some(above) if own.ends_with(SERVER) => above.to_owned(),
            _ => own,
        });
        let limit2 = own.as_ref().and_then(|own| read_number(&own.join("memory.max")));
        if let Some(folder) = own.and_then(|own| version_2(&own, &name).ok()) {
            return Groups { level: Level::Groups2, folders: vec![folder], memory_limit: limit2 };
        }
        let own = CONTROLLERS.map(|controller| own_folder(Some(controller)));
        let memory = own[0].as_ref().map(|own| own.join("memory.limit_in_bytes"));
        let memory_limit = memory.and_then(|file| read_number(&file)).or(limit2);
        let folder = |own: Option<PathBuf>| {
            let folder = own?.join(&name);
            std::fs::create_dir_all(&folder).ok()?;
            // On a read-only mount, the directory may exist without being a cgroup.
            folder.join("cgroup.procs").exists().then_some(folder)
        };
        let folders: Option<Vec<PathBuf>> = own.into_iter().map(folder).collect();
        match folders {
            Some(folders) => Groups { level: Level::Groups1, folders, memory_limit },
            None => Groups { level: Level::Processes, folders: Vec::new(), memory_limit },
        }
    }

    /// Returns the enforcement mechanism.
    pub fn level(&self) -> Level {
        self.level
    }

    /// Returns the name of the parent cgroup, if there is one.
    pub fn name(&self) -> Option<String> {
        Some(self.folders.first()?.file_name()?.to_string_lossy().into_owned())
    }

    /// Returns the memory limit of this process and its descendants in bytes, if any.
    pub fn memory_limit(&self) -> Option<u64> {
        self.memory_limit
    }

    /// Creates a task's cgroup.
    pub fn make(&self, task: &str, limits: &Limits) -> io::Result<Group> {
        let folders = self.folders.iter().map(|folder| folder.join(task)).collect();
        let group = Group { level: self.level, folders };
        for folder in &group.folders {
            std::fs::create_dir_all(folder)?;
        }
        match self.level {
            Level::Groups2 => limit_2(&group.folders[0], limits)?,
            Level::Groups1 => limit_1(&group.folders, limits)?,
            Level::Processes => {}
        }
        Ok(group)
    }

    /// Kills the tasks left by a previous process of this node, except those in `stay`.
    pub fn end_left(&self, stay: &BTreeSet<String>) {
        let Some(folder) = self.folders.first() else { return };
        for entry in std::fs::read_dir(folder).into_iter().flatten().flatten() {
            let task = entry.file_name();
            if entry.path().is_dir() && !stay.contains(&*task.to_string_lossy()) {
                let folders = self.folders.iter().map(|folder| folder.join(&task)).collect();
                Group { level: self.level, folders }.end();
            }
        }
    }
}

impl Drop for Groups {
    /// Removes the parent cgroups, unless a task is still in them.
    fn drop(&mut self) {
        for folder in &self.folders {
            let _ = std::fs::remove_dir(folder);
        }
        // The container runtime creates the same directory under every controller.
        let Some(name) = self.name() else { return };
        let groups = std::fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
        for controllers in groups.lines().filter_map(|line| line.split(':').nth(1)) {
            let controller = controllers.split(',').next().filter(|one| !one.is_empty());
            let _ = own_folder(controller).map(|own| std::fs::remove_dir(own.join(&name)));
        }
    }
}

/// Creates the tasks' parent cgroup below this process's own v2 cgroup, if permitted.
fn version_2(own: &Path, name: &str) -> io::Result<PathBuf> {
    let has = std::fs::read_to_string(own.join("cgroup.controllers"))?;
    if !CONTROLLERS.iter().all(|wanted| has.split_whitespace().any(|c| c == *wanted)) {
        return Err(io::ErrorKind::Unsupported.into());
    }
    // A cgroup that enables controllers for its children cannot contain processes. The root, which
    // has no `cgroup.type`, is exempt.
    if own.join("cgroup.type").exists() {
        let inside = std::fs::read_to_string(own.join("cgroup.procs"))?;
        let me = std::process::id().to_string();
        if inside.lines().any(|pid| pid != me) {
            // Never move other processes.
            return Err(io::ErrorKind::PermissionDenied.into());
        }
        let server = own.join(SERVER);
        std::fs::create_dir_all(&server)?;
        write(&server, "cgroup.procs", 0)?;
    }
    write(own, "cgroup.subtree_control", "+memory +cpu +pids")?;
    let folder = own.join(name);
    std::fs::create_dir_all(&folder)?;
    write(&folder, "cgroup.subtree_control", "+memory +cpu +pids")?;
    Ok(folder)
}

fn limit_2(folder: &Path, limits: &Limits) -> io::Result<()> {
    write(folder, "memory.max", limits.memory_max)?;
    write(folder, "memory.low", limits.memory)?;
    if let Some(high) = memory_high(limits.memory, limits.memory_max) {
        write(folder, "memory.high", high)?;
    }
    // An OOM kill takes the whole task, not just one process.
    write(folder, "memory.oom.group", 1)?;
    // Swapped memory would escape the limit. Without swap, the file does not exist.
    let _ = write(folder, "memory.swap.max", 0);
    write(folder, "cpu.weight", (limits.cores_milli / 10).clamp(1, 10_000))?;
    write(folder, "pids.max", PROCESSES_MAX)
}

fn limit_1(folders: &[PathBuf], limits: &Limits) -> io::Result<()> {
    let [memory, cpu, pids] = folders else { return Ok(()) };
    write(memory, "memory.limit_in_bytes", limits.memory_max)?;
    // Include swap, if swap accounting is on.
    let _ = write(memory, "memory.memsw.limit_in_bytes", limits.memory_max);
    write(cpu, "cpu.shares", (limits.cores_milli * 1_024 / 1_000).clamp(2, 262_144))?;
    write(pids, "pids.max", PROCESSES_MAX)
}

/// A task's cgroup. Does nothing if cgroups are unavailable.
#[derive(Debug)]
pub struct Group {
    level: Level,
    folders: Vec<PathBuf>,
}

impl Group {
    /// Returns the `cgroup.procs` files. A process joins, with its future children, by writing `0`
    /// to each.
    pub fn entrances(&self) -> Vec<PathBuf> {
        self.folders.iter().map(|folder| folder.join("cgroup.procs")).collect()
    }

    /// Returns the path relative to this process's cgroup; empty without cgroups.
    pub fn path(&self) -> String {
        let names = self.folders.first().into_iter().flat_map(|folder| folder.iter().rev().take(2));
        let names: Vec<_> = names.map(|name| name.to_string_lossy()).collect();
        names.into_iter().rev().collect::<Vec<_>>().join("/")
    }

    /// Returns whether the OOM killer killed a process in this cgroup.
    pub fn was_out_of_memory(&self) -> bool {
        let file = match self.level {
            Level::Groups2 => "memory.events",
            Level::Groups1 => "memory.oom_control",
            Level::Processes => return false,
        };
        let text = std::fs::read_to_string(self.folders[0].join(file)).unwrap_or_default();
        let killed = text.lines().find_map(|line| line.strip_prefix("oom_kill "));
        killed.and_then(|count| count.trim().parse::<u64>().ok()).unwrap_or(0) > 0
    }

    /// Kills all processes in the cgroup and removes it.
    pub fn end(self) {
        let Some(folder) = self.folders.first() else { return };
        if let [_, _, pids] = &self.folders[..] {
            // Prevent further forks.
            let _ = write(pids, "pids.max", 0);
        }
        let late = Instant::now() + ENDS_WITHIN;
        loop {
            // Without `cgroup.kill`, kill processes one by one. The next pass catches any child
            // forked in between.
            if write(folder, "cgroup.kill", 1).is_err() {
                let inside = std::fs::read_to_string(folder.join("cgroup.procs"));
                for pid in inside.unwrap_or_default().lines() {
                    if let Some(pid) = pid.parse().ok().and_then(Pid::from_raw) {
                        let _ = kill_process(pid, Signal::KILL);
                    }
                }
            }
            // Removal fails while a process remains.
            let left = self.folders.iter().filter(|folder| {
                let removed = std::fs::remove_dir(folder);
                removed.is_err_and(|e| e.kind() != io::ErrorKind::NotFound)
            });
            if left.count() == 0 || Instant::now() > late {
                return;
            }
            std::thread::sleep(LOOK_EVERY);
        }
    }
}
