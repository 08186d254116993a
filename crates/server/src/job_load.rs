//! Job status from a node's local replica: metrics, the jobs page, and signals for the diagnosis.

use crate::{job_list, jobs};
use bytes::Bytes;
use http::StatusCode;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use synod_client::Entry;
use synod_console::asked_for;
use synod_coord::{JOB_OFFICE, JOBS, prefix_range};
use synod_diagnose::{Failing, Jobs};
use synod_host::Handle;
use synod_http::{Caller, Front, Request, respond};
use synod_jobs::{Answers, Load, View, now_ms};
use synod_metrics::{Family, Page, gauge};
use synod_mvcc::{KeyValue, RangeRequest};
use synod_schedule::{KINDS, Kind};

/// Path of the jobs page.
pub(crate) const PAGE: &str = "/synod/jobs";
/// Interval at which the leader scans all jobs.
const LOOK_EVERY: Duration = Duration::from_secs(5);
/// Seconds after which an unplaceable service counts as down. Before that, its node may just be
/// restarting.
const HOPELESS_S: u64 = 15;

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
struct Known {
    load: Load,
    placed: bool,
}

/// Scans the cluster's jobs while this node is the leader.
#[derive(Clone)]
pub(crate) struct JobLoad(Arc<Mutex<Known>>);

/// Reads this node's view of all jobs, and whether a scheduler is active.
pub(crate) fn read(handle: &Handle) -> Option<(View, bool)> {
    let range = prefix_range(JOBS.as_bytes());
    let all = RangeRequest { range, ..RangeRequest::default() };
    let found = handle.published().range(&all).ok()?.ok()?;
    let office = format!("{JOB_OFFICE}/");
    let placed = found.kvs.iter().any(|kv| kv.key.starts_with(office.as_bytes()));
    let entry = |kv: KeyValue| {
        let (created, modified, session) = (kv.create_revision, kv.mod_revision, kv.lease);
        (kv.key, Entry { value: kv.value, created, modified, session })
    };
    let entries: BTreeMap<Bytes, Entry> = found.kvs.into_iter().map(entry).collect();
    Some((View::of(&entries), placed))
}

impl JobLoad {
    /// Starts scanning. Must be called within a Tokio runtime.
    pub fn watch(handle: Handle) -> JobLoad {
        let known = Arc::<Mutex<Known>>::default();
        let watched = Arc::downgrade(&known);
        tokio::spawn(async move {
            let (mut seen, mut is_short) = (None, false);
            while let Some(known) = watched.upgrade() {
                // There may be many finished jobs, so skip the scan if nothing was written. But
                // keep scanning while an instance is unhealthy, since time alone turns that into a
                // fault.
                let revision = handle.leads().then(|| handle.published().revision());
                if std::mem::replace(&mut seen, revision) != revision || is_short {
                    let handle = handle.clone();
                    let look = move || {
                        let (view, placed) = read(&handle)?;
                        Some(Known { load: view.load(now_ms()), placed })
                    };
                    let now = match revision {
                        Some(_) => tokio::task::spawn_blocking(look).await.ok().flatten(),
                        None => None,
                    };
                    let now = now.unwrap_or_default();
                    is_short = now.load.services.iter().any(|one| one.well < one.wanted as usize);
                    *known.lock().unwrap_or_else(PoisonError::into_inner) = now;
                }
                drop(known);
                tokio::time::sleep(LOOK_EVERY).await;
            }
        });
        JobLoad(known)
    }

    fn known(&self) -> Known {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Returns the job signals for the diagnosis.
    pub fn signals(&self) -> Jobs {
        let Known { load, placed } = self.known();
        let is_stuck = |name: &&String| {
            load.crashing.iter().any(|(job, _)| job == *name)
                || load.hopeless.iter().any(|(job, _)| job == *name) && waits_s(&load) >= HOPELESS_S
        };
        let none_well = load.services.iter().filter(|one| one.well == 0).map(|one| &one.service);
        let failing = |(service, instance, Answers { requests, failed })| Failing {
            service,
            instance,
            requests,
            failed,
        };
        Jobs {
            down: none_well.filter(is_stuck).cloned().collect(),
            failing: load.failing.iter().cloned().map(failing).collect(),
            nodes: load.nodes as u64,
            placed,
            waiting: load.waiting as u64,
            waits_s: waits_s(&load),
            hopeless: load.hopeless,
            hopeless_tasks: load.hopeless_tasks as u64,
            crashing: load.crashing,
        }
    }

    /// Writes the job metrics, unless there are no job nodes and no waiting tasks.
    pub fn show(&self, page: &mut Page) {
        let Known { load, placed } = self.known();
        if load.nodes == 0 && load.waiting == 0 {
            return;
        }
        page.describe(METRICS);
        page.number("synod_job_nodes", load.nodes);
        page.number("synod_job_placed", u8::from(placed));
        let tasks = [("state=\"running\"", load.running), ("state=\"waiting\"", load.waiting)];
        page.rows("synod_job_tasks", tasks);
        page.number("synod_job_waits_seconds", waits_s(&load));
        page.number("synod_job_hopeless_tasks", load.hopeless_tasks);
        for (name, amounts) in [("synod_job_capacity", load.whole), ("synod_job_free", load.free)] {
            page.rows(
                name,
                KINDS.map(|kind| {
                    // Cores and GPUs are stored in thousandths.
                    let unit = if matches!(kind, Kind::Cores | Kind::Gpus) { 1_000.0 } else { 1.0 };
                    (format!("resource=\"{}\"", kind.name()), amounts.get(kind) as f64 / unit)
                }),
            );
        }
        let instances = load.services.iter().flat_map(|service| {
            let name = synod_promql::quoted(&service.service);
            let row = |state: &str| format!("service={name},state=\"{state}\"");
            [(row("wanted"), service.wanted as usize), (row("well"), service.well)]
        });
        page.rows("synod_service_instances", instances);
        let open = load.services.iter().filter_map(|service| {
            Some((format!("service={}", synod_promql::quoted(&service.service)), service.open?))
        });
        page.rows("synod_service_open_requests", open);
        let label = |queue: &str| format!("queue={}", synod_promql::quoted(queue));
        let shares = load.queues.iter().map(|(queue, share)| (label(queue), share));
        page.rows("synod_job_queue_share", shares);
    }
}

fn waits_s(load: &Load) -> u64 {
    load.since_ms.map_or(0, |since| now_ms().saturating_sub(since) / 1_000)
}

/// Returns the job named in a request, or `None` for all jobs.
pub(crate) fn asked(request: &Request) -> Option<String> {
    asked_for(request, "job")
}

/// Registers the jobs page, which shows this node's view.
pub(crate) fn route(front: &mut Front, handle: Handle) {
    front.route(PAGE, jobs::needs, move |request: Request, _: Caller| {
        let (handle, job) = (handle.clone(), asked(&request));
        let [find, state] =
            ["find", "state"].map(|name| asked_for(&request, name).unwrap_or_default());
        let report = move || {
            let view = read(&handle).map(|(view, _)| view).unwrap_or_default();
            match job {
                Some(job) => view.detail(&job, now_ms()).map(|detail| serde_json::to_vec(&detail)),
                None => Some(serde_json::to_vec(&job_list::report(&view, now_ms(), &find, &state))),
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
