//! Speculative execution: runs a backup attempt of a straggler, and uses whichever finishes first.

use super::{Attempt, AttemptProgress, TaskId, TaskTracker};
use crate::Phase;

/// At most 1/`ATTEMPTS_PER_BACKUP` of the running attempts are backups, but one is always allowed.
const ATTEMPTS_PER_BACKUP: usize = 10;
/// The minimum remaining time that justifies a backup, ms. Starting a backup takes about this long.
const MIN_REMAINING_MS: u64 = 1_000;

impl TaskTracker {
    /// Records a running attempt's progress.
    pub fn record_progress(&mut self, attempt: &Attempt, now_ms: u64, read: u64) {
        if let Some(progress) = self.running.get_mut(&(attempt.task, attempt.number)) {
            progress.since_ms.get_or_insert(now_ms);
            progress.read = progress.read.max(read);
        }
    }

    /// Starts a backup of the task expected to finish last, if a new attempt would likely be
    /// faster. Call this when nothing else can start.
    pub fn start_backup(&mut self, now_ms: u64) -> Option<Attempt> {
        let backups = self.backup_count();
        if self.failed.is_some() || backups >= (self.running.len() / ATTEMPTS_PER_BACKUP).max(1) {
            return None;
        }
        let median = [Phase::Map, Phase::Reduce].map(|kind| self.median_ms(kind));
        let stragglers = self.running.iter().filter_map(|((task, _), progress)| {
            let median = median[usize::from(task.kind == Phase::Reduce)]?;
            let left = self.remaining_ms(*task, progress, now_ms, median)?;
            (left > median.max(MIN_REMAINING_MS) && self.running_attempts(*task).count() == 1)
                .then_some((left, *task))
        });
        let (_, task) = stragglers.max()?;
        Some(self.start_attempt(task))
    }

    /// Returns the number of running backups.
    pub fn backup_count(&self) -> usize {
        let tasks = self.running.keys().map(|(task, _)| *task);
        let next = self.running.keys().skip(1).map(|(task, _)| *task);
        tasks.zip(next).filter(|(task, next)| task == next).count()
    }

    /// Returns whether another attempt has already completed this attempt's task.
    pub fn is_superseded(&self, attempt: &Attempt) -> bool {
        self.done.contains_key(&attempt.task)
    }

    /// Returns the bytes read so far by running maps and by running reducers.
    pub fn bytes_in_progress(&self) -> [u64; 2] {
        let mut sums = [0, 0];
        for ((task, _), progress) in &self.running {
            if !self.done.contains_key(task) {
                sums[usize::from(task.kind == Phase::Reduce)] += progress.read;
            }
        }
        sums
    }

    /// Returns the median duration of completed tasks of this kind.
    fn median_ms(&self, kind: Phase) -> Option<u64> {
        let done = self.done.iter().filter(|(task, _)| task.kind == kind);
        let mut times: Vec<u64> = done.map(|(_, report)| report.times.total_ms).collect();
        times.sort_unstable();
        times.get(times.len() / 2).copied()
    }

    /// Estimates an attempt's remaining time.
    fn remaining_ms(
        &self,
        task: TaskId,
        progress: &AttemptProgress,
        now_ms: u64,
        median: u64,
    ) -> Option<u64> {
        let elapsed_ms = now_ms.saturating_sub(progress.since_ms?);
        let size = self.sizes.get(task.number as usize).filter(|_| task.kind == Phase::Map);
        // Extrapolate the read rate. This ignores any work the program does after its input ends.
        let by_speed = size.filter(|_| progress.read > 0).map_or(0, |size| {
            let left = u128::from(size.saturating_sub(progress.read)) * u128::from(elapsed_ms);
            u64::try_from(left / u128::from(progress.read)).unwrap_or(u64::MAX)
        });
        // The more overdue an attempt is, the longer it is expected to continue.
        Some(by_speed.max(elapsed_ms.saturating_sub(median)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{TaskReport, TaskTimings};

    fn took(all_ms: u64) -> TaskReport {
        TaskReport {
            times: TaskTimings { total_ms: all_ms, ..TaskTimings::default() },
            ..TaskReport::default()
        }
    }

    #[test]
    fn straggler_gets_a_speculative_attempt_and_first_finisher_wins() {
        let mut tasks = TaskTracker { sizes: vec![100; 4], ..TaskTracker::new(4, 0, 4) };
        let attempts: Vec<Attempt> = std::iter::from_fn(|| tasks.start_next()).collect();
        attempts.iter().for_each(|attempt| tasks.record_progress(attempt, 1_000, 0));
        // No task has finished, so there is no duration estimate yet.
        assert_eq!(tasks.start_backup(9_000), None);
        tasks.record_outcome(&attempts[0], Ok(took(2_000)));
        tasks.record_outcome(&attempts[1], Ok(took(2_000)));
        tasks.record_progress(&attempts[2], 3_000, 90);
        tasks.record_progress(&attempts[3], 3_000, 20);
        // The last task has 80 bytes left, which will take 8 s.
        let copy = tasks.start_backup(3_000).unwrap();
        assert_eq!((copy.task.number, copy.number, tasks.backup_count()), (3, 1, 1));
        assert_eq!(tasks.start_backup(99_000), None, "one is enough");
        assert_eq!(tasks.bytes_in_progress(), [110, 0]);
        tasks.record_outcome(&copy, Ok(TaskReport { lines: 7, ..took(1_000) }));
        assert!(tasks.is_superseded(&attempts[3]) && !tasks.is_superseded(&attempts[2]));
        // The straggler's result is ignored.
        tasks.record_outcome(&attempts[3], Ok(took(50_000)));
        assert_eq!((tasks.totals().map.lines, tasks.totals().maps), (7, 3));
        // A task that has nearly finished reading, but hangs.
        assert_eq!(tasks.start_backup(4_900), None);
        assert_eq!(tasks.start_backup(5_100).map(|copy| copy.task.number), Some(2));
    }

    #[test]
    fn speculative_attempt_continues_when_the_original_fails() {
        let mut tasks = TaskTracker::new(2, 0, 4);
        let attempts: Vec<Attempt> = std::iter::from_fn(|| tasks.start_next()).collect();
        attempts.iter().for_each(|attempt| tasks.record_progress(attempt, 0, 0));
        tasks.record_outcome(&attempts[0], Ok(took(10)));
        assert_eq!(tasks.start_backup(900), None, "it may end before a copy has begun");
        let copy = tasks.start_backup(1_100).unwrap();
        let cause = crate::FailureCause::Other { error: "lost".into() };
        let failure = crate::TaskFailure { task: copy.task, attempt: copy.number, cause };
        tasks.record_outcome(&attempts[1], Err(failure));
        assert_eq!(tasks.start_next(), None);
        tasks.record_outcome(&copy, Ok(took(10)));
        assert_eq!(tasks.status(), crate::JobStatus::Done);
    }
}
