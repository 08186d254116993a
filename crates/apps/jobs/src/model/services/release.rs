//! Submits a new version's release step, and records how it has ended.

use crate::model::scheduling::decide::Transaction;
use crate::model::services::rollout::update_job;
use crate::model::state::keys;
use crate::model::state::records::encode;
use crate::{JobEvent, JobRecord, JobSnapshot, RolloutFailure, Stored, TaskState};
use synod_client::{Change, Condition};

pub use synod_jobs_records::services::release::*;

/// Submits a service's release step, or acts on its outcome.
pub(crate) fn advance(
    view: &JobSnapshot,
    stored: &Stored<JobRecord>,
    now_ms: u64,
) -> Option<Transaction> {
    let record = &stored.record;
    let name = record.job.release_job_name();
    let step = view.jobs.get(&name);
    let state = record.rollout.release.filter(|state| *state != ReleaseStep::Failed)?;
    if let Some(step) = step.map(|step| &step.record) {
        let has_ended = view.has_ended(step);
        let never_ends = !has_ended && (step.job.is_service || step.job.schedule.is_some());
        if never_ends || step.job.application_name() != record.job.application_name() {
            return Some(fail(stored, &format!("another job is named {name}"), ""));
        }
        if !has_ended {
            return None;
        }
    }
    let job = record.job.name.clone();
    let label = record.version_label(record.rollout.version);
    let with_state = |state: Option<ReleaseStep>, event: JobEvent| {
        let mut record = record.clone();
        record.rollout.release = state;
        update_job(stored, &record, event)
    };
    if state == ReleaseStep::Pending {
        let event = JobEvent::ReleaseSubmitted { job, label };
        let mut txn = with_state(Some(ReleaseStep::Submitted), event);
        let submitted = JobRecord::from_submission(&record.job.release_job(), None, now_ms);
        let key = keys::job(&name);
        txn.conditions.push(Condition::Modified(key.clone(), step.map_or(0, |step| step.modified)));
        txn.changes.push(Change::DeleteAll(keys::tasks(&name)));
        txn.changes.push(Change::Put(key, encode(&submitted), 0));
        return Some(txn);
    }
    Some(match view.task(&name, 0).map(|task| &task.state) {
        Some(TaskState::Ended { end, .. }) if end.is_success() => {
            with_state(None, JobEvent::ReleaseSucceeded { job, label })
        }
        Some(TaskState::Ended { end, stderr, .. }) => fail(stored, &end.to_string(), stderr),
        _ => fail(stored, "stopped", ""),
    })
}

/// Rolls the service back, or records the failure if it has no earlier version.
fn fail(stored: &Stored<JobRecord>, reason: &str, stderr: &str) -> Transaction {
    let failed = RolloutFailure {
        version: stored.record.rollout.version,
        reason: format!("its release command did not succeed: {reason}"),
        stderr: stderr.to_owned(),
        ..RolloutFailure::default()
    };
    let record = stored.record.rolled_back(failed.clone()).unwrap_or_else(|| {
        let mut record = stored.record.clone();
        record.rollout.release = Some(ReleaseStep::Failed);
        record.rollout.failed = Some(failed.clone());
        record
    });
    let job = record.job.name.clone();
    let label = record.version_label(failed.version);
    update_job(stored, &record, JobEvent::ReleaseFailed { job, label, failed })
}
