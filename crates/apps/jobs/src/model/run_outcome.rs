//! Computes a task's next state after a run ends, from what its agent observed.

use synod_jobs_records::{
    Attempt, FailedRun, Job, RestartBackoff, RunEnd, StopReason, TaskRecord, TaskState,
};

/// Maximum length of a logged and recorded error, bytes. Errors can quote an image or a command,
/// and the cluster rejects a record that is too large.
const ERROR_MAX: usize = 1_024;
/// Maximum stderr retained from the first run of a crash loop, bytes.
const FIRST_STDERR_MAX: usize = 1_024;
const ELLIPSIS: &str = " ... ";

/// Cuts the middle out of a long error, keeping the subject at its start and the cause at its end.
fn truncate_middle(error: String) -> String {
    if error.len() <= ERROR_MAX {
        return error;
    }
    let half = (ERROR_MAX - ELLIPSIS.len()) / 2;
    let head = error.floor_char_boundary(half);
    let tail = error.ceil_char_boundary(error.len() - half);
    format!("{}{ELLIPSIS}{}", &error[..head], &error[tail..])
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum RunOutcome {
    Ended {
        end: RunEnd,
        /// The tail of its stderr.
        stderr: String,
    },
    /// The keeper killed the task because the agent, stalled or overloaded, did not extend its
    /// deadline.
    Stalled {
        /// Whether the task had started.
        started: bool,
    },
}

/// The location and time of a run.
#[derive(Clone, Debug)]
pub struct RunInfo {
    pub node: String,
    /// The node's HTTP address.
    pub address: String,
    /// The grant's create revision.
    pub token: i64,
    /// The time of placement.
    pub since_ms: u64,
    pub at_ms: u64,
    /// The service version.
    pub version: u64,
}

/// A job's restart policy.
#[derive(Clone, Copy, Debug)]
pub struct RestartPolicy {
    /// Maximum reruns after node loss.
    pub max_reruns: u32,
    /// Whether the job is a service, which restarts after any exit.
    pub is_service: bool,
    /// See [`Job::restart_limit`].
    pub limit: Option<u32>,
}

impl RestartPolicy {
    /// Returns the policy of one of a job's tasks.
    pub fn of(job: &Job, task: u32) -> RestartPolicy {
        // A rollout waits for its extra task to become healthy or to keep failing.
        let limit = job.restart_limit.filter(|_| task < job.count);
        RestartPolicy { max_reruns: job.reruns, is_service: job.is_service, limit }
    }

    /// Like [`RestartPolicy::of`], but repeats no script. See [`TaskRecord::has_served`].
    pub fn of_run(job: &Job, task: u32, has_served: bool) -> RestartPolicy {
        let policy = RestartPolicy::of(job, task);
        let is_script = job.may_be_script() && !has_served;
        RestartPolicy {
            limit: policy.limit.map(|limit| if is_script { 0 } else { limit }),
            ..policy
        }
    }

    /// Returns whether a task runs again after its `exits`-th unrequested end in a row.
    fn restarts(&self, end: &RunEnd, exits: u32) -> bool {
        // The limit is for the program's own exits.
        let is_own = *end != RunEnd::MACHINE_OUT_OF_MEMORY
            && !end.is_failed_start()
            && !matches!(end, RunEnd::Unhealthy { .. } | RunEnd::Killed { .. });
        match self.limit.filter(|_| is_own) {
            Some(limit) => !end.is_success() && exits <= limit,
            None => self.is_service,
        }
    }
}

/// Returns the reason a run ended and the task's new record.
pub fn task_record(
    outcome: RunOutcome,
    stop_reason: Option<StopReason>,
    previous: Option<&TaskRecord>,
    policy: RestartPolicy,
    info: RunInfo,
) -> (RunEnd, TaskRecord) {
    let RunInfo { node, address, token, since_ms, at_ms, version } = info;
    let outcome = match outcome {
        RunOutcome::Ended { end: RunEnd::NotStarted { error }, stderr } => {
            RunOutcome::Ended { end: RunEnd::NotStarted { error: truncate_middle(error) }, stderr }
        }
        other => other,
    };
    let requeue = |end: RunEnd, paused: bool| {
        let node = node.clone();
        let address = address.clone();
        let attempt =
            Attempt { node, end: end.clone(), at_ms, stalled: paused, address, token, version };
        (end, TaskRecord::transition(previous, TaskState::Waiting).with_attempt(attempt))
    };
    let ran_ms = at_ms.saturating_sub(since_ms);
    let earlier = previous.and_then(|previous| previous.backoff.as_ref());
    let mut last = RestartBackoff::after_run(earlier, version, ran_ms, at_ms);
    let (end, stderr) = match (stop_reason, outcome) {
        (Some(StopReason::Preempted { preemptor }), _) => {
            return requeue(RunEnd::Preempted { preemptor }, false);
        }
        (Some(StopReason::Stopped), RunOutcome::Ended { stderr, .. }) => (RunEnd::Stopped, stderr),
        (Some(StopReason::Stopped), RunOutcome::Stalled { .. }) => (RunEnd::Stopped, String::new()),
        (None, RunOutcome::Ended { end, stderr }) if policy.restarts(&end, last.exits) => {
            let (end, mut record) = requeue(end, false);
            if let Some(outcome) = record.attempts.last().filter(|_| last.exits == 1).cloned() {
                let tail_start =
                    stderr.ceil_char_boundary(stderr.len().saturating_sub(FIRST_STDERR_MAX));
                let tail = match tail_start {
                    0 => stderr.as_str(),
                    _ => synod_masking::without_cut_word(&stderr[tail_start..]),
                };
                last.first_failure =
                    Some(Box::new(FailedRun { run: outcome, stderr: tail.into() }));
            }
            record.backoff = Some(RestartBackoff { address, token, stderr, ..last });
            return (end, record);
        }
        (None, RunOutcome::Ended { end, stderr }) => (end, stderr),
        // With `reruns = 0`, never restart a task that has started.
        (None, RunOutcome::Stalled { started: true })
            if policy.max_reruns == 0 && !policy.is_service =>
        {
            (RunEnd::NodeLost, String::new())
        }
        (None, RunOutcome::Stalled { .. }) => return requeue(RunEnd::NodeLost, true),
    };
    // This records which version of a service has finished.
    let is_finished = policy.is_service && end != RunEnd::Stopped;
    let last = is_finished.then(|| RestartBackoff {
        address: address.clone(),
        token,
        not_before_ms: 0,
        ..last
    });
    let state = TaskState::Ended { node, address, token, at_ms, end: end.clone(), stderr, ran_ms };
    let record = TaskRecord::transition(previous, state);
    (end, TaskRecord { backoff: last.or(record.backoff), ..record })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run_info() -> RunInfo {
        RunInfo {
            node: "n1".into(),
            address: String::new(),
            token: 7,
            since_ms: 10,
            at_ms: 30,
            version: 0,
        }
    }

    fn batch_policy(max_reruns: u32) -> RestartPolicy {
        RestartPolicy { max_reruns, is_service: false, limit: None }
    }

    #[test]
    fn script_runs_once_and_a_server_restarts() {
        let isolation =
            Some(synod_jobs_records::Isolation { may_be_script: true, ..Default::default() });
        let job = Job { isolation, restart_limit: Some(u32::MAX), ..Job::service("a") };
        let restarts =
            |has_served, end: RunEnd| RestartPolicy::of_run(&job, 0, has_served).restarts(&end, 1);

        assert!(!restarts(false, RunEnd::Exited { code: 1 }));
        assert!(restarts(true, RunEnd::Exited { code: 1 }));
        assert!(restarts(false, RunEnd::NotStarted { error: "no image".into() }));
    }

    /// A service restarts even after exit code 0 or a node stall.
    #[test]
    fn service_restarts_after_any_exit() {
        let service = RestartPolicy { max_reruns: 0, is_service: true, limit: None };
        let exited =
            |code| RunOutcome::Ended { end: RunEnd::Exited { code }, stderr: format!("{code}") };
        let killed =
            RunOutcome::Ended { end: RunEnd::Signalled { signal: 9 }, stderr: String::new() };
        let mut record = None;
        for run in [exited(0), RunOutcome::Stalled { started: true }, killed, exited(3)] {
            record = Some(task_record(run, None, record.as_ref(), service, run_info()).1);
            let state = record.as_ref().map(|record| &record.state);
            assert_eq!(state, Some(&TaskState::Waiting));
        }
        let requeue =
            record.clone().and_then(|record| record.backoff).expect("the ended run has a backoff");
        assert_eq!((requeue.exits, requeue.not_before_ms, &*requeue.stderr), (3, 2_030, "3"));
        let stopped =
            task_record(exited(0), Some(StopReason::Stopped), record.as_ref(), service, run_info());
        assert!(matches!(stopped.1.state, TaskState::Ended { end: RunEnd::Stopped, .. }));
    }

    #[test]
    fn node_stall_ends_the_run_but_not_the_task() {
        let mut record = None;
        for _ in 0..50 {
            let paused = RunOutcome::Stalled { started: true };
            record =
                Some(task_record(paused, None, record.as_ref(), batch_policy(1), run_info()).1);
        }
        let record = record.unwrap();
        // Stalls never count as node losses, however many there are.
        assert_eq!((&record.state, record.lost), (&TaskState::Waiting, 0));
        assert_eq!(record.attempts.last().unwrap().to_string(), "its node stalled");
    }

    #[test]
    fn stalled_task_is_not_rerun_when_forbidden_or_stopped() {
        for (started, end) in [(true, Some(RunEnd::NodeLost)), (false, None)] {
            let (_, record) = task_record(
                RunOutcome::Stalled { started },
                None,
                None,
                batch_policy(0),
                run_info(),
            );
            let ended = match record.state {
                TaskState::Ended { end, .. } => Some(end),
                _ => None,
            };
            assert_eq!(ended, end, "began: {started}");
        }
        let stopped = task_record(
            RunOutcome::Stalled { started: true },
            Some(StopReason::Stopped),
            None,
            batch_policy(10),
            run_info(),
        );
        assert_eq!(stopped.0, RunEnd::Stopped);
        assert!(matches!(stopped.1.state, TaskState::Ended { ran_ms: 20, .. }));
    }

    #[test]
    fn exited_task_is_final_unless_preempted() {
        let run = RunOutcome::Ended { end: RunEnd::Exited { code: 3 }, stderr: "why".into() };
        let (end, record) = task_record(run.clone(), None, None, batch_policy(10), run_info());
        assert_eq!(end, RunEnd::Exited { code: 3 });
        assert!(matches!(record.state, TaskState::Ended { stderr, .. } if stderr == "why"));
        let stop_reason = Some(StopReason::Preempted {
            preemptor: synod_jobs_records::Preemptor::Job { name: "b".into() },
        });
        let (_, record) = task_record(run, stop_reason, None, batch_policy(10), run_info());
        assert_eq!((record.state, record.attempts.len()), (TaskState::Waiting, 1));
    }

    #[test]
    fn long_error_is_truncated_before_it_is_recorded() {
        let error = format!("image a: {}: name too long", "ä".repeat(1 << 20));
        let run = RunOutcome::Ended { end: RunEnd::NotStarted { error }, stderr: String::new() };
        let (end, record) = task_record(run, None, None, batch_policy(0), run_info());
        let RunEnd::NotStarted { error } = end else { panic!("another end") };
        assert!(error.len() <= ERROR_MAX);
        assert!(error.starts_with("image a: ä") && error.ends_with("ä: name too long"), "{error}");
        assert!(synod_jobs_records::state::records::encode(&record).len() < 2 * ERROR_MAX);
    }
}
