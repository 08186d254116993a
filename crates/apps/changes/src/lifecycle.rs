//! Decides which jobs start and restart with their application, and starts one.

use crate::label;
use synod_jobs_client::JobClient;
use synod_jobs_records::{Job, JobError, JobRecord, JobSnapshot};

/// Restarting an application must not rerun its migrations, or revive what somebody has stopped.
pub fn restarts_with_application(view: &JobSnapshot, record: &JobRecord) -> bool {
    record.job.is_service && !record.stopped && !view.is_finished(&record.job)
}

/// A seed that has done its work runs again only if it is named.
pub fn starts_with_application(view: &JobSnapshot, job: &Job) -> bool {
    job.is_lasting() && !view.is_finished(job)
}

/// Returns whether a job has left its application. `is_in_file` is `None` without a Compose file.
pub fn is_orphan(
    view: &JobSnapshot,
    job: &Job,
    is_in_file: Option<bool>,
    has_successor: bool,
) -> bool {
    let target = view.targets.get(job.application_name());
    target.is_some_and(|target| target.record.has_dropped(&job.name))
        || job.is_moment_copy()
        || is_in_file.map_or(has_successor, |is_in| !is_in)
}

/// Fails if a job would write to a volume beside its [successor](successor_of).
pub fn check_successor(
    job: &Job,
    successor: Option<(&JobRecord, &str)>,
    starting: &[String],
) -> Result<(), String> {
    match successor {
        Some((other, volume)) if !other.stopped || starting.contains(&other.job.name) => {
            let name = label(job);
            let other = label(&other.job);
            Err(format!(
                "{other} has taken over volume {volume} from {name}. Stop it first, or deploy a Compose file that has both"
            ))
        }
        _ => Ok(()),
    }
}

/// Submits a service or a schedule if it is stopped. Returns the version of a service.
pub async fn start(
    jobs: &JobClient,
    view: &JobSnapshot,
    record: &JobRecord,
) -> Result<Option<u64>, JobError> {
    let job = &record.job;
    let is_stopped = record.stopped;
    if !job.is_service {
        if is_stopped {
            jobs.submit(job).await?;
        }
        return Ok(None);
    }
    let has_exited =
        !is_stopped && (0..job.count).any(|number| view.final_end(record, number).is_some());
    if !is_stopped && !has_exited {
        return Ok(Some(record.rollout.version));
    }
    let unchanged = |current: Option<&Job>| {
        current.cloned().ok_or_else(|| JobError::NotFound(job.name.clone()).to_string())
    };
    jobs.deploy(&job.name, has_exited, unchanged).await.map(Some)
}
