//! Node drains. A draining node gets no new tasks, its service instances stop once their
//! replacements run, and its batch tasks run to completion.

use crate::model::scheduling::decide::{Transaction, request_stop};
use crate::{JobSnapshot, StopReason};
use synod_jobs_records::Preemptor;

/// Preempts batch tasks on nodes drained with `--now`.
pub(crate) fn transactions(view: &JobSnapshot) -> Vec<Transaction> {
    let is_urgent = |node: &str| view.drains.get(node).is_some_and(|drain| drain.force);
    let is_batch = |job: &str| view.jobs.get(job).is_some_and(|known| !known.record.job.is_service);
    let victims = view.grants.iter().filter(|((node, job, _), grant)| {
        grant.record.stop_reason.is_none() && is_urgent(node) && is_batch(job)
    });
    let stop_reason = || StopReason::Preempted { preemptor: Preemptor::Drain };
    victims.map(|(place, grant)| request_stop(place, grant, stop_reason())).collect()
}

/// Returns whether a stop-first instance on a draining node is stopping. These instances move
/// one at a time, or two could count on the same free capacity.
pub(crate) fn is_move_in_progress(view: &JobSnapshot) -> bool {
    let mut grants = view.grants.iter();
    grants.any(|(place, grant)| grant.record.stop_reason.is_some() && view.must_stop_to_move(place))
}
