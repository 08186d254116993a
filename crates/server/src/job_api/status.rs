//! Job status from a node's local replica: metrics, the jobs page, and signals for the diagnosis.

use crate::{job_agent, job_api::list};
use bytes::Bytes;
use http::StatusCode;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use synod_client::Entry;
use synod_console::query_param;
use synod_diagnose::{FailingInstance, JobSignals};
use synod_http::{Caller, Request, Router, respond};
use synod_jobs::{JobSnapshot, JobTotals, RequestCounts, now_ms};
use synod_jobs_placement::{RESOURCE_KINDS, ResourceKind};
use synod_kv_coordination::{JOB_LEADER_LOCK, JOBS, prefix_range};
use synod_kv_runtime::MemberHandle;
use synod_kv_state::{KeyValue, RangeRequest};
use synod_metrics::{Family, MetricsPage, gauge};

/// Path of the jobs page.
pub(crate) const JOBS_PATH: &str = "/synod/jobs";
/// Interval at which the leader scans all jobs.
const SCAN_INTERVAL: Duration = Duration::from_secs(5);
/// Seconds after which an unplaceable service counts as down. Before that, its node may just be
/// restarting.
const UNSCHEDULABLE_S: u64 = 15;

/// Job metrics, exported by the leader.
pub const METRICS: &[Family] = &[
    gauge("synod_job_nodes", "On a leader: nodes that take jobs."),
    gauge("synod_job_placed", "On a leader: whether a node places jobs."),
    gauge("synod_job_tasks", "On a leader: tasks of jobs, by whether they run or wait."),
    gauge("synod_job_waits_seconds", "On a leader: how long the first of those that wait does so."),
    gauge("synod_job_hopeless_tasks", "On a leader: tasks that wait for what no node has."),
    gauge(
        "synod_job_capacity",
        "On a leader: what nodes offer to jobs: cores, GPUs, bytes, bits a second.",
    ),
    gauge("synod_job_free", "On a leader: what of that no task has."),
    gauge(
        "synod_service_instances",
        "On a leader: instances of a program that stays up: how many it is to have, and are well.",
    ),
    gauge(
        "synod_service_open_requests",
        "On a leader: requests that balancers have open there, a mean of 30 s.",
    ),
    gauge("synod_job_queue_share", "On a leader: what a queue has of the cluster, 0 to 1."),
];

/// The result of the last scan.
#[derive(Clone, Default)]
struct Scan {
    totals: JobTotals,
    has_scheduler: bool,
}

/// Scans the cluster's jobs while this node is the leader.
#[derive(Clone)]
pub(crate) struct JobScanner(Arc<Mutex<Scan>>);

/// Reads this node's view of all jobs, and whether a scheduler is active.
pub(crate) fn read_snapshot(handle: &MemberHandle) -> Option<(JobSnapshot, bool)> {
    let range = prefix_range(JOBS.as_bytes());
    let all = RangeRequest { range, ..RangeRequest::default() };
    let found = handle.published().range(&all).ok()?.ok()?;
    let lock_prefix = format!("{JOB_LEADER_LOCK}/");
    let placed = found.kvs.iter().any(|kv| kv.key.starts_with(lock_prefix.as_bytes()));
    let entry = |kv: KeyValue| {
        let (created, modified, session) = (kv.create_revision, kv.mod_revision, kv.lease);
        (kv.key, Entry { value: kv.value, created, modified, session })
    };
    let entries: BTreeMap<Bytes, Entry> = found.kvs.into_iter().map(entry).collect();
    Some((JobSnapshot::from_entries(&entries), placed))
}

impl JobScanner {
    /// Starts scanning. Must be called within a Tokio runtime.
    pub fn watch(handle: MemberHandle) -> JobScanner {
        let last_scan = Arc::<Mutex<Scan>>::default();
        let watched = Arc::downgrade(&last_scan);
        tokio::spawn(async move {
            let (mut seen, mut is_degraded) = (None, false);
            while let Some(last_scan) = watched.upgrade() {
                // There may be many finished jobs, so skip the scan if nothing was written. But
                // keep scanning while an instance is unhealthy, since time alone turns that into a
                // fault.
                let revision = handle.is_leader().then(|| handle.published().revision());
                if std::mem::replace(&mut seen, revision) != revision || is_degraded {
                    let handle = handle.clone();
                    let scan = move || {
                        let (view, has_scheduler) = read_snapshot(&handle)?;
                        Some(Scan { totals: view.totals(now_ms()), has_scheduler })
                    };
                    let now = match revision {
                        Some(_) => tokio::task::spawn_blocking(scan).await.ok().flatten(),
                        None => None,
                    };
                    let now = now.unwrap_or_default();
                    is_degraded =
                        now.totals.services.iter().any(|one| one.healthy < one.desired as usize);
                    *last_scan.lock().unwrap_or_else(PoisonError::into_inner) = now;
                }
                drop(last_scan);
                tokio::time::sleep(SCAN_INTERVAL).await;
            }
        });
        JobScanner(last_scan)
    }

    fn last_scan(&self) -> Scan {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Returns the job signals for the diagnosis.
    pub fn signals(&self) -> JobSignals {
        let Scan { totals, has_scheduler } = self.last_scan();
        let is_stuck = |name: &&String| {
            totals.crashing.iter().any(|(job, _)| job == *name)
                || totals.unschedulable.iter().any(|(job, _)| job == *name)
                    && pending_s(&totals) >= UNSCHEDULABLE_S
        };
        let none_healthy =
            totals.services.iter().filter(|one| one.healthy == 0).map(|one| &one.service);
        let failing = |(service, instance, RequestCounts { requests, failed })| FailingInstance {
            service,
            instance,
            requests,
            failed,
        };
        JobSignals {
            down: none_healthy.filter(is_stuck).cloned().collect(),
            failing: totals.failing.iter().cloned().map(failing).collect(),
            nodes: totals.nodes as u64,
            placed: has_scheduler,
            waiting: totals.waiting as u64,
            waits_s: pending_s(&totals),
            hopeless: totals.unschedulable,
            hopeless_tasks: totals.unschedulable_tasks as u64,
            crashing: totals.crashing,
        }
    }

    /// Writes the job metrics, unless there are no job nodes and no waiting tasks.
    pub fn write_metrics(&self, page: &mut MetricsPage) {
        let Scan { totals, has_scheduler } = self.last_scan();
        if totals.nodes == 0 && totals.waiting == 0 {
            return;
        }
        page.describe(METRICS);
        page.scalar("synod_job_nodes", totals.nodes);
        page.scalar("synod_job_placed", u8::from(has_scheduler));
        let tasks = [("state=\"running\"", totals.running), ("state=\"waiting\"", totals.waiting)];
        page.samples("synod_job_tasks", tasks);
        page.scalar("synod_job_waits_seconds", pending_s(&totals));
        page.scalar("synod_job_hopeless_tasks", totals.unschedulable_tasks);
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
        let open = totals.services.iter().filter_map(|service| {
            Some((
                format!("service={}", synod_promql::quoted(&service.service)),
                service.in_flight?,
            ))
        });
        page.samples("synod_service_open_requests", open);
        let label = |queue: &str| format!("queue={}", synod_promql::quoted(queue));
        let shares = totals.queues.iter().map(|(queue, share)| (label(queue), share));
        page.samples("synod_job_queue_share", shares);
    }
}

fn pending_s(load: &JobTotals) -> u64 {
    load.since_ms.map_or(0, |since| now_ms().saturating_sub(since) / 1_000)
}

/// Returns the job named in a request, or `None` for all jobs.
pub(crate) fn requested_job(request: &Request) -> Option<String> {
    query_param(request, "job")
}

/// Registers the jobs page, which shows this node's view.
pub(crate) fn route(router: &mut Router, handle: MemberHandle) {
    router.route(JOBS_PATH, job_agent::permission, move |request: Request, _: Caller| {
        let (handle, job) = (handle.clone(), requested_job(&request));
        let [find, state] =
            ["find", "state"].map(|name| query_param(&request, name).unwrap_or_default());
        let report = move || {
            let view = read_snapshot(&handle).map(|(view, _)| view).unwrap_or_default();
            match job {
                Some(job) => view.detail(&job, now_ms()).map(|detail| serde_json::to_vec(&detail)),
                None => Some(serde_json::to_vec(&list::report(&view, now_ms(), &find, &state))),
            }
        };
        async move {
            match tokio::task::spawn_blocking(report).await.ok().flatten() {
                Some(Ok(text)) => respond(StatusCode::OK, "application/json", text),
                _ => respond(StatusCode::NOT_FOUND, "text/plain", "there is no such job\n"),
            }
        }
    });
}
