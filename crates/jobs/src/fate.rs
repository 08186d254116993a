//! Computes a task's next state after a run ends, from what its agent observed.

use crate::{Again, Attempt, End, Leave, TaskRecord, TaskState};

/// The most bytes of an error that are logged and recorded. Errors can quote an image or a command, and
/// the cluster refuses a record that is too large.
const ERROR_MAX: usize = 1_024;
const ELLIPSIS: &str = " ... ";

/// Cuts the middle out of a long error: its start names the subject, and its end the cause.
fn shortened(error: String) -> String {
    if error.len() <= ERROR_MAX {
        return error;
    }
    let half = (ERROR_MAX - ELLIPSIS.len()) / 2;
    let (head, tail) =
        (error.floor_char_boundary(half), error.ceil_char_boundary(error.len() - half));
    format!("{}{ELLIPSIS}{}", &error[..head], &error[tail..])
}

/// The outcome of a run.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Run {
    /// The run ended.
    Ended {
        end: End,
        /// The tail of its stderr.
        stderr: String,
    },
    /// The keeper killed the task because the agent, stalled or overloaded, did not extend its
    /// deadline.
    Paused {
        /// Whether the task had started.
        began: bool,
    },
}

/// The location and time of a run.
#[derive(Clone, Debug)]
pub(crate) struct Ran {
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
pub(crate) struct Reruns {
    /// Maximum reruns after node loss.
    pub lost: u32,
    /// Whether the job is a service, which restarts after any exit.
    pub stays: bool,
}

/// Returns the reason a run ended and the task's new record.
pub(crate) fn after(
    run: Run,
    asked: Option<Leave>,
    before: Option<&TaskRecord>,
    reruns: Reruns,
    ran: Ran,
) -> (End, TaskRecord) {
    let Ran { node, address, token, since_ms, at_ms, version } = ran;
    let run = match run {
        Run::Ended { end: End::NotStarted { error }, stderr } => {
            Run::Ended { end: End::NotStarted { error: shortened(error) }, stderr }
        }
        other => other,
    };
    let again = |end: End, paused: bool| {
        let (node, address) = (node.clone(), address.clone());
        let attempt = Attempt { node, end: end.clone(), at_ms, paused, address, token, version };
        (end, TaskRecord::after(before, TaskState::Waiting).and(attempt))
    };
    let (end, stderr) = match (asked, run) {
        (Some(Leave::Preempted { by }), _) => return again(End::Preempted { by }, false),
        (Some(Leave::Stopped), Run::Ended { stderr, .. }) => (End::Stopped, stderr),
        (Some(Leave::Stopped), Run::Paused { .. }) => (End::Stopped, String::new()),
        (None, Run::Ended { end, stderr }) if reruns.stays => {
            let (end, mut record) = again(end, false);
            let last = before.and_then(|before| before.again.as_ref());
            let last = Again::after(last, version, at_ms.saturating_sub(since_ms), at_ms);
            record.again = Some(Again { address, token, stderr, ..last });
            return (end, record);
        }
        (None, Run::Ended { end, stderr }) => (end, stderr),
        // With `reruns = 0`, never restart a task that has started.
        (None, Run::Paused { began: true }) if reruns.lost == 0 && !reruns.stays => {
            (End::NodeLost, String::new())
        }
        (None, Run::Paused { .. }) => return again(End::NodeLost, true),
    };
    let ran_ms = at_ms.saturating_sub(since_ms);
    let state = TaskState::Ended { node, address, token, at_ms, end: end.clone(), stderr, ran_ms };
    (end, TaskRecord::after(before, state))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ran() -> Ran {
        Ran {
            node: "n1".into(),
            address: String::new(),
            token: 7,
            since_ms: 10,
            at_ms: 30,
            version: 0,
        }
    }

    fn lost(lost: u32) -> Reruns {
        Reruns { lost, stays: false }
    }

    /// A program that stays up, also if it says that all is well or its node forgets it.
    #[test]
    fn what_stays_up_runs_again_after_any_end() {
        let stays = Reruns { lost: 0, stays: true };
        let exited = |code| Run::Ended { end: End::Exited { code }, stderr: format!("{code}") };
        let killed = Run::Ended { end: End::Signalled { signal: 9 }, stderr: String::new() };
        let mut record = None;
        for run in [exited(0), Run::Paused { began: true }, killed, exited(3)] {
            record = Some(after(run, None, record.as_ref(), stays, ran()).1);
            let state = record.as_ref().map(|record| &record.state);
            assert_eq!(state, Some(&TaskState::Waiting));
        }
        let again = record.clone().and_then(|record| record.again).expect("it has ended");
        assert_eq!((again.ends, again.from_ms, &*again.stderr), (3, 2_030, "3"));
        let stopped = after(exited(0), Some(Leave::Stopped), record.as_ref(), stays, ran());
        assert!(matches!(stopped.1.state, TaskState::Ended { end: End::Stopped, .. }));
    }

    #[test]
    fn a_pause_of_the_node_ends_a_run_and_not_the_task() {
        let mut record = None;
        for _ in 0..50 {
            let paused = Run::Paused { began: true };
            record = Some(after(paused, None, record.as_ref(), lost(1), ran()).1);
        }
        let record = record.expect("a record");
        // However often that happens, it does not count as a loss of its node.
        assert_eq!((&record.state, record.lost), (&TaskState::Waiting, 0));
        assert_eq!(record.before.last().expect("a run").to_string(), "its node stood still");
    }

    #[test]
    fn what_must_not_run_again_does_not() {
        for (began, end) in [(true, Some(End::NodeLost)), (false, None)] {
            let (_, record) = after(Run::Paused { began }, None, None, lost(0), ran());
            let ended = match record.state {
                TaskState::Ended { end, .. } => Some(end),
                _ => None,
            };
            assert_eq!(ended, end, "began: {began}");
        }
        let stopped =
            after(Run::Paused { began: true }, Some(Leave::Stopped), None, lost(10), ran());
        assert_eq!(stopped.0, End::Stopped);
        assert!(matches!(stopped.1.state, TaskState::Ended { ran_ms: 20, .. }));
    }

    #[test]
    fn what_ended_has_ended() {
        let run = Run::Ended { end: End::Exited { code: 3 }, stderr: "why".into() };
        let (end, record) = after(run.clone(), None, None, lost(10), ran());
        assert_eq!(end, End::Exited { code: 3 });
        assert!(matches!(record.state, TaskState::Ended { stderr, .. } if stderr == "why"));
        let by = Some(Leave::Preempted { by: "b".into() });
        let (_, record) = after(run, by, None, lost(10), ran());
        assert_eq!((record.state, record.before.len()), (TaskState::Waiting, 1));
    }

    #[test]
    fn a_huge_error_is_shortened_before_it_is_recorded() {
        let error = format!("image a: {}: name too long", "ä".repeat(1 << 20));
        let run = Run::Ended { end: End::NotStarted { error }, stderr: String::new() };
        let (end, record) = after(run, None, None, lost(0), ran());
        let End::NotStarted { error } = end else { panic!("another end") };
        assert!(error.len() <= ERROR_MAX);
        assert!(error.starts_with("image a: ä") && error.ends_with("ä: name too long"), "{error}");
        assert!(crate::records::encode(&record).len() < 2 * ERROR_MAX);
    }
}
