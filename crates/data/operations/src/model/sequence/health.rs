//! The phases after the switch: awaiting health, and then finishing or going back.

use super::{
    Aftermath, Directory, Effect, Failure, Health, Outcome, Phase, Sequence, Source, Step, Wait,
};
use crate::model::moment_copy::due_fallback;
use crate::model::reseed::{ReseedProgress, confirm_reseed, reseed_progress};
use synod_jobs_records::state::keys;
use synod_jobs_records::volumes::load::running_instance;
use synod_jobs_records::volumes::orphans::orphaned_volumes;
use synod_jobs_records::volumes::standby::is_out_of_reach;
use synod_jobs_records::{Job, JobSnapshot, JobWrite};

/// The number of times that a seed may exit before the wait for it ends.
const EXITS_MAX: usize = 3;
/// How long a node may take to report a replaced directory as an orphan.
const ORPHAN_TIMEOUT_MS: u64 = 90_000;
const MAY_HAVE_SERVED: &str = "the restored data may have had clients meanwhile";

/// What one attempt has seen of the services.
#[derive(Clone, Debug, Default)]
pub struct Watch {
    /// The seed's last exit at the first look, and each later one.
    exits_ms: Vec<Option<u64>>,
    /// When each instance became healthy, by its node's clock.
    healthy_ms: Vec<u64>,
    /// The first sight of exactly these times.
    healthy_since_ms: Option<u64>,
}

impl Sequence {
    /// Returns since when this attempt has seen all services healthy.
    pub fn healthy_since_ms(&self) -> Option<u64> {
        self.watch.healthy_since_ms
    }

    /// Returns the directories that the services are to run with.
    fn target(&self) -> &[Directory] {
        self.state.back.as_ref().unwrap_or(&self.state.new)
    }

    fn service_name(&self) -> Option<&str> {
        match &self.state.health {
            Health::Database { job, .. } | Health::NewService { job, .. } => Some(job),
            Health::Deferred | Health::Services { .. } => None,
        }
    }

    /// Returns the current spec of the database or the new service, unless it is stopped.
    pub fn service<'a>(&self, view: &'a JobSnapshot) -> Option<&'a Job> {
        let record = &view.jobs.get(self.service_name()?)?.record;
        (!record.stopped).then_some(&record.job)
    }

    /// Returns the number of the seed's exits since the first call.
    fn count_exits(&mut self, view: &JobSnapshot) -> usize {
        let task = self.service_name().and_then(|name| view.task(name, seed_of(self.target())));
        let exit_ms = task.and_then(|task| task.attempts.last()).map(|run| run.at_ms);

        self.watch.exits_ms.push(exit_ms);
        self.watch.exits_ms.dedup();
        self.watch.exits_ms.iter().skip(1).flatten().count()
    }

    /// Fails if the volumes no longer have the data that they were switched to.
    fn check_target(&self, view: &JobSnapshot) -> Result<(), String> {
        // Restored data is still the same after a failover. A move has then missed its aim.
        let may_move =
            self.service_name().is_none() && !matches!(self.state.source, Source::Move { .. });

        for Directory { id, .. } in self.target() {
            let record = view.volumes.get(&id.key()).map(|stored| &stored.record);
            let has_moved = record.is_some_and(|record| {
                record.moved_from_ms == Some(id.created_ms) || record.switched_by == self.state.id
            });
            match record {
                Some(record) if record.created_ms == id.created_ms => {}
                Some(_) if has_moved && may_move => {}
                Some(record) if has_moved => {
                    let label = keys::label(&id.key());
                    return Err(format!("{label} has gone on to {} meanwhile", record.node));
                }
                _ => return Err("another command has changed them meanwhile".into()),
            }
        }
        Ok(())
    }

    pub fn start(&mut self, view: &JobSnapshot, last: Option<Outcome>) -> Option<Step> {
        if let Some(write) = self.wakeups.pop() {
            return Some(Step::Commit(Box::new(write)));
        }
        if let Err(reason) = self.check_target(view) {
            return self.fail(Aftermath::Switched, reason);
        }

        self.count_exits(view);
        let must_start = match self.state.health {
            Health::Database { .. } => self.service(view).is_none(),
            Health::NewService { .. } => true,
            Health::Deferred | Health::Services { .. } => false,
        };
        match last {
            Some(Outcome::Failed(reason)) => self.fail(Aftermath::Switched, reason),
            Some(Outcome::Succeeded) => self.enter(Phase::AwaitHealth),
            _ if must_start => Some(Step::Run(Effect::Start)),
            _ => self.enter(Phase::AwaitHealth),
        }
    }

    pub(super) fn await_health(&mut self, view: &JobSnapshot, now_ms: u64) -> Option<Step> {
        if let Err(reason) = self.check_target(view) {
            return self.fail(Aftermath::Switched, reason);
        }

        if self.state.back.is_none() && self.due_fallback(view).is_some() {
            // An exit from before the first look may be that of other data, on a node whose clock is ahead.
            let limit_ms = self.state.health.timeout_ms();
            let is_late =
                self.waiting_since_ms.is_some_and(|ms| now_ms.saturating_sub(ms) > limit_ms);
            if self.count_exits(view) > 0 || is_late {
                self.state.back = Some(Vec::new());
                return self.enter(Phase::GoBack);
            }
        }

        let obstacle = match (self.state.health.clone(), self.service(view)) {
            (Health::Deferred, _) => return self.enter(Phase::Done),
            (Health::Services { .. }, _) => Ok(self.watch_services(view, now_ms)),
            (Health::Database { .. }, Some(job)) => self.watch_database(view, job),
            (Health::NewService { job, .. }, Some(_)) => match healthy_ms(view, &job, 0) {
                Some(_) => Ok(None),
                None if self.count_exits(view) > 0 => Err(format!("{job} has exited")),
                None => Ok(Some(Wait::Unhealthy { job })),
            },
            (Health::Database { job, .. } | Health::NewService { job, .. }, None) => {
                Err(format!("{job} was stopped meanwhile"))
            }
        };
        let limit_ms = self.state.health.timeout_ms();
        match obstacle {
            Ok(None) => self.enter(Phase::Finish),
            Ok(Some(wait)) => self.wait(wait, now_ms, limit_ms, Aftermath::Switched),
            Err(reason) => self.fail(Aftermath::Switched, reason),
        }
    }

    fn watch_services(&mut self, view: &JobSnapshot, now_ms: u64) -> Option<Wait> {
        let volumes = &self.state.volumes;
        let earlier_ms = self.watch.healthy_since_ms.take();
        let mut times = Vec::new();
        let mut stay_ms = 0;

        let jobs = view.jobs_with(volumes).into_iter();
        for job in jobs.filter(|job| job.is_service && !view.is_finished(job)) {
            let mounts = |task: &u32| job.mounted_keys(*task).any(|key| volumes.contains(&key));
            for task in (0..job.count).filter(mounts) {
                let Some(time) = healthy_ms(view, &job.name, task) else {
                    return Some(Wait::Unhealthy { job: job.name.clone() });
                };
                times.push(time);
                stay_ms = job.min_healthy_millis().max(stay_ms);
            }
        }

        let since_ms = earlier_ms.filter(|_| times == self.watch.healthy_ms).unwrap_or(now_ms);
        self.watch.healthy_since_ms = Some(since_ms);
        self.watch.healthy_ms = times;
        if !matches!(self.state.source, Source::Move { .. }) {
            return None;
        }

        // Without a service, nothing else shows that the old directories are not the only ones.
        if let Some(lost) = self.state.new.iter().find(|new| is_out_of_reach(view, &new.id.key())) {
            return Some(Wait::OutOfReach { node: lost.node.clone() });
        }
        (now_ms.saturating_sub(since_ms) < stay_ms).then_some(Wait::Settling)
    }

    fn watch_database(&mut self, view: &JobSnapshot, job: &Job) -> Result<Option<Wait>, String> {
        let name = job.name.clone();
        let seed = seed_of(self.target());
        let exits = self.count_exits(view);
        let progress = reseed_progress(view, job, seed);
        self.state.has_served |= self.state.back.is_none() && progress != ReseedProgress::Electing;

        match progress {
            ReseedProgress::Done(_) => Ok(None),
            ReseedProgress::OtherPrimary(other) => Err(format!(
                "{name}/{other} is the primary instead of {name}/{seed}, which got the data"
            )),
            _ if exits >= EXITS_MAX => Err(format!("{name}/{seed} keeps exiting")),
            ReseedProgress::Electing => Ok(Some(Wait::Electing { job: name, seed })),
            ReseedProgress::Copying(replicas) => Ok(Some(Wait::CatchingUp { job: name, replicas })),
        }
    }

    pub fn finish(&mut self, view: &JobSnapshot, last: Option<Outcome>) -> Option<Step> {
        match last {
            Some(Outcome::Failed(reason)) => return self.fail(Aftermath::OldDataRemains, reason),
            Some(Outcome::Succeeded) => return self.enter(Phase::Done),
            _ => {}
        }
        if let Err(reason) = self.check_target(view) {
            return self.fail(Aftermath::Switched, reason);
        }

        if self.state.source == (Source::Move { deletes_old: true })
            && self.has_switched(view)
            && let Some(by_ms) = self.state.new.first().map(|new| new.id.created_ms)
        {
            // What an earlier attempt has seen is too old to justify a deletion.
            return match self.watch.healthy_since_ms {
                Some(_) => Some(Step::Run(Effect::DeleteOld { by_ms })),
                None => self.enter(Phase::AwaitHealth),
            };
        }

        let confirmation = self.service(view).map(|job| confirm_reseed(&view.volumes, job));
        if let Some(write) = confirmation.filter(|write| !write.changes.is_empty()) {
            return Some(Step::Commit(Box::new(write)));
        }

        match self.state.back {
            Some(_) => Some(Step::Failed(self.failed_replay(Aftermath::Returned))),
            None => self.enter(Phase::Done),
        }
    }

    /// Returns the former primary's instance and directory, if the new data cannot have had a client.
    fn due_fallback(&self, view: &JobSnapshot) -> Option<(u32, u64)> {
        let new = &self.state.new;
        if self.state.has_served || !super::is_any_assigned(view, new) {
            return None;
        }

        due_fallback(view, self.service(view)?, seed_of(new))
    }

    pub(super) fn go_back(
        &mut self,
        view: &JobSnapshot,
        now_ms: u64,
        last: Option<Outcome>,
    ) -> Option<Step> {
        match last {
            Some(Outcome::Failed(reason)) => return self.fail(Aftermath::Switched, reason),
            Some(Outcome::Planned(switch)) => {
                self.set_switch(*switch);
                self.session = None;
                self.watch = Watch::default();
                return self.enter(Phase::Stop);
            }
            _ => {}
        }

        let Some((job, fallback)) = self.service(view).zip(self.due_fallback(view)) else {
            return self.fail(Aftermath::Switched, MAY_HAVE_SERVED.into());
        };
        let mut orphans = orphaned_volumes(view);
        match orphans.find(|(_, id)| job.owns(&id.name) && (id.instance, id.created_ms) == fallback)
        {
            Some((node, id)) => {
                let orphan = Directory { node: node.to_owned(), id: id.clone() };
                Some(Step::Run(Effect::PlanReturn(orphan)))
            }
            None => self.wait(Wait::Orphan, now_ms, ORPHAN_TIMEOUT_MS, Aftermath::Switched),
        }
    }

    /// Sets the holds for the way back. The seed keeps restarting, so its replay may yet succeed first.
    pub(super) fn hold_unused(&self, view: &JobSnapshot, mut write: Box<JobWrite>) -> Option<Step> {
        let Some(job) = self.service(view).filter(|_| self.due_fallback(view).is_some()) else {
            return self.fail(Aftermath::Switched, MAY_HAVE_SERVED.into());
        };

        let seed = seed_of(&self.state.new);
        write.require(keys::task(&job.name, seed), view.tasks.get(&(job.name.clone(), seed)));
        Some(Step::Commit(write))
    }

    fn failed_replay(&self, aftermath: Aftermath) -> Failure {
        let name = self.service_name().unwrap_or_default();
        let reason = format!("{name}/{} cannot replay the WAL", seed_of(&self.state.new));
        Failure { aftermath, reason }
    }

    pub(super) fn failure_to_return(&self, reason: &str) -> Failure {
        self.failed_replay(Aftermath::NotReturned(reason.to_owned()))
    }
}

fn seed_of(directories: &[Directory]) -> u32 {
    directories.first().map_or(0, |directory| directory.id.instance)
}

/// The record of a run that has lost its grant may still say that it is healthy.
fn healthy_ms(view: &JobSnapshot, job: &str, instance: u32) -> Option<u64> {
    running_instance(view, job, instance)?.0.healthy_ms
}
