//! Finds the services that crash, recover slowly or wait.

use synod_jobs_records::services::instances::{CRASHES_MAX, Instance, remaining_ms};
use synod_jobs_records::volumes::replicas::sole_primary;
use synod_jobs_records::{JobRecord, JobSnapshot, Preemptor, RunEnd, Stored, TaskState};

/// Maximum crashing services reported.
const CRASHING_MAX: usize = 5;

/// An instance whose checks fail this long after starting is reported.
const UNHEALTHY_REPORT_MS: u64 = 30_000;
/// The time after which a standby that is still starting is reported, ms. Its start period must allow
/// for a copy of the whole database, and the database lacks a replica meanwhile.
const STANDBY_REPORT_MS: u64 = 60_000;
/// How long after the loss of its last run an instance that is still starting is reported, ms.
const RECOVERY_REPORT_MS: u64 = 30_000;

/// Describes an instance without a check result whose last run was lost a while ago.
fn describe_slow_recovery(instance: &Instance, now_ms: u64) -> Option<String> {
    let record = instance.record.filter(|record| record.health_error.is_empty())?;
    let last = record.attempts.last().filter(|_| !instance.is_stopping())?;
    let was_planned = match &last.end {
        // A service waits for a machine that reboots just as for one that has crashed.
        RunEnd::Preempted { preemptor } => *preemptor != Preemptor::Shutdown,
        end => *end == RunEnd::Stopped,
    };
    // Counting from the new run's start would interrupt the report of a long outage.
    let is_overdue = remaining_ms(last.at_ms, RECOVERY_REPORT_MS, now_ms) == 0;
    let (node, job, number) = instance.key;
    (is_overdue && !was_planned).then(|| {
        format!("{job}/{number} on {node} has not been healthy since its last run: {last}")
    })
}

/// Returns the first few services with a crash-looping or unhealthy instance, each with a
/// description.
pub fn crashing_services(view: &JobSnapshot, now_ms: u64) -> Vec<(String, String)> {
    let describe_service = |(name, stored): (&String, &Stored<JobRecord>)| {
        let version = stored.record.rollout.version;
        let describe_task = |number: u32| {
            let record = view.task(name, number).filter(|task| task.healthy_ms.is_none())?;
            if let Some(end) = view.final_end(&stored.record, number) {
                let detail = format!("{name}/{number}: {end} (no restarts left)");
                return (!stored.record.job.is_finished_by(end)).then(|| (name.clone(), detail));
            }
            if let TaskState::Running { node, since_ms, .. } = &record.state
                && !record.health_error.is_empty()
                && remaining_ms(*since_ms, UNHEALTHY_REPORT_MS, now_ms) == 0
            {
                let reason = &record.health_error;
                return Some((name.clone(), format!("{name}/{number} on {node}: {reason}")));
            }
            if let TaskState::Running { node, since_ms, .. } = &record.state
                && sole_primary(view, &stored.record.job).is_some_and(|(n, _)| n != number)
                && remaining_ms(*since_ms, STANDBY_REPORT_MS, now_ms) == 0
            {
                let reason = "the standby has not caught up with the primary since it started";
                return Some((name.clone(), format!("{name}/{number} on {node}: {reason}")));
            }
            let backoff = record.backoff.as_ref().filter(|backoff| backoff.version == version)?;
            let last = record.attempts.last().filter(|_| backoff.exits >= CRASHES_MAX)?;
            let detail =
                format!("{name}/{number} on {}: {} ({} times)", last.node, last.end, backoff.exits);
            Some((name.clone(), detail))
        };
        let job = &stored.record.job;
        (0..=job.count).find_map(describe_task).or_else(|| {
            let problem = view.lasting_primary_problem(job, UNHEALTHY_REPORT_MS, now_ms)?;
            Some((name.clone(), format!("{name}: {problem}")))
        })
    };
    view.services().filter_map(describe_service).take(CRASHING_MAX).collect()
}

/// Returns the services that have no healthy instance because they are still starting after a
/// fault, each with a description.
pub fn recovering_services(view: &JobSnapshot, now_ms: u64) -> Vec<(String, String)> {
    let mut found = Vec::new();
    for (name, instances) in view.instances() {
        // Only a complete rollout shows that this version has been healthy.
        let has_worked = view.jobs.get(name).is_some_and(|it| !it.record.rollout.in_progress);
        if has_worked && instances.iter().all(|i| i.healthy_since().is_none()) {
            let detail = instances.iter().find_map(|i| describe_slow_recovery(i, now_ms));
            found.extend(detail.map(|detail| (name.to_owned(), detail)));
        }
    }
    found
}

/// Returns the time a job's tasks became pending, which for a service can be long after
/// submission.
pub(crate) fn pending_since(view: &JobSnapshot, job: &JobRecord) -> u64 {
    let pending_tasks =
        (0..job.job.count).filter(|number| job.job.is_service && view.is_pending(job, *number));
    let pending_since_ms = |number: u32| {
        let record = view.task(&job.job.name, number)?;
        let due = record.backoff.as_ref().map_or(0, |backoff| backoff.not_before_ms);
        record.attempts.last().map(|last| last.at_ms.max(due))
    };
    let since =
        pending_tasks.map(|number| pending_since_ms(number).unwrap_or(job.submitted_ms)).min();
    since.unwrap_or(job.submitted_ms)
}
