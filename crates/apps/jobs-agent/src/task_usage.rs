//! Reports the resource use, calls and log lines of a node's tasks as series.

mod conditions;
mod file_history;
mod file_watch;
mod holders;
mod limits;
mod queues;
mod rabbitmq;
mod sampling;
mod surveys;
mod volume_locks;
mod wire;

pub use queues::QueueSample;
pub use sampling::SamplerStats;
pub(crate) use wire::is_recorded;

use crate::cgroups::Enforcement;
use crate::connections::{Connections, PeerFinder, Processes, RecentPeers};
use crate::container::bundle_dir;
use crate::process_stats::{ProcessTree, Reading};
use crate::programs::ProgramTracker;
use crate::registration::instance_name;
use crate::task_runner::TaskRunner;
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use synod_jobs::StatementCalls;
use synod_jobs::digest::TaskDigest;
use synod_jobs::model::run_outcome::RunOutcome;
use synod_jobs::model::state::runs::run_name;
use synod_jobs::{Job, RunEnd, now_ms};
use synod_jobs_containers::{Calls, MethodCalls, load_statements};
use synod_jobs_output::{LogCounter, LogCounts};

/// Maximum tasks reported per node. Services come first.
const TASKS_MAX: usize = 1_000;
/// Age at which a batch task is first reported. Shorter ones would only fill the series limit.
const BATCH_AGE_MIN_MS: u64 = 60_000;
/// How long the restarts of a task that is not running are reported. Exceeds the longest backoff.
const RESTARTS_RETENTION_MS: u64 = 120_000;
/// A run that was placed longer ago than this may have been adopted.
const FRESH_RUN_MS: u64 = 10_000;
/// The environment variable that a service sets to `off` to exclude its log templates from the
/// series.
const TEMPLATES_VARIABLE: &str = "SYNOD_LOG_TEMPLATES";

/// The job name and instance name of a task.
type TaskName = (String, String);

/// The resource use of one task.
#[derive(Clone, PartialEq, Debug)]
pub struct TaskSample {
    /// The job's name.
    pub job: String,
    /// The task's name, as balancers list it.
    pub instance: String,
    /// The number of times the task has exited unexpectedly on this node.
    pub restarts: u64,
    /// The exit code of the last unexpected exit, or 128 plus its signal.
    pub last_exit_code: Option<i32>,
    /// `None` while the task is not running.
    pub resources: Option<TaskResources>,
    /// The requests that its current run has sent, if it is an isolated container.
    pub calls: Vec<Calls>,
    /// Those of them that are gRPC calls, by method.
    pub methods: Vec<MethodCalls>,
    /// The connections that it has opened, by peer.
    pub connections: Vec<Connections>,
}

/// The statements that the current run of an isolated container has sent to databases.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct TaskStatements {
    pub job: String,
    pub instance: String,
    pub statements: Vec<StatementCalls>,
}

/// The resources of a running task.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct TaskResources {
    /// CPU time of this run.
    pub cpu_seconds: f64,
    /// Time that this run has waited for a CPU.
    pub cpu_waiting_seconds: f64,
    /// Memory in use.
    pub memory_bytes: u64,
    /// The hard memory limit.
    pub memory_limit_bytes: u64,
    /// Threads of all its processes.
    pub threads: u64,
    /// File descriptors of all its processes.
    pub open_files: u64,
    /// Processes of this run that the kernel has killed for lack of memory.
    pub oom_kills: u64,
    /// Time for which its CPU limit has held this run back.
    pub cpu_throttled_seconds: f64,
    /// The memory in use, without the cache of files.
    pub unreclaimable_bytes: u64,
    /// The most file descriptors of one process, and that process's limit, or 0 if it is unknown.
    pub process_open_files: u64,
    pub process_open_files_limit: u64,
    /// Its threads and unreaped processes, and the limit on them, or 0 without a cgroup.
    pub pids: u64,
    pub pids_limit: u64,
}

/// Monotonic counters built from readings. A raw reading can decrease when a thread or process
/// exits unobserved.
#[derive(Default, Debug)]
struct Totals {
    last: Reading,
    cpu_us: u64,
    waiting_us: u64,
    programs: ProgramTracker,
}

impl Totals {
    fn update(&mut self, reading: Reading, memory_limit_bytes: u64) -> TaskResources {
        self.cpu_us += reading.cpu_us.saturating_sub(self.last.cpu_us);
        for (thread, us) in &reading.waiting_us {
            self.waiting_us += us.saturating_sub(*self.last.waiting_us.get(thread).unwrap_or(&0));
        }
        self.last = reading;
        TaskResources {
            cpu_seconds: self.cpu_us as f64 / 1e6,
            cpu_waiting_seconds: self.waiting_us as f64 / 1e6,
            memory_bytes: self.last.memory_bytes,
            memory_limit_bytes,
            threads: self.last.threads,
            open_files: self.last.open_files,
            oom_kills: self.last.oom_kills,
            cpu_throttled_seconds: self.last.throttled_us as f64 / 1e6,
            unreclaimable_bytes: self.last.memory_bytes.saturating_sub(self.last.cache_bytes),
            process_open_files: self.last.most_open_files.0,
            process_open_files_limit: self.last.open_files_limit.unwrap_or(0),
            pids: self.last.pids_used,
            pids_limit: self.last.pids_limit.unwrap_or(0),
        }
    }
}

#[derive(Debug)]
struct Run {
    shim_pid: i32,
    cgroup: Option<(Enforcement, Vec<PathBuf>)>,
    memory_limit: u64,
    /// The bundle directory of an isolated container.
    bundle: Option<PathBuf>,
    totals: Mutex<Totals>,
    /// `None` if its calls and processes are not recorded.
    watch: Option<Mutex<wire::Watch>>,
    database: Option<Arc<surveys::Subject>>,
    broker: Option<Arc<queues::Broker>>,
    sampled: Option<Arc<sampling::SampledRun>>,
}

#[derive(Default, Debug)]
struct Entry {
    run: Option<Arc<Run>>,
    is_batch: bool,
    /// When the current run was placed, or else when the last one ended.
    since_ms: u64,
    restarts: u64,
    last_exit_code: Option<i32>,
    peers: RecentPeers,
}

/// A run whose lines are to be counted.
#[derive(Debug)]
struct NewLog {
    service: String,
    dir: PathBuf,
    is_adopted: bool,
}

/// The tasks of a node. The agent registers them, and the owner of the agent samples them.
#[derive(Default, Debug)]
pub struct TaskUsage {
    tasks: Mutex<BTreeMap<TaskName, Entry>>,
    /// Passes runs to `lines`, which is locked while files are read.
    new_logs: Mutex<Vec<NewLog>>,
    lines: Mutex<LogCounter>,
    peer_finder: Mutex<PeerFinder>,
    volumes: Arc<Mutex<conditions::Volumes>>,
    wanted: Mutex<surveys::Wanted>,
    /// The queues by which services scale.
    wanted_queues: Mutex<Vec<synod_jobs::RedisQueue>>,
    survey_request: tokio::sync::Notify,
    sampler: Mutex<SamplerStats>,
}

/// Keeps a run registered until dropped.
pub(crate) struct TrackedRun<'a> {
    usage: &'a TaskUsage,
    name: TaskName,
    shim_pid: i32,
}

impl Drop for TrackedRun<'_> {
    fn drop(&mut self) {
        let mut tasks = self.usage.lock();
        let Some(entry) = tasks.get_mut(&self.name) else { return };
        // The task's next run may have begun while this one was stopping.
        if entry.run.take_if(|run| run.shim_pid == self.shim_pid).is_some() {
            entry.since_ms = now_ms();
        }
    }
}

impl TaskUsage {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<TaskName, Entry>> {
        self.tasks.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn track(&self, name: TaskName, run: Run, is_batch: bool, since_ms: u64) -> TrackedRun<'_> {
        let (shim_pid, mut tasks) = (run.shim_pid, self.lock());
        let entry = tasks.entry(name.clone()).or_default();
        (entry.run, entry.is_batch, entry.since_ms) = (Some(Arc::new(run)), is_batch, since_ms);
        TrackedRun { usage: self, name, shim_pid }
    }

    fn count_restart(&self, name: TaskName, exit_code: Option<i32>, now_ms: u64) {
        let mut tasks = self.lock();
        let entry = tasks.entry(name).or_default();
        (entry.restarts, entry.since_ms) = (entry.restarts + 1, now_ms);
        entry.last_exit_code = exit_code;
    }

    /// Counts the services' lines. Reads files, so it must not run on an async worker thread.
    pub fn count_lines(&self, now_ms: u64) -> LogCounts {
        let new_logs =
            std::mem::take(&mut *self.new_logs.lock().unwrap_or_else(PoisonError::into_inner));
        let mut lines = self.lines.lock().unwrap_or_else(PoisonError::into_inner);
        new_logs.into_iter().for_each(|log| lines.follow(log.service, log.dir, log.is_adopted));
        lines.update(now_ms)
    }

    /// Returns the containers' statements. Reads files, so it must not run on an async worker thread.
    pub fn statements(&self, now_ms: u64) -> Vec<TaskStatements> {
        let bundle = |(name, entry): (&TaskName, &Entry)| {
            let is_due =
                !entry.is_batch || now_ms.saturating_sub(entry.since_ms) >= BATCH_AGE_MIN_MS;
            Some((name.clone(), entry.run.as_ref().filter(|_| is_due)?.bundle.clone()?))
        };
        let bundles: Vec<_> = self.lock().iter().filter_map(bundle).take(TASKS_MAX).collect();
        let load = |((job, instance), dir): (TaskName, PathBuf)| TaskStatements {
            job,
            instance,
            statements: load_statements(&dir),
        };
        bundles.into_iter().map(load).collect()
    }

    /// Measures all tasks. Reads files, so it must not run on an async worker thread.
    pub fn sample(&self, now_ms: u64) -> Vec<TaskSample> {
        let mut due = Vec::new();
        self.lock().retain(|name, entry| {
            let age_ms = now_ms.saturating_sub(entry.since_ms);
            let keep = entry.run.is_some() || entry.restarts > 0 && age_ms <= RESTARTS_RETENTION_MS;
            if keep && (!entry.is_batch || age_ms >= BATCH_AGE_MIN_MS) {
                let sample = TaskSample {
                    job: name.0.clone(),
                    instance: name.1.clone(),
                    restarts: entry.restarts,
                    last_exit_code: entry.last_exit_code,
                    resources: None,
                    calls: Vec::new(),
                    methods: Vec::new(),
                    connections: Vec::new(),
                };
                due.push((entry.is_batch, sample, entry.run.clone()));
            }
            keep
        });
        due.sort_by_key(|(is_batch, ..)| *is_batch);
        due.truncate(TASKS_MAX);
        let mut tree = None;
        let mut running = Vec::new();
        for (_, sample, run) in &mut due {
            let Some(run) = run.as_deref() else { continue };
            sample.calls = run.bundle.as_deref().map(Calls::load).unwrap_or_default();
            sample.methods = run.bundle.as_deref().map(MethodCalls::load).unwrap_or_default();
            if let Some((resources, pids)) = run.measure(&mut tree) {
                sample.resources = Some(resources);
                running.push((sample, run, pids));
            }
        }
        self.count_connections(&mut running, now_ms);
        due.into_iter().map(|(_, sample, _)| sample).collect()
    }

    /// Describes the inside of the services' tasks as of the last sample.
    pub fn digests(&self) -> Vec<TaskDigest> {
        let digest = |((job, instance), entry): (&TaskName, &Entry)| {
            let run = entry.run.as_ref().filter(|run| !entry.is_batch && run.watch.is_some())?;
            Some(
                run.totals
                    .lock()
                    .unwrap_or_else(PoisonError::into_inner)
                    .programs
                    .digest(job, instance),
            )
        };
        self.lock().iter().filter_map(digest).take(TASKS_MAX).collect()
    }

    fn count_connections(
        &self,
        running: &mut [(&mut TaskSample, &Run, BTreeSet<i32>)],
        now_ms: u64,
    ) {
        let tasks = running.iter().map(|(sample, run, pids)| Processes {
            job: &sample.job,
            shim_pid: run.shim_pid,
            pids,
            bundle: run.bundle.as_deref(),
        });
        let mut finder = self.peer_finder.lock().unwrap_or_else(PoisonError::into_inner);
        let found = finder.find(&Vec::from_iter(tasks));
        for ((_, run, _), backlog) in running.iter().zip(&finder.backlogs) {
            let Some(watch) = &run.watch else { continue };
            let mut totals = run.totals.lock().unwrap_or_else(PoisonError::into_inner);
            let processes = std::mem::take(&mut totals.last.processes);
            totals.programs.observe(&processes, *backlog, now_ms);
            let own = processes.into_iter().filter(|(pid, _)| *pid != run.shim_pid);
            let names = own.map(|(pid, process)| (pid, process.name)).collect();
            watch.lock().unwrap_or_else(PoisonError::into_inner).processes = names;
        }
        let mut entries = self.lock();
        for ((sample, ..), seen) in running.iter_mut().zip(found) {
            if let Some(entry) = entries.get_mut(&(sample.job.clone(), sample.instance.clone())) {
                sample.connections = entry.peers.count(seen, now_ms);
            }
        }
    }
}

impl Run {
    /// Returns the run's resources and processes, or `None` if it has no process yet, or none left.
    fn measure(&self, tree: &mut Option<ProcessTree>) -> Option<(TaskResources, BTreeSet<i32>)> {
        let mut reading = match &self.cgroup {
            Some((level, dirs)) => Reading::from_cgroup(self.shim_pid, *level, dirs),
            None => {
                Reading::from_descendants(self.shim_pid, tree.get_or_insert_with(ProcessTree::scan))
            }
        };
        let mut totals = self.totals.lock().unwrap_or_else(PoisonError::into_inner);
        let pids = std::mem::take(&mut reading.pids);
        (reading.threads > 0).then(|| (totals.update(reading, self.memory_limit), pids))
    }
}

impl TaskRunner {
    fn usage_name(&self) -> TaskName {
        (self.job.clone(), instance_name(self.task, &self.shared.settings.name))
    }

    /// Tracks this run's resource usage until the guard is dropped.
    pub(crate) fn track_usage(&self, job: &Job, shim_pid: i32) -> Option<TrackedRun<'_>> {
        let cgroups = &self.shared.cgroups;
        let name = run_name(&self.job, self.task, self.token);
        let dirs = cgroups.dirs_of(&name);
        let run_dir = self.shared.settings.dir.join(&name);
        // The errors and the restarts of a backup's trial must not reach the diagnosis.
        if job.has_trial_variable() && crate::load_gate::closed_marker(&run_dir).is_some() {
            return None;
        }
        if job.is_service && job.env.get(TEMPLATES_VARIABLE).is_none_or(|value| value != "off") {
            let is_adopted = now_ms().saturating_sub(self.grant.since_ms) > FRESH_RUN_MS;
            let log = NewLog { service: self.job.clone(), dir: run_dir.clone(), is_adopted };
            let new_logs = &self.shared.settings.usage.new_logs;
            new_logs.lock().unwrap_or_else(PoisonError::into_inner).push(log);
        }
        let run = Run {
            shim_pid,
            sampled: self.sampled_run(job, &name, shim_pid).map(Arc::new),
            cgroup: (!dirs.is_empty()).then(|| (cgroups.enforcement(), dirs)),
            memory_limit: job.memory_max.unwrap_or(self.grant.memory),
            bundle: job.isolation.as_ref().map(|_| bundle_dir(&run_dir)),
            watch: is_recorded(job).then(Mutex::default),
            broker: queues::Broker::of(job, name.clone(), run_dir.clone()).map(Arc::new),
            database: surveys::Subject::of(job, name, run_dir).map(Arc::new),
            totals: Mutex::default(),
        };
        let usage = &self.shared.settings.usage;
        usage.watch_volumes(job, self.task);
        Some(usage.track(self.usage_name(), run, !job.is_service, self.grant.since_ms))
    }

    /// Counts an unexpected exit of a service instance.
    pub(crate) fn count_restart(&self, run: &RunOutcome) {
        let exit_code = match run {
            RunOutcome::Ended { end: RunEnd::Exited { code }, .. } => Some(*code),
            RunOutcome::Ended { end: RunEnd::Signalled { signal }, .. } => Some(128 + signal),
            RunOutcome::Ended { end: RunEnd::OutOfMemory { .. }, .. } => Some(128 + libc::SIGKILL),
            _ => None,
        };
        self.shared.settings.usage.count_restart(self.usage_name(), exit_code, now_ms());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counters_never_decrease_when_threads_or_processes_exit() {
        let mut totals = Totals::default();
        let mut update = |cpu_us, waiting: &[(i32, u64)]| {
            let waiting_us = waiting.iter().copied().collect();
            totals.update(Reading { cpu_us, waiting_us, ..Reading::default() }, 0);
            (totals.cpu_us, totals.waiting_us)
        };
        assert_eq!(update(100, &[(1, 10), (2, 50)]), (100, 60));
        assert_eq!(update(40, &[(1, 15)]), (100, 65));
        assert_eq!(update(70, &[(1, 15), (3, 5)]), (130, 70));
    }

    #[test]
    fn tasks_are_reported_while_they_run_or_keep_restarting() {
        let usage = TaskUsage::default();
        let name = |job: &str| (job.to_owned(), "0@n1".to_owned());
        let run = |shim_pid| Run {
            shim_pid,
            cgroup: Some((Enforcement::CgroupV2, vec!["/nonexistent".into()])),
            memory_limit: 0,
            bundle: None,
            watch: None,
            database: None,
            broker: None,
            sampled: None,
            totals: Mutex::default(),
        };
        let reported = |at_ms| -> Vec<String> {
            usage.sample(at_ms).iter().map(|s| format!("{} {}", s.job, s.restarts)).collect()
        };
        let batch = usage.track(name("batch"), run(1), true, 0);
        let old = usage.track(name("web"), run(2), false, 0);
        let new = usage.track(name("web"), run(3), false, 0);
        drop(old);
        assert_eq!(reported(1), ["web 0"]);
        assert_eq!(reported(BATCH_AGE_MIN_MS), ["web 0", "batch 0"]);
        assert!(usage.digests().is_empty(), "their recording is off");
        drop((batch, new));
        usage.count_restart(name("web"), Some(1), 5);
        assert_eq!(reported(RESTARTS_RETENTION_MS), ["web 1"]);
        assert!(reported(2 * RESTARTS_RETENTION_MS).is_empty());
    }
}
