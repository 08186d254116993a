//! Cgroups, used to limit and kill all of a task's processes together. Without cgroups, a task's
//! processes are found by ancestry.

use rustix::process::{Pid, Signal, kill_process};
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};
use synod_base::hash64;
use synod_jobs::model::scheduling::oom::TaskMemory;
use synod_jobs::model::scheduling::usage::MemoryMeter;
use synod_jobs::{Job, RunEnd, now_ms};

/// The least limit on the processes and threads of a task that sets none.
const PIDS_LIMIT_MIN: u64 = 4_096;
/// The period over which a CPU limit applies, as in Docker.
const CPU_PERIOD_US: u64 = 100_000;
/// Timeout for a killed cgroup to become empty.
const KILL_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// The mechanism that enforces a task's limits.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Enforcement {
    CgroupV2,
    CgroupV1,
    /// No cgroups, so no limit covers all of a task's processes.
    Unlimited,
}

impl Enforcement {
    /// Returns the value of the node attribute `limits`.
    pub fn name(self) -> &'static str {
        match self {
            Enforcement::CgroupV2 => "cgroup2",
            Enforcement::CgroupV1 => "cgroup1",
            Enforcement::Unlimited => "none",
        }
    }

    /// Returns a description for users.
    pub fn description(self) -> &'static str {
        match self {
            Enforcement::CgroupV2 | Enforcement::CgroupV1 => {
                "memory, cores and processes of each task are limited by control groups"
            }
            Enforcement::Unlimited => {
                "memory and CPU limits of tasks are not enforced: this process is not permitted to create \
                 control groups"
            }
        }
    }
}

/// The parent cgroup of a node's tasks.
#[derive(Debug)]
pub struct ParentCgroup {
    enforcement: Enforcement,
    /// One directory for v2, or one per hierarchy for v1.
    dirs: Vec<PathBuf>,
    /// This process's own memory limit, bytes.
    memory_limit: Option<u64>,
    reservations: Mutex<BTreeMap<String, Reservation>>,
}

/// What decides a task's fate when memory runs out.
#[derive(Debug, Default)]
struct Reservation {
    /// Recent kernels do not store this in a v1 cgroup.
    bytes: u64,
    is_evicted: bool,
    /// Set for a service.
    meter: Option<SharedMeter>,
    is_declared: bool,
    has_volumes: bool,
}

/// A run's meter, which its runner reads, and the watch over the machine's memory feeds.
#[derive(Clone, Debug, Default)]
pub(crate) struct SharedMeter(Arc<Mutex<MemoryMeter>>);

impl SharedMeter {
    pub fn lock(&self) -> MutexGuard<'_, MemoryMeter> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A task's resource limits.
#[derive(Clone, Copy, Debug)]
pub struct ResourceLimits {
    /// The CPU weight under contention, in millicores.
    pub cores_milli: u64,
    /// Requested memory, bytes.
    pub memory: u64,
    /// The hard memory limit, bytes.
    pub memory_max: u64,
    /// The limit on CPU time, in millicores.
    pub cpus_milli: Option<u64>,
    /// The limit on processes and threads, if it is not the default.
    pub pids_limit: Option<u64>,
}

impl ResourceLimits {
    /// Docker sets no limit of its own. A task gets up to half of what its machine allows, so that it cannot
    /// keep the node and its neighbours from starting a thread.
    fn pids_max(&self) -> u64 {
        let read = |name: &str| {
            std::fs::read_to_string(format!("/proc/sys/kernel/{name}")).ok()?.trim().parse().ok()
        };
        let machine: Option<u64> = ["pid_max", "threads-max"].into_iter().filter_map(read).min();

        let share = machine.map_or(PIDS_LIMIT_MIN, |all| PIDS_LIMIT_MIN.max(all / 2));
        self.pids_limit.map_or(share, |limit| limit.min(share))
    }

    fn cpu_quota_us(&self) -> Option<u64> {
        self.cpus_milli.map(|milli| milli.saturating_mul(CPU_PERIOD_US / 1_000))
    }
}

/// The v2 cgroup of the node's own process, a sibling of its tasks' parent cgroup.
const SERVER_CGROUP: &str = "synod-server";
/// The controllers in use.
const CONTROLLERS: [&str; 3] = ["memory", "cpu", "pids"];
/// The least CPU weight, in millicores. A service that reserves next to nothing must still answer
/// beside a batch job.
const WEIGHT_MILLI_MIN: u64 = 100;

/// Returns the mount point of a v1 controller's hierarchy, or of v2 if `None`.
fn mount_point(controller: Option<&str>) -> Option<PathBuf> {
    let mounts = std::fs::read_to_string("/proc/self/mounts").ok()?;
    mounts.lines().find_map(|line| {
        let mut fields = line.split(' ');
        let dir = fields.nth(1)?;
        let kind = fields.next()?;
        let options = fields.next()?;
        let found = match controller {
            Some(name) => kind == "cgroup" && options.split(',').any(|option| option == name),
            None => kind == "cgroup2",
        };
        found.then(|| dir.into())
    })
}

/// Returns this process's cgroup directory for a v1 controller, or for v2 if `None`.
fn own_cgroup_dir(controller: Option<&str>) -> Option<PathBuf> {
    let mount = mount_point(controller)?;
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
    let dir = mount.join(group.trim_start_matches('/'));
    // Inside a container, the path may be relative to the host's root.
    Some(if dir.exists() { dir } else { mount })
}

fn read_number(file: &Path) -> Option<u64> {
    std::fs::read_to_string(file).ok()?.trim().parse().ok()
}

/// Reads a number from a file whose lines are `NAME NUMBER`.
fn read_field(file: &Path, name: &str) -> Option<u64> {
    field(&std::fs::read_to_string(file).ok()?, name)
}

fn field(text: &str, name: &str) -> Option<u64> {
    text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')?.parse().ok())
}

fn kill_processes(dir: &Path) {
    // Without `cgroup.kill`, kill processes one by one. The next pass catches any child
    // forked in between.
    if write(dir, "cgroup.kill", 1).is_err() {
        let procs = std::fs::read_to_string(dir.join("cgroup.procs"));
        for pid in procs.unwrap_or_default().lines() {
            if let Some(pid) = pid.parse().ok().and_then(Pid::from_raw) {
                let _ = kill_process(pid, Signal::KILL);
            }
        }
    }
}

fn write(dir: &Path, file: &str, value: impl ToString) -> io::Result<()> {
    let file = dir.join(file);
    let with_path = |e: io::Error| io::Error::new(e.kind(), format!("{}: {e}", file.display()));
    std::fs::write(&file, value.to_string()).map_err(with_path)
}

impl ParentCgroup {
    /// Detects cgroup support and creates the node's parent cgroup. Its name derives from `dir`,
    /// because node names can repeat across clusters.
    pub fn prepare(dir: &Path) -> ParentCgroup {
        let name = format!("synod-jobs-{:016x}", hash64(&[dir.as_os_str().as_bytes()]));
        // The process is already in `SERVER_CGROUP` after a reload, or if systemd started it there.
        let own_dir = own_cgroup_dir(None).map(|own_dir| match own_dir.parent() {
            Some(above) if own_dir.ends_with(SERVER_CGROUP) => above.to_owned(),
            _ => own_dir,
        });
        let v2_memory_limit =
            own_dir.as_ref().and_then(|own_dir| read_number(&own_dir.join("memory.max")));
        let delegated = own_dir.and_then(|own_dir| create_delegated_parent(&own_dir, &name).ok());
        // A login shell's cgroup holds other processes, so it cannot have limited children. The top
        // of the hierarchy also outlives the session, so a restarted node finds its tasks there.
        let at_top = || create_v2_parent(&mount_point(None)?, &name).ok();
        if let Some(dir) = delegated.or_else(at_top) {
            return ParentCgroup {
                enforcement: Enforcement::CgroupV2,
                dirs: vec![dir],
                memory_limit: v2_memory_limit,
                reservations: Mutex::default(),
            };
        }
        let own_dir = CONTROLLERS.map(|controller| own_cgroup_dir(Some(controller)));
        let memory = own_dir[0].as_ref().map(|own_dir| own_dir.join("memory.limit_in_bytes"));
        let memory_limit = memory.and_then(|file| read_number(&file)).or(v2_memory_limit);
        let dir = |own_dir: Option<PathBuf>| {
            let dir = own_dir?.join(&name);
            std::fs::create_dir_all(&dir).ok()?;
            // On a read-only mount, the directory may exist without being a cgroup.
            dir.join("cgroup.procs").exists().then_some(dir)
        };
        let dirs: Option<Vec<PathBuf>> = own_dir.into_iter().map(dir).collect();
        match dirs {
            Some(dirs) => ParentCgroup {
                enforcement: Enforcement::CgroupV1,
                dirs,
                memory_limit,
                reservations: Mutex::default(),
            },
            None => ParentCgroup {
                enforcement: Enforcement::Unlimited,
                dirs: Vec::new(),
                memory_limit,
                reservations: Mutex::default(),
            },
        }
    }

    /// Returns the enforcement mechanism.
    pub fn enforcement(&self) -> Enforcement {
        self.enforcement
    }

    /// Returns the name of the parent cgroup, if there is one.
    fn name(&self) -> Option<&OsStr> {
        self.dirs.first()?.file_name()
    }

    /// Returns the parent cgroup's path in the form of an OCI runtime's `cgroupsPath`, if there is
    /// one. It is absolute with v2. With v1 it is relative to this process's cgroup, which can differ
    /// between the hierarchies.
    pub(crate) fn runtime_path(&self) -> Option<PathBuf> {
        match self.enforcement {
            Enforcement::CgroupV2 => {
                Some(Path::new("/").join(self.dirs[0].strip_prefix(mount_point(None)?).ok()?))
            }
            _ => self.name().map(PathBuf::from),
        }
    }

    /// Returns the memory limit of this process and its descendants in bytes, if any.
    pub fn memory_limit(&self) -> Option<u64> {
        self.memory_limit
    }

    /// Returns the directory of a task's cgroup that has the memory controller, if there is one.
    pub(crate) fn memory_dir(&self, task: &str) -> Option<PathBuf> {
        Some(self.dirs.first()?.join(task))
    }

    /// Returns the directories of a task's cgroup: with v1, one for each of the controllers.
    pub(crate) fn dirs_of(&self, task: &str) -> Vec<PathBuf> {
        self.dirs.iter().map(|dir| dir.join(task)).collect()
    }

    /// Lets the measurements of a service's cgroup reach its meter.
    pub(crate) fn attach_meter(&self, task: &str, job: &Job, meter: SharedMeter) {
        if let Some(reservation) = self.reservations().get_mut(task) {
            reservation.meter = Some(meter);
            reservation.is_declared = job.declares_memory();
            reservation.has_volumes = !job.volumes.is_empty();
        }
    }

    /// Returns each task's cgroup, with its reservation and the memory that cannot be reclaimed. The
    /// meters record that memory.
    pub(crate) fn memory_of_tasks(&self) -> Vec<(PathBuf, TaskMemory)> {
        let fields = match self.enforcement {
            Enforcement::CgroupV2 => ["anon", "shmem"],
            _ => ["total_rss", "total_shmem"],
        };
        let mut reservations = self.reservations();
        reservations.retain(|task, _| self.memory_dir(task).is_some_and(|dir| dir.exists()));
        let measure = |(task, reservation): (&String, &Reservation)| {
            let dir = self.memory_dir(task)?;
            let stat = crate::process_stats::read(dir.join("memory.stat"))?;
            let used = fields.iter().filter_map(|name| field(&stat, name)).sum();

            let Reservation { bytes: reserved, has_volumes, is_declared, .. } = *reservation;
            let mut usual = 0;
            if let Some(mut meter) = reservation.meter.as_ref().map(SharedMeter::lock) {
                meter.observe(used, now_ms());
                usual = if is_declared { 0 } else { meter.usual() };
            }
            Some((dir, TaskMemory { reserved, usual, used, has_volumes }))
        };
        reservations.iter().filter_map(measure).collect()
    }

    fn reservations(&self) -> MutexGuard<'_, BTreeMap<String, Reservation>> {
        self.reservations.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the memory that is free or holds files, within the limit that the tasks share.
    pub(crate) fn available_memory(&self) -> Option<u64> {
        let (usage, prefix) = match self.enforcement {
            Enforcement::CgroupV2 => ("memory.current", ""),
            _ => ("memory.usage_in_bytes", "total_"),
        };
        let limit = self.memory_limit?;
        let dir = self.dirs.first()?.parent()?;
        let stat = std::fs::read_to_string(dir.join("memory.stat")).ok()?;
        let names = ["active_file", "inactive_file", "slab_reclaimable"];
        let cached: u64 =
            names.iter().filter_map(|name| field(&stat, &format!("{prefix}{name}"))).sum();
        Some(limit.saturating_sub(read_number(&dir.join(usage))?.saturating_sub(cached)))
    }

    /// Kills the processes in a task's cgroup to free its memory.
    pub(crate) fn evict(&self, dir: &Path) {
        let task = dir.file_name().unwrap_or_default().to_string_lossy();
        self.reservations()
            .entry(task.into())
            .and_modify(|reservation| reservation.is_evicted = true);
        kill_processes(dir);
    }

    pub(crate) fn was_evicted(&self, task: &str) -> bool {
        self.reservations().get(task).is_some_and(|reservation| reservation.is_evicted)
    }

    /// Creates a task's cgroup.
    pub fn create(&self, task: &str, limits: &ResourceLimits) -> io::Result<Cgroup> {
        let group = Cgroup { enforcement: self.enforcement, dirs: self.dirs_of(task) };
        for dir in &group.dirs {
            std::fs::create_dir_all(dir)?;
            // The node's umask would hide the limits from a container whose user is not root.
            std::fs::set_permissions(dir, std::fs::Permissions::from_mode(0o755))?;
        }
        match self.enforcement {
            Enforcement::CgroupV2 => set_limits_v2(&group.dirs[0], limits)?,
            Enforcement::CgroupV1 => set_limits_v1(&group.dirs, limits)?,
            Enforcement::Unlimited => {}
        }
        let mut reservations = self.reservations();
        reservations.insert(
            task.to_owned(),
            Reservation { bytes: limits.memory, ..Reservation::default() },
        );
        Ok(group)
    }

    /// Kills the tasks left by a previous process of this node, except those in `adopted`.
    pub fn kill_leftovers(&self, adopted: &BTreeSet<String>) {
        let Some(dir) = self.dirs.first() else { return };
        for entry in std::fs::read_dir(dir).into_iter().flatten().flatten() {
            let task = entry.file_name();
            if entry.path().is_dir() && !adopted.contains(&*task.to_string_lossy()) {
                let dirs = self.dirs.iter().map(|dir| dir.join(&task)).collect();
                Cgroup { enforcement: self.enforcement, dirs }.kill();
            }
        }
    }
}

impl Drop for ParentCgroup {
    /// Removes the parent cgroups, unless a task is still in them.
    fn drop(&mut self) {
        for dir in &self.dirs {
            let _ = std::fs::remove_dir(dir);
        }
        // The container runtime creates the same directory under every controller.
        let Some(name) = self.name() else { return };
        let groups = std::fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
        for controllers in groups.lines().filter_map(|line| line.split(':').nth(1)) {
            let controller =
                controllers.split(',').next().filter(|controller_name| !controller_name.is_empty());
            let _ =
                own_cgroup_dir(controller).map(|own_dir| std::fs::remove_dir(own_dir.join(name)));
        }
    }
}

/// Creates the tasks' parent cgroup below this process's own v2 cgroup, if permitted.
fn create_delegated_parent(own_dir: &Path, name: &str) -> io::Result<PathBuf> {
    let dir = create_v2_parent(own_dir, name)?;
    // A task's `memory.low` is capped by its parent's. At the top of the hierarchy, this setting
    // would favour the tasks' page cache over the rest of the machine.
    write(&dir, "memory.low", "max")?;
    Ok(dir)
}

/// Creates the tasks' parent cgroup below the v2 cgroup `base`, which may hold no process but this
/// one.
fn create_v2_parent(base: &Path, name: &str) -> io::Result<PathBuf> {
    let available = std::fs::read_to_string(base.join("cgroup.controllers"))?;
    if !CONTROLLERS.iter().all(|wanted| available.split_whitespace().any(|c| c == *wanted)) {
        return Err(io::ErrorKind::Unsupported.into());
    }
    // A cgroup that enables controllers for its children cannot contain processes. The root, which
    // has no `cgroup.type`, is exempt.
    if base.join("cgroup.type").exists() {
        let pids = std::fs::read_to_string(base.join("cgroup.procs"))?;
        let own_pid = std::process::id().to_string();
        if pids.lines().any(|pid| pid != own_pid) {
            // Never move other processes.
            return Err(io::ErrorKind::PermissionDenied.into());
        }
        if !pids.is_empty() {
            let server = base.join(SERVER_CGROUP);
            std::fs::create_dir_all(&server)?;
            write(&server, "cgroup.procs", 0)?;
        }
    }
    write(base, "cgroup.subtree_control", "+memory +cpu +pids")?;
    let dir = base.join(name);
    std::fs::create_dir_all(&dir)?;
    write(&dir, "cgroup.subtree_control", "+memory +cpu +pids")?;
    Ok(dir)
}

/// Runtimes size their heaps by the limit that they find, so a huge one is not as good as none.
fn memory_setting(limits: &ResourceLimits, unlimited: &str) -> String {
    match limits.memory_max {
        synod_jobs::Job::UNLIMITED_MEMORY => unlimited.to_owned(),
        bytes => bytes.to_string(),
    }
}

fn set_limits_v2(dir: &Path, limits: &ResourceLimits) -> io::Result<()> {
    // `memory.high` stays unset: without swap, it stalls a task that is still within its limit.
    write(dir, "memory.max", memory_setting(limits, "max"))?;
    write(dir, "memory.low", limits.memory)?;
    // An OOM kill takes the whole task, not just one process.
    write(dir, "memory.oom.group", 1)?;
    // Swapped memory would escape the limit. Without swap, the file does not exist.
    let _ = write(dir, "memory.swap.max", 0);
    write(dir, "cpu.weight", (limits.cores_milli.max(WEIGHT_MILLI_MIN) / 10).clamp(1, 10_000))?;
    if let Some(quota) = limits.cpu_quota_us() {
        write(dir, "cpu.max", format!("{quota} {CPU_PERIOD_US}"))?;
    }
    write(dir, "pids.max", limits.pids_max())
}

fn set_limits_v1(dirs: &[PathBuf], limits: &ResourceLimits) -> io::Result<()> {
    let [memory, cpu, pids] = dirs else { return Ok(()) };
    // An adopted task has limits already, and the kernel refuses one above the limit with swap.
    let _ = write(memory, "memory.memsw.limit_in_bytes", "-1");
    write(memory, "memory.limit_in_bytes", memory_setting(limits, "-1"))?;
    // Include swap, if swap accounting is on.
    let _ = write(memory, "memory.memsw.limit_in_bytes", memory_setting(limits, "-1"));
    write(
        cpu,
        "cpu.shares",
        (limits.cores_milli.max(WEIGHT_MILLI_MIN) * 1_024 / 1_000).clamp(2, 262_144),
    )?;
    if let Some(quota) = limits.cpu_quota_us() {
        write(cpu, "cpu.cfs_period_us", CPU_PERIOD_US)?;
        match write(cpu, "cpu.cfs_quota_us", quota) {
            // The kernel refuses a quota above that of an ancestor, which then limits the task.
            Err(e) if e.kind() == io::ErrorKind::InvalidInput => {}
            written => written?,
        }
    }
    write(pids, "pids.max", limits.pids_max())
}

/// A task's cgroup. Does nothing if cgroups are unavailable.
#[derive(Debug)]
pub struct Cgroup {
    enforcement: Enforcement,
    dirs: Vec<PathBuf>,
}

impl Cgroup {
    /// Returns the `cgroup.procs` files. A process joins, with its future children, by writing `0`
    /// to each.
    pub fn procs_files(&self) -> Vec<PathBuf> {
        self.dirs.iter().map(|dir| dir.join("cgroup.procs")).collect()
    }

    /// Returns the name within the parent cgroup; empty without cgroups.
    pub(crate) fn name(&self) -> &OsStr {
        self.dirs.first().and_then(|dir| dir.file_name()).unwrap_or_default()
    }

    /// Returns the task's end if the OOM killer killed one of its processes.
    pub fn oom_kill(&self, limit: u64) -> Option<RunEnd> {
        let dir = self.dirs.first()?;
        let (events, reached_limit) = if self.enforcement == Enforcement::CgroupV2 {
            ("memory.events", read_field(&dir.join("memory.events"), "oom") > Some(0))
        } else {
            let has_failed = |file| read_number(&dir.join(file)) > Some(0);
            // Some kernels do not count the failures of the limit that includes swap.
            let peak = read_number(&dir.join("memory.max_usage_in_bytes")).unwrap_or(0);
            (
                "memory.oom_control",
                has_failed("memory.failcnt")
                    || has_failed("memory.memsw.failcnt")
                    || peak >= limit / 16 * 15,
            )
        };
        let end = if reached_limit {
            RunEnd::OutOfMemory { limit }
        } else {
            RunEnd::MACHINE_OUT_OF_MEMORY
        };
        (read_field(&dir.join(events), "oom_kill") > Some(0)).then_some(end)
    }

    /// Kills all processes in the cgroup and removes it.
    pub fn kill(self) {
        let Some(dir) = self.dirs.first() else { return };
        if let [_, _, pids] = &self.dirs[..] {
            // Prevent further forks.
            let _ = write(pids, "pids.max", 0);
        }
        let deadline = Instant::now() + KILL_TIMEOUT;
        loop {
            kill_processes(dir);
            // Removal fails while a process remains.
            let remaining = self.dirs.iter().filter(|dir| {
                let removed = std::fs::remove_dir(dir);
                removed.is_err_and(|e| e.kind() != io::ErrorKind::NotFound)
            });
            if remaining.count() == 0 || Instant::now() > deadline {
                return;
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }
}
