//! Job status from a node's local replica: metrics, and signals for the diagnosis.

use crate::original_nodes::OriginalNodes;
use crate::replica::Replica;
use crate::unbacked::Uncopied;
use crate::unreadable::UnreadableKeys;
use crate::workers;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::Duration;
use synod_diagnose::{
    BackupPolicy, CrowdedService, DamagedStandby, FailingInstance, FullVolume, JobSignals,
    OperationSignal, VolumeDisk, WaitingVolume, WorseReleaseSignal,
};
use synod_facts::{Record, Schema};
use synod_formats::format_bytes;
use synod_http::{InProcess, Request, query_param};
use synod_jobs::model::releases::{
    Cluster, UnfinishedRelease, point_bytes, unfinished_releases, verdict,
};
use synod_jobs::model::scheduling::node_upkeep::node_upkeep;
use synod_jobs::model::scheduling::rebalance;
use synod_jobs::model::scheduling::stall::StallDetector;
use synod_jobs::model::services::network::machines;
use synod_jobs::model::status::noisy::noisy_applications;
use synod_jobs::model::status::retries::retried_jobs;
use synod_jobs::model::volumes::placement::volume_user;
use synod_jobs::{
    JobSnapshot, NodeState, NodeStatus, NodeUpkeep, RequestCounts, Scope, VOLUME_COPIES_KEY,
    Visibility, VolumeCopies, VolumeKey, now_ms, volume_label,
};
use synod_jobs_network::{NetworkStatus, Path, RECORD_KEY};
use synod_jobs_placement::{RESOURCE_KINDS, ResourceKind};
use synod_jobs_rules::standby::recovery::{has_newer_backups, uncopied_additions, without_volumes};
use synod_jobs_rules::standby::status::{StandbyStatus, standby_copy, standby_statuses};
use synod_jobs_rules::status::totals::{JobTotals, job_totals};
use synod_jobs_rules::volumes::status::{self, VolumeUsage, volume_usages};
use synod_kv_coordination::{JOB_LEADER_LOCK, prefix_range};
use synod_kv_runtime::MemberHandle;
use synod_metrics::progress::Progress;
use synod_metrics::{Family, MetricsPage, gauge};

/// Path of the jobs page.
pub(crate) const JOBS_PATH: &str = "/synod/jobs";
/// Interval at which the leader scans all jobs.
const SCAN_INTERVAL: Duration = Duration::from_secs(5);
/// The time without a finished scan after which the scanner counts as stalled.
const STALLED_AFTER: Duration = Duration::from_secs(300);
/// Interval at which other members check whether they have become the leader.
const FOLLOWER_INTERVAL: Duration = Duration::from_millis(500);
/// Seconds after which an unplaceable service counts as down. Before that, its node may just be
/// restarting.
const UNSCHEDULABLE_S: u64 = 15;
/// The share of its limit at which a volume is reported as nearly full.
const FULL_PERCENT: u64 = 85;
/// Maximum volumes, services or nodes in each list of the signals.
const SIGNALLED_MAX: usize = 100;

/// Job metrics, exported by the leader.
pub const METRICS: &[Family] = &[
    gauge(
        "synod_job_nodes",
        "On a leader: number of machines that accept jobs from the scheduler.",
    ),
    gauge(
        "synod_job_node_states",
        "On a leader: number of machines known to the job scheduler, by state.",
    ),
    gauge("synod_job_placed", "On a leader: whether the job scheduler is active."),
    gauge(
        "synod_job_tasks",
        "On a leader: number of tasks of jobs, by state (running or waiting).",
    ),
    gauge("synod_job_waits_seconds", "On a leader: how long the oldest pending task has waited."),
    gauge(
        "synod_job_hopeless_tasks",
        "On a leader: number of pending tasks that no machine can run.",
    ),
    gauge(
        "synod_job_delayed_tasks",
        "On a leader: number of lost service instances whose replacement is delayed because many workers were lost at once.",
    ),
    gauge(
        "synod_job_capacity",
        "On a leader: amount of each resource offered to jobs, in cores, GPUs, bytes or bits per second.",
    ),
    gauge(
        "synod_job_free",
        "On a leader: unallocated amount of each resource, in the units of synod_job_capacity.",
    ),
    gauge(
        "synod_service_instances",
        "On a leader: number of desired (wanted) and healthy (well) instances of each service.",
    ),
    gauge(
        "synod_schedule_last_run_failed",
        "On a leader: whether the latest finished run of each scheduled job failed.",
    ),
    gauge(
        "synod_schedule_next_run_timestamp_seconds",
        "On a leader: time of each scheduled job's next run, as Unix time.",
    ),
    gauge(
        "synod_schedule_skipped_runs",
        "On a leader: number of skipped runs of each scheduled job.",
    ),
    gauge(
        "synod_service_open_requests",
        "On a leader: number of in-flight requests to each service at the load balancers, averaged over 30 s.",
    ),
    gauge(
        "synod_job_queue_share",
        "On a leader: each job queue's current share of the cluster's resources, from 0 to 1.",
    ),
    gauge(
        "synod_release_unfinished",
        "On a leader: number of the release that has left an application between two versions.",
    ),
    gauge(
        "synod_network_nodes",
        "On a leader: nodes by the path of their containers' calls to other nodes.",
    ),
    gauge("synod_network_problems", "On a leader: problems that `synod admin network` lists."),
    gauge(
        "synod_restore_point_bytes",
        "On a leader: disk space that each application's restore points take.",
    ),
    gauge("synod_volume_bytes", "On a leader: disk space that each volume takes."),
    gauge("synod_volume_limit_bytes", "On a leader: size limit of each volume that has one."),
    gauge(
        "synod_volume_failover_ready",
        "On a leader: 1 if a volume with automatic failover could fail over now, and 0 if not.",
    ),
    gauge(
        "synod_volume_standby_current",
        "On a leader: 1 if a volume's standby has a recent copy, and 0 if that is old or missing.",
    ),
    gauge(
        "synod_volume_standby_age_seconds",
        "On a leader: age of the copy in each volume's standby.",
    ),
    gauge(
        "synod_volume_standby_interval_seconds",
        "On a leader: interval of each volume's standby, which grows with its pauses.",
    ),
    gauge(
        "synod_volume_standby_damaged",
        "On a leader: 1 if a volume's standby is damaged and not repaired yet, and 0 if not.",
    ),
    gauge(
        "synod_volume_standby_verified_timestamp_seconds",
        "On a leader: when each volume's standby was last read in full and found intact.",
    ),
];

/// The result of the last scan.
#[derive(Clone, Default)]
struct Scan {
    totals: JobTotals,
    has_scheduler: bool,
    nodes: Vec<NodeStatus>,
    overdue_write: Option<(String, u64)>,
    noisy_applications: Vec<(String, String)>,
    volumes: Vec<VolumeUsage>,
    point_bytes: BTreeMap<String, u64>,
    standbys: BTreeMap<VolumeKey, StandbyStatus>,
    damaged_standbys: Vec<DamagedStandby>,
    crowded: Vec<CrowdedService>,
    uncopied: Uncopied,
    lost_volumes: Vec<WaitingVolume>,
    original_nodes: Vec<String>,
    full_disks: Vec<VolumeDisk>,
    unloaded: Vec<(String, String)>,
    operations: Vec<OperationSignal>,
    failed_schedules: Vec<String>,
    retried: Vec<String>,
    unreadable: Vec<String>,
    unfinished_releases: Vec<UnfinishedRelease>,
    worse_releases: Vec<WorseReleaseSignal>,
    network: Option<NetworkStatus>,
}

/// Asks for a scan before its interval has passed.
#[derive(Default)]
struct ScanRequest(tokio::sync::Notify);

/// Has the signals updated at once, because a user whose release has failed asks next what is wrong.
pub(crate) fn request_scan(handle: &MemberHandle) {
    handle.cache::<ScanRequest>().0.notify_one();
}

/// Scans the cluster's jobs while this node is the leader.
#[derive(Clone)]
pub struct JobScanner {
    handle: MemberHandle,
    backups: BackupPolicy,
    last_scan: Arc<Mutex<Scan>>,
    /// In-process connection to the APIs, set once the listeners are open.
    in_process: Arc<OnceLock<InProcess>>,
}

/// Reads this node's view of all jobs.
pub(crate) fn read_snapshot(handle: &MemberHandle) -> Option<Arc<JobSnapshot>> {
    Replica::from_handle(handle).view(&Scope::All, Visibility::All).ok()
}

/// Reads this node's view of all jobs, except those that test a backup, and may well fail.
pub fn read_production(handle: &MemberHandle) -> Option<Arc<JobSnapshot>> {
    Some(read_snapshot(handle)?.production())
}

fn has_scheduler(replica: &Replica) -> Option<bool> {
    let lock = prefix_range(format!("{JOB_LEADER_LOCK}/").as_bytes());
    Some(!replica.reader()(lock.key, lock.end, 1).ok()?.is_empty())
}

/// Lists the volumes on nodes that are down, each with the time of its last copy.
fn lost_volumes(handle: &MemberHandle, view: &JobSnapshot) -> Vec<WaitingVolume> {
    let range = prefix_range(VOLUME_COPIES_KEY.as_bytes());
    let found = handle.published().page(&range, 1, usize::MAX).ok().and_then(|mut kvs| kvs.pop());
    let stored = found.as_ref().map(|kv| &kv.value[..]);
    let copies = Record::<VolumeCopies>::read(VOLUME_COPIES_KEY, stored).known();
    let knows_copies = copies.is_ok();
    let copies = copies.ok().flatten().unwrap_or_default();

    // These are advised to start empty, which lets the rest of their groups take the standbys.
    let mut added = uncopied_additions(view);
    added.retain(|key| knows_copies && !copies.contains_key(&volume_label(key)));
    let rest = (!added.is_empty()).then(|| without_volumes(view.clone(), &added));
    let rest = rest.as_ref().unwrap_or(view);
    let original = OriginalNodes::read(handle);
    let lost = status::lost_volumes(view).into_iter().take(SIGNALLED_MAX).map(|lost| {
        let volume = volume_label(&lost.key);
        let standby = standby_copy(rest, &lost.key);
        let standby = standby.filter(|_| !has_newer_backups(view, &lost.key, &copies));
        // A standby's time comes from a worker, and may be anything.
        let standby_ms = standby.map(|copy| copy.copied_ms.min(now_ms()));
        let copied_ms = standby_ms.or(copies.get(&volume).copied());
        WaitingVolume {
            volume,
            is_unrestored: copied_ms.is_none()
                && original.as_ref().is_some_and(|nodes| nodes.hold(view, &lost.key)),
            node: lost.node,
            services: lost.services,
            has_data: lost.has_data,
            is_replica: lost.is_replica && standby_ms.is_none(),
            copied_at: copied_ms.map(synod_formats::format_timestamp),
            copy_age_s: copied_ms.map_or(0, |ms| now_ms().saturating_sub(ms) / 1_000),
        }
    });
    lost.collect()
}

pub(crate) fn network_status(handle: &MemberHandle, view: &JobSnapshot) -> Option<NetworkStatus> {
    let stored =
        handle.published().page(&prefix_range(RECORD_KEY.as_bytes()), 1, usize::MAX).ok()?.pop()?;
    let nodes = view.nodes.iter().map(|(name, node)| (name, Some(&node.record)));
    Some(NetworkStatus::new(&synod_facts::if_readable(&stored.value)?, &machines(nodes)))
}

/// Lists the services that are down until a dump is loaded, each with the volume.
fn unloaded(view: &JobSnapshot, totals: &JobTotals) -> Vec<(String, String)> {
    let is_down = |job: &&str| totals.services.iter().any(|s| s.service == *job && s.healthy == 0);
    let waiting = view.pending_loads.keys().take(SIGNALLED_MAX).filter_map(|key| {
        Some((
            volume_user(&view.grants, &view.jobs, key).filter(is_down)?.to_owned(),
            volume_label(key),
        ))
    });
    Vec::from_iter(BTreeMap::from_iter(waiting))
}

/// Lists the schedules whose last run has failed. A run that somebody has stopped says nothing.
fn failed_schedules(view: &JobSnapshot, totals: &JobTotals) -> Vec<String> {
    let was_stopped = |job: &str| {
        let last = view.runs_of(job).into_iter().rfind(|run| view.has_ended(&run.record));
        last.is_some_and(|run| run.record.stopped)
    };
    let failed =
        totals.schedules.iter().filter(|one| one.last_run_failed && !was_stopped(&one.job));
    failed.take(SIGNALLED_MAX).map(|one| one.job.clone()).collect()
}

fn release_signal(release: &UnfinishedRelease) -> synod_diagnose::UnfinishedRelease {
    let summary = release.summary();
    let evidence = release.evidence();
    let remedy = release.remedy();
    synod_diagnose::UnfinishedRelease { job: release.job.clone(), summary, evidence, remedy }
}

fn full_volume(usage: VolumeUsage) -> Option<FullVolume> {
    let limit = usage.limit.filter(|limit| usage.bytes >= limit / 100 * FULL_PERCENT)?;
    let is_over = usage.bytes > limit;
    let [used, limit] = [usage.bytes, limit].map(format_bytes);
    Some(FullVolume { volume: usage.volume, services: usage.services, used, limit, is_over })
}

fn damaged_standbys(
    view: &JobSnapshot,
    standbys: &BTreeMap<VolumeKey, StandbyStatus>,
) -> Vec<DamagedStandby> {
    let damaged = standbys.iter().filter(|(_, status)| status.is_damaged);
    let signals = damaged.map(|(key, status)| DamagedStandby {
        volume: volume_label(key),
        node: status.node.clone().unwrap_or_default(),
        services: view.volume_users(key).into_iter().map(str::to_owned).collect(),
    });

    signals.take(SIGNALLED_MAX).collect()
}

fn crowded_services(view: &JobSnapshot, now_ms: u64) -> Vec<CrowdedService> {
    let signals =
        rebalance::crowded_services(view, now_ms).into_iter().map(|found| CrowdedService {
            job: found.job,
            application: found.application,
            node: found.node,
            is_movable: found.is_movable,
        });
    signals.collect()
}

fn full_disks(view: &JobSnapshot) -> Vec<VolumeDisk> {
    let disks = view.offers.iter().filter_map(|(node, offer)| {
        let [free, size] = <[u64; 2]>::from(offer.record.full_disk?).map(format_bytes);
        Some(VolumeDisk { node: node.clone(), free, size })
    });
    disks.take(SIGNALLED_MAX).collect()
}

fn worse_releases(
    handle: &MemberHandle,
    jobs: &JobSnapshot,
    now_ms: u64,
) -> Vec<WorseReleaseSignal> {
    let replica = Replica::from_handle(handle);
    let all = verdict::worse_releases(Cluster { jobs, read: replica.reader(), now_ms });

    let signals = all.into_iter().filter_map(|worse| {
        let job = worse.assessment.regressions.first()?.subject.job.clone();
        let is_news = worse.is_news(now_ms);
        Some(WorseReleaseSignal { job, is_news, summary: worse.summary(), remedy: worse.remedy })
    });
    signals.take(SIGNALLED_MAX).collect()
}

fn scan(
    handle: &MemberHandle,
    stall: &mut StallDetector,
    others: &UnreadableKeys,
    backups: BackupPolicy,
) -> Option<(Scan, NodeUpkeep)> {
    let replica = Replica::from_handle(handle);
    let view = replica.view(&Scope::All, Visibility::All).ok()?;
    let has_scheduler = has_scheduler(&replica)?;
    let now_ms = now_ms();

    // Without a scheduler, writes are due for a known reason.
    if has_scheduler {
        stall.observe(&view, now_ms)
    } else {
        *stall = StallDetector::default()
    }
    let upkeep = node_upkeep(&view, now_ms, synod_clock::jump_ms(synod_clock::PROBATION_MAX_MS));
    let view = view.production();
    let overdue_write = stall.stalled(now_ms).map(|(job, waited_ms)| {
        let subject = match job.and_then(|job| view.jobs.get(job)).map(|stored| &stored.record.job)
        {
            Some(job) => format!("job {} of application {}", job.name, job.application_name()),
            None => "the jobs".into(),
        };
        (subject, waited_ms / 1_000)
    });
    let totals = job_totals(&view, now_ms);
    let nodes = view.node_statuses(now_ms);
    let noisy_applications = noisy_applications(&view, now_ms);
    let volumes = volume_usages(&view);
    let lost_volumes = lost_volumes(handle, &view);
    let standbys = standby_statuses(&view, now_ms);
    Some((
        Scan {
            network: network_status(handle, &view),
            unloaded: unloaded(&view, &totals),
            operations: crate::operations::read_signals(handle, &view, &lost_volumes)?,
            full_disks: full_disks(&view),
            original_nodes: OriginalNodes::read(handle)
                .map(|original| original.remaining(&view))
                .unwrap_or_default(),
            point_bytes: point_bytes(&view),
            crowded: crowded_services(&view, now_ms),
            uncopied: Uncopied::read(&replica, &view, backups)?,
            damaged_standbys: damaged_standbys(&view, &standbys),
            standbys,
            unreadable: view
                .unreadable
                .keys()
                .cloned()
                .chain(others.find(handle)?)
                .take(SIGNALLED_MAX)
                .collect(),
            unfinished_releases: unfinished_releases(&view, now_ms).take(SIGNALLED_MAX).collect(),
            worse_releases: worse_releases(handle, &view, now_ms),
            failed_schedules: failed_schedules(&view, &totals),
            retried: retried_jobs(&view, now_ms).into_iter().take(SIGNALLED_MAX).collect(),
            totals,
            has_scheduler,
            nodes,
            overdue_write,
            noisy_applications,
            volumes,
            lost_volumes,
        },
        upkeep,
    ))
}

impl JobScanner {
    /// Starts scanning. Must be called within a Tokio runtime.
    pub fn watch(handle: MemberHandle, schemas: Vec<Schema>, backups: BackupPolicy) -> JobScanner {
        let unreadable = Arc::new(UnreadableKeys::new(schemas));
        let last_scan = Arc::<Mutex<Scan>>::default();
        let weak_scan = Arc::downgrade(&last_scan);
        let in_process = Arc::<OnceLock<InProcess>>::default();
        let connection = in_process.clone();
        let scanner = JobScanner { handle: handle.clone(), backups, last_scan, in_process };
        synod_task::spawn(async move {
            let mut due_ms: Option<u64> = None;
            let mut seen = None;
            let mut is_ageing = false;
            let mut stall = StallDetector::default();
            let requests = handle.cache::<ScanRequest>();
            let progress = Progress::new("the scan of jobs");
            progress.expect_within(STALLED_AFTER);
            while let Some(last_scan) = weak_scan.upgrade() {
                // There may be many finished jobs, so skip the scan if nothing was written. But
                // keep scanning while an instance is unhealthy or a volume has a standby, since time
                // alone turns those into faults.
                let revision = handle.is_leader().then(|| handle.published().revision());
                let is_due = is_ageing
                    || stall.is_waiting()
                    || due_ms.is_some_and(|due_ms| due_ms <= now_ms());
                if std::mem::replace(&mut seen, revision) != revision || is_due {
                    let handle = handle.clone();
                    let unreadable = unreadable.clone();
                    let mut detector = std::mem::take(&mut stall);
                    let scan = move || {
                        scan(&handle, &mut detector, &unreadable, backups)
                            .map(|(scan, upkeep)| (scan, upkeep, detector))
                    };
                    let scanned = match revision {
                        Some(_) => synod_task::spawn_blocking(scan).await.ok().flatten(),
                        None => Some(Default::default()),
                    };
                    // An empty scan would end every incident. The last one stands, until the lack of
                    // progress is reported.
                    let Some((scanned, upkeep, detector)) = scanned else {
                        is_ageing = true;
                        tokio::time::sleep(SCAN_INTERVAL).await;
                        continue;
                    };
                    stall = detector;
                    is_ageing = !scanned.noisy_applications.is_empty()
                        || !scanned.standbys.is_empty()
                        || scanned
                            .totals
                            .services
                            .iter()
                            .any(|service| service.healthy < service.desired as usize);
                    *last_scan.lock().unwrap_or_else(PoisonError::into_inner) = scanned;
                    due_ms = upkeep.due_ms;
                    if let Some(in_process) = connection.get().filter(|_| !upkeep.is_empty()) {
                        synod_task::spawn(workers::maintain(in_process.clone(), upkeep));
                    }
                }
                drop(last_scan);
                progress.expect_within(STALLED_AFTER);
                let interval = if revision.is_some() { SCAN_INTERVAL } else { FOLLOWER_INTERVAL };
                let _ = tokio::time::timeout(interval, requests.0.notified()).await;
            }
        });
        scanner
    }

    /// Connects the scanner to the node's APIs, through which it maintains the records of workers.
    pub fn connect(&self, in_process: InProcess) {
        let _ = self.in_process.set(in_process);
    }

    fn last_scan(&self) -> Scan {
        self.last_scan.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Takes a backup into account before the next scan does, because scripts ask right after theirs.
    fn refresh_uncopied(&self, scanned: Uncopied) -> Uncopied {
        let replica = Replica::from_handle(&self.handle);
        if !scanned.is_outdated(&replica) {
            return scanned;
        }

        let view = read_production(&self.handle);
        let Some(fresh) = view.and_then(|view| Uncopied::read(&replica, &view, self.backups))
        else {
            return scanned;
        };
        self.last_scan.lock().unwrap_or_else(PoisonError::into_inner).uncopied = fresh.clone();
        fresh
    }

    /// Returns the job signals for the diagnosis.
    pub fn signals(&self) -> JobSignals {
        let Scan {
            totals,
            has_scheduler,
            nodes,
            overdue_write,
            noisy_applications,
            volumes,
            lost_volumes,
            full_disks,
            damaged_standbys,
            crowded,
            uncopied,
            unloaded,
            operations,
            failed_schedules,
            retried,
            unreadable,
            unfinished_releases,
            worse_releases,
            network,
            original_nodes,
            ..
        } = self.last_scan();
        let uncopied = self.refresh_uncopied(uncopied);
        let problems = network.iter().flat_map(NetworkStatus::problems).take(SIGNALLED_MAX);
        let absent =
            nodes.iter().filter(|n| matches!(n.state, NodeState::Lost | NodeState::Stopped));
        let absent = absent.filter(|status| !original_nodes.contains(&status.node));
        let is_stuck = |name: &&String| {
            totals.crashing.iter().any(|(job, _)| job == *name)
                || totals.unschedulable.iter().any(|(job, _)| job == *name)
                    && pending_s(&totals) >= UNSCHEDULABLE_S
        };
        let none_healthy =
            totals.services.iter().filter(|entry| entry.healthy == 0).map(|entry| &entry.service);
        let failing = |(service, instance, RequestCounts { requests, failed })| FailingInstance {
            service,
            instance,
            requests,
            failed,
        };
        JobSignals {
            down: none_healthy.filter(is_stuck).cloned().collect(),
            failing: totals.failing.iter().cloned().map(failing).collect(),
            lost_workers: workers::faulty(&nodes, NodeState::Lost, now_ms()),
            full_workers: workers::faulty(&nodes, NodeState::Full, now_ms()),
            nodes: totals.nodes as u64,
            has_scheduler,
            waiting: totals.waiting as u64,
            oldest_wait_s: pending_s(&totals),
            unschedulable: totals.unschedulable,
            without_volume: totals.without_volume,
            lost_volumes,
            full_disks,
            damaged_standbys,
            crowded,
            unbacked: uncopied.into_signals(now_ms()).into_iter().take(SIGNALLED_MAX).collect(),
            full_volumes: volumes.into_iter().filter_map(full_volume).take(SIGNALLED_MAX).collect(),
            unloaded,
            operations,
            failed_schedules,
            retried,
            absent_nodes: absent.take(SIGNALLED_MAX).map(|status| status.node.clone()).collect(),
            original_nodes: original_nodes.iter().take(SIGNALLED_MAX).cloned().collect(),
            incomplete: totals.incomplete.into_iter().take(SIGNALLED_MAX).collect(),
            unschedulable_tasks: totals.unschedulable_tasks as u64,
            crashing: totals.crashing,
            recovering: totals.recovering.into_iter().take(SIGNALLED_MAX).collect(),
            network_problems: problems
                .map(|one| (one.summary.clone(), one.remedy.clone()))
                .collect(),
            unreadable,
            unfinished_releases: unfinished_releases.iter().map(release_signal).collect(),
            worse_releases,
            overdue_write,
            noisy_applications,
            outlook: Default::default(),
        }
    }

    /// Writes the job metrics, unless there are no job nodes and no waiting tasks.
    pub fn write_metrics(&self, page: &mut MetricsPage) {
        let Scan { totals, has_scheduler, nodes, volumes, unfinished_releases, network, .. } =
            self.last_scan();
        if nodes.is_empty() && totals.waiting == 0 {
            return;
        }
        page.describe(METRICS);
        page.scalar("synod_job_nodes", totals.nodes);
        let count = |state: NodeState| nodes.iter().filter(|node| node.state == state).count();
        let states =
            NodeState::ALL.map(|state| (format!("state=\"{}\"", state.name()), count(state)));
        page.samples("synod_job_node_states", states);
        page.scalar("synod_job_placed", u8::from(has_scheduler));
        let tasks = [("state=\"running\"", totals.running), ("state=\"waiting\"", totals.waiting)];
        page.samples("synod_job_tasks", tasks);
        page.scalar("synod_job_waits_seconds", pending_s(&totals));
        page.scalar("synod_job_hopeless_tasks", totals.unschedulable_tasks);
        page.scalar("synod_job_delayed_tasks", totals.delayed);
        if let Some(network) = network {
            let count = |path| network.nodes.iter().filter(|node| node.path == path).count();
            let paths = Path::ALL.map(|path| (format!("path=\"{}\"", path.name()), count(path)));
            page.samples("synod_network_nodes", paths);
            page.scalar("synod_network_problems", network.problems().count());
        }
        let release =
            |one: &UnfinishedRelease| (format!("application=\"{}\"", one.application), one.number);
        page.samples("synod_release_unfinished", unfinished_releases.iter().map(release));
        for (name, amounts) in
            [("synod_job_capacity", totals.total), ("synod_job_free", totals.free)]
        {
            page.samples(
                name,
                RESOURCE_KINDS.map(|kind| {
                    // Cores and GPUs are stored in thousandths.
                    let unit = if matches!(kind, ResourceKind::Cores | ResourceKind::Gpus) {
                        1_000.0
                    } else {
                        1.0
                    };
                    (format!("resource=\"{}\"", kind.name()), amounts.get(kind) as f64 / unit)
                }),
            );
        }
        let instances = totals.services.iter().flat_map(|service| {
            let name = synod_promql::quoted(&service.service);
            let row = |state: &str| format!("service={name},state=\"{state}\"");
            [(row("wanted"), service.desired as usize), (row("well"), service.healthy)]
        });
        page.samples("synod_service_instances", instances);
        let in_flight = totals.services.iter().filter_map(|service| {
            Some((
                format!("service={}", synod_promql::quoted(&service.service)),
                service.in_flight?,
            ))
        });
        page.samples("synod_service_open_requests", in_flight);
        let schedules = || {
            let entries = totals.schedules.iter();
            entries.map(|schedule| {
                (format!("schedule={}", synod_promql::quoted(&schedule.job)), schedule)
            })
        };
        let failed =
            schedules().map(|(label, schedule)| (label, u8::from(schedule.last_run_failed)));
        page.samples("synod_schedule_last_run_failed", failed);
        let next = schedules()
            .filter_map(|(label, schedule)| Some((label, schedule.state.next_ms? / 1_000)));
        page.samples("synod_schedule_next_run_timestamp_seconds", next);
        let skipped = schedules().map(|(label, schedule)| (label, schedule.state.skipped));
        page.samples("synod_schedule_skipped_runs", skipped);
        let label = |queue: &str| format!("queue={}", synod_promql::quoted(queue));
        let shares = totals.queues.iter().map(|(queue, share)| (label(queue), share));
        page.samples("synod_job_queue_share", shares);
        write_point_metrics(page, &self.last_scan().point_bytes);
        write_volume_metrics(page, &volumes);
        write_standby_metrics(page, &self.last_scan().standbys);
    }
}

fn write_point_metrics(page: &mut MetricsPage, totals: &BTreeMap<String, u64>) {
    let label = |name: &str| format!("application={}", synod_promql::quoted(name));
    page.samples(
        "synod_restore_point_bytes",
        totals.iter().map(|(name, bytes)| (label(name), *bytes)),
    );
}

fn write_volume_metrics(page: &mut MetricsPage, volumes: &[VolumeUsage]) {
    let label = |usage: &VolumeUsage| format!("volume={}", synod_promql::quoted(&usage.volume));
    page.samples("synod_volume_bytes", volumes.iter().map(|usage| (label(usage), usage.bytes)));
    let limits = volumes.iter().filter_map(|usage| Some((label(usage), usage.limit?)));
    page.samples("synod_volume_limit_bytes", limits);
}

fn write_standby_metrics(page: &mut MetricsPage, standbys: &BTreeMap<VolumeKey, StandbyStatus>) {
    let label = |key: &VolumeKey| format!("volume={}", synod_promql::quoted(&volume_label(key)));
    let current = standbys.iter().map(|(key, one)| (label(key), u8::from(one.is_current)));
    page.samples("synod_volume_standby_current", current);
    let failovers = standbys.iter().filter_map(|(key, one)| Some((key, one.failover.as_ref()?)));
    let ready = failovers.map(|(key, one)| (label(key), u8::from(one.is_ready)));
    page.samples("synod_volume_failover_ready", ready);
    let ages = standbys.iter().filter_map(|(key, one)| Some((label(key), one.age_ms? / 1_000)));
    page.samples("synod_volume_standby_age_seconds", ages);
    let intervals = standbys.iter().map(|(key, one)| (label(key), one.interval_ms / 1_000));
    page.samples("synod_volume_standby_interval_seconds", intervals);

    let damaged = standbys.iter().map(|(key, status)| (label(key), u8::from(status.is_damaged)));
    page.samples("synod_volume_standby_damaged", damaged);

    let verified =
        standbys.iter().filter_map(|(key, status)| Some((label(key), status.verified_ms? / 1_000)));
    page.samples("synod_volume_standby_verified_timestamp_seconds", verified);
}

fn pending_s(totals: &JobTotals) -> u64 {
    totals.since_ms.map_or(0, |since| now_ms().saturating_sub(since) / 1_000)
}

/// Returns the job named in a request, or `None` for all jobs.
pub(crate) fn requested_job(request: &Request) -> Option<String> {
    query_param(request, "job")
}
