//! Computes the leader's next write for an application.

use super::archive::{self, BYTES_MAX, CHANGES_MAX};
use super::migrations::awaited_seeder;
use super::probes::Verdict;
use super::progress::{completion_progress, has_completed, rollout_progress, serves};
use super::record::{Baseline, fingerprint, guarded, put_target, sized};
use super::turns::awaits_turn;
use super::{
    Action, Aftermath, Archive, Chores, Cluster, Failure, FailureAction, Intent, Progress,
    ReleaseRequest, Run, RunKind, RunState, Step, StepState, Target, routes,
};
use crate::model::scheduling::decide::Transaction;
use crate::model::services::rollout::has_started;
use crate::model::state::keys;
use crate::model::state::records::decode;
use crate::model::volumes::postgres_major::check_postgres_major;
use crate::{
    Job, JobChange, JobError, JobEvent, JobRecord, JobSnapshot, JobWrite, ReadRange, lone_service,
};
use synod_base::is_planted;
use synod_client::{Change, Condition};

/// The most changes that the write of one job has.
const CHANGES_PER_JOB: usize = 3;
/// The number of failures that keep their stderr, so that the target stays small.
const QUOTED_FAILURES_MAX: usize = 5;
/// How long a failed release goes on if its services recover, ms. Later, nobody expects its other steps.
const RESUME_MS: u64 = 3_600_000;

/// The leader's next task for an application.
#[derive(Debug)]
pub enum Advance {
    Commit(Transaction),
    /// Do the chores, which may be repeated, and then commit.
    Finish(Chores, Transaction),
    /// Submit this rollback.
    Undo(ReleaseRequest),
}

/// Returns the next task, or `None` while the application waits for its jobs. After a
/// [`JobError::Invalid`], call [`abandon`].
pub fn advance(cluster: Cluster<'_>, application: &str) -> Result<Option<Advance>, JobError> {
    let Some(stored) = cluster.jobs.targets.get(application) else { return Ok(None) };
    let archive = Archive { read: cluster.read, application };
    let mut target = stored.record.clone();
    let mut txn = guarded(application, Some(stored));
    if std::mem::take(&mut target.is_restored) {
        target.points.returned.iter_mut().for_each(|returned| returned.is_pending = false);
        for run in target.release.iter_mut().chain(&mut target.operation) {
            run.undoes_failure = false;
            run.resumes_until_ms = None;
            if run.state.is_active() {
                let reason = "the cluster was restored from a backup";
                txn.events.push(run.enter(application, RunState::Cancelled, reason));
            }
        }
    } else if let Some(returned) = target.pending_return() {
        return Ok(Some(Advance::Undo(returned.request(application))));
    } else if target.needs_sweep {
        // A release that cannot be read may need any spec.
        let garbage = archive.garbage(&target).unwrap_or_default();
        target.needs_sweep = garbage.len() > CHANGES_MAX;
        txn.changes.extend(garbage.into_iter().take(CHANGES_MAX).map(Change::Delete));
    } else if let Some(run) = &target.release
        && run.state == RunState::Failed
        && run.undoes_failure
    {
        let intent = Intent::Rollback { to: target.fallback_release(), widen_access: false };
        let application = application.to_owned();
        let id = run.undo_id();
        let request = ReleaseRequest { application, id, dry_run: false, intent, seen: None };
        return Ok(Some(Advance::Undo(request)));
    } else if let Some(chores) = (Round { cluster, archive, txn: &mut txn }).run(&mut target)? {
        if !chores.removes_application {
            txn.changes.push(put_target(application, &target));
        }
        return Ok(Some(Advance::Finish(chores, txn)));
    }
    if target == stored.record && txn.changes.is_empty() {
        return Ok(None);
    }
    txn.changes.push(put_target(application, &target));
    Ok(Some(Advance::Commit(txn)))
}

/// Deletes the releases of a service without an application, once its record has been deleted or
/// another application has taken it over.
pub fn forget_lone_service(
    read: ReadRange<'_>,
    application: &str,
    revision: i64,
) -> Result<Option<Transaction>, JobError> {
    let Some(name) = lone_service(application) else { return Ok(None) };
    let stored = archive::read_key(read, &keys::job(name))?;

    // An unreadable record may still be the service's.
    let is_kept = stored.as_ref().is_some_and(|entry| {
        decode::<JobRecord>(&entry.value).is_none_or(|record| record.job.belongs_to(application))
    });
    if is_kept {
        return Ok(None);
    }

    let conditions = vec![
        Condition::Modified(keys::job(name), stored.map_or(0, |entry| entry.modified)),
        Condition::Modified(keys::target(application), revision),
    ];
    let changes = vec![
        Change::DeleteAll(archive::prefix(application)),
        Change::Delete(keys::target(application)),
    ];
    Ok(Some(Transaction { events: Vec::new(), conditions, changes }))
}

/// Ends the work for an application that the leader cannot do.
pub fn abandon(view: &JobSnapshot, application: &str, reason: &str) -> Option<Transaction> {
    let stored = view.targets.get(application)?;
    let mut target = stored.record.clone();
    let mut txn = guarded(application, Some(stored));
    target.needs_sweep = false;
    if let Some(returned) = target.points.returned.as_mut().filter(|returned| returned.is_pending) {
        returned.is_pending = false;
        returned.error = reason.to_owned();
    }
    for run in target.release.iter_mut().chain(&mut target.operation) {
        run.resumes_until_ms = None;
        if run.state.is_active() {
            txn.events.push(run.enter(application, RunState::Failed, reason));
        } else if run.state == RunState::Failed && std::mem::take(&mut run.undoes_failure) {
            let reason = format!("the automatic rollback is not possible: {reason}");
            txn.events.push(run.enter(application, RunState::Failed, &reason));
        }
    }
    txn.changes.push(put_target(application, &target));
    Some(txn)
}

/// The computation of one transaction.
pub(super) struct Round<'a> {
    pub cluster: Cluster<'a>,
    pub archive: Archive<'a>,
    pub txn: &'a mut Transaction,
}

impl Round<'_> {
    fn run(&mut self, target: &mut Target) -> Result<Option<Chores>, JobError> {
        // One run at a time may write, because two could write the same job.
        for slot in [|t: &mut Target| t.operation.take(), |t: &mut Target| t.release.take()] {
            let Some(mut run) = slot(target) else { continue };
            let chores = match run.state {
                RunState::Running => self.take_steps(&mut run, target).map(|()| None),
                RunState::Finishing => self.finish(&mut run, target),
                RunState::Failed if !target.runs().any(|other| other.state.is_active()) => {
                    self.resume(&mut run).map(|()| None)
                }
                _ => Ok(None),
            };
            match run.kind {
                RunKind::Release(_) => target.release = Some(run),
                _ => target.operation = Some(run),
            }
            if !matches!(chores, Ok(None)) || !self.txn.changes.is_empty() {
                return chores;
            }
        }
        Ok(None)
    }

    fn take_steps(&mut self, run: &mut Run, target: &mut Target) -> Result<(), JobError> {
        let application = self.archive.application;
        if let RunKind::Release(number) = run.kind {
            if !self.await_upgrades(run)? || !self.await_point(run, target)? {
                return Ok(());
            }

            let content = self.archive.release(number)?.content;
            let mut changes = self.cluster.route_changes(application, target, &content)?;
            changes
                .retain(|change| !change.is_in_use && (!target.is_closed || change.to.is_none()));
            if !changes.is_empty() {
                routes::apply(changes, &content.routes, target, self.txn);
                return Ok(());
            }
        }
        let mut is_busy = false;
        // A renamed service needs the ports and the volumes of the one that is stopped.
        let mut is_stopping = false;
        for index in 0..run.steps.len() {
            let before = run.steps[index].state.clone();
            let is_stop = run.steps[index].action == Action::Stop;
            let is_open = matches!(before, StepState::Waiting | StepState::Submitted);
            if is_open && self.is_lost_bystander(run, index) {
                run.steps[index].state = StepState::Done;
            } else if before == StepState::Waiting && (is_stop || !is_stopping) {
                is_busy |= self.begin(run, index)?;
            } else if matches!(before, StepState::Submitted | StepState::Healthy) {
                run.steps[index].state = self.observe(&run.steps[index]);
            }
            let is_quoted = before != run.steps[index].state
                && matches!(run.steps[index].state, StepState::Failed(_))
                && run.failures().count() <= QUOTED_FAILURES_MAX;
            let step = &mut run.steps[index];
            if step.state != before {
                if let (StepState::Failed(failure), false) = (&mut step.state, is_quoted) {
                    failure.stderr.clear();
                }
                if step.action == Action::Start {
                    target.dropped.remove(&step.job);
                }
                self.log(&run.kind, step);
            }
            is_busy |= step.state == StepState::Submitted;
            is_stopping |= is_stop && !step.state.is_ready();
        }
        if is_busy || self.retry_early_failures(run) {
            return Ok(());
        }
        if run.failures().next().is_some() {
            self.fail(run);

            // The user may have started the original meanwhile, so a late recovery must not open a copy.
            run.resumes_until_ms.take_if(|_| target.is_closed);
        } else if run.steps.iter().all(|step| step.state != StepState::Healthy) {
            // Closed containers would refuse the balancers' probes like any other visitor.
            if target.is_closed && matches!(run.kind, RunKind::Release(_)) {
                target.is_closed = false;
                return Ok(());
            }

            match self.verify(run, target)? {
                Verdict::Wait => {}
                Verdict::Pass => self.conclude(run)?,
                Verdict::Fail(error) => {
                    // The user may complete a new site by hand, as by creating its tables.
                    let check = &run.verification;
                    if !run.undoes_failure && check.failing.keys().all(|one| check.is_new(one)) {
                        run.resumes_until_ms = Some(self.cluster.now_ms + RESUME_MS);
                    }
                    self.txn.events.push(run.enter(application, RunState::Failed, &error));
                }
            }
        }
        Ok(())
    }

    /// Ends a run in which a step has failed.
    fn fail(&mut self, run: &mut Run) {
        let is_paused = |step: &Step| {
            matches!(step.state, StepState::Failed(_))
                && step.policy.action == Some(FailureAction::Pause)
        };
        run.undoes_failure &= !run.steps.iter().any(is_paused);

        let may_recover =
            run.failures().all(|(_, failure)| failure.aftermath == Some(Aftermath::Retrying));
        if may_recover && run.number() > 0 && !run.undoes_failure {
            run.resumes_until_ms = Some(self.cluster.now_ms + RESUME_MS);
        }
        self.txn.events.push(run.enter(self.archive.application, RunState::Failed, ""));
    }

    /// Continues a failed release once all versions that had failed have stayed healthy, and its
    /// routes work.
    fn resume(&mut self, run: &mut Run) -> Result<(), JobError> {
        run.resumes_until_ms.take_if(|until_ms| *until_ms <= self.cluster.now_ms);
        let is_failed = |step: &Step| matches!(step.state, StepState::Failed(_));
        let still_fails = |step: &Step| {
            is_failed(step) && !matches!(self.observe(step), StepState::Done | StepState::Finished)
        };
        if run.resumes_until_ms.is_none()
            || run.steps.iter().any(still_fails)
            || !self.cluster.have_routes_recovered(run)?
        {
            return Ok(());
        }

        for step in run.steps.iter_mut().filter(|step| is_failed(step)) {
            step.state = StepState::Submitted;
        }
        run.resumes_until_ms = None;
        run.verification.failed = None;
        self.txn.events.push(run.enter(self.archive.application, RunState::Running, ""));
        Ok(())
    }

    /// Returns whether a step is for an unchanged service that is down with its machine, while the run
    /// changes only jobs that do not depend on it.
    fn is_lost_bystander(&self, run: &Run, index: usize) -> bool {
        let view = self.cluster.jobs;
        let is_changed = |step: &Step| step.action != Action::Unchanged;
        let step = &run.steps[index];
        if is_changed(step)
            || view.describe_lost_volume(&step.job).is_none()
            || view.record(&step.job).is_none_or(|record| {
                !record.job.is_service || record.rollout.in_progress || serves(view, record)
            })
        {
            return false;
        }

        let mut is_needed = Vec::from_iter(run.steps.iter().map(is_changed));
        for (position, step) in run.steps.iter().enumerate().rev() {
            for (other, _) in step.after.iter().filter(|(other, _)| *other < position) {
                is_needed[*other] |= is_needed[position];
            }
        }
        is_needed.contains(&true) && !is_needed[index]
    }

    pub(super) fn log(&mut self, run: &RunKind, step: &Step) {
        let application = self.archive.application.to_owned();
        let run = run.clone();
        let job = step.job.clone();
        let action = step.action;
        let state = Box::new(step.state.clone());
        self.txn.events.push(JobEvent::StepChanged { application, run, job, action, state });
    }

    /// Begins a step if its dependencies are ready. Returns whether it is due, but has to wait.
    pub(super) fn begin(&mut self, run: &mut Run, index: usize) -> Result<bool, JobError> {
        let view = self.cluster.jobs;
        // A service that runs is changed, and a migration is repeated, only once its dependencies
        // cannot be rolled back.
        let is_start = matches!(run.steps[index].action, Action::Start | Action::Retry)
            && view.record(&run.steps[index].job).is_none_or(|record| record.job.is_service);
        let has_started = |other: &Step| {
            other.state == StepState::Submitted
                && other.action != Action::Stop
                && view.record(&other.job).is_some_and(|record| {
                    record.job.is_service
                        && record.rollout.version == other.version
                        && has_started(view, record)
                })
        };
        for (other, needs_health) in run.steps[index].after.clone() {
            let is_ready = |other: &&Step| {
                other.state.is_ready() || is_start && !needs_health && has_started(other)
            };
            let Some(other) = run.steps.get(other).filter(is_ready) else {
                return Ok(false);
            };
            let is_service = view.record(&other.job).is_some_and(|record| record.job.is_service);
            let has_exited = matches!(other.state, StepState::Finished | StepState::Skipped);
            if needs_health && is_service && has_exited {
                let reason = format!(
                    "{} needs {} to be healthy, but that has exited; use `service_completed_successfully`",
                    run.steps[index].job, other.job
                );
                run.steps[index].state = StepState::Failed(reason.into());
                return Ok(false);
            }
        }
        if awaits_turn(view, run, index, self.cluster.now_ms) {
            return Ok(run.failures().next().is_none());
        }
        if !self.has_room() {
            return Ok(true);
        }
        match self.plan_write(run, &run.steps[index]) {
            Ok(write) => self.write_step(run, index, write),
            Err(JobError::Stopping(_)) => return Ok(true),
            Err(JobError::StillActive(name))
                if view.record(&name).is_some_and(|r| !r.job.is_lasting()) =>
            {
                return Ok(true);
            }
            Err(error @ JobError::Cluster(_)) => return Err(error),
            Err(error) => run.steps[index].state = StepState::Failed(error.to_string().into()),
        }
        Ok(run.steps[index].state == StepState::Waiting)
    }

    /// Adds a step's write to the transaction, and records that the step has begun.
    pub(super) fn write_step(&mut self, run: &mut Run, index: usize, mut write: JobWrite) {
        let ready = changed_and_ready(run);
        let number = run.number();
        let step = &mut run.steps[index];
        let live = self.cluster.jobs.record(&step.job);

        step.version = write.record.as_ref().or(live).map_or(0, |one| one.rollout.version);
        (step.state, step.ready_before) = (StepState::Submitted, Some(ready));
        if write.changes.is_empty() {
            step.state = match self.observe(step) {
                StepState::Finished => StepState::Skipped,
                state => state,
            };
        } else if is_planted("releases: a step is recorded after its write") {
            (step.state, step.action) = (StepState::Waiting, Action::Start);
        }

        write.sign(run.user.clone(), run.id, self.cluster.now_ms);
        if number > 0 && step.action != Action::Stop {
            write.credit(number, live);
        }
        self.txn.conditions.extend(write.conditions);
        self.txn.changes.extend(write.changes);
    }

    /// Returns whether the transaction can take the write of another job.
    fn has_room(&self) -> bool {
        let size =
            |change: &Change| if let Change::Put(_, value, _) = change { value.len() } else { 0 };
        // A quota is checked against the stored jobs.
        let has_quota = self.cluster.jobs.application(self.archive.application).limits_jobs();
        self.txn.changes.is_empty()
            || !has_quota
                && self.txn.changes.len() + CHANGES_PER_JOB <= CHANGES_MAX
                && self.txn.changes.iter().map(size).sum::<usize>() < BYTES_MAX / 4
    }

    /// Returns the write of a step, which is empty if the job needs none.
    fn plan_write(&self, run: &Run, step: &Step) -> Result<JobWrite, JobError> {
        let Cluster { jobs: view, now_ms, .. } = self.cluster;
        let name = &step.job;
        let live = view.record(&step.job);
        view.check_job_readable(name).map_err(JobError::Invalid)?;
        let is_foreign = live.is_some_and(|one| !one.job.belongs_to(self.archive.application));
        if step.action == Action::Stop {
            return match live.filter(|_| !is_foreign) {
                Some(_) => view.prepare(&JobChange::Stop { name: name.clone() }, now_ms),
                None => Ok(JobWrite::default()),
            };
        }
        if is_foreign && run.is_confined {
            return Err(JobError::Invalid(format!("job {name:?} belongs to another application")));
        }
        live.map_or(Ok(()), |live| check_untouched(step, live))?;
        let spec = match (&step.spec, live.zip(step.baseline.as_ref())) {
            (Some(hash), Some((live, found))) => {
                sized(&self.archive.spec(hash)?, &live.job, found.size)
            }
            (Some(hash), None) => self.archive.spec(hash)?,
            (None, _) => live.ok_or_else(|| JobError::NotFound(name.clone()))?.job.clone(),
        };
        if (step.action == Action::Unchanged || step.upgrade.is_some())
            && live.is_some_and(|r| r.changed_fields(&spec).is_empty())
        {
            return Ok(JobWrite::default());
        }
        if run.is_confined {
            view.check_claims(&spec)
                .and_then(|()| view.check_volume_owners(&spec))
                .map_err(JobError::Invalid)?;
        }
        let is_rollback = match run.kind {
            RunKind::Release(number) => {
                matches!(self.archive.release(number)?.kind, super::ReleaseKind::Rollback(_))
            }
            _ => false,
        };

        let mut write =
            prepare_step(view, step.action, spec, (is_rollback, run.takes_over), now_ms)?;
        write.edit_record(|JobRecord { job, rollout, .. }| {
            if rollout.previous.is_some() && !is_rollback {
                rollout.caution = step.policy.caution(rollout.caution);
            }

            // A release restarts a service only so that it migrates its data again.
            if step.action == Action::Restart && run.number() > 0 {
                rollout.release = job.release_step();
            }
        });
        Ok(write)
    }

    fn observe(&self, step: &Step) -> StepState {
        let Cluster { jobs: view, now_ms, .. } = self.cluster;
        let progress = match (view.record(&step.job), step.action) {
            (None, Action::Stop) | (_, Action::Replace) => return StepState::Done,
            (Some(record), Action::Stop) => {
                return match record.stopped || view.has_ended(record) {
                    false => StepState::Failed(format!("{} was started again", step.job).into()),
                    true if view.has_ended(record) => StepState::Done,
                    true => StepState::Submitted,
                };
            }
            (Some(record), _) if record.job.schedule.is_some() => return StepState::Done,
            (Some(record), _) if !record.job.is_service => completion_progress(view, record),
            (Some(record), Action::Unchanged)
                if record.rollout.version == step.version
                    && serves(view, record)
                    && !is_planted("releases: a dependency needs all instances") =>
            {
                return StepState::Done;
            }
            _ => rollout_progress(view, &step.job, step.version, now_ms),
        };
        let has_exited = view.record(&step.job).is_some_and(|record| has_completed(view, record));
        match progress {
            Progress::Failed(Failure { aftermath: Some(Aftermath::Retrying), .. })
                if awaited_seeder(view, step, now_ms).is_some() =>
            {
                StepState::Submitted
            }
            Progress::Failed(failure) => StepState::Failed(failure),
            Progress::Pending => step.state.clone(),
            _ if has_exited => StepState::Finished,
            Progress::Usable => StepState::Healthy,
            Progress::Complete => StepState::Done,
        }
    }

    /// Repeats the steps of new services that have crashed before others were ready, because a program
    /// may need a service that it does not declare. Returns whether there are any.
    fn retry_early_failures(&mut self, run: &mut Run) -> bool {
        let ready = changed_and_ready(run);
        let mut has_retried = false;
        for step in &mut run.steps {
            let is_retrying = matches!(
                step.state,
                StepState::Failed(Failure { aftermath: Some(Aftermath::Retrying), .. })
            );
            let record = self.cluster.jobs.record(&step.job);
            if let Some(record) =
                record.filter(|one| one.rollout.version == step.version && !one.stopped)
                && is_retrying
                && step.ready_before.is_some_and(|before| before < ready)
            {
                (step.state, step.action) = (StepState::Waiting, Action::Retry);
                step.baseline = Some(Baseline::of(record));
                self.log(&run.kind, step);
                has_retried = true;
            }
        }
        has_retried
    }
}

fn changed_and_ready(run: &Run) -> usize {
    run.steps
        .iter()
        .filter(|step| step.action != Action::Unchanged && step.state.is_ready())
        .count()
}

/// Fails if someone has stopped or deployed a job since its step was planned.
fn check_untouched(step: &Step, live: &JobRecord) -> Result<(), JobError> {
    let name = &step.job;
    let found = step.baseline.as_ref();
    if !live.job.is_lasting() {
        return Ok(());
    }
    if live.stopped && found.is_some_and(|found| !found.is_stopped) {
        return Err(JobError::Invalid(format!("job {name:?} was stopped")));
    }
    let is_changed = found.is_none_or(|found| {
        (live.rollout.newest_version() > found.version || !live.job.is_service)
            && fingerprint(&live.job) != found.fingerprint
    });
    match is_changed {
        true => {
            Err(JobError::Invalid(format!("{name} was changed concurrently, and stays as it is")))
        }
        false => Ok(()),
    }
}

/// Returns the change with which a step gives a job this spec.
pub(super) fn change_of(spec: Job, restart: bool, take_over: bool) -> JobChange {
    let job = Box::new(spec);
    match job.is_service {
        true => JobChange::Deploy { job, anyway: true, restart, revision: None, take_over },
        false => JobChange::Submit { job, anyway: true, take_over },
    }
}

/// Builds the write that gives a job a spec.
pub(super) fn prepare_step(
    view: &JobSnapshot,
    action: Action,
    spec: Job,
    (is_rollback, take_over): (bool, bool),
    now_ms: u64,
) -> Result<JobWrite, JobError> {
    let stored = view.jobs.get(&spec.name);
    if let Some(stored) = stored.filter(|one| action == Action::Replace && one.record.stopped) {
        check_postgres_major(view, &spec).map_err(JobError::Invalid)?;
        let record = JobRecord { job: spec.to_stored(), ..stored.record.clone() };
        return Ok(JobWrite::replacing(Some(stored), record));
    }
    // Cancelling an update keeps the instances that it has not replaced yet.
    let open = stored.map(|one| &one.record).filter(|r| r.rollout.in_progress && !r.stopped);
    if let Some((live, previous)) = open.and_then(|r| Some((r, r.rollout.previous.as_ref()?)))
        && is_rollback
        // A retry has its spec already, so a sound update is somebody's restart.
        && (action != Action::Retry || live.rollout.failed.is_some())
        && previous.job.with_size_of(&live.job) == spec.to_stored()
    {
        let revert = JobChange::Revert {
            name: spec.name,
            version: Some(previous.number),
            widen_access: false,
        };
        return view.prepare(&revert, now_ms);
    }
    let restart = action == Action::Restart || action != Action::Retry && view.is_finished(&spec);
    let mut write = view.prepare(&change_of(spec, restart, take_over), now_ms)?;
    if is_rollback {
        write.edit_record(|record| record.rollout.mark_as_revert());
    }
    Ok(write)
}
