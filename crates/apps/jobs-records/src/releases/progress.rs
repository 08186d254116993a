//! Tells how far a job has come with a change.

use crate::volumes::load::running_instance;
use crate::{JobRecord, JobSnapshot, RolloutFailure, TaskState};
use serde::{Deserialize, Serialize};

/// How much of a failed job's stderr is kept.
const STDERR_LINES_MAX: usize = 15;
/// How long an instance that has crashed must be healthy, before it counts as running again, ms.
const RECOVERED_MS: u64 = 60_000;

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Progress {
    Pending,
    /// Dependent services may follow: the instances are healthy, and no rollback can come.
    Usable,
    /// The instances have stayed healthy, or the tasks have exited with 0.
    Complete,
    Failed(Failure),
}

/// Why a change of a job has failed.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug, Default)]
#[serde(default)]
pub struct Failure {
    pub reason: String,
    /// The last lines of the program's stderr.
    pub stderr: String,
    pub aftermath: Option<Aftermath>,
}

/// The state in which a failure leaves a job.
#[derive(Serialize, Deserialize, Clone, Copy, PartialEq, Eq, Debug)]
#[serde(rename_all = "snake_case")]
pub enum Aftermath {
    /// The service has returned to this version.
    RolledBack(u64),
    /// Its release command has failed, and it has no earlier version.
    Blocked,
    /// An instance has no restarts left.
    Ended,
    /// Its instances are restarted.
    Retrying,
    /// A job that runs to completion has ended.
    Exited,
}

impl From<String> for Failure {
    fn from(reason: String) -> Failure {
        Failure { reason, ..Failure::default() }
    }
}

fn unhealthy(record: &JobRecord, failure: &RolloutFailure, aftermath: Aftermath) -> Progress {
    let name = &record.job.name;
    let release = record.version_label(failure.version);
    let description = failure.describe(name);
    Progress::Failed(Failure {
        reason: format!("{release} of {name} is unhealthy: {description}"),
        stderr: failure.stderr.clone(),
        aftermath: Some(aftermath),
    })
}

/// Returns how far a service has come with a version.
pub fn rollout_progress(view: &JobSnapshot, name: &str, version: u64, now_ms: u64) -> Progress {
    let Some(record) = view.record(name) else {
        return Progress::Failed(format!("job {name:?} was deleted").into());
    };
    let rollout = &record.rollout;
    if record.stopped {
        return Progress::Failed(format!("job {name:?} was stopped").into());
    }
    if let Some(failed) = rollout.failed.as_ref().filter(|failed| failed.version == version) {
        return match rollout.version == version {
            true => unhealthy(record, failed, Aftermath::Blocked),
            false => unhealthy(record, failed, Aftermath::RolledBack(rollout.version)),
        };
    }
    if rollout.version != version {
        let reason = format!(
            "{name} was changed concurrently: this deployment was superseded by {}",
            match record.release_of(rollout.version) == record.release_of(version) {
                true => "a restart".to_owned(),
                false => record.version_label(rollout.version),
            }
        );
        return Progress::Failed(reason.into());
    }
    let is_final = !rollout.in_progress || rollout.previous.is_none() && rollout.release.is_none();
    if is_final && is_healthy(view, record) {
        return if rollout.in_progress { Progress::Usable } else { Progress::Complete };
    }
    // Where a rollback is possible, the scheduler decides on it.
    match view.failure(record, now_ms).filter(|_| !rollout.rolls_back()) {
        Some(failed) if view.final_end(record, failed.task).is_some() => {
            unhealthy(record, &failed, Aftermath::Ended)
        }
        Some(failed) => unhealthy(record, &failed, Aftermath::Retrying),
        None => Progress::Pending,
    }
}

/// Returns whether a service takes calls with a version that has proven itself, even if it lacks
/// some instances.
pub fn serves(view: &JobSnapshot, record: &JobRecord) -> bool {
    let JobRecord { job, rollout, .. } = record;

    let has_instance = match !rollout.in_progress || rollout.is_rollback() {
        true => view.healthy_count(record) > 0,
        false => serves_during_restart(view, record),
    };

    job.is_service && !record.stopped && has_instance && view.primary_problem(job).is_none()
}

/// Returns whether a service's current version has a healthy instance that is in no crash loop.
pub fn runs_steadily(view: &JobSnapshot, record: &JobRecord, now_ms: u64) -> bool {
    let name = &record.job.name;
    let version = record.rollout.version;
    let is_steady = |number: u32| {
        let Some((task, _)) = running_instance(view, name, number) else { return false };
        let Some(since_ms) = task.healthy_ms else { return false };

        // Without a health check, an instance is healthy between any two crashes.
        let backoff = task.backoff.as_ref().filter(|backoff| backoff.version == version);
        let has_crashed = backoff.is_some_and(|backoff| backoff.exits > 0);
        view.version_of(name, number) == Some(version)
            && (!has_crashed || now_ms.saturating_sub(since_ms) >= RECOVERED_MS)
    };
    (0..record.job.count).any(is_steady)
}

/// Returns whether a restart waits for an instance, while another serves with the same spec.
fn serves_during_restart(view: &JobSnapshot, record: &JobRecord) -> bool {
    let JobRecord { job, rollout, .. } = record;
    let Some(previous) = &rollout.previous else { return false };
    if rollout.release.is_some() || previous.job.with_size_of(job) != *job {
        return false;
    }

    // Other versions are those of an abandoned update.
    let serves = |number: u32| {
        let version = view.version_of(&job.name, number);
        let running = running_instance(view, &job.name, number);
        [Some(previous.number), Some(rollout.version)].contains(&version)
            && running.is_some_and(|(task, _)| task.healthy_ms.is_some())
    };
    (0..job.count).any(|number| view.is_pending(record, number)) && (0..job.count).any(serves)
}

fn is_healthy(view: &JobSnapshot, record: &JobRecord) -> bool {
    let job = &record.job;
    let desired = view.desired_count(&record.job);
    let tasks = (0..job.count).filter_map(|number| view.task(&job.name, number));
    // The exact count takes a pass over all grants.
    tasks.filter(|task| task.healthy_ms.is_some()).count() >= desired
        && view.healthy_count(record) == desired
        && view.primary_problem(job).is_none()
}

/// Returns how far a job has come that runs to completion.
pub fn completion_progress(view: &JobSnapshot, record: &JobRecord) -> Progress {
    let name = &record.job.name;
    if !view.has_ended(record) {
        return Progress::Pending;
    }
    for number in 0..record.job.count {
        match view.task(name, number).map(|task| &task.state) {
            Some(TaskState::Ended { end, .. }) if end.is_success() => {}
            Some(TaskState::Ended { end, stderr, .. }) => {
                let skipped = stderr.lines().count().saturating_sub(STDERR_LINES_MAX);
                return Progress::Failed(Failure {
                    reason: format!("{name}: {end}"),
                    stderr: Vec::from_iter(stderr.lines().skip(skipped)).join("\n"),
                    aftermath: Some(Aftermath::Exited),
                });
            }
            _ => return Progress::Failed(format!("job {name:?} was stopped").into()),
        }
    }
    Progress::Complete
}

/// Returns whether a job has done its work, and would repeat it if it were submitted again.
pub fn has_completed(view: &JobSnapshot, record: &JobRecord) -> bool {
    match record.job.is_lasting() {
        true => view.is_finished(&record.job),
        false => completion_progress(view, record) == Progress::Complete,
    }
}
