//! The job's state machine: task order, retries and the final verdict.

mod copies;

use crate::{Cause, Failure, Plan, Report, Split, Totals};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::str::FromStr;

/// A task's phase.
#[derive(Serialize, Deserialize, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
#[serde(rename_all = "snake_case")]
pub enum Kind {
    /// Reads a split.
    Map,
    /// Reads one partition of every map's output.
    Reduce,
}

/// A task ID, such as `m-00017` or `r-00003`.
#[derive(Serialize, Deserialize, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
#[serde(try_from = "String", into = "String")]
pub struct TaskId {
    /// The phase.
    pub kind: Kind,
    /// The 0-based number within the phase.
    pub number: u32,
}

impl fmt::Display for TaskId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let letter = if self.kind == Kind::Map { 'm' } else { 'r' };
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
            "m" => Some(Kind::Map),
            "r" => Some(Kind::Reduce),
            _ => None,
        };
        let task = kind.zip(number.parse().ok()).map(|(kind, number)| TaskId { kind, number });
        task.ok_or_else(|| format!("{text:?} is no task, such as m-00017 or r-00003"))
    }
}

/// One attempt at a task.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
pub struct Attempt {
    /// The task.
    pub task: TaskId,
    /// The number of earlier attempts.
    pub number: u32,
    /// The input offset at which the previous attempt failed. Around this offset, lines are fed one
    /// at a time to identify the bad record.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub careful: Option<u64>,
    /// The 1-based numbers of lines to skip, on which earlier attempts failed.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub skip: Vec<u64>,
}

/// A job's status.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Verdict {
    /// Still running.
    Goes,
    /// All tasks are done.
    Done,
    /// The job failed with this error.
    Failed(Box<Failure>),
}

/// A task's attempt history.
#[derive(Default)]
struct Tried {
    /// The number of attempts started.
    begun: u32,
    failures: Vec<Failure>,
    /// The number of times its output was lost.
    lost: u32,
    /// The lines to skip.
    skip: Vec<u64>,
    /// The number of failures up to the last skipped line. They do not count toward the attempt
    /// limit.
    forgiven: usize,
}

/// A running attempt's progress.
#[derive(Default)]
struct Runs {
    /// The time it was first seen running.
    since_ms: Option<u64>,
    /// Bytes read.
    read: u64,
}

/// The state of a job's tasks.
pub struct Tasks {
    maps: u32,
    reduces: u32,
    attempts: u32,
    waiting: BTreeSet<TaskId>,
    /// Keyed by task and attempt number.
    running: BTreeMap<(TaskId, u32), Runs>,
    done: BTreeMap<TaskId, Report>,
    /// The number of maps in `done`.
    mapped: u32,
    tried: BTreeMap<TaskId, Tried>,
    failed: Option<Box<Failure>>,
    /// Each map's input size in bytes, if known.
    sizes: Vec<u64>,
    /// The remaining budget of skipped lines.
    skips: u32,
}

impl Tasks {
    /// Creates the tasks of a plan.
    pub fn of(plan: &Plan) -> Tasks {
        let (job, maps) = (&plan.job, plan.maps());
        Tasks {
            sizes: plan.splits.iter().map(Split::bytes).collect(),
            skips: job.skip_bad,
            ..Tasks::new(maps, job.reduces, job.attempts)
        }
    }

    /// Creates a job whose tasks are all pending.
    pub fn new(maps: u32, reduces: u32, attempts: u32) -> Tasks {
        let all = |kind, count| (0..count).map(move |number| TaskId { kind, number });
        Tasks {
            maps,
            reduces,
            attempts,
            waiting: all(Kind::Map, maps).chain(all(Kind::Reduce, reduces)).collect(),
            running: BTreeMap::new(),
            done: BTreeMap::new(),
            mapped: 0,
            tried: BTreeMap::new(),
            failed: None,
            sizes: Vec::new(),
            skips: 0,
        }
    }

    /// Starts the next runnable attempt, if any. Reducers wait for all maps, including reruns.
    pub fn begin(&mut self) -> Option<Attempt> {
        let task = *self.waiting.first()?;
        if self.failed.is_some() || (task.kind == Kind::Reduce && self.mapped < self.maps) {
            return None;
        }
        self.waiting.remove(&task);
        Some(self.attempt(task))
    }

    fn attempt(&mut self, task: TaskId) -> Attempt {
        let tried = self.tried.entry(task).or_default();
        let number = tried.begun;
        tried.begun += 1;
        let careful = tried.failures.last().and_then(|last| match last.cause {
            Cause::Program(ref broken) => Some(broken.fed),
            _ => None,
        });
        self.running.insert((task, number), Runs::default());
        Attempt { task, number, careful, skip: tried.skip.clone() }
    }

    /// Records an attempt's outcome.
    pub fn ended(&mut self, attempt: &Attempt, outcome: Result<Report, Failure>) {
        let task = attempt.task;
        let ran = self.running.remove(&(task, attempt.number)).is_some();
        if !ran || self.done.contains_key(&task) {
            return;
        }
        match outcome {
            Ok(report) => {
                self.mapped += u32::from(task.kind == Kind::Map);
                self.waiting.remove(&task);
                self.done.insert(task, report);
            }
            Err(failure) => self.has_not(task, failure),
        }
    }

    fn has_not(&mut self, task: TaskId, failure: Failure) {
        let is_lost = |failure: &Failure| matches!(failure.cause, Cause::Lost { .. });
        let mut over = matches!(failure.cause, Cause::Final { .. });
        // Rerun a map whose output was lost. The reducer waits for it and is not charged an
        // attempt.
        if let Cause::Lost { map, .. } = failure.cause {
            let map = TaskId { kind: Kind::Map, number: map };
            if self.done.remove(&map).is_some() {
                self.mapped -= 1;
                self.waiting.insert(map);
                let tried = self.tried.entry(map).or_default();
                tried.lost += 1;
                over |= tried.lost >= self.attempts;
            }
        }
        let tried = self.tried.entry(task).or_default();
        over |= tried.failures.last().is_some_and(|before| failure.repeats(before));
        tried.failures.push(failure.clone());
        if let Some(line) = failure.bad_line().filter(|_| self.skips > 0) {
            self.skips -= 1;
            tried.skip.push(line);
            tried.skip.sort_unstable();
            (tried.forgiven, over) = (tried.failures.len(), false);
        }
        let own = &tried.failures[tried.forgiven..];
        let own = own.iter().filter(|failure| !is_lost(failure)).count();
        if over || own >= self.attempts as usize {
            self.failed.get_or_insert(Box::new(failure));
        } else if self.of_task(task).next().is_none() {
            self.waiting.insert(task);
        }
    }

    /// Returns a task's running attempts.
    fn of_task(&self, task: TaskId) -> impl Iterator<Item = (&(TaskId, u32), &Runs)> {
        self.running.range((task, 0)..=(task, u32::MAX))
    }

    /// Returns the job's status. A failure is reported only once no attempt is running.
    pub fn verdict(&self) -> Verdict {
        match &self.failed {
            Some(failure) if self.running.is_empty() => Verdict::Failed(failure.clone()),
            None if self.done.len() as u64 == u64::from(self.maps) + u64::from(self.reduces) => {
                Verdict::Done
            }
            _ => Verdict::Goes,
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
    pub fn reports(&self) -> &BTreeMap<TaskId, Report> {
        &self.done
    }

    /// Returns the names of the completed maps' outputs, in task order.
    pub fn sorted(&self) -> Vec<String> {
        let maps = self.done.iter().filter(|(task, _)| task.kind == Kind::Map);
        maps.map(|(_, report)| report.left.name.clone()).collect()
    }

    /// Returns the totals so far.
    pub fn totals(&self) -> Totals {
        let failed = self.tried.values().map(|tried| tried.failures.len()).sum::<usize>() as u32;
        let mut totals = Totals { failed, ..Totals::default() };
        self.done.iter().for_each(|(task, report)| totals.add(*task, report));
        totals
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Broken, Record};

    fn failure(task: TaskId, cause: Cause) -> Result<Report, Failure> {
        Err(Failure { task, attempt: 0, cause })
    }

    fn other(task: TaskId) -> Result<Report, Failure> {
        failure(task, Cause::Other { error: "x".into() })
    }

    fn program(task: TaskId, line: Option<u64>) -> Result<Report, Failure> {
        let record = line.map(|line| Record { text: "r".into(), line });
        let (role, end) = ("mapper".into(), "exit code 1".into());
        let (command, stderr) = (Vec::new(), Vec::new());
        let broken = Broken { role, command, end, stderr, fed: 99, record };
        failure(task, Cause::Program(Box::new(broken)))
    }

    fn begun(tasks: &mut Tasks) -> Vec<String> {
        let name = |a: Attempt| {
            format!("{}.{}{}", a.task, a.number, if a.careful.is_some() { "!" } else { "" })
        };
        std::iter::from_fn(|| tasks.begin()).map(name).collect()
    }

    /// The latest attempt of a task has ended.
    fn ended(tasks: &mut Tasks, task: TaskId, outcome: Result<Report, Failure>) {
        let number = tasks.tried[&task].begun - 1;
        let attempt = Attempt { task, number, careful: None, skip: Vec::new() };
        tasks.ended(&attempt, outcome);
    }

    #[test]
    fn reducers_wait_for_maps_and_what_fails_runs_again() {
        let mut tasks = Tasks::new(2, 1, 3);
        let [m0, m1, r0] = ["m-0", "m-1", "r-0"].map(|t| t.parse::<TaskId>().expect("a task"));
        assert_eq!(begun(&mut tasks), ["m-00000.0", "m-00001.0"]);
        ended(&mut tasks, m0, Ok(Report { lines: 3, ..Report::default() }));
        ended(&mut tasks, m1, program(m1, None));
        assert_eq!(begun(&mut tasks), ["m-00001.1!"]);
        ended(&mut tasks, m1, Ok(Report { lines: 4, ..Report::default() }));
        assert_eq!(begun(&mut tasks), ["r-00000.0"]);
        // One of its inputs is gone: that map comes first.
        ended(&mut tasks, r0, failure(r0, Cause::Lost { map: 0, error: "gone".into() }));
        assert_eq!(begun(&mut tasks), ["m-00000.1"]);
        ended(&mut tasks, m0, Ok(Report { lines: 3, ..Report::default() }));
        assert_eq!(begun(&mut tasks), ["r-00000.1"]);
        assert_eq!(tasks.verdict(), Verdict::Goes);
        ended(&mut tasks, r0, Ok(Report::default()));
        assert_eq!(tasks.verdict(), Verdict::Done);
        let totals = tasks.totals();
        assert_eq!((totals.maps, totals.reduces, totals.failed, totals.map.lines), (2, 1, 2, 7));
    }

    #[test]
    fn a_job_fails_after_its_attempts_or_when_a_line_fails_twice() {
        let m0 = "m-0".parse::<TaskId>().expect("a task");
        let run = |outcomes: &[Result<Report, Failure>]| {
            let mut tasks = Tasks::new(1, 0, 4);
            for (number, outcome) in outcomes.iter().enumerate() {
                assert_eq!(begun(&mut tasks).len(), 1, "attempt {number}");
                ended(&mut tasks, m0, outcome.clone());
            }
            assert!(begun(&mut tasks).is_empty());
            matches!(tasks.verdict(), Verdict::Failed(_))
        };
        assert!(run(&[other(m0), other(m0), other(m0), other(m0)]));
        assert!(run(&[program(m0, None), program(m0, Some(7)), program(m0, Some(7))]));
        assert!(run(&[
            program(m0, None),
            program(m0, None),
            program(m0, Some(7)),
            program(m0, Some(8))
        ]));
        assert!(run(&[failure(m0, Cause::Final { error: "no such program".into() })]));
    }

    /// Each of a reducer's inputs may be lost once, however many there are; one not for ever.
    #[test]
    fn lost_inputs_are_made_anew() {
        let mut tasks = Tasks::new(9, 1, 3);
        let r0 = "r-0".parse::<TaskId>().expect("a task");
        let lost = |map| failure(r0, Cause::Lost { map, error: "gone".into() });
        let finish = |tasks: &mut Tasks| {
            while let Some(attempt) = tasks.begin().filter(|a| a.task.kind == Kind::Map) {
                tasks.ended(&attempt, Ok(Report::default()));
            }
        };
        finish(&mut tasks);
        for map in (0..9).chain([4]) {
            ended(&mut tasks, r0, lost(map));
            finish(&mut tasks);
            assert_eq!(tasks.verdict(), Verdict::Goes, "{map}");
        }
        ended(&mut tasks, r0, lost(4));
        assert!(matches!(tasks.verdict(), Verdict::Failed(_)));
    }

    /// Two lines are left out, and the third is one too many.
    #[test]
    fn lines_at_which_programs_fail_are_left_out() {
        let m0 = "m-0".parse::<TaskId>().expect("a task");
        let mut tasks = Tasks { skips: 2, ..Tasks::new(1, 0, 2) };
        for (fails_at, skip) in
            [(None, &[][..]), (Some(7), &[]), (None, &[7]), (Some(3), &[7]), (None, &[3, 7])]
        {
            assert_eq!(tasks.begin().expect("an attempt").skip, skip);
            ended(&mut tasks, m0, program(m0, fails_at));
        }
        assert_eq!(tasks.begin().expect("an attempt").skip, [3, 7]);
        ended(&mut tasks, m0, program(m0, Some(9)));
        assert!(matches!(tasks.verdict(), Verdict::Failed(_)));
    }

    #[test]
    fn tasks_by_their_names() {
        for good in ["m-00017", "r-3"] {
            let task: TaskId = good.parse().expect("a task");
            assert_eq!(task.to_string().parse(), Ok(task));
        }
        for bad in ["", "m", "x-1", "m--1", "m-1x"] {
            assert!(bad.parse::<TaskId>().is_err(), "{bad}");
        }
    }
}
