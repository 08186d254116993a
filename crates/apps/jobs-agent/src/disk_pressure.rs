//! Kills the task that takes its application over the quota on volumes, or a volume over its limit,
//! or that fills the disk.
//!
//! Tasks write without asking, so the agent measures their volumes and working directories, which
//! hold the containers' writable layers.
//!
//! **Invariants**
//! - Nothing here deletes or changes a volume.
//! - Only a task that has grown while a limit was reached is killed, whatever the others' size.

mod directories;
mod policy;

use crate::NodeSettings;
use crate::task_runner::{AgentContext, TaskRunner};
use crate::volumes::{DATA_DIR, Scan};
use directories::DirectorySizes;
use policy::{Cause, Growth, LastScan, LimitUse, Policy, QuotaUse, Report, Usage, Verdict};
use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};
use std::{fs, io};
use synod_client::{Client, Error};
use synod_disk::DiskSpace;
use synod_jobs::exec::VOLUMES_DIR;
use synod_jobs::model::run_outcome::RunOutcome;
use synod_jobs::model::state::keys;
use synod_jobs::{Job, JobSnapshot, QuotaKind, RunEnd, VolumeId, VolumeKey, VolumeSize};
use synod_jobs_output::WORK_DIR;
use tokio::sync::{oneshot, watch};

/// How often the free space is read.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How often usage is exchanged with the other nodes.
const EXCHANGE_INTERVAL: Duration = Duration::from_secs(5);
/// The time after which an instance that no longer tries to start counts as removed.
const HOLD_TIMEOUT: Duration = Duration::from_secs(3_600);
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Maximum volumes whose sizes are in a node's offer.
const SIZES_MAX: usize = 500;
/// The unit of `st_blocks`.
const BLOCK_BYTES: u64 = 512;

#[derive(Clone)]
struct Run {
    job: String,
    task: u32,
    version: u64,
    is_service: bool,
    application: String,
    /// The volumes that it can write to, each with its limit.
    volumes: BTreeMap<VolumeKey, Option<u64>>,
}

/// An instance that was killed. Each restart would write a little more, so it waits until the cause is gone.
#[derive(Clone)]
struct Hold {
    version: u64,
    verdict: Verdict,
    /// When the instance last tried to start.
    asked_at: Instant,
}

#[derive(Default)]
struct State {
    /// The running tasks by run name, each with the channel that kills it.
    runs: BTreeMap<String, (Run, oneshot::Sender<RunEnd>)>,
    /// By job and task.
    held: BTreeMap<(String, u32), Hold>,
    /// Each quota, with the application's use on the other nodes.
    quotas: BTreeMap<String, QuotaUse>,
    measured: Report,
    /// The application and the size of each standby on this node.
    standbys: Vec<(String, u64)>,
}

impl State {
    /// Returns each quota with the application's use on all nodes.
    fn quota_use(&self) -> BTreeMap<String, QuotaUse> {
        let add_own = |(name, others): (&String, &QuotaUse)| {
            let used =
                others.used.saturating_add(self.measured.usage.get(name).copied().unwrap_or(0));
            (name.clone(), QuotaUse { used, ..*others })
        };
        self.quotas.iter().map(add_own).collect()
    }

    /// Returns the hold of an instance that tries to start.
    fn renew_hold(&mut self, key: &(String, u32)) -> Option<Hold> {
        let hold = self.held.get_mut(key)?;
        hold.asked_at = Instant::now();
        Some(hold.clone())
    }

    fn kill(&mut self, verdict: Verdict) {
        let Some((run, sender)) = self.runs.remove(&verdict.run) else { return };
        let job = &*run.job;
        let task = run.task;
        let reason = &*verdict.reason;
        tracing::warn!(job, task, reason, "killing a task that uses too much disk space");

        let is_own_limit = matches!(verdict.cause, Cause::Limit(..));
        let _ = sender.send(RunEnd::Killed { reason: reason.into(), is_own_limit });
        if run.is_service {
            let hold = Hold { version: run.version, verdict, asked_at: Instant::now() };
            self.held.insert((run.job, run.task), hold);
        }
    }
}

/// The tasks of a node, as users of its disk.
#[derive(Clone, Default)]
pub(crate) struct DiskUsers(Arc<Mutex<State>>);

pub(crate) fn add_to_offer(agent: &AgentContext, report: Report) {
    let mut offer = agent.offer.lock().unwrap_or_else(PoisonError::into_inner);
    (offer.volume_bytes, offer.volume_sizes) = (report.usage, report.sizes);
    offer.disk_space = report.disk_space.map(|disk| (disk.free, disk.total));
    offer.full_disk = report.full_disk.map(|disk| (disk.free, disk.total));
}

impl DiskUsers {
    pub fn set_standbys(&self, sizes: Vec<(String, u64)>) {
        self.state().standbys = sizes;
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Keeps a run under observation until it is dropped.
pub(crate) struct TrackedRun<'a> {
    runner: &'a TaskRunner,
    killed: oneshot::Receiver<RunEnd>,
}

pub(crate) fn track<'a>(runner: &'a TaskRunner, job: &Job) -> TrackedRun<'a> {
    let run = Run {
        job: runner.job.clone(),
        task: runner.task,
        version: runner.grant.version,
        is_service: job.is_service,
        application: job.application_name().to_owned(),
        volumes: job
            .volumes
            .iter()
            .filter(|mount| !job.is_read_only(mount))
            .map(|mount| (mount.key(runner.task), mount.limit))
            .collect(),
    };
    let (sender, killed) = oneshot::channel();
    runner.shared.disk_users.state().runs.insert(runner.name(), (run, sender));
    TrackedRun { runner, killed }
}

impl TrackedRun<'_> {
    /// Waits until the task must be killed. It gets no grace period, in which it would go on
    /// writing. Cancel safe.
    pub async fn verdict(&mut self) -> RunOutcome {
        match (&mut self.killed).await {
            Ok(end) => RunOutcome::Ended { end, stderr: String::new() },
            Err(_) => std::future::pending().await,
        }
    }
}

impl Drop for TrackedRun<'_> {
    fn drop(&mut self) {
        self.runner.shared.disk_users.state().runs.remove(&self.runner.name());
    }
}

/// Refuses to start an instance that was killed, until the cause is gone or its version changes.
pub(crate) async fn admit(runner: &TaskRunner) -> Result<(), String> {
    let users = &runner.shared.disk_users;
    let key = (runner.job.clone(), runner.task);
    let Some(Hold { version, verdict, .. }) = users.state().renew_hold(&key) else { return Ok(()) };
    let is_held = match verdict.cause {
        _ if version != runner.grant.version => false,
        Cause::Quota(name) => {
            users.state().quota_use().get(&name).is_some_and(|q| q.used > q.quota)
        }
        Cause::Limit(key, limit) => {
            users.state().measured.sizes.iter().any(|s| s.volume.key() == key && s.bytes > limit)
        }
        Cause::Disk(bytes) => {
            let dir = runner.shared.settings.dir.clone();
            let made = synod_task::spawn_blocking(move || synod_disk::make_room(&dir, bytes));
            matches!(made.await, Ok(Ok(false)))
        }
    };
    if is_held {
        return Err(format!(
            "it waits for space or a new release, after it was killed: {}",
            verdict.reason
        ));
    }
    users.state().held.remove(&key);
    Ok(())
}

/// Returns the space that the files below a directory take. Follows no links, and stays on the
/// directory's file system. Adds their number to `entries`, and their sizes to `parts`.
fn tree_bytes(root: &Path, device: u64, entries: &mut u32, parts: &mut DirectorySizes) -> u64 {
    let mut bytes = 0;
    let mut dirs = vec![root.to_owned()];
    let mut linked = HashSet::new();
    while let Some(dir) = dirs.pop() {
        let before = bytes;
        for entry in fs::read_dir(&dir).into_iter().flatten().flatten() {
            *entries = entries.saturating_add(1);
            let Ok(file) = entry.metadata() else { continue };
            if file.is_dir() && file.dev() != device {
                continue;
            }
            if file.is_dir() {
                dirs.push(entry.path());
            }
            if file.is_dir() || file.nlink() == 1 || linked.insert(file.ino()) {
                bytes += file.blocks() * BLOCK_BYTES;
            }
        }
        parts.add(dir.strip_prefix(root).unwrap_or(&dir), bytes - before);
    }
    bytes
}

/// Measures the tasks' directories, and remembers their sizes.
#[derive(Default)]
struct Scanner {
    dir: PathBuf,
    sizes: BTreeMap<PathBuf, u64>,
    /// The directories of each volume with a limit, when it last had room or was first seen.
    baselines: BTreeMap<VolumeKey, DirectorySizes>,
    /// The runs of the last scan.
    runs: BTreeSet<String>,
    policy: Policy,
    last: Option<(Instant, Duration, DiskSpace)>,
    /// The number of files in the last scan.
    entries: u32,
    /// The volumes that have a file system of their own.
    mounted: Vec<PathBuf>,
    disks_read_at: Option<Instant>,
}

impl Scanner {
    /// Returns a report's `full_disk` and `disk_space`, which need no walk.
    fn read_disks(&mut self) -> (Option<DiskSpace>, Option<DiskSpace>) {
        self.disks_read_at = Some(Instant::now());
        let disks = self.mounted.iter().filter_map(|dir| DiskSpace::measure(dir).ok());
        let own = DiskSpace::measure(&self.dir.join(VOLUMES_DIR));
        (policy::fullest(disks), own.or_else(|_| DiskSpace::measure(&self.dir)).ok())
    }

    fn measure(
        &mut self,
        runs: &BTreeMap<String, Run>,
        volumes: &[(VolumeId, String)],
    ) -> io::Result<(Report, Vec<Growth>, Vec<LimitUse>)> {
        let own_device = self.dir.metadata()?.dev();
        let mut sizes = BTreeMap::new();
        let mut usage = Usage::new();
        let mut entries = 0;
        // Returns the directory's growth, the part of it that is on the node's file system, its size, and
        // that of its parts.
        let mut measure = |dir: PathBuf, application: &str| {
            let device = dir.metadata().map_or(own_device, |dir| dir.dev());
            let mut parts = DirectorySizes::default();
            let bytes = tree_bytes(&dir, device, &mut entries, &mut parts);
            *usage.entry(application.to_owned()).or_default() += bytes;
            // A directory that is seen for the first time may be an old one that was adopted.
            let before = self.sizes.get(&dir).copied().unwrap_or(bytes);
            sizes.insert(dir, bytes);
            let growth = bytes as i64 - before as i64;
            (growth, if device == own_device { growth } else { 0 }, bytes, parts)
        };
        let mut by_volume = BTreeMap::new();
        let mut reported = Vec::new();
        let mut limits = Vec::new();
        let mut mounted = Vec::new();
        let mut baselines = std::mem::take(&mut self.baselines);
        for (id, application) in volumes {
            let dir = self.dir.join(VOLUMES_DIR).join(id.dir_name()).join(DATA_DIR);
            if dir.metadata().is_ok_and(|dir| dir.dev() != own_device) {
                mounted.push(dir.clone());
            }
            let (volume, (growth, on_disk, bytes, parts)) = (id.key(), measure(dir, application));
            reported.push(VolumeSize {
                volume: id.clone(),
                application: application.clone(),
                bytes,
            });
            let writers = runs.iter().filter(|(_, run)| run.volumes.contains_key(&volume));
            if let Some(limit) = writers.clone().filter_map(|(_, run)| run.volumes[&volume]).min() {
                let writers = writers.map(|(name, _)| name.clone()).collect();
                let baseline = baselines.remove(&volume).filter(|_| bytes > limit / 4 * 3);
                let growing = baseline.as_ref().and_then(|before| parts.grown_most_since(before));

                self.baselines.insert(volume.clone(), baseline.unwrap_or(parts));
                limits.push(LimitUse {
                    volume: volume.clone(),
                    limit,
                    bytes,
                    growth,
                    writers,
                    growing,
                });
            }
            by_volume.insert(volume, (growth, on_disk));
        }
        let growths = runs.iter().map(|(name, Run { application, volumes, .. })| {
            let work = measure(self.dir.join(name).join(WORK_DIR), application);
            let all = volumes.keys().filter_map(|key| by_volume.get(key).copied());
            let (bytes, on_disk) =
                all.fold((work.0, work.1), |sum, part| (sum.0 + part.0, sum.1 + part.1));
            Growth { run: name.clone(), application: application.clone(), bytes, on_disk }
        });
        let growths = growths.collect();
        (self.sizes, self.entries, self.mounted) = (sizes, entries, mounted);
        usage.retain(|_, bytes| *bytes > 0);
        let (full_disk, disk_space) = self.read_disks();
        Ok((Report { usage, sizes: reported, full_disk, disk_space }, growths, limits))
    }

    /// Measures if it is time to, and kills the tasks that are responsible. Blocks.
    fn poll(&mut self, users: &DiskUsers, volumes: &[(VolumeId, String)]) -> io::Result<()> {
        let started = Instant::now();
        let space = DiskSpace::measure(&self.dir)?;
        let mut state = users.state();
        state.held.retain(|_, hold| hold.asked_at.elapsed() < HOLD_TIMEOUT);
        let runs: BTreeMap<String, Run> =
            state.runs.iter().map(|(name, (run, _))| (name.clone(), run.clone())).collect();
        let has_quota = runs.values().any(|run| {
            state.quotas.contains_key(&run.application) || run.volumes.values().any(Option::is_some)
        });
        let has_quota =
            has_quota || state.standbys.iter().any(|(name, _)| state.quotas.contains_key(name));
        let measured = state.measured.sizes.iter().map(|size| &size.volume);
        let has_new_volume = !measured.eq(volumes.iter().map(|(id, _)| id));
        // An instance that was killed waits for a smaller size, so the interval is not stretched.
        let entries = if state.held.is_empty() { self.entries } else { 0 };
        drop(state);
        let last =
            self.last.map(|(at, took, space)| LastScan { entries, age: started - at, took, space });
        let has_changed = has_new_volume || !runs.keys().eq(&self.runs);
        if last.as_ref().is_some_and(|last| !last.is_stale(space, has_quota || has_changed)) {
            if self.disks_read_at.is_some_and(|at| at.elapsed() >= policy::IDLE_INTERVAL) {
                let disks = self.read_disks();
                let mut state = users.state();
                (state.measured.full_disk, state.measured.disk_space) = disks;
            }
            return Ok(());
        }
        let (mut measured, growths, limits) = self.measure(&runs, volumes)?;
        self.runs = runs.into_keys().collect();
        self.last = Some((started, started.elapsed(), space));
        let elapsed = last.map_or(Duration::ZERO, |last| last.age);
        let needed = policy::room_needed(&growths, elapsed, space);
        let has_room = synod_disk::make_room(&self.dir, needed)?;
        let mut state = users.state();
        for (application, bytes) in &state.standbys {
            *measured.usage.entry(application.clone()).or_default() += bytes;
        }
        state.measured = measured;
        let mut verdicts = self.policy.judge_quotas(&growths, &state.quota_use());
        verdicts.extend(self.policy.judge_limits(&limits));
        verdicts.extend(self.policy.judge_disk(&growths, elapsed, space, has_room));
        for verdict in verdicts {
            state.kill(verdict);
        }
        Ok(())
    }
}

/// Watches the tasks' use of the disk, and sends each application's usage for the node's offer.
/// Runs until dropped.
pub(crate) async fn guard(
    client: Client,
    settings: NodeSettings,
    users: DiskUsers,
    scans: watch::Receiver<Scan>,
    reports: watch::Sender<Report>,
) {
    // The disk must stay guarded while the cluster is out of reach.
    let exchanging = async {
        loop {
            let Err(e) = exchange(&client, &settings.name, &users, &reports).await;
            tracing::debug!(error = %e, "cannot read the quotas on volumes; retrying");
            tokio::time::sleep(RETRY_DELAY).await;
        }
    };
    let polling = async {
        let dir = settings.dir.clone();
        let scanner = Arc::new(Mutex::new(Scanner { dir, ..Scanner::default() }));
        loop {
            crate::wakeups::sleep_aligned(POLL_INTERVAL).await;
            let scanner = scanner.clone();
            let users = users.clone();
            let volumes = scans.borrow().assigned.clone();
            let poll = move || {
                let mut scanner = scanner.lock().unwrap_or_else(PoisonError::into_inner);
                scanner.poll(&users, &volumes)
            };
            if let Ok(Err(e)) = synod_task::spawn_blocking(poll).await {
                tracing::debug!(error = %e, "cannot measure the tasks' use of the disk");
            }
        }
    };
    tokio::select! {
        () = exchanging => {}
        () = polling => {}
    }
}

/// Returns the quotas, without their use. An application whose record cannot be read keeps its
/// `known` quota.
fn volume_quotas(
    view: &JobSnapshot,
    known: &BTreeMap<String, QuotaUse>,
) -> BTreeMap<String, QuotaUse> {
    let kept = known.iter().filter(|(name, _)| view.check_application_readable(name).is_err());
    let read = view
        .applications
        .iter()
        .filter_map(|(name, stored)| Some((name, *stored.record.quota.get(&QuotaKind::Volumes)?)));
    let all = kept.map(|(name, known)| (name, known.quota)).chain(read);
    all.map(|(name, quota)| (name.clone(), QuotaUse { quota, used: 0 })).collect()
}

/// Follows the quotas and the other nodes' usage, and reports this node's.
async fn exchange(
    client: &Client,
    node: &str,
    users: &DiskUsers,
    reports: &watch::Sender<Report>,
) -> Result<std::convert::Infallible, Error> {
    let mut records = client.mirror(keys::APPLICATIONS);
    records.changed().await?;
    loop {
        let mut report = users.state().measured.clone();
        report.sizes.truncate(SIZES_MAX);
        let view = JobSnapshot::from_entries(records.entries());
        let mut quotas = volume_quotas(&view, &users.state().quotas);
        if quotas.keys().any(|name| report.usage.contains_key(name)) {
            let (_, offers) = client.read_all(&keys::offer("")).await?;
            let mut offers = JobSnapshot::from_entries(&offers).offers;
            offers.remove(node);
            for (name, bytes) in offers.values().flat_map(|offer| &offer.record.volume_bytes) {
                if let Some(quota) = quotas.get_mut(name) {
                    quota.used = quota.used.saturating_add(*bytes);
                }
            }
        }
        users.state().quotas = quotas;
        if policy::is_worth_reporting(&reports.borrow(), &report) {
            reports.send_replace(report);
        }
        tokio::time::timeout(EXCHANGE_INTERVAL, records.changed()).await.unwrap_or(Ok(()))?;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn links_and_holes_take_no_space() {
        let [dir, outside] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let dir = dir.path();
        let outside = outside.path();
        for file in [dir.join("file"), outside.join("file")] {
            fs::write(file, vec![1; 1 << 20]).unwrap();
        }
        fs::hard_link(dir.join("file"), dir.join("second")).unwrap();
        std::os::unix::fs::symlink(outside, dir.join("link")).unwrap();
        fs::File::create(dir.join("sparse")).unwrap().set_len(1 << 30).unwrap();
        assert!(
            tree_bytes(dir, dir.metadata().unwrap().dev(), &mut 0, &mut Default::default())
                < 3 << 19
        );
    }

    #[test]
    fn directory_that_grows_is_named_and_not_the_largest() {
        let dir = tempfile::tempdir().unwrap();
        let write = |path: &str, kib: usize| {
            let file = dir.path().join(path);
            fs::create_dir_all(file.parent().unwrap()).unwrap();
            fs::write(file, vec![1; kib << 10]).unwrap();
        };
        let measure = || {
            let mut parts = DirectorySizes::default();
            tree_bytes(dir.path(), dir.path().metadata().unwrap().dev(), &mut 0, &mut parts);
            parts
        };

        write("pgdata/base/5/table", 900);
        let before = measure();
        assert_eq!(measure().grown_most_since(&before), None);

        write("pgdata/base/5/table", 940);
        write("pgdata/pg_wal/0001", 200);
        assert_eq!(measure().grown_most_since(&before).unwrap(), "pgdata/pg_wal");
    }

    #[test]
    fn standbys_count_for_their_applications_quota() {
        let dir = tempfile::tempdir().unwrap();
        let users = DiskUsers::default();
        users.state().quotas.insert("shop".into(), QuotaUse { quota: 100, used: 40 });
        users.set_standbys(vec![("shop".into(), 30), ("blog".into(), 7), ("shop".into(), 5)]);
        Scanner { dir: dir.path().into(), ..Scanner::default() }.poll(&users, &[]).unwrap();
        let state = users.state();
        assert_eq!((state.quota_use()["shop"].used, state.measured.usage["blog"]), (75, 7));
    }

    #[test]
    fn unreadable_application_keeps_its_quota() {
        let known = ["blog", "shop"].map(|name| (name.to_owned(), QuotaUse { quota: 7, used: 3 }));
        let unreadable = [(keys::application("shop"), 1)].into();
        let view = JobSnapshot { unreadable, ..JobSnapshot::default() };
        let quotas = volume_quotas(&view, &BTreeMap::from(known));
        assert_eq!((quotas.len(), quotas["shop"].quota, quotas["shop"].used), (1, 7, 0));
    }
}
