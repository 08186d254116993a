//! Control groups: limits for all that a task starts, and its end in one piece. Where the
//! machine allows none, a task's processes are found by who started them.

use rustix::process::{Pid, Signal, kill_process};
use std::collections::BTreeSet;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use synod_base::hash64;
use synod_schedule::memory_high;

/// Processes and threads of one task.
const PROCESSES_MAX: u64 = 4_096;
/// How long the system may take to end a group that was killed.
const ENDS_WITHIN: Duration = Duration::from_secs(5);
const LOOK_EVERY: Duration = Duration::from_millis(2);

/// What holds a task to its limits.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Level {
    /// Version 2 of the system's control groups.
    Groups2,
    /// Version 1.
    Groups1,
    /// Nothing limits all of its processes together.
    Processes,
}

impl Level {
    /// Its name, as the nodes' attribute `limits` has it.
    pub fn name(self) -> &'static str {
        match self {
            Level::Groups2 => "cgroup2",
            Level::Groups1 => "cgroup1",
            Level::Processes => "none",
        }
    }

    /// What it means for those who run jobs.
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

/// Where the groups of a node's tasks are made.
#[derive(Debug)]
pub struct Groups {
    level: Level,
    /// One folder, or one for each of version 1's hierarchies.
    folders: Vec<PathBuf>,
    /// What this process itself is limited to, bytes.
    memory_limit: Option<u64>,
}

/// What a task may use.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// Its share when others want cores, too; thousandths.
    pub cores_milli: u64,
    /// What it asked for, bytes.
    pub memory: u64,
    /// At how many bytes it is ended.
    pub memory_max: u64,
}

/// In version 2, the group of the node's own process, beside that of its tasks.
const SERVER: &str = "synod-server";
/// Version 1's hierarchies that are used.
const CONTROLLERS: [&str; 3] = ["memory", "cpu", "pids"];

/// The group that this process is in, of the hierarchy with this controller (none: version 2).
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
    // In a container the path may be one of the world outside.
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
    /// Finds out what the machine allows, and makes the node's own groups. Nodes of other
    /// clusters may have its name; nobody else has its folder.
    pub fn prepare(folder: &Path) -> Groups {
        let name = format!("synod-jobs-{:016x}", hash64(&[folder.as_os_str().as_bytes()]));
        // After a reload it is in a group of its own already, and systemd may start it there.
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
            // A folder of a file system that is mounted read-only may be there.
            folder.join("cgroup.procs").exists().then_some(folder)
        };
        let folders: Option<Vec<PathBuf>> = own.into_iter().map(folder).collect();
        match folders {
            Some(folders) => Groups { level: Level::Groups1, folders, memory_limit },
            None => Groups { level: Level::Processes, folders: Vec::new(), memory_limit },
        }
    }

    /// What holds tasks to their limits.
    pub fn level(&self) -> Level {
        self.level
    }

    /// The name of the folder that has all of them, if there is one.
    pub fn name(&self) -> Option<String> {
        Some(self.folders.first()?.file_name()?.to_string_lossy().into_owned())
    }

    /// What this process and all that it starts may use, if that is limited; bytes.
    pub fn memory_limit(&self) -> Option<u64> {
        self.memory_limit
    }

    /// Makes the group of a task.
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

    /// Ends what an earlier process of this node has left behind, but for these tasks.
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
    /// They stay as long as a task is in them.
    fn drop(&mut self) {
        for folder in &self.folders {
            let _ = std::fs::remove_dir(folder);
        }
        // What starts containers has made such folders for all controllers.
        let Some(name) = self.name() else { return };
        let groups = std::fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
        for controllers in groups.lines().filter_map(|line| line.split(':').nth(1)) {
            let controller = controllers.split(',').next().filter(|one| !one.is_empty());
            let _ = own_folder(controller).map(|own| std::fs::remove_dir(own.join(&name)));
        }
    }
}

/// A folder for tasks' groups below this process's own, if that can have some.
fn version_2(own: &Path, name: &str) -> io::Result<PathBuf> {
    let has = std::fs::read_to_string(own.join("cgroup.controllers"))?;
    if !CONTROLLERS.iter().all(|wanted| has.split_whitespace().any(|c| c == *wanted)) {
        return Err(io::ErrorKind::Unsupported.into());
    }
    // A group that has limits for those below has no processes itself; but for the root,
    // which has no file of this name.
    if own.join("cgroup.type").exists() {
        let inside = std::fs::read_to_string(own.join("cgroup.procs"))?;
        let me = std::process::id().to_string();
        if inside.lines().any(|pid| pid != me) {
            // It is not for us to move others.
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
    // All of a task ends, not the one process that the system picks.
    write(folder, "memory.oom.group", 1)?;
    // Memory that went to a disk would not count. (Without swap there is no such file.)
    let _ = write(folder, "memory.swap.max", 0);
    write(folder, "cpu.weight", (limits.cores_milli / 10).clamp(1, 10_000))?;
    write(folder, "pids.max", PROCESSES_MAX)
}

fn limit_1(folders: &[PathBuf], limits: &Limits) -> io::Result<()> {
    let [memory, cpu, pids] = folders else { return Ok(()) };
    write(memory, "memory.limit_in_bytes", limits.memory_max)?;
    // With swap, if that is counted.
    let _ = write(memory, "memory.memsw.limit_in_bytes", limits.memory_max);
    write(cpu, "cpu.shares", (limits.cores_milli * 1_024 / 1_000).clamp(2, 262_144))?;
    write(pids, "pids.max", PROCESSES_MAX)
}

/// The group of a task, or nothing where there are no groups.
#[derive(Debug)]
pub struct Group {
    level: Level,
    folders: Vec<PathBuf>,
}

impl Group {
    /// What a process writes `0` to so that it is in the group, with all that it starts.
    pub fn entrances(&self) -> Vec<PathBuf> {
        self.folders.iter().map(|folder| folder.join("cgroup.procs")).collect()
    }

    /// Where it is, seen from the groups of this process; empty where there are none.
    pub fn path(&self) -> String {
        let names = self.folders.first().into_iter().flat_map(|folder| folder.iter().rev().take(2));
        let names: Vec<_> = names.map(|name| name.to_string_lossy()).collect();
        names.into_iter().rev().collect::<Vec<_>>().join("/")
    }

    /// Whether one of its processes was ended because they had too much memory.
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

    /// Ends all that is in it, and the group.
    pub fn end(self) {
        let Some(folder) = self.folders.first() else { return };
        if let [_, _, pids] = &self.folders[..] {
            // From now on nobody there starts others.
            let _ = write(pids, "pids.max", 0);
        }
        let late = Instant::now() + ENDS_WITHIN;
        loop {
            // Where the system cannot do it at once, nothing escapes either: who starts others
            // between a look and its end is found by the next look.
            if write(folder, "cgroup.kill", 1).is_err() {
                let inside = std::fs::read_to_string(folder.join("cgroup.procs"));
                for pid in inside.unwrap_or_default().lines() {
                    if let Some(pid) = pid.parse().ok().and_then(Pid::from_raw) {
                        let _ = kill_process(pid, Signal::KILL);
                    }
                }
            }
            // A group with a process in it stays.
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
