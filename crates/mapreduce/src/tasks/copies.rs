//! Speculative execution: runs a backup attempt of a straggler, and uses whichever finishes first.

use super::{Attempt, Runs, TaskId, Tasks};
use crate::Kind;

/// At most 1/`OF` of the running attempts are backups, but one is always allowed.
const OF: usize = 10;
/// A task expected to finish within this time gets no backup, since starting one takes as long, ms.
const SOON_MS: u64 = 1_000;

impl Tasks {
    /// Records a running attempt's progress.
    pub fn seen(&mut self, attempt: &Attempt, now_ms: u64, read: u64) {
        if let Some(runs) = self.running.get_mut(&(attempt.task, attempt.number)) {
            runs.since_ms.get_or_insert(now_ms);
            runs.read = runs.read.max(read);
        }
    }

    /// Starts a backup of the task expected to finish last, if a new attempt would likely be
    /// faster. Call this when nothing else can start.
    pub fn second(&mut self, now_ms: u64) -> Option<Attempt> {
        let copies = self.copies();
        if self.failed.is_some() || copies >= (self.running.len() / OF).max(1) {
            return None;
        }
        let usual = [Kind::Map, Kind::Reduce].map(|kind| self.usual_ms(kind));
        let late = self.running.iter().filter_map(|((task, _), runs)| {
            let usual = usual[usize::from(task.kind == Kind::Reduce)]?;
            let left = self.left_ms(*task, runs, now_ms, usual)?;
            (left > usual.max(SOON_MS) && self.of_task(*task).count() == 1).then_some((left, *task))
        });
        let (_, task) = late.max()?;
        Some(self.attempt(task))
    }

    /// Returns the number of running backups.
    pub fn copies(&self) -> usize {
        let tasks = self.running.keys().map(|(task, _)| *task);
        let next = self.running.keys().skip(1).map(|(task, _)| *task);
        tasks.zip(next).filter(|(task, next)| task == next).count()
    }

    /// Returns whether another attempt has already completed this attempt's task.
    pub fn is_needless(&self, attempt: &Attempt) -> bool {
        self.done.contains_key(&attempt.task)
    }

    /// Returns the bytes read so far by running maps and by running reducers.
    pub fn reading(&self) -> [u64; 2] {
        let mut sums = [0, 0];
        for ((task, _), runs) in &self.running {
            if !self.done.contains_key(task) {
                sums[usize::from(task.kind == Kind::Reduce)] += runs.read;
            }
        }
        sums
    }

    /// Returns the median duration of completed tasks of this kind.
    fn usual_ms(&self, kind: Kind) -> Option<u64> {
        let done = self.done.iter().filter(|(task, _)| task.kind == kind);
        let mut times: Vec<u64> = done.map(|(_, report)| report.times.all_ms).collect();
        times.sort_unstable();
        times.get(times.len() / 2).copied()
    }

    /// Estimates an attempt's remaining time.
    fn left_ms(&self, task: TaskId, runs: &Runs, now_ms: u64, usual: u64) -> Option<u64> {
        let ran = now_ms.saturating_sub(runs.since_ms?);
        let size = self.sizes.get(task.number as usize).filter(|_| task.kind == Kind::Map);
        // Extrapolate the read rate. This ignores any work the program does after its input ends.
        let by_speed = size.filter(|_| runs.read > 0).map_or(0, |size| {
            let left = u128::from(size.saturating_sub(runs.read)) * u128::from(ran);
            u64::try_from(left / u128::from(runs.read)).unwrap_or(u64::MAX)
        });
        // The more overdue an attempt is, the longer it is expected to continue.
        Some(by_speed.max(ran.saturating_sub(usual)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Report, Times};

    fn took(all_ms: u64) -> Report {
        Report { times: Times { all_ms, ..Times::default() }, ..Report::default() }
    }

    #[test]
    fn a_late_task_gets_a_second_copy_and_the_first_to_end_counts() {
        let mut tasks = Tasks { sizes: vec![100; 4], ..Tasks::new(4, 0, 4) };
        let all: Vec<Attempt> = std::iter::from_fn(|| tasks.begin()).collect();
        all.iter().for_each(|attempt| tasks.seen(attempt, 1_000, 0));
        // Nobody knows yet how long one takes.
        assert_eq!(tasks.second(9_000), None);
        tasks.ended(&all[0], Ok(took(2_000)));
        tasks.ended(&all[1], Ok(took(2_000)));
        tasks.seen(&all[2], 3_000, 90);
        tasks.seen(&all[3], 3_000, 20);
        // Of the last one 80 bytes are left, for which it needs 8 s.
        let copy = tasks.second(3_000).expect("a copy");
        assert_eq!((copy.task.number, copy.number, tasks.copies()), (3, 1, 1));
        assert_eq!(tasks.second(99_000), None, "one is enough");
        assert_eq!(tasks.reading(), [110, 0]);
        tasks.ended(&copy, Ok(Report { lines: 7, ..took(1_000) }));
        assert!(tasks.is_needless(&all[3]) && !tasks.is_needless(&all[2]));
        // What the late one says changes nothing.
        tasks.ended(&all[3], Ok(took(50_000)));
        assert_eq!((tasks.totals().map.lines, tasks.totals().maps), (7, 3));
        // One that has read everything, and does not end.
        assert_eq!(tasks.second(4_900), None);
        assert_eq!(tasks.second(5_100).map(|copy| copy.task.number), Some(2));
    }

    #[test]
    fn if_one_copy_fails_the_other_goes_on() {
        let mut tasks = Tasks::new(2, 0, 4);
        let all: Vec<Attempt> = std::iter::from_fn(|| tasks.begin()).collect();
        all.iter().for_each(|attempt| tasks.seen(attempt, 0, 0));
        tasks.ended(&all[0], Ok(took(10)));
        assert_eq!(tasks.second(900), None, "it may end before a copy has begun");
        let copy = tasks.second(1_100).expect("a copy");
        let cause = crate::Cause::Other { error: "lost".into() };
        let failure = crate::Failure { task: copy.task, attempt: copy.number, cause };
        tasks.ended(&all[1], Err(failure));
        assert_eq!(tasks.begin(), None);
        tasks.ended(&copy, Ok(took(10)));
        assert_eq!(tasks.verdict(), crate::Verdict::Done);
    }
}
