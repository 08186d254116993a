//! Runs the [`Sequence`] that gives volumes other data: reads snapshots, stores states, commits writes and
//! waits. A driver only plans, and carries out the effects that depend on its source.

use crate::model::sequence::{Aftermath, Effect, Failure, Outcome, Sequence, Step, Wait};
use crate::volume_move::delete_replaced;
use crate::volume_transfer::Reseeder;
use crate::{Context, OpResult, leftovers, with_timeout};
use std::hash::{BuildHasher, RandomState};
use std::time::{Duration, Instant};
use synod_client::{Session, SessionOptions};
use synod_jobs_client::{JobClient, now_ms};
use synod_jobs_records::volumes::operations;
use synod_jobs_records::volumes::replicas::reseedable_with;
use synod_jobs_records::volumes::sequence_state::{
    Directory, Health, Phase, SequenceState, Source,
};
use synod_jobs_records::{
    ApplicationKeys, Job, JobSnapshot, JobWrite, SeedSource, VolumeKey, volume_label,
};
use tokio::runtime::Runtime;

/// Services are down during a switch, so it polls more often than the wait for their health.
const SWITCH_POLL_INTERVAL: Duration = Duration::from_millis(50);
const HEALTH_POLL_INTERVAL: Duration = Duration::from_millis(200);
const REPORT_DELAY: Duration = Duration::from_secs(5);
const REPORT_INTERVAL: Duration = Duration::from_secs(30);

pub(crate) fn new_id() -> u64 {
    RandomState::new().hash_one(now_ms())
}

/// The reason why a [`Runner`] returns to its driver.
pub(crate) enum Turn {
    /// Stage, verify or seal, and then call [`Runner::answer`].
    Run(Effect),
    Waiting,
    Ended,
}

pub(crate) struct Runner {
    context: Context,
    jobs: JobClient,
    pub sequence: Sequence,
    /// The snapshot of the last step.
    pub view: JobSnapshot,
    /// The spec with which a database or a new service may be started.
    pub service: Option<Job>,
    /// They help the way back to tell Patroni's keys from others.
    pub saved_keys: ApplicationKeys,
    stored: Option<SequenceState>,
    last: Option<Outcome>,
    session: Option<Session>,
    /// Time limits must not depend on changes of the wall clock.
    started: Instant,
    started_ms: u64,
    /// The first of the commits that have failed in a row.
    failing_since: Option<Instant>,
    report_at: Option<Instant>,
}

/// Reads the jobs, and outlasts an outage of up to `patience`.
pub(crate) async fn read_view(
    context: &Context,
    jobs: &JobClient,
    patience: Duration,
) -> OpResult<JobSnapshot> {
    let started = Instant::now();
    loop {
        match with_timeout(context, jobs.view()).await {
            Err(_) if started.elapsed() < patience => {
                tokio::time::sleep(HEALTH_POLL_INTERVAL).await
            }
            view => return view,
        }
    }
}

impl Runner {
    pub fn new(context: &Context, jobs: &JobClient, sequence: Sequence) -> Runner {
        Runner {
            context: context.clone(),
            jobs: jobs.clone(),
            sequence,
            view: JobSnapshot::default(),
            service: None,
            saved_keys: ApplicationKeys::new(),
            stored: None,
            last: None,
            session: None,
            started: Instant::now(),
            started_ms: now_ms(),
            failing_since: None,
            report_at: None,
        }
    }

    /// Returns the time by the sequence's clock.
    pub fn now_ms(&self) -> u64 {
        self.started_ms + self.started.elapsed().as_millis() as u64
    }

    /// Returns whether the volumes have got their data. A sequence also ends if it keeps their own, or
    /// needs a new plan.
    pub fn is_done(&self) -> bool {
        self.sequence.state().phase == Phase::Done
    }

    fn leftovers(&self) -> Vec<String> {
        leftovers::describe(self.sequence.state(), &self.view)
    }

    /// Names the orphans that the sequence has left.
    pub fn note_leftovers(&self) {
        self.leftovers().iter().for_each(|text| self.context.note(text));
    }

    pub fn answer(&mut self, result: OpResult<Outcome>) {
        self.last = Some(result.unwrap_or_else(Outcome::Failed));
    }

    /// Runs the sequence to its end. `work` may block, except for [`Effect::Seal`]: that must run on
    /// `runtime`, which renews the holds.
    pub fn run(
        &mut self,
        runtime: &Runtime,
        work: &mut dyn FnMut(Effect, &JobSnapshot) -> OpResult,
    ) -> OpResult {
        while let Some(effect) =
            runtime.block_on(self.next_effect()).map_err(|failure| self.describe(failure))?
        {
            let result = work(effect, &self.view);
            self.answer(result.map(|()| Outcome::Succeeded));
        }
        Ok(())
    }

    /// Runs a sequence that has nothing to stage, because it is resumed or begins after its switch.
    pub async fn complete(&mut self) -> Result<(), Failure> {
        match self.next_effect().await? {
            Some(effect) => Err(self.sequence.abort(format!("it has no plan for {effect:?}"))),
            None => Ok(()),
        }
    }

    /// Returns the driver's next effect, or `None` at the end.
    pub async fn next_effect(&mut self) -> Result<Option<Effect>, Failure> {
        loop {
            match self.turn().await? {
                Turn::Run(effect) => return Ok(Some(effect)),
                Turn::Waiting => self.pause().await,
                Turn::Ended => return Ok(None),
            }
        }
    }

    async fn pause(&self) {
        let is_switching = self.sequence.state().phase < Phase::Start;
        tokio::time::sleep(if is_switching { SWITCH_POLL_INTERVAL } else { HEALTH_POLL_INTERVAL })
            .await;
    }

    /// Takes all steps that need neither the driver nor waiting.
    pub async fn turn(&mut self) -> Result<Turn, Failure> {
        let turn = Box::pin(self.take_steps()).await;
        let has_ended = matches!(turn, Ok(Turn::Ended) | Err(_));
        if has_ended {
            self.context.journal.wait(None);
        }

        // After a failure, this ends the holds, so that the services need not wait for them to expire.
        if (has_ended || self.sequence.state().phase >= Phase::Start)
            && let Some(session) = self.session.take()
        {
            let _ = self.context.await_quorum(session.close()).await;
        }
        turn
    }

    async fn take_steps(&mut self) -> Result<Turn, Failure> {
        loop {
            let patience = Duration::from_millis(self.sequence.outage_max_ms());
            let view = read_view(&self.context, &self.jobs, patience).await;
            self.view = view.map_err(|reason| self.sequence.abort(reason))?;

            let now_ms = self.now_ms();
            let was_switching = self.sequence.state().phase < Phase::Start;
            let step = self.sequence.next(&self.view, now_ms, self.last.take());
            if was_switching && self.sequence.state().phase >= Phase::Start {
                self.note_arrival();
            }
            self.context.host.note_on_interrupt(self.sequence.state().id, self.leftovers());
            if !matches!(step, Step::Kept | Step::Replan | Step::Failed(_)) {
                self.store().await.map_err(|reason| self.sequence.abort(reason))?;
            }

            let result = match step {
                Step::Done | Step::Kept | Step::Replan => return Ok(Turn::Ended),
                Step::Failed(failure) => return Err(failure),
                Step::Wait { wait, limit_ms } => {
                    self.report(&wait, limit_ms);
                    return Ok(Turn::Waiting);
                }
                Step::Commit(write) => {
                    self.commit(*write, patience)
                        .await
                        .map_err(|reason| self.sequence.abort(reason))?;
                    continue;
                }
                Step::Run(effect @ (Effect::Stage | Effect::Verify | Effect::Seal)) => {
                    self.context.journal.wait(None);
                    return Ok(Turn::Run(effect));
                }
                Step::Run(Effect::OpenSession) => self.open_session().await,
                Step::Run(Effect::Start) => self.start_service().await,
                Step::Run(Effect::PlanReturn(orphan)) => self.plan_return(orphan).await,
                Step::Run(Effect::DeleteOld { by_ms }) => self.delete_old(by_ms).await,
            };
            self.answer(result);
        }
    }

    fn note_arrival(&self) {
        let state = self.sequence.state();
        let users = self.view.jobs_with(&state.volumes);
        if let (Source::Move { .. }, Some(new)) = (&state.source, state.new.first())
            && !users.is_empty()
        {
            let names = Vec::from_iter(users.iter().map(|job| job.name.as_str()));
            self.context.note(&format!("starting {} on {}", names.join(", "), new.node));
        }
    }

    async fn store(&mut self) -> OpResult {
        let state = self.sequence.state().clone();
        // A mere wait must not take the place of the sequence that has switched its volumes.
        let is_wait = matches!(state.health, Health::Services { .. }) && state.old.is_empty();
        // The snapshot shows whether the switch has happened, so stopped services need not wait for this.
        if is_wait || state.phase == Phase::Switch || self.stored.as_ref() == Some(&state) {
            return Ok(());
        }

        let label = state.volumes.first().map(volume_label).unwrap_or_default();
        let step = operations::Step::Volume { label, sequence: Box::new(state.clone()) };
        self.context.journal.store_async(step).await?;
        self.stored = Some(state);
        self.report_at = None;
        Ok(())
    }

    /// The next snapshot shows whether a write without an answer was committed.
    async fn commit(&mut self, write: JobWrite, patience: Duration) -> OpResult {
        let reason = match with_timeout(&self.context, self.jobs.commit(write)).await {
            Ok(true) => {
                self.last = Some(Outcome::Committed);
                self.failing_since = None;
                return Ok(());
            }
            Ok(false) => "other changes keep getting in the way".to_owned(),
            Err(reason) => reason,
        };

        if self.failing_since.get_or_insert_with(Instant::now).elapsed() > patience {
            return Err(reason);
        }
        tokio::time::sleep(SWITCH_POLL_INTERVAL).await;
        Ok(())
    }

    fn report(&mut self, wait: &Wait, limit_ms: Option<u64>) {
        self.failing_since = None;
        self.context.journal.wait(match wait.clone() {
            Wait::Stopping { job } => Some(operations::Wait::Stop { service: job }),
            Wait::Fence { .. } => None,
            Wait::OutOfReach { node } => Some(operations::Wait::Node { node }),
            Wait::Unhealthy { job } | Wait::Electing { job, .. } | Wait::CatchingUp { job, .. } => {
                Some(operations::Wait::Health { service: job })
            }
            // Loads wait side by side, and would overwrite each other's reason at each poll.
            Wait::NotReady { .. } => None,
            Wait::OtherCommand { .. } | Wait::Settling | Wait::Orphan => None,
        });

        let now = Instant::now();
        if now < *self.report_at.get_or_insert(now + REPORT_DELAY) || *wait == Wait::Settling {
            return;
        }

        self.report_at = Some(now + REPORT_INTERVAL);
        let limit = limit_ms.map(|ms| format!(" for up to {} s", ms / 1_000)).unwrap_or_default();
        self.context.note(&format!("waiting{limit}, because {wait}; {}", wait.way_out()));
    }

    async fn open_session(&mut self) -> OpResult<Outcome> {
        let state = self.sequence.state();
        let has_users = !self.view.jobs_with(&state.volumes).is_empty();
        if has_users && !matches!(state.health, Health::NewService { .. }) {
            self.context.note(
            "switching: the volumes' services stop briefly. After an interruption, they start again within 20 s",
        );
        }
        let client = self.jobs.client();
        let session = client.open_session(SessionOptions::named("synod volume")).await;
        let session = self.session.insert(session.map_err(|e| e.to_string())?);
        Ok(Outcome::Session(session.id()))
    }

    async fn start_service(&self) -> OpResult<Outcome> {
        let job = self.service.as_ref().ok_or("the service was stopped meanwhile")?;
        let is_new = matches!(self.sequence.state().health, Health::NewService { .. });
        self.context.note(&match is_new {
            true => format!("waiting for {} to replay the WAL", job.name),
            false => format!("starting {}", job.name),
        });

        let deployment = self.jobs.deploy(&job.name, false, |current| match current {
            Some(other) if is_new && other.volumes != job.volumes => {
                Err(format!("{} exists", job.name))
            }
            _ => Ok(job.clone()),
        });
        with_timeout(&self.context, deployment).await.map(|_| Outcome::Succeeded)
    }

    async fn plan_return(&self, Directory { node, id }: Directory) -> OpResult<Outcome> {
        let job = reseedable_with(&self.view.jobs, &id.name)
            .ok_or("it is no longer a replicated database")?;
        self.context
            .note(&format!("the replay has failed, so {} returns to its earlier data", job.name));

        let reseeder =
            Reseeder { context: &self.context, jobs: &self.jobs, job, seed: id.instance };
        let source = SeedSource::Orphans(node, id.created_ms);
        let switch = reseeder.plan(&self.view, source, self.saved_keys.clone()).await?;
        Ok(Outcome::Planned(Box::new(switch)))
    }

    async fn delete_old(&self, by_ms: u64) -> OpResult<Outcome> {
        // The volumes of a move come from one node.
        let old = &self.sequence.state().old;
        if let Some(Directory { node, .. }) = old.first() {
            let orphans = old.iter().map(|directory| directory.id.clone()).collect();
            delete_replaced(&self.context, &self.view, node, orphans, by_ms).await?;
        }
        Ok(Outcome::Succeeded)
    }

    /// Says what has failed, which data the volumes have now, and what to do.
    pub fn describe(&self, Failure { aftermath, reason }: Failure) -> String {
        let state = self.sequence.state();
        let names = Vec::from_iter(state.volumes.iter().map(volume_label)).join(", ");
        let from = state.old.first().map_or("", |old| old.node.as_str());
        let node = state.new.first().map_or("", |new| new.node.as_str());

        let switched = match (&state.source, &state.health) {
            (Source::Move { .. }, _) => {
                let adopt = |Directory { id, .. }: &Directory| {
                    let label = volume_label(&id.key());
                    format!(
                        "\n  {}",
                        synod_advice::volume_adopt_replacing(from, label, id.created_ms)
                    )
                };
                format!(
                    "{names} moved to {node}, but {reason}. The old data is kept on {from} as an orphan. These \
                     commands go back to it, without what was written since the move:{}",
                    state.old.iter().map(adopt).collect::<String>()
                )
            }
            (_, Health::Database { job, .. }) => {
                format!(
                    "the replicas were switched, but {reason}: see {}",
                    synod_advice::job_logs(job)
                )
            }
            (_, Health::NewService { job, .. }) => {
                format!(
                    "{job} has not become healthy: see {} ({reason})",
                    synod_advice::job_logs(job)
                )
            }
            _ => format!("the data is in place, but {reason}: see `synod ps` and `synod logs`"),
        };

        match aftermath {
            Aftermath::Unchanged | Aftermath::Unloaded | Aftermath::Superseded => reason,
            Aftermath::Unknown => {
                format!("{reason}; `synod volume list` shows where the volumes are")
            }
            Aftermath::Switched | Aftermath::Overtaken => switched,
            Aftermath::OldDataRemains => {
                format!(
                    "{names} moved to {node}, but the old data on {from} was not deleted: {reason}"
                )
            }
            Aftermath::Returned => {
                format!("{switched}. The database runs with its earlier data again")
            }
            Aftermath::NotReturned(error) => {
                format!("{switched}. The database has not returned to its earlier data: {error}")
            }
        }
    }
}

/// Returns the sequences that a repeated operation has stored.
pub(crate) fn stored_states(context: &Context) -> Vec<SequenceState> {
    let states = context.journal.steps().volumes.into_values();
    states.filter(|_| context.journal.is_repeated()).collect()
}

/// What has become of the sequences of an operation's earlier attempts.
#[derive(Default)]
pub(crate) struct Earlier {
    /// The volumes of each sequence that is complete.
    pub done: Vec<Vec<VolumeKey>>,
    /// The volumes that still wait for their dump.
    pub unloaded: Vec<VolumeKey>,
    /// The volumes that must not be replaced again, because clients may have written to them.
    pub settled: Vec<VolumeKey>,
    pub failures: Vec<String>,
}

impl Earlier {
    /// Finishes each sequence that had switched. Only a database among `specs` may be started.
    pub async fn finish(context: &Context, jobs: &JobClient, specs: &[&Job]) -> Earlier {
        let mut earlier = Earlier::default();
        for state in stored_states(context) {
            let volumes = state.volumes.clone();
            let names = Vec::from_iter(volumes.iter().map(volume_label)).join(", ");
            let is_dump = matches!(state.source, Source::Dump { .. });
            let service = match &state.health {
                Health::Database { job, .. } => specs.iter().find(|spec| spec.name == *job),
                _ => None,
            };

            let mut runner = Runner::new(context, jobs, Sequence::resume(state.clone()));
            runner.service = service.map(|spec| (*spec).clone());
            let result = runner.complete().await;

            // Without a snapshot, every directory would seem unused.
            if !runner.view.volumes.is_empty() {
                leftovers::describe(&state, &runner.view)
                    .iter()
                    .for_each(|text| context.note(text));
            }
            match result {
                Ok(()) if runner.is_done() => {
                    context.note(&format!(
                        "volume {names}: an earlier attempt has put the data in place"
                    ));
                    earlier.done.push(volumes.clone());
                    earlier.settled.extend(volumes);
                }
                Ok(()) => {
                    let is_marked =
                        |key: &VolumeKey| is_dump && runner.view.pending_loads.contains_key(key);
                    earlier.unloaded.extend(volumes.into_iter().filter(is_marked));
                }
                Err(failure) => {
                    earlier.failures.push(format!("volume {names}: {}", runner.describe(failure)));
                    earlier.settled.extend(volumes);
                }
            }
        }
        earlier
    }

    /// Describes the complete sequences' volumes for a result's JSON.
    pub fn details(&self) -> Vec<serde_json::Value> {
        let describe = |(name, instance): &VolumeKey| serde_json::json!({ "names": [name], "instance": instance, "loaded": true });
        self.done.iter().flatten().map(describe).collect()
    }
}
