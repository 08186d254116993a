//! Ties the resources to the runs of their instances, because each run starts afresh.

use synod_forecast::Forecast;
use synod_jobs::{JobRecord, JobSnapshot, TaskState};
use synod_resources::{Subject, parse_instance};

/// A task's first samples may be those of its predecessor.
const RUN_MARGIN_MS: u64 = 5_000;

/// One series that is forecast, with the token of its run if it is of a run.
pub(crate) type Followed = (Subject, i64);

pub(crate) fn of(Forecast { resource, service, name, run, .. }: &Forecast) -> Followed {
    (Subject::new(*resource, service, name), *run)
}

pub(crate) fn service<'a>(jobs: &'a JobSnapshot, name: &str) -> Option<&'a JobRecord> {
    let record = &jobs.jobs.get(name)?.record;
    (record.job.is_service && !record.stopped).then_some(record)
}

/// Returns the token of a subject's run and the time of its first sample, unless it has no owner.
pub(crate) fn current(jobs: &JobSnapshot, subject: &Subject) -> Option<(i64, u64)> {
    if !subject.resource.is_disk() {
        service(jobs, &subject.service)?;
    }
    if !subject.resource.is_of_run() {
        return Some((0, 0));
    }

    let (number, on) = parse_instance(&subject.name)?;
    match &jobs.task(&subject.service, number)?.state {
        TaskState::Running { node, token, since_ms, .. } if node == on => {
            Some((*token, since_ms + RUN_MARGIN_MS))
        }
        _ => None,
    }
}

/// Returns whether a subject is known to be gone. One that is merely not reported is not.
pub(crate) fn is_gone(jobs: &JobSnapshot, (subject, run): &Followed) -> bool {
    !jobs.is_frozen(&subject.service)
        && current(jobs, subject).is_none_or(|(token, _)| token != *run)
}
