//! The job's state machine: task order, retries and the final verdict.

mod speculation;

use crate::{FailureCause, InputSplit, JobTotals, Plan, TaskFailure, TaskReport};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::str::FromStr;

/// A task's phase.
#[derive(Serialize, Deserialize, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
#[serde(rename_all = "snake_case")]
pub enum Phase {
    /// Reads a split.
    Map,
    /// Reads one partition of every map's output.
    Reduce,
}

/// A task ID, such as `m-00017` or `r-00003`.
#[derive(Serialize, Deserialize, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
#[serde(try_from = "String", into = "String")]
pub struct TaskId {
    pub kind: Phase,
    /// The 0-based number within the phase.
    pub number: u32,
}

impl fmt::Display for TaskId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let letter = if self.kind == Phase::Map { 'm' } else { 'r' };
        write!(f, "{letter}-{:05}", self.number)
    }
}

impl From<TaskId> for String {
    fn from(task: TaskId) -> String {
        task.to_string()
    }
}

impl TryFrom<String> for TaskId {
    type Error = String;
    fn try_from(text: String) -> Result<TaskId, String> {
        text.parse()
    }
}

impl FromStr for TaskId {
    type Err = String;
    fn from_str(text: &str) -> Result<TaskId, String> {
        let (kind, number) = text.split_once('-').unwrap_or((text, ""));
        let kind = match kind {
            "m" => Some(Phase::Map),
            "r" => Some(Phase::Reduce),
            _ => None,
        };
        let task = kind.zip(number.parse().ok()).map(|(kind, number)| TaskId { kind, number });
        task.ok_or_else(|| format!("{text:?} is not a task ID such as m-00017 or r-00003"))
    }
}

/// One attempt at a task.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
pub struct Attempt {
    pub task: TaskId,
    /// The number of earlier attempts.
    pub number: u32,
    /// The input offset at which the previous attempt failed. Around this offset, lines are fed one
    /// at a time to identify the bad record.
    #[serde(rename = "careful", default, skip_serializing_if = "Option::is_none")]
    pub failed_at: Option<u64>,
    /// The 1-based numbers of lines to skip, on which earlier attempts failed.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub skip: Vec<u64>,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum JobStatus {
    /// Still running.
    Running,
    /// All tasks are done.
    Done,
    /// The job failed with this error.
    Failed(Box<TaskFailure>),
}

/// A task's attempt history.
#[derive(Default)]
struct AttemptHistory {
    /// The number of attempts started.
    started: u32,
    failures: Vec<TaskFailure>,
    /// The number of times its output was lost.
    lost: u32,
    /// The lines to skip.
    skip: Vec<u64>,
    /// The number of failures up to the last skipped line. They do not count toward the attempt
    /// limit.
    uncounted_failures: usize,
}

/// A running attempt's progress.
#[derive(Default)]
struct AttemptProgress {
    /// The time it was first seen running.
    since_ms: Option<u64>,
    /// Bytes read.
    read: u64,
}

/// The state of a job's tasks.
pub struct TaskTracker {
    maps: u32,
    reduces: u32,
    max_attempts: u32,
    pending: BTreeSet<TaskId>,
    /// Keyed by task and attempt number.
    running: BTreeMap<(TaskId, u32), AttemptProgress>,
    done: BTreeMap<TaskId, TaskReport>,
    /// The number of maps in `done`.
    maps_done: u32,
    history: BTreeMap<TaskId, AttemptHistory>,
    failed: Option<Box<TaskFailure>>,
    /// Each map's input size in bytes, if known.
    sizes: Vec<u64>,
    /// The remaining budget of skipped lines.
    skips_left: u32,
}

impl TaskTracker {
    /// Creates the tasks of a plan.
    pub fn from_plan(plan: &Plan) -> TaskTracker {
        let job = &plan.job;
        let maps = plan.maps();
        TaskTracker {
            sizes: plan.splits.iter().map(InputSplit::bytes).collect(),
            skips_left: job.skip_bad,
            ..TaskTracker::new(maps, job.reduces, job.attempts)
        }
    }

    /// Creates a job whose tasks are all pending.
    pub fn new(maps: u32, reduces: u32, max_attempts: u32) -> TaskTracker {
        let task_ids = |kind, count| (0..count).map(move |number| TaskId { kind, number });
        TaskTracker {
            maps,
            reduces,
            max_attempts,
            pending: task_ids(Phase::Map, maps).chain(task_ids(Phase::Reduce, reduces)).collect(),
            running: BTreeMap::new(),
            done: BTreeMap::new(),
            maps_done: 0,
            history: BTreeMap::new(),
            failed: None,
            sizes: Vec::new(),
            skips_left: 0,
        }
    }

    /// Starts the next runnable attempt, if any. Reducers wait for all maps, including reruns.
    pub fn start_next(&mut self) -> Option<Attempt> {
        let task = *self.pending.first()?;
        if self.failed.is_some() || (task.kind == Phase::Reduce && self.maps_done < self.maps) {
            return None;
        }
        self.pending.remove(&task);
        Some(self.start_attempt(task))
    }

    fn start_attempt(&mut self, task: TaskId) -> Attempt {
        let history = self.history.entry(task).or_default();
        let number = history.started;
        history.started += 1;
        let failed_at = history.failures.last().and_then(|last| match last.cause {
            FailureCause::Program(ref program_failure) => Some(program_failure.bytes_fed),
            _ => None,
        });
        self.running.insert((task, number), AttemptProgress::default());
        Attempt { task, number, failed_at, skip: history.skip.clone() }
    }

    /// Records an attempt's outcome.
    pub fn record_outcome(&mut self, attempt: &Attempt, outcome: Result<TaskReport, TaskFailure>) {
        let task = attempt.task;
        let was_running = self.running.remove(&(task, attempt.number)).is_some();
        if !was_running || self.done.contains_key(&task) {
            return;
        }
        match outcome {
            Ok(report) => {
                self.maps_done += u32::from(task.kind == Phase::Map);
                self.pending.remove(&task);
                self.done.insert(task, report);
            }
            Err(failure) => self.record_failure(task, failure),
        }
    }

    fn record_failure(&mut self, task: TaskId, failure: TaskFailure) {
        let is_lost = |failure: &TaskFailure| matches!(failure.cause, FailureCause::Lost { .. });
        let mut is_fatal = matches!(failure.cause, FailureCause::Final { .. });
        // Rerun a map whose output was lost. The reducer waits for it and is not charged an
        // attempt.
        if let FailureCause::Lost { map, .. } = failure.cause {
            let map = TaskId { kind: Phase::Map, number: map };
            if self.done.remove(&map).is_some() {
                self.maps_done -= 1;
                self.pending.insert(map);
                let history = self.history.entry(map).or_default();
                history.lost += 1;
                is_fatal |= history.lost >= self.max_attempts;
            }
        }
        let history = self.history.entry(task).or_default();
        is_fatal |= history.failures.last().is_some_and(|before| failure.repeats(before));
        history.failures.push(failure.clone());
        if let Some(line) = failure.bad_line().filter(|_| self.skips_left > 0) {
            self.skips_left -= 1;
            history.skip.push(line);
            history.skip.sort_unstable();
            (history.uncounted_failures, is_fatal) = (history.failures.len(), false);
        }
        let counted = &history.failures[history.uncounted_failures..];
        let counted = counted.iter().filter(|failure| !is_lost(failure)).count();
        if is_fatal || counted >= self.max_attempts as usize {
            self.failed.get_or_insert(Box::new(failure));
        } else if self.running_attempts(task).next().is_none() {
            self.pending.insert(task);
        }
    }

    fn running_attempts(
        &self,
        task: TaskId,
    ) -> impl Iterator<Item = (&(TaskId, u32), &AttemptProgress)> {
        self.running.range((task, 0)..=(task, u32::MAX))
    }

    /// Returns the job's status. A failure is reported only once no attempt is running.
    pub fn status(&self) -> JobStatus {
        match &self.failed {
            Some(failure) if self.running.is_empty() => JobStatus::Failed(failure.clone()),
            None if self.done.len() as u64 == u64::from(self.maps) + u64::from(self.reduces) => {
                JobStatus::Done
            }
            _ => JobStatus::Running,
        }
    }

    /// Returns whether the job has failed, even if attempts are still running.
    pub fn has_failed(&self) -> bool {
        self.failed.is_some()
    }

    /// Returns the numbers of maps and reducers.
    pub fn counts(&self) -> (u32, u32) {
        (self.maps, self.reduces)
    }

    /// Returns the reports of the completed tasks.
    pub fn reports(&self) -> &BTreeMap<TaskId, TaskReport> {
        &self.done
    }

    /// Returns the names of the completed maps' outputs, in task order.
    pub fn map_outputs(&self) -> Vec<String> {
        let maps = self.done.iter().filter(|(task, _)| task.kind == Phase::Map);
        maps.map(|(_, report)| report.outputs.name.clone()).collect()
    }

    /// Returns the totals so far.
    pub fn totals(&self) -> JobTotals {
        let failed =
            self.history.values().map(|history| history.failures.len()).sum::<usize>() as u32;
        let mut totals = JobTotals { failed, ..JobTotals::default() };
        self.done.iter().for_each(|(task, report)| totals.add(*task, report));
        totals
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{BadRecord, ProgramFailure};

    fn failure(task: TaskId, cause: FailureCause) -> Result<TaskReport, TaskFailure> {
        Err(TaskFailure { task, attempt: 0, cause })
    }

    fn other(task: TaskId) -> Result<TaskReport, TaskFailure> {
        failure(task, FailureCause::Other { error: "x".into() })
    }

    fn program(task: TaskId, line: Option<u64>) -> Result<TaskReport, TaskFailure> {
        let record = line.map(|line| BadRecord { text: "r".into(), line });
        let role = "mapper".into();
        let end = "exit code 1".into();
        let command = Vec::new();
        let stderr = Vec::new();
        let program_failure =
            ProgramFailure { role, command, exit_reason: end, stderr, bytes_fed: 99, record };
        failure(task, FailureCause::Program(Box::new(program_failure)))
    }

    fn start_attempts(tasks: &mut TaskTracker) -> Vec<String> {
        let name = |a: Attempt| {
            format!("{}.{}{}", a.task, a.number, if a.failed_at.is_some() { "!" } else { "" })
        };
        std::iter::from_fn(|| tasks.start_next()).map(name).collect()
    }

    /// Ends the latest attempt of a task.
    fn record_outcome(
        tasks: &mut TaskTracker,
        task: TaskId,
        outcome: Result<TaskReport, TaskFailure>,
    ) {
        let number = tasks.history[&task].started - 1;
        let attempt = Attempt { task, number, failed_at: None, skip: Vec::new() };
        tasks.record_outcome(&attempt, outcome);
    }

    #[test]
    fn reducers_wait_for_maps_and_failures_are_retried() {
        let mut tasks = TaskTracker::new(2, 1, 3);
        let [m0, m1, r0] = ["m-0", "m-1", "r-0"].map(|t| t.parse::<TaskId>().unwrap());
        assert_eq!(start_attempts(&mut tasks), ["m-00000.0", "m-00001.0"]);
        record_outcome(&mut tasks, m0, Ok(TaskReport { lines: 3, ..TaskReport::default() }));
        record_outcome(&mut tasks, m1, program(m1, None));
        assert_eq!(start_attempts(&mut tasks), ["m-00001.1!"]);
        record_outcome(&mut tasks, m1, Ok(TaskReport { lines: 4, ..TaskReport::default() }));
        assert_eq!(start_attempts(&mut tasks), ["r-00000.0"]);
        // One of the reducer's inputs is lost, so that map reruns first.
        record_outcome(
            &mut tasks,
            r0,
            failure(r0, FailureCause::Lost { map: 0, error: "gone".into() }),
        );
        assert_eq!(start_attempts(&mut tasks), ["m-00000.1"]);
        record_outcome(&mut tasks, m0, Ok(TaskReport { lines: 3, ..TaskReport::default() }));
        assert_eq!(start_attempts(&mut tasks), ["r-00000.1"]);
        assert_eq!(tasks.status(), JobStatus::Running);
        record_outcome(&mut tasks, r0, Ok(TaskReport::default()));
        assert_eq!(tasks.status(), JobStatus::Done);
        let totals = tasks.totals();
        assert_eq!((totals.maps, totals.reduces, totals.failed, totals.map.lines), (2, 1, 2, 7));
    }

    #[test]
    fn job_fails_on_exhausted_attempts_or_repeated_bad_line() {
        let m0 = "m-0".parse::<TaskId>().unwrap();
        let run = |outcomes: &[Result<TaskReport, TaskFailure>]| {
            let mut tasks = TaskTracker::new(1, 0, 4);
            for (number, outcome) in outcomes.iter().enumerate() {
                assert_eq!(start_attempts(&mut tasks).len(), 1, "attempt {number}");
                record_outcome(&mut tasks, m0, outcome.clone());
            }
            assert!(start_attempts(&mut tasks).is_empty());
            matches!(tasks.status(), JobStatus::Failed(_))
        };
        assert!(run(&[other(m0), other(m0), other(m0), other(m0)]));
        assert!(run(&[program(m0, None), program(m0, Some(7)), program(m0, Some(7))]));
        assert!(run(&[
            program(m0, None),
            program(m0, None),
            program(m0, Some(7)),
            program(m0, Some(8))
        ]));
        assert!(run(&[failure(m0, FailureCause::Final { error: "no such program".into() })]));
    }

    /// Every input of a reducer may be lost once, but repeated loss of the same input fails the
    /// job.
    #[test]
    fn lost_map_outputs_are_recomputed() {
        let mut tasks = TaskTracker::new(9, 1, 3);
        let r0 = "r-0".parse::<TaskId>().unwrap();
        let lost = |map| failure(r0, FailureCause::Lost { map, error: "gone".into() });
        let finish = |tasks: &mut TaskTracker| {
            while let Some(attempt) = tasks.start_next().filter(|a| a.task.kind == Phase::Map) {
                tasks.record_outcome(&attempt, Ok(TaskReport::default()));
            }
        };
        finish(&mut tasks);
        for map in (0..9).chain([4]) {
            record_outcome(&mut tasks, r0, lost(map));
            finish(&mut tasks);
            assert_eq!(tasks.status(), JobStatus::Running, "{map}");
        }
        record_outcome(&mut tasks, r0, lost(4));
        assert!(matches!(tasks.status(), JobStatus::Failed(_)));
    }

    /// Two lines are skipped, and the third exceeds the limit.
    #[test]
    fn bad_lines_are_skipped_up_to_the_limit() {
        let m0 = "m-0".parse::<TaskId>().unwrap();
        let mut tasks = TaskTracker { skips_left: 2, ..TaskTracker::new(1, 0, 2) };
        for (fails_at, skip) in
            [(None, &[][..]), (Some(7), &[]), (None, &[7]), (Some(3), &[7]), (None, &[3, 7])]
        {
            assert_eq!(tasks.start_next().unwrap().skip, skip);
            record_outcome(&mut tasks, m0, program(m0, fails_at));
        }
        assert_eq!(tasks.start_next().unwrap().skip, [3, 7]);
        record_outcome(&mut tasks, m0, program(m0, Some(9)));
        assert!(matches!(tasks.status(), JobStatus::Failed(_)));
    }

    #[test]
    fn parses_task_ids() {
        for good in ["m-00017", "r-3"] {
            let task: TaskId = good.parse().unwrap();
            assert_eq!(task.to_string().parse(), Ok(task));
        }
        for bad in ["", "m", "x-1", "m--1", "m-1x"] {
            assert!(bad.parse::<TaskId>().is_err(), "{bad}");
        }
    }
}
