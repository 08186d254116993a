//! Finds the batch jobs that keep failing.

use std::collections::BTreeSet;
use synod_jobs_records::{Attempt, JobSnapshot, RunEnd, TaskState};

/// A task is retried again and again if this many of its runs have failed within the window.
const RETRIES_MIN: usize = 3;
const WINDOW_MS: u64 = 3_600_000;

/// Returns the batch jobs with an unfinished task that is retried again and again.
pub fn retried_jobs(view: &JobSnapshot, now_ms: u64) -> BTreeSet<String> {
    let has_failed = |run: &&Attempt| {
        !run.stalled
            && !matches!(run.end, RunEnd::Preempted { .. } | RunEnd::Stopped)
            && now_ms.saturating_sub(run.at_ms) < WINDOW_MS
    };
    let retried = view.tasks.iter().filter(|((job, _), task)| {
        !matches!(task.record.state, TaskState::Ended { .. })
            && task.record.attempts.iter().filter(has_failed).count() >= RETRIES_MIN
            && view
                .jobs
                .get(job)
                .is_some_and(|one| !one.record.job.is_service && !one.record.stopped)
    });
    retried.map(|((job, _), _)| job.clone()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::run_outcome::{RestartPolicy, RunInfo, RunOutcome, task_record};
    use synod_jobs_records::{Job, JobRecord, Stored};

    fn stored<T>(record: T) -> Stored<T> {
        Stored { record, created: 1, modified: 1, session: 0 }
    }

    /// Adds a job whose task has exited with these codes.
    fn add(view: &mut JobSnapshot, name: &str, restart_limit: Option<u32>, codes: &[i32]) {
        let job = Job { name: name.into(), count: 1, restart_limit, ..Job::default() };
        for &code in codes {
            let outcome = RunOutcome::Ended { end: RunEnd::Exited { code }, stderr: String::new() };
            let info = RunInfo {
                node: "n1".into(),
                address: String::new(),
                token: 1,
                since_ms: 0,
                at_ms: 0,
                version: 0,
            };
            let (_, task) =
                task_record(outcome, None, view.task(name, 0), RestartPolicy::of(&job, 0), info);
            view.tasks.insert((name.into(), 0), stored(task));
        }
        view.jobs.insert(name.into(), stored(JobRecord { job, ..JobRecord::default() }));
    }

    #[test]
    fn task_is_named_while_it_keeps_being_retried() {
        let mut view = JobSnapshot::default();
        add(&mut view, "twice", Some(9), &[1, 1]);
        add(&mut view, "often", Some(9), &[1, 1, 1]);
        add(&mut view, "done", Some(9), &[1, 1, 1, 0]);
        assert_eq!(Vec::from_iter(retried_jobs(&view, 1)), ["often"]);
        assert!(retried_jobs(&view, WINDOW_MS).is_empty());
    }
}
