//! The one sequence that gives volumes other data: stage, verify, stop, switch, await health, and
//! otherwise go back. Only a running service can load a dump, so a dump is staged after the stop,
//! behind a mark that fences clients off. The removal of that mark is its switch.
//!
//! **Invariants**
//! - No service stops before the new data is verified. Until the switch, a failure or a crash ends the
//!   holds with their session, and the services go on with their old directories. A dump's mark stays.
//! - No fenced instance on a lost node can still answer when its volumes get other data.
//! - The switch writes the sequence's ID into the volumes' records. So the snapshot says whether it has
//!   happened, and it is safe to resume from any state that was ever stored.
//! - A resumed sequence never switches to what an earlier attempt has staged, because services may have
//!   written since. It asks for a new plan only while no client can have seen the new data.
//! - After the switch, it goes back by itself only from data that has had no client.
//! - Displaced directories become orphans. Only a move deletes them: after its own switch, once the
//!   services have stayed healthy with exactly its copies.
//!
//! The caller reads a new snapshot for each call of [`Sequence::next`], stores [`Sequence::state`] if it
//! has changed, and then takes the step. It closes its session when the sequence ends.

mod health;
mod steps;

pub use steps::{Aftermath, Effect, Failure, Outcome, Step, Wait};
use synod_jobs_rules::standby::failover::WAIT_MS;

use crate::model::moment_copy::set_fallback;
use std::collections::BTreeSet;
use synod_facts::Condition;
use synod_jobs_records::state::keys;
use synod_jobs_records::volumes::orphans::{check_volume_readable, is_assigned};
use synod_jobs_records::volumes::placement::volume_user;
use synod_jobs_records::volumes::sequence_state::{
    Directory, Health, Phase, SequenceState, Source,
};
use synod_jobs_records::volumes::standby::is_out_of_reach;
use synod_jobs_records::volumes::switch::volume_group;
use synod_jobs_records::{Job, JobSnapshot, JobWrite, VolumeId, VolumeKey, VolumeSwitch};
use synod_jobs_rules::volumes::load::{
    LoadRequest, LoadStep, finish_load, marked_at, next_load_step, volume_condition,
};
use synod_jobs_rules::volumes::pairing::unstopped_job;
use synod_jobs_rules::volumes::switch::{SwitchStep, next_switch_step, wake_tasks_of};

/// How long the holds of an interrupted command may take to expire.
const CONTENTION_MAX_MS: u64 = 30_000;
/// How long an instance may take to become ready for its dump.
const READY_TIMEOUT_MS: u64 = 600_000;
/// How long a sequence outlasts a cluster that does not answer, unless it only awaits health.
const OUTAGE_MAX_MS: u64 = 30_000;

#[derive(Clone, Debug)]
enum Plan {
    Switch(Box<VolumeSwitch>),
    Load(Box<LoadRequest>),
}

/// One attempt at a sequence.
#[derive(Clone, Debug)]
pub struct Sequence {
    state: SequenceState,
    /// A resumed sequence has none.
    plan: Option<Plan>,
    /// The volumes that may be replaced only while they have no data.
    lost: Vec<VolumeKey>,
    session: Option<i64>,
    /// Whether this attempt was told that its switch is committed.
    has_committed: bool,
    /// The version of the service in which the restore command was last started.
    loading_version: Option<u64>,
    /// The start of the waiting in this phase.
    waiting_since_ms: Option<u64>,
    /// The start of the wait for the leases on a lost node.
    fencing_since_ms: Option<u64>,
    /// The writes that end restart backoffs. Each is tried once.
    wakeups: Vec<JobWrite>,
    watch: health::Watch,
}

fn directories_of(view: &JobSnapshot, volumes: &[VolumeKey]) -> Vec<Directory> {
    let directory = |key: &VolumeKey| {
        let record = &view.volumes.get(key)?.record;
        Some(Directory { node: record.node.clone(), id: VolumeId::new(key, record) })
    };
    volumes.iter().filter_map(directory).collect()
}

fn copies_of(switch: &VolumeSwitch) -> Vec<Directory> {
    let records = switch.records.iter();
    records
        .map(|(key, record)| Directory {
            node: record.node.clone(),
            id: VolumeId::new(key, record),
        })
        .collect()
}

fn is_any_assigned(view: &JobSnapshot, directories: &[Directory]) -> bool {
    directories.iter().any(|directory| is_assigned(&view.volumes, &directory.node, &directory.id))
}

impl Sequence {
    /// Begins a switch that was planned in `view`. `id` is a random number.
    pub fn switch(
        id: u64,
        view: &JobSnapshot,
        switch: VolumeSwitch,
        source: Source,
        health: Health,
    ) -> Sequence {
        let volumes = switch.replaced.keys().cloned().collect();
        let mut sequence = Sequence::begin(id, view, volumes, source, health);
        sequence.set_switch(switch);
        sequence
    }

    /// Begins the load of a dump.
    pub fn load(view: &JobSnapshot, request: LoadRequest, health: Health) -> Sequence {
        let volumes = request.job.volume_keys(request.instance).collect();
        let source = Source::Dump { backup: request.load.backup.clone() };

        let mut sequence = Sequence::begin(request.load.attempt, view, volumes, source, health);
        sequence.state.phase = Phase::Verify;
        sequence.plan = Some(Plan::Load(Box::new(request)));
        sequence
    }

    /// Begins after the switch, for volumes that have their new data in `view`. Of a replicated database,
    /// these are the seed's volumes.
    pub fn switched(
        id: u64,
        view: &JobSnapshot,
        volumes: Vec<VolumeKey>,
        source: Source,
        health: Health,
    ) -> Sequence {
        let mut sequence = Sequence::begin(id, view, volumes, source, health);
        sequence.state.new = std::mem::take(&mut sequence.state.old);
        sequence.state.phase = Phase::Start;
        sequence
    }

    /// Continues after a crash. All time limits start anew.
    pub fn resume(state: SequenceState) -> Sequence {
        Sequence {
            state,
            plan: None,
            lost: Vec::new(),
            session: None,
            has_committed: false,
            loading_version: None,
            waiting_since_ms: None,
            fencing_since_ms: None,
            wakeups: Vec::new(),
            watch: health::Watch::default(),
        }
    }

    fn begin(
        id: u64,
        view: &JobSnapshot,
        volumes: Vec<VolumeKey>,
        source: Source,
        health: Health,
    ) -> Sequence {
        Sequence::resume(SequenceState {
            id: id.max(1),
            source,
            health,
            phase: Phase::Stage,
            old: directories_of(view, &volumes),
            volumes,
            new: Vec::new(),
            back: None,
            has_served: false,
        })
    }

    /// Refuses the switch if one of these volumes has data by then, such as after its node's return.
    pub fn only_while_lost(self, lost: Vec<VolumeKey>) -> Sequence {
        Sequence { lost, ..self }
    }

    pub fn state(&self) -> &SequenceState {
        &self.state
    }

    /// Starts the current wait's time limit anew, because something that it may depend on has finished.
    pub fn extend_wait(&mut self) {
        self.waiting_since_ms = None;
    }

    /// Returns for how long the caller should retry if the cluster does not answer.
    pub fn outage_max_ms(&self) -> u64 {
        match self.state.phase {
            Phase::Start | Phase::AwaitHealth => self.state.health.timeout_ms().max(OUTAGE_MAX_MS),
            _ => OUTAGE_MAX_MS,
        }
    }

    /// Describes the end of a sequence whose caller cannot go on.
    pub fn abort(&self, reason: String) -> Failure {
        let is_dump = matches!(self.state.source, Source::Dump { .. });
        let aftermath = match self.state.phase {
            _ if self.state.back.is_some() => return self.failure_to_return(&reason),
            Phase::Stage | Phase::Switch if is_dump => Aftermath::Unloaded,
            Phase::Stage | Phase::Verify if self.plan.is_some() => Aftermath::Unchanged,
            Phase::Stage | Phase::Verify | Phase::Stop | Phase::Switch => Aftermath::Unknown,
            _ => Aftermath::Switched,
        };
        Failure { aftermath, reason }
    }

    /// Decides the next step. `last` is the outcome of the previous one, and `view` was read after it.
    pub fn next(&mut self, view: &JobSnapshot, now_ms: u64, mut last: Option<Outcome>) -> Step {
        let mut volumes = self.state.volumes.iter();
        if let Err(reason) = volumes.try_for_each(|key| check_volume_readable(view, key)) {
            return Step::Failed(self.abort(reason));
        }

        // Each of these functions returns `None` after it has entered another phase.
        loop {
            let last = last.take();
            let step = match (self.state.phase, self.plan.clone()) {
                (Phase::Done, _) => Some(Step::Done),
                (Phase::Finish, _) => self.finish(view, last),
                (Phase::GoBack, _) => self.go_back(view, now_ms, last),
                (Phase::AwaitHealth, _) => self.await_health(view, now_ms),
                (Phase::Start, _) => self.start(view, last),
                (_, None) => self.find_place(view, now_ms),
                (_, Some(Plan::Load(request))) => self.advance_load(view, &request, now_ms, last),
                (Phase::Stage | Phase::Verify, Some(Plan::Switch(_))) => self.prepare(last),
                (_, Some(Plan::Switch(switch))) => self.advance_switch(view, *switch, now_ms, last),
            };
            if let Some(step) = step {
                return step;
            }
        }
    }

    fn enter(&mut self, phase: Phase) -> Option<Step> {
        self.state.phase = phase;
        self.waiting_since_ms = None;
        None
    }

    fn fail(&self, aftermath: Aftermath, reason: String) -> Option<Step> {
        Some(Step::Failed(match self.state.back {
            Some(_) => self.failure_to_return(&reason),
            None => Failure { aftermath, reason },
        }))
    }

    /// Waits, or fails if this phase has waited for longer than `limit_ms`.
    fn wait(
        &mut self,
        wait: Wait,
        now_ms: u64,
        limit_ms: u64,
        aftermath: Aftermath,
    ) -> Option<Step> {
        let since_ms = *self.waiting_since_ms.get_or_insert(now_ms);
        if now_ms.saturating_sub(since_ms) > limit_ms {
            return self.fail(aftermath, wait.to_string());
        }

        Some(Step::Wait { wait, limit_ms: Some(limit_ms) })
    }

    fn set_switch(&mut self, mut switch: VolumeSwitch) {
        // The ID stands for the new data, so the way back must not carry it.
        let id = if self.state.back.is_some() { 0 } else { self.state.id };
        switch.records.values_mut().for_each(|record| record.switched_by = id);
        switch.emptied.values_mut().for_each(|record| record.switched_by = 0);

        *self.state.back.as_mut().unwrap_or(&mut self.state.new) = copies_of(&switch);
        self.plan = Some(Plan::Switch(Box::new(switch)));
    }

    /// Returns whether this sequence's own switch is known to be committed.
    fn has_switched(&self, view: &JobSnapshot) -> bool {
        let mut records = self.state.volumes.iter().filter_map(|key| view.volumes.get(key));
        self.has_committed || records.any(|stored| stored.record.switched_by == self.state.id)
    }

    /// Finds out how far an interrupted attempt has come.
    fn find_place(&mut self, view: &JobSnapshot, now_ms: u64) -> Option<Step> {
        let is_switched = match &self.state.back {
            Some(back) => is_any_assigned(view, back),
            None => self.has_switched(view) || is_any_assigned(view, &self.state.new),
        };
        if is_switched {
            return self.after_switch(view);
        }

        // That attempt's switch may still be on its way, and can commit for as long as its holds last.
        if let Some(key) =
            self.state.volumes.iter().find(|key| view.volume_holds.contains_key(*key))
        {
            let wait = Wait::OtherCommand { volume: key.clone() };
            return self.wait(wait, now_ms, CONTENTION_MAX_MS, Aftermath::Unknown);
        }

        if self.state.back.is_some() {
            return self.enter(Phase::GoBack);
        }

        let is_unloaded = |key: &VolumeKey| match (&self.state.source, view.pending_loads.get(key))
        {
            (Source::Dump { backup }, Some(mark)) => mark.record.backup == *backup,
            _ => false,
        };
        let is_unchanged = |key: &VolumeKey| {
            let old = self.state.old.iter().find(|old| old.id.key() == *key);
            old.map(|old| old.id.created_ms)
                == view.volumes.get(key).map(|now| now.record.created_ms)
        };
        match self.state.volumes.iter().find(|key| !is_unloaded(key) && !is_unchanged(key)) {
            Some(key) => {
                let reason = format!("volume {} was moved or restored meanwhile", keys::label(key));
                self.fail(Aftermath::Superseded, reason)
            }
            None => Some(Step::Replan),
        }
    }

    fn prepare(&mut self, last: Option<Outcome>) -> Option<Step> {
        match (self.state.phase, last) {
            (_, Some(Outcome::Failed(reason))) => self.fail(Aftermath::Unchanged, reason),
            (Phase::Stage, Some(Outcome::Planned(switch))) => {
                self.set_switch(*switch);
                self.enter(Phase::Verify)
            }
            (Phase::Stage, Some(Outcome::Succeeded)) => self.enter(Phase::Verify),
            (Phase::Stage, _) => Some(Step::Run(Effect::Stage)),
            (_, Some(Outcome::Succeeded)) => self.enter(Phase::Stop),
            _ => Some(Step::Run(Effect::Verify)),
        }
    }

    /// Fails if the reason for the switch has gone, or a release has outdated its plan.
    fn check_premises(&self, view: &JobSnapshot, switch: &VolumeSwitch) -> Result<(), String> {
        const RETURNED: &str = "their own data has returned, and stays in use";
        let SequenceState { source, health, volumes, .. } = &self.state;
        let is_database = matches!(health, Health::Database { .. });

        if *source == Source::Standby && !volumes.iter().any(|key| is_out_of_reach(view, key)) {
            return Err(RETURNED.into());
        }

        let has_data = |key: &VolumeKey| {
            volume_condition(
                view,
                volume_user(&view.grants, &view.jobs, key).unwrap_or_default(),
                key,
            )
            .has_data()
        };
        if self.state.back.is_none() && self.lost.iter().any(has_data) {
            let replica = "a replica has got data meanwhile, so nothing was switched";
            return Err(if is_database { replica } else { RETURNED }.into());
        }

        // The drain may have reported that the node is empty.
        let arrives = self.state.old.iter().all(|old| old.node != switch.node);
        if arrives && self.state.back.is_none() && view.drains.contains_key(&switch.node) {
            return Err(format!("node {} is being drained", switch.node));
        }

        // A volume that stays behind would split its group. A new replica would bring the old data back.
        let tied: Vec<VolumeKey> = match (source, volumes.first()) {
            (Source::Move { .. }, Some(key)) => {
                volume_group(&view.jobs, &view.volumes, key).into_iter().collect()
            }
            _ if is_database => {
                let is_replica = |key: &&VolumeKey| volumes.iter().any(|own| own.0 == key.0);
                view.volumes.keys().filter(is_replica).cloned().collect()
            }
            _ => Vec::new(),
        };
        match tied.iter().find(|key| !switch.replaced.contains_key(*key)) {
            Some(key) => Err(format!(
                "a release has added volume {} meanwhile, so nothing was switched: run the command again",
                keys::label(key)
            )),
            None => Ok(()),
        }
    }

    /// Waits while a fenced instance may still answer on a node that is only cut off. Its lease outlasts its
    /// grant, which has ended with the node's session.
    fn await_fence(&mut self, view: &JobSnapshot, now_ms: u64) -> Option<Step> {
        let is_recent = |since_ms: u64| now_ms.saturating_sub(since_ms) < WAIT_MS;
        let is_fenced = |job: &Job| {
            let previous = view.jobs[&job.name].record.rollout.previous.as_ref();
            job.has_failover() || previous.is_some_and(|version| version.job.has_failover())
        };

        let old = self.state.old.iter().find(|old| {
            let status = view.node_status(&old.node, now_ms);
            !view.offers.contains_key(&old.node)
                && status.is_some_and(|status| status.since_ms.is_none_or(is_recent))
                && view.jobs_with([&old.id.key()]).into_iter().any(is_fenced)
        })?;

        // The leader may record the loss late, or by a clock that is ahead.
        let since_ms = *self.fencing_since_ms.get_or_insert(now_ms);
        let wait = Wait::Fence { node: old.node.clone() };
        is_recent(since_ms).then_some(Step::Wait { wait, limit_ms: None })
    }

    fn advance_switch(
        &mut self,
        view: &JobSnapshot,
        mut switch: VolumeSwitch,
        now_ms: u64,
        last: Option<Outcome>,
    ) -> Option<Step> {
        // If the holds expired and were set again, tasks could have written since the copies were sealed.
        let has_held = self.state.phase == Phase::Switch;
        match last {
            Some(Outcome::Failed(reason)) => return self.fail(Aftermath::Unchanged, reason),
            Some(Outcome::Session(session)) => self.session = Some(session),
            Some(Outcome::Succeeded) => return self.enter(Phase::Switch),
            Some(Outcome::Committed) => self.has_committed |= has_held,
            Some(Outcome::Planned(_)) | None => {}
        }
        let Some(session) = self.session else { return Some(Step::Run(Effect::OpenSession)) };

        let step = next_switch_step(view, &switch, session, has_held, now_ms);
        if step == SwitchStep::Done || self.state.back.is_none() && self.has_switched(view) {
            self.wakeups = wake_tasks_of(view, &switch);
            return self.after_switch(view);
        }

        // A switch that got no answer may have been committed, and replaced since.
        let is_intact = directories_of(view, &self.state.volumes) == self.state.old;
        let aftermath = if is_intact { Aftermath::Unchanged } else { Aftermath::Superseded };
        if let SwitchStep::Refuse(reason) = step {
            let Some(key) = switch.contended_volume(view, session).filter(|_| !has_held) else {
                return self.fail(aftermath, reason);
            };
            let wait = Wait::OtherCommand { volume: key.clone() };
            return self.wait(wait, now_ms, CONTENTION_MAX_MS, aftermath);
        }
        if let Err(reason) = self.check_premises(view, &switch) {
            return self.fail(aftermath, reason);
        }

        match step {
            SwitchStep::Hold(write) if self.state.back.is_some() => self.hold_unused(view, write),
            SwitchStep::Hold(write) => {
                // No later snapshot says which replica was the primary.
                if let Some(job) =
                    self.service(view).filter(|_| self.state.source == Source::Moment)
                {
                    set_fallback(view, job, &mut switch);
                    self.plan = Some(Plan::Switch(Box::new(switch)));
                }
                Some(Step::Commit(write))
            }
            SwitchStep::Commit(mut write) if has_held => {
                if !view.drains.contains_key(&switch.node) {
                    write.conditions.push(Condition::Modified(keys::drain(&switch.node), 0));
                }

                // The premises were checked with these nodes down.
                let nodes = self.state.old.iter().map(|old| &old.node);
                for node in BTreeSet::from_iter(nodes) {
                    if !view.offers.contains_key(node) {
                        write.require(keys::offer(node), view.offers.get(node));
                    }
                }
                Some(Step::Commit(write))
            }
            SwitchStep::Commit(_) => match self.state.source {
                Source::Move { .. } => Some(Step::Run(Effect::Seal)),
                Source::Standby => self.await_fence(view, now_ms).or(Some(Step::Run(Effect::Seal))),
                _ => self.await_fence(view, now_ms).or_else(|| self.enter(Phase::Switch)),
            },
            _ => {
                // A grant ends with the task's grace period, or with its node's session.
                let job = unstopped_job(view, &switch).unwrap_or_default();
                Some(Step::Wait { wait: Wait::Stopping { job }, limit_ms: None })
            }
        }
    }

    fn after_switch(&mut self, view: &JobSnapshot) -> Option<Step> {
        // A failover or a recovery switches to the same directories as a move into the standby.
        if matches!(self.state.source, Source::Move { .. }) && !self.has_switched(view) {
            let reason = "a recovery may have done that, without the last changes";
            return self.fail(Aftermath::Overtaken, reason.into());
        }

        self.enter(Phase::Start)
    }

    /// The phases of a dump are `Verify`, `Stop`, `Stage` and `Switch`, in this order.
    fn advance_load(
        &mut self,
        view: &JobSnapshot,
        request: &LoadRequest,
        now_ms: u64,
        last: Option<Outcome>,
    ) -> Option<Step> {
        let phase = self.state.phase;
        let has_begun = matches!(phase, Phase::Stage | Phase::Switch);
        let is_marked = marked_at(&view.pending_loads, request).is_some();
        let aftermath = match (is_marked, has_begun) {
            (true, _) => Aftermath::Unloaded,
            (false, true) => Aftermath::Superseded,
            (false, false) => Aftermath::Unchanged,
        };
        let version = view.jobs.get(&request.job.name).map(|stored| stored.record.rollout.version);

        match (phase, last) {
            // A release has replaced the instance under the restore command.
            (Phase::Stage, Some(Outcome::Failed(_))) if version != self.loading_version => {
                return self.enter(Phase::Stage);
            }
            (_, Some(Outcome::Failed(reason))) => return self.fail(aftermath, reason),
            (Phase::Verify, Some(Outcome::Succeeded)) => return self.enter(Phase::Stop),
            (Phase::Stop, Some(Outcome::Committed)) => return self.enter(Phase::Stage),
            (Phase::Stop, _) if is_marked => return self.enter(Phase::Stage),
            (Phase::Stage, Some(Outcome::Succeeded)) => return self.enter(Phase::Switch),
            (Phase::Switch, Some(Outcome::Committed)) => return self.enter(Phase::Start),
            (Phase::Switch, _) if self.has_switched(view) => return self.enter(Phase::Start),
            (Phase::Switch, _) => {
                let Some(write) = finish_load(&view.pending_loads, &view.volumes, request) else {
                    let reason = "another command has changed the volume meanwhile";
                    return self.fail(aftermath, reason.into());
                };
                return Some(Step::Commit(Box::new(write)));
            }
            _ => {}
        }

        match next_load_step(view, request, has_begun, now_ms) {
            LoadStep::Begin(_) | LoadStep::Load if phase == Phase::Verify => {
                Some(Step::Run(Effect::Verify))
            }
            LoadStep::Begin(write) => self.await_fence(view, now_ms).or(Some(Step::Commit(write))),
            LoadStep::Load => {
                self.loading_version = version;
                Some(Step::Run(Effect::Stage))
            }
            LoadStep::Wait => {
                let wait =
                    Wait::NotReady { job: request.job.name.clone(), instance: request.instance };
                self.wait(wait, now_ms, READY_TIMEOUT_MS, aftermath)
            }
            LoadStep::Keep => Some(Step::Kept),
            LoadStep::Refuse(reason) => self.fail(aftermath, reason),
        }
    }
}
