//! A model of an operation's process. The plans and the sequence are real, and it does their I/O.

use super::clients::HEALTH_TIMEOUT_S;
use super::upgrade::Upgrading;
use super::world::World;
use super::{Checked, Rule, ensure};
use crate::model::volumes::operations::{self, Command, Operation, Report};
use crate::model::volumes::orphans;
use crate::model::volumes::postgres_major::DatabaseUpgrade;
use crate::model::volumes::sequence_state::{Directory, Health, Phase, SequenceState, Source};
use crate::model::volumes::standby::is_out_of_reach;
use crate::model::volumes::standby::planned::plan_move_to_standby;
use crate::model::volumes::status::newest_replica_ms;
use crate::model::volumes::switch::{plan_move, plan_replacement, volume_group};
use crate::{JobSnapshot, JobWrite, VolumeId, VolumeKey, VolumeRecord, VolumeSwitch, volume_label};
use synod_jobs_rules::standby::status::{plan_promotion, standby_copy};
use synod_jobs_rules::volumes::orphans::check_orphan_removal;
use synod_operations::model::backup::{DumpAction, dump_targets};
use synod_operations::model::sequence::{
    Aftermath, Effect, Failure, Outcome, Sequence, Step, Wait,
};

#[derive(Clone, Default)]
pub struct Attempt {
    pub session: Option<i64>,
    pub died_ms: Option<u64>,
    sequence: Option<Sequence>,
    /// The step that it takes in the next tick.
    step: Option<Step>,
    outcome: Option<Outcome>,
    upgrading: Upgrading,
    /// The write that an upgrade commits in the next tick.
    write: Option<JobWrite>,
    /// The restore point that a rollback unpacks.
    point: Option<u64>,
    /// The directories that a backup is about to copy, with their nodes.
    targets: Option<Vec<(String, Vec<VolumeId>)>>,
}

impl Attempt {
    pub fn new(operation: &Operation) -> Attempt {
        let mut stored = operation.status.steps.volumes.values();
        let open = stored.find(|state| state.phase != Phase::Done);
        let point = match &operation.request.command {
            Command::DataRollback(request) => Some(request.point),
            _ => None,
        };
        Attempt { point, sequence: open.cloned().map(Sequence::resume), ..Attempt::default() }
    }

    pub fn decide(&mut self, world: &mut World, operation: &mut Operation) -> Checked {
        let result = match operation.request.command {
            Command::BackupCreate => self.back_up(world),
            Command::DatabaseUpgrade(ref request) => self.upgrade(world, request),
            _ => self.follow_sequences(world, operation)?,
        };

        if let Some(result) = result {
            operation.end(result, world.now_ms);
        }
        Ok(())
    }

    fn upgrade(
        &mut self,
        world: &mut World,
        request: &DatabaseUpgrade,
    ) -> Option<Result<(), String>> {
        world.is_busy = true;
        let session = *self.session.get_or_insert_with(|| world.store.new_id());

        match self.upgrading.next(world, request, session) {
            Ok(Some(write)) => {
                self.write = Some(write).filter(|write| !write.changes.is_empty());
                None
            }
            end => {
                world.store.end_session(session);
                Some(end.map(drop))
            }
        }
    }

    fn back_up(&mut self, world: &mut World) -> Option<Result<(), String>> {
        world.is_busy = true;
        let Some(targets) = &self.targets else {
            let targets = dump_targets(&world.store.view).into_iter();
            let copies = targets.filter_map(|target| match target.action {
                DumpAction::CopyFiles(node, ids) => Some((node, ids)),
                _ => None,
            });
            self.targets = Some(copies.collect());
            return None;
        };

        Some(targets.iter().try_for_each(|(node, ids)| world.upload(node, ids)))
    }

    /// Returns the operation's result, once it has one.
    fn follow_sequences(
        &mut self,
        world: &mut World,
        operation: &mut Operation,
    ) -> Checked<Option<Result<(), String>>> {
        loop {
            let sequence = match &mut self.sequence {
                Some(sequence) => sequence,
                None => match world.plan_sequence(operation) {
                    Ok(Some(sequence)) => self.sequence.insert(sequence),
                    end => return Ok(Some(end.map(drop))),
                },
            };

            let step = sequence.next(&world.store.view, world.now_ms, self.outcome.take());
            let state = sequence.state().clone();
            let label = volume_label(&state.volumes[0]);
            world.trace(format_args!("{label}, {:?}: {:.150}", state.phase, format!("{step:?}")));
            let stored = operations::Step::Volume { label, sequence: state.clone().into() };
            operation.record(Report::Step(stored));

            match step {
                Step::Run(Effect::Verify) => self.outcome = Some(Outcome::Succeeded),
                Step::Run(Effect::OpenSession) => {
                    self.session = Some(world.store.new_id());
                    self.outcome = self.session.map(Outcome::Session);
                }
                Step::Run(_) | Step::Commit(_) => {
                    self.step = Some(step);
                    world.is_busy = true;
                    return Ok(None);
                }
                Step::Wait { wait, .. } => {
                    world.is_busy |= wait == Wait::Settling;
                    return world.check_sequence_wait(&state, &wait).map(|()| None);
                }
                Step::Replan | Step::Kept | Step::Done | Step::Failed(_) => {
                    world.check_end(&state, &step)?;
                    self.sequence = None;
                    if let Some(session) = self.session.take() {
                        world.store.end_session(session);
                    }
                    if let Step::Failed(failure) = step {
                        return Ok(Some(Err(failure.reason)));
                    }
                }
            }
        }
    }

    /// A write that is on its way arrives even if the process has died.
    pub fn take_step(&mut self, world: &mut World) -> Checked {
        if let Some(write) = self.write.take() {
            world.store.write(&write.conditions, write.changes);
            return world.check_volumes();
        }

        let Some((step, sequence)) = self.step.take().zip(self.sequence.as_ref()) else {
            return Ok(());
        };
        let state = sequence.state();

        self.outcome = match step {
            Step::Commit(write) => {
                let was_assigned = is_assigned(&world.store.view, state);
                let has_held = world.store.write(&write.conditions, write.changes);
                if !was_assigned && is_assigned(&world.store.view, state) {
                    world.ledger.switches.push(state.id);
                    if self.point.is_some() {
                        world.check_return()?;
                    }
                }
                has_held.then_some(Outcome::Committed)
            }
            Step::Run(effect) if self.died_ms.is_none() => {
                let result = match self.point {
                    Some(point) => world.unpack_point(point, &state.new),
                    None => world.run_effect(state, effect),
                };
                Some(result.map_or_else(Outcome::Failed, |()| Outcome::Succeeded))
            }
            _ => None,
        };
        world.check_volumes()
    }
}

fn is_assigned(view: &JobSnapshot, state: &SequenceState) -> bool {
    orphans::is_assigned(&view.volumes, &state.new[0].node, &state.new[0].id)
}

impl World {
    /// Checks what a sequence says about its end.
    fn check_end(&self, state: &SequenceState, end: &Step) -> Checked {
        let has_switched = self.ledger.switches.contains(&state.id);
        let is_true = match end {
            // A failover may do a recovery's work.
            Step::Done => has_switched || state.source == Source::Standby,
            Step::Failed(Failure { aftermath: Aftermath::Unchanged, .. }) | Step::Replan => {
                !has_switched
            }
            _ => self.has_had_fault,
        };
        ensure(is_true, Rule::TrueReason, || format!("{:?} ends with {end:?}", state.source))
    }

    /// Plans an operation's next sequence, if it needs another.
    fn plan_sequence(&mut self, operation: &mut Operation) -> Result<Option<Sequence>, String> {
        operation.record(Report::Step(operations::Step::Resumable));
        let id = self.store.new_id().unsigned_abs();
        let view = &self.store.view;
        let health = Health::Services { timeout_ms: HEALTH_TIMEOUT_S * 1_000 };

        let stored = operation.status.steps.volumes.values();
        let done =
            stored.filter(|state| state.phase == Phase::Done).flat_map(|state| &state.volumes);
        let mut open = view.volumes.keys().filter(|key| done.clone().all(|other| other != *key));

        match &operation.request.command {
            Command::VolumeMove(request) => {
                let key = open.find(|key| volume_label(key) == request.volume);
                let key = key.filter(|key| view.volumes[*key].record.node != request.node);
                let Some(key) = key else { return Ok(None) };

                let whole = plan_move(view, key, &request.node, self.now_ms)?;
                let switch = plan_move_to_standby(view, key, Some(&request.node), self.now_ms);
                let source = Source::Move { deletes_old: true };
                Ok(Some(Sequence::switch(id, view, switch.unwrap_or(whole), source, health)))
            }
            Command::VolumeRestore(request) => {
                let key = open.find(|key| volume_label(key) == request.volume);
                let Some(key) = key else { return Ok(None) };
                if newest_replica_ms(&view.jobs, &view.volumes, key) != request.seen_ms {
                    return Err("the volume was moved or restored meanwhile".into());
                }

                Ok(Some(Sequence::switch(id, view, self.plan_restore(key)?, Source::Files, health)))
            }
            Command::VolumeRecover(request) => {
                let is_lost = |key: &&VolumeKey| {
                    view.volumes[*key].record.node == request.node
                        && is_out_of_reach(view, key)
                        && self.bucket.contains_key(*key)
                };
                let Some(key) = open.find(is_lost) else { return Ok(None) };
                if Some(self.newest_copy_ms(key)) < request.accept_loss_since {
                    return Err("more would be lost than the user has accepted".into());
                }

                let group = volume_group(&view.jobs, &view.volumes, key);
                let (switch, source) = match standby_copy(view, key) {
                    Some(copy) => {
                        (plan_promotion(view, &group, &copy, self.now_ms)?, Source::Standby)
                    }
                    None => (self.plan_restore(key)?, Source::Files),
                };
                let sequence = Sequence::switch(id, view, switch, source, Health::Deferred);
                Ok(Some(sequence.only_while_lost(Vec::from_iter(group))))
            }
            Command::DataRollback(request) => self.plan_return(id, request),
            other => unreachable!("nothing submits {other:?}"),
        }
    }

    /// Returns the time of the copy that a recovery takes.
    pub fn newest_copy_ms(&self, key: &VolumeKey) -> u64 {
        standby_copy(&self.store.view, key).map_or(self.bucket[key].0, |copy| copy.copied_ms)
    }

    fn plan_restore(&self, key: &VolumeKey) -> Result<VolumeSwitch, String> {
        let view = &self.store.view;
        let group = volume_group(&view.jobs, &view.volumes, key);
        let application = view.volumes[key].record.application.clone();
        let record = VolumeRecord { application, ..VolumeRecord::default() };
        let records = group.iter().map(|key| (key.clone(), record.clone())).collect();
        plan_replacement(view, &records, &view.jobs_with(&group), self.now_ms)
    }

    fn check_bucket(&self) -> Result<(), String> {
        if self.is_bucket_down { Err("the bucket does not answer".into()) } else { Ok(()) }
    }

    fn upload(&mut self, node: &str, ids: &[VolumeId]) -> Result<(), String> {
        self.check_bucket()?;
        if !ids.iter().all(|id| orphans::is_assigned(&self.store.view.volumes, node, id)) {
            return Err(format!("{node} no longer has the volume"));
        }

        for (id, data) in self.read(node, ids)? {
            self.bucket.insert(id.key(), (self.now_ms, data));
        }
        Ok(())
    }

    fn run_effect(&mut self, state: &SequenceState, effect: Effect) -> Result<(), String> {
        let source = &state.old[0].node;
        let old = Vec::from_iter(state.old.iter().map(|old| old.id.clone()));
        let Directory { node, id: VolumeId { created_ms, .. } } = &state.new[0];

        if let Effect::DeleteOld { by_ms } = effect {
            for id in self.read(source, &old)?.into_keys() {
                if check_orphan_removal(&self.store.view, source, &id)? != by_ms {
                    return Err("the volume has other data by now".into());
                }
                self.machine(source).disk.remove(&id);
            }
            return Ok(());
        }

        let target = &self.machines[node];
        if !target.is_up() || target.is_full && state.source != Source::Standby {
            return Err(format!("cannot write to {node}"));
        }

        match (&state.source, effect) {
            (Source::Files, Effect::Stage) => {
                self.check_bucket()?;
                for new in &state.new {
                    let data = self.bucket[&new.id.key()].1.clone();
                    self.machine(node).disk.insert(new.id.clone(), data);
                }
            }
            (Source::Move { .. }, Effect::Stage) => drop(self.read(source, &old)?),
            (Source::Move { .. }, Effect::Seal) => {
                if target.disk.contains_key(&state.new[0].id) {
                    return Err("the standby was promoted meanwhile".into());
                }

                let data = self.read(source, &old)?;
                let now_ms = self.now_ms;
                let target = self.machine(node);
                let copy = target.copies.entry(*created_ms).or_default();
                copy.data = data;
                copy.report.copied_ms = Some(now_ms);
                target.seal(*created_ms);
            }
            (Source::Standby, Effect::Stage) => {}
            (Source::Standby, Effect::Seal) => {
                if !self.machine(node).seal(*created_ms) {
                    return Err("the standby has no copy".into());
                }
            }
            other => unreachable!("no operation needs {other:?}"),
        }
        Ok(())
    }
}
