//! An application as its owners think of it: services, workers, schedules, volumes and releases.

use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};
use synod_jobs_records::state::keys;
use synod_jobs_records::{
    Attempt, JobRecord, JobSnapshot, RELAY_PORT, Release, RunEnd, TaskRecord, TaskState,
    last_change,
};
use synod_jobs_rules::volumes::status::{volume_bytes, volume_limits};

/// The number of an application's latest batch jobs that are listed.
const BATCH_JOBS_MAX: usize = 10;
/// The number of a service's instances whose earlier runs are listed.
const INSTANCES_MAX: u32 = 20;

#[derive(Serialize, Clone, PartialEq, Debug, Default)]
pub struct ApplicationOverview {
    pub name: String,
    pub parts: Vec<Part>,
    /// The services of the last change, each with the version before it.
    pub rollback: Vec<(String, u64)>,
    /// The release that undoes the last change, if a release has made that. It is set by
    /// [`crate::model::releases::Cluster::offer_rollback`], like the next two fields.
    pub rollback_release: Option<u64>,
    pub newest_release: Option<u64>,
    /// Whether a service has a spec that no release accounts for.
    pub has_drifted: bool,
    pub releases: Vec<Release>,
    pub volumes: Vec<Volume>,
}

/// A job of an application.
#[derive(Serialize, Clone, PartialEq, Debug, Default)]
pub struct Part {
    pub job: String,
    /// `service`, `worker`, `schedule` or `job`.
    pub kind: &'static str,
    /// As in the list of jobs.
    pub state: &'static str,
    pub wanted: usize,
    pub healthy: usize,
    /// The error of an instance's health check.
    pub unhealthy: Option<String>,
    pub version: u64,
    /// The release that has made that version, if one has.
    pub release: Option<u64>,
    pub is_deploying: bool,
    /// The version that a rollback returns to, unless the last change was a rollback.
    pub previous_version: Option<u64>,
    pub previous_release: Option<u64>,
    /// The fewest and the most instances of a service that autoscales.
    pub scaling: Option<(u32, u32)>,
    /// The latest crash of the current version.
    pub crash: Option<Crash>,
    pub cron: Option<String>,
    pub next_ms: Option<u64>,
    /// The runs of a schedule or of a batch job, or the earlier ones of a service; newest first.
    pub runs: Vec<Run>,
}

#[derive(Serialize, Clone, PartialEq, Eq, Debug)]
pub struct Crash {
    pub at_ms: u64,
    pub outcome: String,
    pub in_a_row: u32,
}

#[derive(Serialize, Clone, PartialEq, Eq, Debug, Default)]
pub struct Run {
    pub job: String,
    /// The run's name, if it is that of one instance.
    pub run: Option<String>,
    pub state: &'static str,
    pub started_ms: Option<u64>,
    pub ended_ms: Option<u64>,
    pub outcome: String,
}

#[derive(Serialize, Clone, PartialEq, Eq, Debug)]
pub struct Volume {
    pub name: String,
    pub node: String,
    pub is_node_up: bool,
    pub jobs: Vec<String>,
    pub bytes: Option<u64>,
    pub limit: Option<u64>,
}

fn is_crash(run: &Attempt) -> bool {
    !matches!(run.end, RunEnd::Stopped | RunEnd::Preempted { .. } | RunEnd::NodeLost)
}

fn last_crash(task: &TaskRecord, version: u64) -> Option<Crash> {
    let backoff = task.backoff.as_ref().filter(|backoff| backoff.version == version)?;
    let run = task.attempts.iter().rfind(|run| run.token == backoff.token && is_crash(run))?;
    Some(Crash { at_ms: run.at_ms, outcome: run.to_string(), in_a_row: backoff.exits })
}

fn tasks_of<'a>(
    view: &'a JobSnapshot,
    record: &'a JobRecord,
) -> impl Iterator<Item = &'a TaskRecord> {
    (0..view.shown_tasks(record)).filter_map(|number| view.task(&record.job.name, number))
}

/// Describes a batch job by its first failed task, or else by the one that ended last.
fn batch_run(view: &JobSnapshot, record: &JobRecord) -> Run {
    let ends = || {
        tasks_of(view, record).filter_map(|task| match &task.state {
            TaskState::Ended { at_ms, end, .. } => Some((*at_ms, end)),
            _ => None,
        })
    };
    let last = ends().max_by_key(|(at_ms, _)| *at_ms).filter(|_| view.has_ended(record));
    let telling = ends().find(|(_, end)| !end.is_success()).or(last);
    Run {
        job: record.job.name.clone(),
        run: None,
        state: JobSnapshot::status_name(record, view.task_counts(record)),
        started_ms: Some(record.submitted_ms),
        ended_ms: last.map(|(at_ms, _)| at_ms),
        outcome: telling.map_or(String::new(), |(_, end)| end.to_string()),
    }
}

fn earlier_runs(view: &JobSnapshot, record: &JobRecord) -> Vec<Run> {
    let job = &record.job.name;
    let mut runs = Vec::new();
    for number in 0..view.shown_tasks(record).min(INSTANCES_MAX) {
        for attempt in view.task(job, number).into_iter().flat_map(|task| &task.attempts) {
            runs.extend(attempt.output_location(job, number).map(|(_, run)| Run {
                job: job.clone(),
                run: Some(run),
                state: if is_crash(attempt) { "failed" } else { "stopped" },
                started_ms: None,
                ended_ms: Some(attempt.at_ms),
                outcome: attempt.to_string(),
            }));
        }
    }
    runs.sort_by_key(|run| std::cmp::Reverse(run.ended_ms));
    runs
}

fn part(view: &JobSnapshot, record: &JobRecord, with_details: bool) -> Part {
    let JobRecord { job, rollout, .. } = record;
    let state = JobSnapshot::status_name(record, view.task_counts(record));
    let part = Part { job: job.name.clone(), state, ..Part::default() };
    if let Some(schedule) = &job.schedule {
        let runs = view.runs_of(&job.name).into_iter().rev();
        let runs = runs.map(|run| batch_run(view, &run.record)).collect();
        let next_ms = record.schedule.next_ms.filter(|_| !record.stopped);
        return Part { kind: "schedule", cron: Some(schedule.cron.clone()), next_ms, runs, ..part };
    } else if !job.is_service {
        let wanted = job.count as usize;
        return Part { kind: "job", wanted, runs: vec![batch_run(view, record)], ..part };
    }
    // A database has no published port, but others call it.
    let is_called =
        job.extras.ports.iter().any(|port| port.name != RELAY_PORT) || !job.volumes.is_empty();
    let tasks = || tasks_of(view, record);
    let wanted = (0..job.count).filter(|number| !view.is_vacant(job, *number)).count();
    let wanted = wanted.saturating_sub(view.finished_count(job));
    let crashes = tasks().filter_map(|task| last_crash(task, rollout.version));
    let previous_version =
        rollout.previous_version().filter(|_| !record.stopped && !rollout.has_returned());
    Part {
        kind: if is_called { "service" } else { "worker" },
        state: if view.is_finished(job) && !record.stopped { "done" } else { state },
        wanted,
        healthy: tasks().filter(|task| task.healthy_ms.is_some()).count().min(wanted),
        unhealthy: tasks().map(|task| task.health_error.clone()).find(|it| !it.is_empty()),
        version: rollout.version,
        release: record.release_of(rollout.version),
        is_deploying: rollout.in_progress,
        previous_version,
        previous_release: previous_version.and_then(|version| record.release_of(version)),
        scaling: job.scaling.as_ref().map(|scaling| (scaling.min, scaling.max)),
        crash: crashes.max_by_key(|crash| crash.at_ms),
        runs: if with_details { earlier_runs(view, record) } else { Vec::new() },
        ..part
    }
}

fn volumes_of_application(view: &JobSnapshot, application: &str) -> Vec<Volume> {
    let limits = volume_limits(&view.jobs);
    let own = view.volumes.iter().filter(|(_, it)| it.record.application_name() == application);
    own.map(|(key, stored)| Volume {
        name: keys::label(key),
        node: stored.record.node.clone(),
        is_node_up: view.offers.contains_key(&stored.record.node),
        jobs: (view.volume_users(key).into_iter())
            .filter(|job| {
                view.jobs
                    .get(*job)
                    .is_some_and(|it| it.record.job.application_name() == application)
            })
            .map(str::to_owned)
            .collect(),
        bytes: volume_bytes(&view.offers, &view.volumes, key),
        limit: limits.get(key.0.as_str()).copied(),
    })
    .collect()
}

/// Describes the wanted applications. Releases, volumes and a service's runs are details.
pub fn application_overviews(
    view: &JobSnapshot,
    is_wanted: impl Fn(&str) -> bool,
    with_details: bool,
) -> Vec<ApplicationOverview> {
    let records = || view.jobs.values().map(|stored| &stored.record);
    let schedules = records().filter(|record| record.job.schedule.is_some());
    let runs = schedules.flat_map(|schedule| view.runs_of(&schedule.job.name));
    let runs: BTreeSet<&String> = runs.map(|run| &run.record.job.name).collect();
    let mut by_name = BTreeMap::<&str, Vec<&JobRecord>>::new();
    for record in records().filter(|record| !runs.contains(&record.job.name)) {
        by_name.entry(record.job.application_name()).or_default().push(record);
    }
    by_name.retain(|name, _| is_wanted(name));
    let overview = |(name, records): (&str, Vec<&JobRecord>)| {
        let (lasting, mut batch): (Vec<&JobRecord>, Vec<_>) =
            records.iter().partition(|it| it.job.is_service || it.job.schedule.is_some());
        batch.sort_by_key(|record| std::cmp::Reverse(record.submitted_ms));
        let listed = lasting.iter().chain(batch.iter().take(BATCH_JOBS_MAX));
        let services = lasting.iter().filter(|record| with_details && record.job.is_service);
        let changed = last_change(&lasting, |record| record);
        ApplicationOverview {
            name: name.to_owned(),
            parts: listed.map(|record| part(view, record, with_details)).collect(),
            rollback_release: None,
            newest_release: None,
            has_drifted: false,
            rollback: changed
                .into_iter()
                .filter(|it| !it.rollout.has_returned())
                .filter_map(|it| Some((it.job.name.clone(), it.rollout.previous_version()?)))
                .collect(),
            releases: services.flat_map(|record| record.releases()).collect(),
            volumes: if with_details { volumes_of_application(view, name) } else { Vec::new() },
        }
    };
    by_name.into_iter().map(overview).collect()
}
