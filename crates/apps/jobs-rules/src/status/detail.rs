//! The user-facing status of one job and its tasks.

use serde::Serialize;
use synod_formats::format_age;
use synod_jobs_records::state::runs::run_name;
use synod_jobs_records::volumes::stateful::awaits_peers;
use synod_jobs_records::{Job, JobRecord, JobSnapshot, Rollout, TaskState};

/// Maximum number of tasks listed.
const TASKS_MAX: u32 = 1_000;

/// A job and its tasks.
#[derive(Serialize, Clone, PartialEq, Debug)]
pub struct JobDetail {
    /// The job spec, with placeholders for the values of its variables.
    pub job: Job,
    /// A one-word status.
    pub state: &'static str,
    /// When it was submitted, Unix time, ms.
    pub submitted_ms: u64,
    /// The rollout state, for a service.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rollout: Option<Rollout>,
    /// The tasks, ordered by number.
    pub tasks: Vec<TaskDetail>,
    /// The reason tasks are pending; empty if none is.
    #[serde(rename = "why")]
    pub pending_reason: String,
    /// The service's in-flight requests, if any balancer reports.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub open_requests: Option<f64>,
}

#[derive(Serialize, Clone, PartialEq, Eq, Debug)]
pub struct TaskDetail {
    /// A human-readable status.
    #[serde(rename = "words")]
    pub status: String,
    /// The time its health checks began to pass, Unix time, ms.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub healthy_ms: Option<u64>,
    /// The reason its health checks fail, if they do.
    #[serde(rename = "unwell", skip_serializing_if = "String::is_empty")]
    pub health_error: String,
    /// The tail of its stderr, if it failed.
    #[serde(rename = "last_words", skip_serializing_if = "String::is_empty")]
    pub stderr_tail: String,
    /// Earlier runs, oldest first.
    #[serde(rename = "before", skip_serializing_if = "Vec::is_empty")]
    pub attempts: Vec<FinishedRun>,
}

#[derive(Serialize, Clone, PartialEq, Eq, Debug)]
pub struct FinishedRun {
    /// The node it ran on.
    pub node: String,
    /// The end time, Unix time, ms.
    pub at_ms: u64,
    /// A human-readable outcome.
    #[serde(rename = "words")]
    pub outcome: String,
}

/// Returns a task's human-readable status.
pub fn task_status(view: &JobSnapshot, job: &JobRecord, number: u32, now_ms: u64) -> String {
    let age_since = |ms: u64| format_age(now_ms.saturating_sub(ms));
    let task = view.task(&job.job.name, number);
    let backoff_ms =
        task.and_then(|task| task.backoff.as_ref()).map(|backoff| backoff.remaining_ms(now_ms));
    match task.map(|task| &task.state) {
        _ if view.is_vacant(&job.job, number) => "vacant: no machine is eligible for it".into(),
        None if !job.stopped && awaits_peers(view, &job.job, number) => {
            "pending until all instances are assigned to a machine".into()
        }
        None | Some(TaskState::Waiting) if job.stopped => match backoff_ms {
            Some(_) => "stopped before it restarted".into(),
            None => "stopped before it started".into(),
        },
        None | Some(TaskState::Waiting) => match backoff_ms {
            Some(left @ 1..) => format!("restarting in {} s", left.div_ceil(1_000)),
            _ => "pending".into(),
        },
        Some(TaskState::Granted { node }) => format!("starting on {node}"),
        Some(TaskState::Running { node, since_ms, .. }) => {
            format!("running on {node} for {}", age_since(*since_ms))
        }
        Some(TaskState::Ended { node, end, at_ms, .. }) => {
            format!("{end} (on {node}, {} ago)", age_since(*at_ms))
        }
    }
}

/// Returns the tail of a failed task's stderr, or an empty string if it did not fail.
pub fn stderr_tail<'a>(view: &'a JobSnapshot, job: &str, number: u32) -> &'a str {
    let Some(task) = view.task(job, number) else { return "" };
    match (&task.state, &task.backoff) {
        (TaskState::Ended { end, stderr, .. }, _) if !end.is_success() => stderr,
        (TaskState::Waiting, Some(backoff)) => &backoff.stderr,
        _ => "",
    }
}

/// Returns the node address and run name that locate the output of a task's latest run.
pub fn output_location(view: &JobSnapshot, job: &str, number: u32) -> Option<(String, String)> {
    let task = view.task(job, number)?;
    let (address, token) = match &task.state {
        // A run that never started has no output.
        TaskState::Ended { end, .. } if end.is_failed_start() => return None,
        TaskState::Running { address, token, .. } | TaskState::Ended { address, token, .. } => {
            (address, token)
        }
        TaskState::Waiting | TaskState::Granted { .. } => {
            task.backoff.as_ref().map(|last| (&last.address, &last.token))?
        }
    };
    (!address.is_empty()).then(|| (address.clone(), run_name(job, number, *token)))
}

/// Returns the detailed status of a job.
pub fn job_detail(view: &JobSnapshot, name: &str, now_ms: u64) -> Option<JobDetail> {
    let stored = view.jobs.get(name)?;
    let record = &stored.record;
    let task = |number: u32| {
        let task = view.task(name, number);
        let to_finished_run = |run: &synod_jobs_records::Attempt| FinishedRun {
            node: run.node.clone(),
            at_ms: run.at_ms,
            outcome: run.to_string(),
        };
        TaskDetail {
            status: task_status(view, record, number, now_ms),
            healthy_ms: task.and_then(|task| task.healthy_ms),
            health_error: task.map_or(String::new(), |task| task.health_error.clone()),
            stderr_tail: stderr_tail(view, name, number).to_owned(),
            attempts: task
                .map_or(Vec::new(), |task| task.attempts.iter().map(to_finished_run).collect()),
        }
    };
    let rollout = record.job.is_service.then(|| {
        let mut rollout = record.rollout.clone();
        let versions = rollout.past.iter_mut().chain(rollout.previous.as_deref_mut());
        versions.for_each(|version| version.job = version.job.with_hidden_variables());
        rollout
    });
    Some(JobDetail {
        job: record.job.with_hidden_variables(),
        state: JobSnapshot::status_name(record, view.task_counts(record)),
        submitted_ms: record.submitted_ms,
        rollout,
        tasks: (0..view.shown_tasks(record).min(TASKS_MAX)).map(task).collect(),
        pending_reason: view
            .explain_pending_at(stored, now_ms)
            .map_or(String::new(), |reason| reason.to_string()),
        open_requests: view.in_flight(name).filter(|_| record.job.is_service),
    })
}
