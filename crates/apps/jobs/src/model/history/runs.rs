//! Records the requests for runs, and credits the leader's steps to their authors.
//!
//! The author of a step comes from its request's entry, because an administrator can write any name
//! into a target.

use super::derive::{application_of_operation, readable, recovers_many};
use super::store::{get, scan};
use super::tenure::Sides;
use super::{Commit, Entry, History, Kind, RunOrigin, Verb};
use crate::JobError;
use crate::releases::{
    Action, Release, ReleaseKind, Run, RunKind, RunState, StepState, Target, release_key,
};
use crate::state::keys;
use crate::state::records::decode;
use crate::volumes::operations::{ACTIVE, Operation};
use synod_jobs_rules::changed_settings::shorten;

fn request_in(history: &History, id: u64) -> Option<(&Entry, &RunOrigin)> {
    let mut requests = history.0.iter().filter_map(|entry| Some((entry, entry.run.as_ref()?)));
    requests.find(|(_, origin)| origin.id == id)
}

/// Returns the run that has asked for a run's step, or without a job for its routes and secrets.
fn asker_in(history: &History, id: u64, job: Option<&str>) -> u64 {
    let earlier = request_in(history, id).and_then(|(_, origin)| match job {
        Some(job) => origin.inherited.get(job).copied(),
        None => origin.routes_from,
    });
    earlier.unwrap_or(id)
}

fn is_waiting(run: &Run, job: &str) -> bool {
    run.step(job).is_some_and(|step| step.state == StepState::Waiting)
}

/// Returns the run for which the leader writes a job, or with `None` anything else.
fn acting_run<'a>(old: &'a Target, new: Option<&Target>, job: Option<&str>) -> Option<&'a Run> {
    let active = || old.operation.iter().chain(&old.release).filter(|run| run.state.is_active());
    let takes_step = |run: &&Run| {
        let later = new.and_then(|target| target.runs().find(|later| later.id == run.id));
        job.zip(later).is_some_and(|(job, later)| is_waiting(run, job) && !is_waiting(later, job))
    };
    let writes_more =
        |run: &&Run| matches!(run.kind, RunKind::Release(_) | RunKind::Removal { .. });

    active().find(takes_step).or_else(|| active().find(writes_more))
}

fn run_entry(application: &str, run: &Run, verb: Verb) -> Entry {
    let name = match (&run.kind, &run.steps[..]) {
        (RunKind::Release(_) | RunKind::Removal { .. }, _) | (_, []) => application.to_owned(),
        (_, steps) => Vec::from_iter(steps.iter().map(|step| step.job.as_str())).join(", "),
    };
    Entry::new(application, Kind::Run, &shorten(&format!("{} of {name}", run.kind)), verb)
}

impl Commit<'_> {
    /// Describes the runs that a write of a target begins, cancels or fails.
    pub fn runs(&self, application: &str, sides: &Sides) -> Result<Vec<Entry>, JobError> {
        let [old, Some(new)] = readable::<Target>(sides) else { return Ok(Vec::new()) };

        let mut entries = Vec::new();
        for run in new.release.iter().chain(&new.operation) {
            let known = old.iter().flat_map(Target::runs).find(|known| known.id == run.id);
            let is_idle = run.steps.iter().all(|step| step.action == Action::Unchanged);
            let verb = match (known, run.state) {
                // The deployment of an unchanged file only waits for the services.
                (None, _) if run.kind == RunKind::Start && is_idle => continue,
                (None, _) => {
                    let previous = old.as_ref().and_then(|old| old.release.as_ref());
                    entries.push(self.request(application, run, previous)?);
                    continue;
                }
                (Some(known), state) if known.state == state => continue,
                (_, RunState::Cancelled) => Verb::Cancelled,
                (_, RunState::Failed) => Verb::Failed,
                _ => continue,
            };
            entries.push(run_entry(application, run, verb));
        }
        Ok(entries)
    }

    fn request(
        &self,
        application: &str,
        run: &Run,
        previous: Option<&Run>,
    ) -> Result<Entry, JobError> {
        let written = self.written(release_key(application, run.number()).as_bytes());
        let release = written.and_then(|[_, after]| decode::<Release>(after.as_ref()?));
        let is_by_hand = release.as_ref().is_some_and(|one| {
            matches!(
                one.kind,
                ReleaseKind::Variables(_)
                    | ReleaseKind::Update(_)
                    | ReleaseKind::ServiceRollback { .. }
            )
        });
        let kind = release.map(|release| release.origin());

        let mut origin = RunOrigin { id: run.id, ..RunOrigin::default() };
        if let Some(superseded) = previous.filter(|old| old.state.is_active() && run.number() > 0) {
            let history = History::read(self.read, application)?;
            for step in run.steps.iter().filter(|step| is_waiting(superseded, &step.job)) {
                if superseded.step(&step.job).is_some_and(|old| old.spec == step.spec) {
                    let asker = asker_in(&history, superseded.id, Some(&step.job));
                    origin.inherited.insert(step.job.clone(), asker);
                }
            }
            origin.routes_from = is_by_hand.then(|| asker_in(&history, superseded.id, None));
        }

        let reason = kind.map(|kind| match previous {
            Some(worse)
                if self.author.is_synod
                    && worse.state == RunState::Succeeded
                    && run.id == worse.undo_id() =>
            {
                format!("{kind}, because {} was worse", worse.kind)
            }
            Some(failed) if self.author.is_synod => {
                format!("{kind}, because {} failed", failed.kind)
            }
            _ => kind,
        });
        // Synod removes an application by itself for no other reason.
        let has_expired = self.author.is_synod && matches!(run.kind, RunKind::Removal { .. });
        Ok(Entry {
            reason: reason
                .or_else(|| has_expired.then(|| "the environment has expired".to_owned())),
            is_manual: is_by_hand || run.number() == 0,
            run: Some(origin),
            ..run_entry(application, run, Verb::Requested)
        })
    }

    /// Gives the entries their time and their author.
    pub fn sign(&self, entries: &mut [Entry]) -> Result<(), JobError> {
        for entry in entries.iter_mut() {
            entry.at_ms = self.now_ms;
            entry.author = self.author.clone();
            entry.is_manual = !self.author.is_synod && (entry.is_manual || entry.run.is_none());
        }

        if self.author.is_synod && self.author.user.is_none() {
            for own in entries.chunk_by_mut(|first, second| first.application == second.application)
            {
                let application = own[0].application.clone();
                self.credit_run(&application, own)?;
                self.name_operation(&application, own)?;
            }
        }
        Ok(())
    }

    fn credit_run(&self, application: &str, entries: &mut [Entry]) -> Result<(), JobError> {
        let key = keys::target(application);
        let sides = match self.written(key.as_bytes()) {
            Some(sides) => sides.clone(),
            // A file cannot share a transaction with the target.
            None if entries[0].kind == Kind::Secret => [get(self.read, &key)?, None],
            None => return Ok(()),
        };
        let [Some(old), new] = readable::<Target>(&sides) else { return Ok(()) };

        let history = History::read(self.read, application)?;
        for entry in entries.iter_mut().filter(|entry| entry.kind != Kind::Run) {
            let job =
                matches!(entry.kind, Kind::Service | Kind::Job).then_some(entry.name.as_str());
            let Some(run) = acting_run(&old, new.as_ref(), job) else { continue };

            if let Some((request, _)) = request_in(&history, asker_in(&history, run.id, job)) {
                entry.author = request.author.clone();
                entry.is_manual = request.is_manual;
                entry.reason = match run.kind {
                    RunKind::Release(_) => Some(run.kind.to_string()),
                    // The request's entry is deleted with the application.
                    RunKind::Removal { .. } => request.reason.clone(),
                    RunKind::Start | RunKind::Stop | RunKind::Restart => None,
                };
            } else {
                // The history has no entry for the request.
                let user = run.user.as_deref().unwrap_or("a user");
                entry.reason = Some(format!("{}, for {user}", run.kind));
            }
        }
        Ok(())
    }

    /// Gives Synod's other changes the application's oldest unfinished operation as their reason.
    fn name_operation(&self, application: &str, entries: &mut [Entry]) -> Result<(), JobError> {
        let lacks_reason = |entry: &&mut Entry| {
            entry.author.is_synod
                && entry.reason.is_none()
                && !matches!(entry.kind, Kind::Run | Kind::Operation)
        };

        for entry in entries.iter_mut().filter(lacks_reason) {
            let mut own = Vec::new();
            for (key, stored) in scan(self.read, ACTIVE, 0)? {
                let active = Operation::decode(ACTIVE, &key, &stored.value);
                let is_own = match application_of_operation(self.read, &active)? {
                    Some(named) => named == application,
                    None => recovers_many(&active.request.command),
                };
                if is_own {
                    own.push(active);
                }
            }

            entry.reason = own.iter().min_by_key(|active| active.submitted_ms).map(|active| {
                let user =
                    active.user.as_ref().map_or(String::new(), |user| format!(", for {user}"));
                shorten(&format!("during {}{user}", active.request.title()))
            });
        }
        Ok(())
    }
}
