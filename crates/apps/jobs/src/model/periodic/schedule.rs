//! Submits the runs of scheduled jobs.
//!
//! **Invariant**: one transaction creates a run and advances the job's next time, on condition that
//! the job's record is unchanged. Each scheduled time therefore starts at most one run and none is
//! lost, whichever scheduler acts and however late its transaction arrives. If the clock is set back,
//! the next time goes back too, and the names of the kept runs prevent their repetition.

use crate::model::scheduling::decide::{Transaction, prune_job};
use crate::model::state::keys;
use crate::model::state::records::encode;
use crate::{JobEvent, JobRecord, JobSnapshot, Stored};
use synod_client::{Change, Condition};

pub use synod_jobs_records::periodic::schedule::*;

/// A run that cannot be started within this time is missed.
const START_DEADLINE_MS: u64 = 60_000;
/// A schedule waits for a clock that is behind by less than this, such as another scheduler's.
pub(crate) const CLOCK_SKEW_MAX_MS: u64 = 60_000;
/// The number of finished runs that are kept per job.
const FINISHED_RUNS_MAX: usize = 10;
/// The scheduler reads the clock at least this often, because the clock may be adjusted.
pub(crate) const TIMER_MAX_MS: u64 = 30_000;

/// Returns the time until the next run is due, ms.
pub(crate) fn schedule_timer_ms(view: &JobSnapshot, now_ms: u64) -> Option<u64> {
    let active = view.jobs.values().filter(|stored| !stored.record.stopped);
    let delays_ms = active.filter_map(|stored| stored.record.schedule.next_ms?.checked_sub(now_ms));
    delays_ms.filter(|ms| *ms > 0).min().map(|ms| ms.min(TIMER_MAX_MS))
}

/// Starts or skips the runs that are due, and deletes old ones.
pub(crate) fn transactions(view: &JobSnapshot, now_ms: u64) -> Vec<Transaction> {
    let mut txns = Vec::new();
    for (name, stored) in view.jobs.iter().filter(|(_, job)| job.record.job.schedule.is_some()) {
        let (finished, active): (Vec<_>, Vec<_>) =
            view.runs_of(name).into_iter().partition(|run| view.has_ended(&run.record));
        txns.extend(handle_due_run(view, stored, active.len(), now_ms));
        txns.extend(follow_clock_back(stored, now_ms));
        txns.extend(finished.into_iter().rev().skip(FINISHED_RUNS_MAX).map(prune_job));
    }
    txns
}

/// Brings back a next time that a clock far ahead has set. The schedule would otherwise rest until then.
fn follow_clock_back(stored: &Stored<JobRecord>, now_ms: u64) -> Option<Transaction> {
    let job = &stored.record.job;
    let schedule = job.schedule.as_ref().filter(|_| !stored.record.stopped)?;
    let horizon_ms = now_ms + CLOCK_SKEW_MAX_MS;
    let next_ms = stored.record.schedule.next_ms.filter(|next_ms| *next_ms > horizon_ms)?;
    if schedule.next_after(horizon_ms)? >= next_ms {
        return None;
    }

    let mut record = stored.record.clone();
    record.schedule.next_ms = schedule.next_after(now_ms);
    let key = keys::job(&job.name);
    Some(Transaction {
        events: Vec::new(),
        conditions: vec![Condition::Modified(key.clone(), stored.modified)],
        changes: vec![Change::Put(key, encode(&record), 0)],
    })
}

fn handle_due_run(
    view: &JobSnapshot,
    stored: &Stored<JobRecord>,
    active_runs: usize,
    now_ms: u64,
) -> Option<Transaction> {
    let job = &stored.record.job;
    let schedule = job.schedule.as_ref().filter(|_| !stored.record.stopped)?;
    let due_ms = stored.record.schedule.next_ms.filter(|due_ms| *due_ms <= now_ms)?;
    let run = job.run_at(due_ms);
    let skip = if schedule.missed == MissedRuns::Skip && now_ms - due_ms > START_DEADLINE_MS {
        Some(SkipReason::Missed)
    } else if view.jobs.contains_key(&run.name) {
        Some(SkipReason::Exists)
    } else if schedule.overlap == Overlap::Skip && active_runs > 0 {
        Some(SkipReason::Overlap)
    } else {
        (active_runs >= ACTIVE_RUNS_MAX).then_some(SkipReason::TooManyRuns)
    };
    // Runs that are late but not missed still start, so a change of leader drops none.
    let late_since_ms = now_ms.saturating_sub(START_DEADLINE_MS);
    let is_catching_up = skip != Some(SkipReason::Missed) && due_ms < late_since_ms;
    let handled_ms = if is_catching_up { now_ms } else { due_ms.max(late_since_ms) };
    let mut record = stored.record.clone();
    record.schedule.next_ms = schedule.next_after(handled_ms);
    let key = keys::job(&job.name);
    let name = job.name.clone();
    let mut conditions = vec![Condition::Modified(key.clone(), stored.modified)];
    let mut changes = Vec::new();
    let event = match skip {
        Some(reason) => {
            record.schedule.skipped += 1;
            record.schedule.last_skipped = Some((due_ms, reason));
            JobEvent::RunSkipped { job: name, run: run.name, reason }
        }
        None => {
            let run_key = keys::job(&run.name);
            conditions.push(Condition::Modified(run_key.clone(), 0));
            changes.push(Change::Put(
                run_key,
                encode(&JobRecord::from_submission(&run, None, now_ms)),
                0,
            ));
            JobEvent::RunSubmitted { job: name, run: run.name }
        }
    };
    changes.push(Change::Put(key, encode(&record), 0));
    Some(Transaction { events: vec![event], conditions, changes })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Job;
    use crate::model::scheduling::decide::next_timer_ms;
    use crate::model::tests::fake_keyspace::FakeKeyspace;

    const HOUR_MS: u64 = 3_600_000;

    fn hourly(overlap: Overlap, missed: MissedRuns) -> FakeKeyspace {
        let schedule = Some(Schedule { overlap, missed, ..Schedule::new("@hourly") });
        let job =
            Job { name: "a".into(), command: vec!["true".into()], schedule, ..Job::default() };
        assert_eq!(job.validate(), Ok(()));
        let mut keys = FakeKeyspace::default();
        keys.put(keys::job("a"), encode(&JobRecord::from_submission(&job, None, 1)), 0);
        keys
    }

    /// Runs the scheduler until it is idle, and returns the names of the runs.
    fn runs_at(keys: &mut FakeKeyspace, now_ms: u64) -> Vec<String> {
        while let Some(txn) = transactions(&keys.snapshot(), now_ms).pop() {
            assert!(keys.write(&txn.conditions, txn.changes));
        }
        keys.snapshot().runs_of("a").iter().map(|run| run.record.job.name.clone()).collect()
    }

    fn stop(keys: &mut FakeKeyspace, name: &str) {
        let record = JobRecord { stopped: true, ..keys.snapshot().jobs[name].record.clone() };
        keys.put(keys::job(name), encode(&record), 0);
    }

    fn state(keys: &FakeKeyspace) -> ScheduleState {
        keys.snapshot().jobs["a"].record.schedule.clone()
    }

    #[test]
    fn run_is_skipped_while_another_is_unfinished() {
        let keys = &mut hourly(Overlap::Skip, MissedRuns::RunOnce);
        assert!(runs_at(keys, HOUR_MS - 1).is_empty());
        assert_eq!(next_timer_ms(&keys.snapshot(), HOUR_MS - 7), Some(7));
        assert!(keys.snapshot().cluster_state(0).pending.is_empty(), "it has no tasks of its own");
        assert_eq!(runs_at(keys, HOUR_MS), ["a.19700101T010000Z"]);
        assert_eq!(runs_at(keys, 2 * HOUR_MS).len(), 1);
        assert_eq!(state(keys).last_skipped, Some((2 * HOUR_MS, SkipReason::Overlap)));
        stop(keys, "a.19700101T010000Z");
        assert_eq!(runs_at(keys, 3 * HOUR_MS).len(), 2);
        assert!(keys.snapshot().schedule_statuses()[0].last_run_failed);
        stop(keys, "a");
        assert_eq!((runs_at(keys, 4 * HOUR_MS).len(), state(keys).skipped), (2, 1));
    }

    #[test]
    fn schedule_goes_on_after_the_clock_was_ahead() {
        let keys = &mut hourly(Overlap::Allow, MissedRuns::RunOnce);
        assert_eq!(runs_at(keys, 24 * HOUR_MS), ["a.19700101T010000Z"]);
        assert_eq!(runs_at(keys, 25 * HOUR_MS).len(), 2);

        // A small difference between the schedulers' clocks changes nothing.
        runs_at(keys, 25 * HOUR_MS - 30_000);
        assert_eq!(state(keys).next_ms, Some(26 * HOUR_MS));

        runs_at(keys, 1_000);
        assert_eq!(runs_at(keys, HOUR_MS).len(), 2, "that run has already been started");
        assert_eq!(runs_at(keys, 2 * HOUR_MS).last().unwrap(), "a.19700101T020000Z");
    }

    #[test]
    fn missed_runs_start_once_or_not_at_all() {
        let keys = &mut hourly(Overlap::Allow, MissedRuns::RunOnce);
        assert_eq!(runs_at(keys, 5 * HOUR_MS + 1_000), ["a.19700101T010000Z"]);
        assert_eq!(state(keys).next_ms, Some(6 * HOUR_MS));

        let keys = &mut hourly(Overlap::Allow, MissedRuns::Skip);
        assert_eq!(runs_at(keys, 5 * HOUR_MS + 1_000), ["a.19700101T050000Z"]);
        assert_eq!(state(keys).last_skipped, Some((HOUR_MS, SkipReason::Missed)));
    }

    #[test]
    fn unfinished_and_finished_runs_are_bounded() {
        let keys = &mut hourly(Overlap::Allow, MissedRuns::RunOnce);
        let mut runs = Vec::new();
        for hour in 1..=105 {
            runs = runs_at(keys, hour * HOUR_MS);
        }
        assert_eq!((runs.len(), state(keys).skipped), (ACTIVE_RUNS_MAX, 5));
        for run in &runs {
            stop(keys, run);
        }
        assert_eq!(runs_at(keys, 105 * HOUR_MS), runs[ACTIVE_RUNS_MAX - FINISHED_RUNS_MAX..]);
    }

    #[test]
    fn replacing_the_command_keeps_a_run_that_is_due() {
        let before = hourly(Overlap::Skip, MissedRuns::RunOnce).snapshot().jobs["a"].record.clone();
        let job = Job { command: vec!["false".into()], ..before.job.clone() };
        let after = JobRecord::from_submission(&job, Some(&before), HOUR_MS + 1);
        assert_eq!(after.schedule.next_ms, Some(HOUR_MS));
        assert!(
            Schedule::new("0 0 30 2 *").validate().is_err_and(|error| error.contains("no date"))
        );
    }
}
