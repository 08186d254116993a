//! Restarts [siblings](crate::Job::sibling_key) in turn, so that the cluster which they form keeps its quorum.
//!
//! **Invariant**: a run stops a sibling that serves only while it waits for no other, and none has failed.

use super::progress::serves;
use super::{Action, Run, Step, StepState};
use crate::model::services::rollout::healthy_deadline_ms;
use crate::{Job, JobSnapshot, RunEnd, TaskState};

/// Returns the steps for the siblings of a step's service, if the step would stop an instance that serves.
fn sibling_steps<'a>(view: &JobSnapshot, steps: &'a [Step], step: &Step) -> Vec<&'a Step> {
    let is_restart = matches!(step.action, Action::Update | Action::Restart);
    let record = view.record(&step.job).filter(|record| is_restart && serves(view, record));
    let Some(key) = record.and_then(|record| record.job.sibling_key()) else { return Vec::new() };

    let is_sibling = |other: &&Step| {
        // A new member may become healthy only once the others have been told about it.
        !matches!(other.action, Action::Start | Action::Stop | Action::Replace)
            && other.job != step.job
            && view.record(&other.job).and_then(|one| one.job.sibling_key()).as_ref() == Some(&key)
    };
    steps.iter().filter(is_sibling).collect()
}

/// Returns whether a member has lost its machine, and has not yet had its time to become healthy again.
fn is_returning(view: &JobSnapshot, job: &Job, now_ms: u64) -> bool {
    let Some(task) = view.task(&job.name, 0) else { return false };
    if task.attempts.last().is_none_or(|run| run.end != RunEnd::NodeLost) {
        return false;
    }

    match task.state {
        TaskState::Running { since_ms, .. } => now_ms < since_ms + healthy_deadline_ms(job),
        TaskState::Waiting | TaskState::Granted { .. } => true,
        _ => false,
    }
}

/// Returns whether a step has to wait for a sibling.
pub(super) fn awaits_turn(view: &JobSnapshot, run: &Run, index: usize, now_ms: u64) -> bool {
    let is_due = |step: &Step| {
        let mut needed = step.after.iter().filter_map(|(other, _)| run.steps.get(*other));
        needed.all(|other| other.state.is_ready())
    };

    // One that is down goes first. If it needs this step, only the loss of its machine is worth the wait.
    let goes_first = |other: &Step| {
        let down = view.record(&other.job).filter(|record| !serves(view, record));
        down.is_some_and(|record| {
            is_due(other)
                || view.describe_lost_volume(&other.job).is_some()
                || is_returning(view, &record.job, now_ms)
        })
    };

    sibling_steps(view, &run.steps, &run.steps[index]).iter().any(|other| match other.state {
        StepState::Submitted | StepState::Failed(_) => true,
        StepState::Waiting => goes_first(other),
        _ => false,
    })
}

/// Says which of these steps will wait for the machine of a sibling.
pub(super) fn describe_waits(view: &JobSnapshot, steps: &[Step]) -> Vec<String> {
    let describe = |step: &Step| {
        let siblings = sibling_steps(view, steps, step).into_iter();
        siblings.filter(|other| other.action != Action::Unchanged).find_map(|other| {
            let loss = view.describe_lost_volume(&other.job)?;
            Some(format!("{}: restarts only once {} is back: {loss}", step.job, other.job))
        })
    };
    steps.iter().filter_map(describe).collect()
}
