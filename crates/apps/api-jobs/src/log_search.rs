//! Searches the logs of many jobs, on their nodes and in the archive, for a browser that reaches
//! only this node.
//!
//! **Invariants**
//! - A ticket is issued only for a run that the caller may read, and nothing else is presented to
//!   the address in a task's record. Only that run's lines are taken from the response.
//! - A search ends within [`TIMEOUT`], and names what it could not read.

use crate::access::Permissions;
use crate::log_archive::Archive;
use crate::status::read_snapshot;
use crate::tickets::{self, TicketSigner};
use futures_util::{StreamExt, stream};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use synod_client::Access;
use synod_http::Caller;
use synod_jobs::api::OUTPUT_PATH;
use synod_jobs::logs::{ACCESS_SUFFIX, LogFilter, LogPage, Matches, OutputStream};
use synod_jobs::{JobError, JobRecord, JobSnapshot, TaskState, Visibility, now_ms};
use synod_jobs_rules::status::detail::output_location;
use synod_kv_services::Keyspace;
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout_at};

/// Shorter than the time for which the console waits.
const TIMEOUT: Duration = Duration::from_secs(8);
/// The time for a machine that has lost its session, so that it does not hold up every search.
const LOST_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum concurrent searches, machines that each asks at a time, and requests to each machine.
const SEARCHES_MAX: usize = 4;
const MACHINES_AT_ONCE: usize = 8;
const REQUESTS_AT_ONCE: usize = 2;
/// Maximum runs that are searched on their nodes, and jobs that are searched in the archive.
const SOURCES_MAX: usize = 200;
const RESPONSE_BYTES_MAX: usize = 32 << 20;
/// How long after its recorded end a run may have written, by the clock of its machine.
const CLOCK_SKEW_MS: u64 = 60_000;

/// The jobs to search. With neither field, all that the caller may read.
pub(crate) struct Target {
    pub application: Option<String>,
    /// A job, with its runs if it is a schedule.
    pub job: Option<String>,
    /// Whether to search their access logs instead of their output.
    pub is_access: bool,
}

#[derive(Default)]
struct Plan {
    /// The runs on each node, by the node's name and address.
    runs: BTreeMap<(String, String), Vec<String>>,
    /// The jobs, each with the revision after which its runs must have been placed.
    jobs: Vec<(String, i64)>,
    is_cut: bool,
}

/// The result of a search.
pub(crate) struct Found {
    pub view: JobSnapshot,
    pub page: LogPage,
    /// What could not be searched.
    pub warnings: BTreeSet<String>,
}

/// A run that has started.
struct Source {
    /// `u64::MAX` while it runs.
    ended_ms: u64,
    place: (String, String),
    run: String,
}

fn sources(view: &JobSnapshot, record: &JobRecord) -> Vec<Source> {
    let job = &record.job.name;
    let mut all = Vec::new();
    for number in 0..view.shown_tasks(record) {
        let Some(task) = view.task(job, number) else { continue };
        let latest = match &task.state {
            TaskState::Running { node, .. } => Some((node, u64::MAX)),
            TaskState::Ended { node, at_ms, .. } => Some((node, *at_ms)),
            TaskState::Waiting | TaskState::Granted { .. } => None,
        };
        let earlier =
            task.attempts.iter().map(|it| ((&it.node, it.at_ms), it.output_location(job, number)));
        let latest = latest.map(|latest| (latest, output_location(view, job, number)));
        all.extend(earlier.chain(latest).filter_map(|((node, ended_ms), location)| {
            location.map(|(address, run)| Source { ended_ms, place: (node.clone(), address), run })
        }));
    }
    all
}

fn plan(
    view: &JobSnapshot,
    visibility: Visibility<'_>,
    target: &Target,
    filter: &LogFilter,
) -> Result<Plan, JobError> {
    let mut stored: Vec<_> = match &target.job {
        Some(job) => view.jobs.get(job).into_iter().chain(view.runs_of(job)).collect(),
        None => view.jobs.values().collect(),
    };
    stored.retain(|it| {
        let owner = it.record.job.application_name();
        visibility.includes(owner) && target.application.as_deref().is_none_or(|name| name == owner)
    });
    let reads_all = matches!(visibility, Visibility::All);
    match &target.job {
        // The archive outlives a job's record, but only that record says whose job it was.
        Some(job) if stored.is_empty() && reads_all => {
            return Ok(Plan { jobs: vec![(job.clone(), 0)], ..Plan::default() });
        }
        Some(job) if stored.is_empty() => return Err(JobError::NotFound(job.clone())),
        _ => {}
    }
    let is_recent = |ended_ms: u64| ended_ms.saturating_add(CLOCK_SKEW_MS) >= filter.earliest_ms();
    let mut runs = Vec::new();
    let mut jobs = Vec::new();
    for it in stored.into_iter().filter(|it| it.record.job.schedule.is_none()) {
        // An earlier job of the same name may have belonged to another application.
        let placed_after = if reads_all { 0 } else { it.created };
        let own = sources(view, &it.record);
        let filter = LogFilter { placed_after, ..filter.clone() };
        let last_ms = own.iter().map(|source| source.ended_ms).max();
        let last_ms =
            last_ms.filter(|_| view.has_ended(&it.record) && !target.is_access).unwrap_or(u64::MAX);
        jobs.extend(
            is_recent(last_ms).then(|| (last_ms, it.record.job.name.clone(), placed_after)),
        );
        let is_wanted =
            |run: &str| OutputStream::BOTH.iter().any(|s| filter.includes_stream(run, *s));
        runs.extend(own.into_iter().filter(|it| is_recent(it.ended_ms) && is_wanted(&it.run)));
    }
    runs.sort_by_key(|source| std::cmp::Reverse(source.ended_ms));
    jobs.sort_by_key(|job| std::cmp::Reverse(job.0));
    let mut plan = Plan { is_cut: runs.len().max(jobs.len()) > SOURCES_MAX, ..Plan::default() };
    plan.jobs.extend(jobs.into_iter().take(SOURCES_MAX).map(|(_, job, after)| (job, after)));
    for Source { place, run, .. } in runs.into_iter().take(SOURCES_MAX) {
        plan.runs.entry(place).or_default().push(run);
    }
    Ok(plan)
}

#[derive(Clone)]
pub(crate) struct Searcher {
    keyspace: Keyspace,
    access: Access,
    archive: Archive,
    searches: Arc<Semaphore>,
}

impl Searcher {
    pub fn new(keyspace: &Keyspace, access: Access, archive: Archive) -> Searcher {
        let searches = Arc::new(Semaphore::new(SEARCHES_MAX));
        Searcher { keyspace: keyspace.clone(), access, archive, searches }
    }

    pub async fn search(
        &self,
        caller: Caller,
        target: Target,
        filter: &LogFilter,
    ) -> Result<Found, JobError> {
        let unavailable = |reason: &str| crate::replica::unavailable(reason.into());
        let is_access = target.is_access;
        if is_access && !self.archive.exists() {
            return Err(unavailable("this node has no log archive"));
        }

        let deadline = Instant::now() + TIMEOUT;
        let permit = timeout_at(deadline - TIMEOUT / 2, self.searches.acquire()).await;
        let _permit =
            permit.map_err(|_| unavailable("this node is busy with other searches; try again"))?;
        // A change of roles after this point invalidates the tickets.
        let signer = TicketSigner::from_keyspace(&self.keyspace);
        let keyspace = self.keyspace.clone();
        let copy = filter.clone();
        let planned = synod_task::spawn_blocking(move || {
            let ((view, _), users) = (read_snapshot(keyspace.handle())?, keyspace.users());
            let permissions = Permissions { users: &users, principal: &caller.identity };
            let plan =
                permissions.with_visibility(|visibility| plan(&view, visibility, &target, &copy));
            Some(plan.map(|plan| (view, plan)))
        });
        let planned = planned.await.ok().flatten();
        let (view, mut plan) = planned
            .ok_or_else(|| unavailable("this node cannot read its copy of the keyspace"))??;
        if is_access {
            // Only the archive has them.
            plan.runs.clear();
            plan.jobs.iter_mut().for_each(|(name, _)| name.push_str(ACCESS_SUFFIX));
        }

        let on_nodes = Mutex::new(Matches::new(filter));
        let mut matches = Matches::new(filter);
        let machines = plan.runs.iter().map(|((node, address), runs)| {
            let work = self.search_machine(address, runs, &signer, filter, &on_nodes);
            let is_up = view.offers.contains_key(node);
            let deadline = if is_up { deadline } else { Instant::now() + LOST_TIMEOUT };
            async move {
                let is_read = timeout_at(deadline, work).await == Ok(true);
                (!is_read).then(|| {
                    format!("the machine {node} did not answer, so its latest lines may be missing")
                })
            }
        });
        let machines = stream::iter(Vec::from_iter(machines)).buffer_unordered(MACHINES_AT_ONCE);
        let archive = timeout_at(deadline, async {
            let mut is_complete = true;
            for (job, placed_after) in &plan.jobs {
                is_complete &= self.archive.search_into(job, *placed_after, &mut matches).await?;
            }
            std::io::Result::Ok(is_complete)
        });
        let (failures, archived) = tokio::join!(machines.collect::<Vec<_>>(), archive);
        let mut warnings: BTreeSet<String> = failures.into_iter().flatten().collect();
        warnings.extend(match archived {
            Ok(Ok(true)) => None,
            Ok(Err(e)) => Some(format!("the log archive is unavailable: {e}")),
            Ok(Ok(false)) | Err(_) => {
                Some("a part of the archive was not searched: try a shorter time range".into())
            }
        });
        warnings.extend(plan.is_cut.then(|| {
            format!(
                "only the latest {SOURCES_MAX} runs were searched: choose a service or an instance"
            )
        }));
        matches.merge(on_nodes.into_inner().unwrap_or_else(PoisonError::into_inner).into_page());
        Ok(Found { view, page: matches.into_page(), warnings })
    }

    /// Returns whether the machine has answered all requests.
    async fn search_machine(
        &self,
        address: &str,
        runs: &[String],
        signer: &TicketSigner,
        filter: &LogFilter,
        matches: &Mutex<Matches<'_>>,
    ) -> bool {
        let mut requests = Vec::new();
        for (run, stream) in runs.iter().flat_map(|run| OutputStream::BOTH.map(|it| (run, it))) {
            let filter = filter
                .includes_stream(run, stream)
                .then(|| LogFilter { stream: Some(stream), ..filter.clone() });
            requests.extend(filter.map(|filter| self.search_run(address, run, signer, filter)));
        }
        let mut pages = stream::iter(requests).buffer_unordered(REQUESTS_AT_ONCE);
        while let Some(page) = pages.next().await {
            let Some(page) = page else { return false };
            matches.lock().unwrap_or_else(PoisonError::into_inner).merge(page);
        }
        true
    }

    async fn search_run(
        &self,
        address: &str,
        run: &str,
        signer: &TicketSigner,
        filter: LogFilter,
    ) -> Option<LogPage> {
        let ticket = tickets::issue(signer, run, now_ms()).unwrap_or_default();
        let name: String = form_urlencoded::byte_serialize(run.as_bytes()).collect();
        let path =
            format!("{OUTPUT_PATH}?task={name}&ticket={ticket}&lines=all&{}", filter.to_query());
        let request =
            self.access.request(http::Method::GET, address, &path).body(bytes::Bytes::new());
        let response = self.access.exchange(address, request, RESPONSE_BYTES_MAX).await.ok()?;
        let mut page = match response.status().as_u16() {
            200 => {
                let decode = move || serde_json::from_slice::<LogPage>(response.body());
                synod_task::spawn_blocking(decode).await.ok()?.ok()?
            }
            // The node has removed the run's output.
            404 => LogPage::default(),
            _ => return None,
        };
        page.lines.retain(|line| line.run == run);
        Some(page)
    }
}
