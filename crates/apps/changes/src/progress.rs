//! Reports the progress of any stored work in one form.
//!
//! **Invariant**: work is done only if its record says that it has succeeded.

use serde::Serialize;
use synod_jobs_client::now_ms;
use synod_jobs_records::releases::{Action, Outcome, Progress, Run, RunState, StepState};
use synod_jobs_records::volumes::operations::{self, Line, Operation};
use synod_jobs_records::{JobRecord, JobSnapshot};

/// The worse states sort last.
#[derive(Serialize, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
#[serde(rename_all = "snake_case")]
pub enum State {
    Done,
    Running,
    Failed,
}

#[derive(Serialize, Clone, PartialEq, Eq, Debug)]
pub struct Report {
    pub title: String,
    pub state: State,
    /// The steps, or the output.
    pub lines: Vec<String>,
    /// Why the work has failed.
    pub error: String,
}

/// Says how many instances have a service's version, and what its update waits for.
fn describe_instances(view: &JobSnapshot, record: &JobRecord, now_ms: u64) -> String {
    let JobRecord { job, rollout, .. } = record;
    let own = view.grants.iter().filter(|(key, _)| key.1 == job.name);
    let updated = own.filter(|(_, grant)| grant.record.version == rollout.version);
    let tasks = Vec::from_iter(updated.filter_map(|(key, _)| view.task(&job.name, key.2)));
    let healthy = Vec::from_iter(tasks.iter().filter_map(|task| task.healthy_ms));
    let wanted = view.desired_count(job);
    // An update may run one spare instance.
    let [started, passing] = [tasks.len(), healthy.len()].map(|count| count.min(wanted));
    let version = rollout.version;
    let state = match record.is_restart(version) {
        true => "restarted".to_owned(),
        false => format!("on {}", record.version_label(version)),
    };
    let mut text = format!("{started} of {wanted} {state}, {passing} healthy");
    // A return to the previous version has no time of its own.
    if rollout.in_progress && version == rollout.newest_version() {
        text += &format!(", after {} s", now_ms.saturating_sub(record.submitted_ms) / 1_000);
    }
    let proven_ms = healthy.iter().max().map_or(0, |ms| *ms + job.min_healthy_millis());
    if rollout.release.is_some() && tasks.is_empty() {
        text += "; waiting for its release command";
    } else if view.migrating_instance(record).is_some() {
        text += "; waiting for an instance to become healthy, which may be migrating its data";
    } else if healthy.len() < tasks.len() {
        text += "; waiting for an instance to become healthy";
    } else if rollout.in_progress && proven_ms > now_ms {
        let left_s = (proven_ms - now_ms).div_ceil(1_000);
        text += &format!("; the newest instance must stay healthy for another {left_s} s");
    }
    text
}

impl Report {
    fn of_state(title: String, state: RunState, reason: &str) -> Report {
        let (state, error) = match state {
            RunState::Running | RunState::Finishing => (State::Running, String::new()),
            RunState::Succeeded => (State::Done, String::new()),
            RunState::Failed => (State::Failed, format!("{title} has failed: {reason}")),
            ended => (State::Failed, format!("{title} was {} {reason}", ended.name())),
        };
        Report { title, state, lines: Vec::new(), error }
    }

    /// Describes a release, or the start, stop or restart of an application.
    pub fn of_run(view: &JobSnapshot, run: &Run) -> Report {
        let failure = run.failures().next().filter(|_| run.state == RunState::Failed);
        let reason = failure.map_or(&run.error, |(_, failure)| &failure.reason);
        let steps = run.steps.iter().filter(|one| one.action != Action::Unchanged);
        let lines = steps.map(|one| {
            let step = format!("{} ({})", one.job, one.action.name());
            let is_under_way = run.state.is_active()
                && matches!(one.state, StepState::Submitted | StepState::Healthy);
            match view.jobs.get(&one.job).map(|stored| &stored.record) {
                Some(record) if is_under_way && record.job.is_service && !record.stopped => {
                    format!("{step}: {}", describe_instances(view, record, now_ms()))
                }
                _ => format!("{step} {}", one.state),
            }
        });
        let report = Report::of_state(run.kind.to_string(), run.state, reason);
        Report { lines: lines.collect(), ..report }
    }

    /// Describes a release whose steps are no longer kept.
    pub fn of_outcome(outcome: &Outcome) -> Report {
        Report::of_state(format!("release {}", outcome.number), outcome.state, &outcome.error)
    }

    pub fn of_operation(Operation { request, status, .. }: &Operation) -> Report {
        let (state, error) = match status.state {
            operations::State::Queued | operations::State::Running => (State::Running, None),
            operations::State::Succeeded => (State::Done, None),
            operations::State::Cancelled => (State::Failed, Some("it was cancelled".to_owned())),
            _ => (State::Failed, status.error.clone()),
        };
        let lines = status.output.lines.iter().map(|(Line::Stdout(text) | Line::Stderr(text))| {
            text.strip_prefix("synod: ").unwrap_or(text).to_owned()
        });
        let lines = lines.chain(status.waiting.as_ref().map(ToString::to_string));
        let error = error.unwrap_or_default();
        Report { title: request.title(), state, lines: lines.collect(), error }
    }

    /// Describes the change of one job.
    pub fn of_job(view: &JobSnapshot, record: &JobRecord, progress: Progress) -> Report {
        let (title, [waiting, running, ..]) = (record.job.name.clone(), view.task_counts(record));
        let mut lines = vec![match record.job.is_service && !record.stopped {
            true => format!("{title}: {}", describe_instances(view, record, now_ms())),
            false => format!("{title}: {running} running, {waiting} pending"),
        }];
        let (state, error) = match progress {
            Progress::Pending | Progress::Usable => (State::Running, String::new()),
            Progress::Complete => (State::Done, String::new()),
            Progress::Failed(failure) => {
                lines.extend(failure.stderr.lines().map(str::to_owned));
                (State::Failed, failure.reason)
            }
        };
        Report { title, state, lines, error }
    }

    /// Combines the parts of one change. The worst decides.
    pub fn and(self, other: Report) -> Report {
        let lines = [&self.lines[..], &other.lines[..]].concat();
        let worst = if other.state > self.state { other } else { self };
        Report { lines, ..worst }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_work_whose_parts_have_all_succeeded_is_done() {
        let report = |state| Report::of_state("release 2".into(), state, "by release 3");
        let beside_success = |state| report(RunState::Succeeded).and(report(state));
        assert_eq!(beside_success(RunState::Succeeded).state, State::Done);
        assert_eq!(beside_success(RunState::Finishing).state, State::Running);
        assert_eq!(beside_success(RunState::Cancelled).state, State::Failed);
        let error = beside_success(RunState::Superseded).error;
        assert_eq!(error, "release 2 was superseded by release 3");
        let unreadable = Operation::decode(operations::ENDED, b"", b"{");
        assert_eq!(Report::of_operation(&unreadable).state, State::Failed);
    }
}
