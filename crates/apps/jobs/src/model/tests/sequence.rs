//! The sequence that gives volumes other data, with the real scheduler on an in-memory keyspace.

use crate::model::state::keys;
use crate::model::state::records::{decode, encode};
use crate::model::tests::rollout::World;
use crate::model::tests::volume::{database, lose, run};
use crate::model::volumes::orphans::is_assigned;
use crate::model::volumes::replicas;
use crate::model::volumes::sequence_state::{Health, Phase, Source};
use crate::model::volumes::switch::{plan_move, plan_replacement};
use crate::{
    Attempt, Isolation, Job, PendingLoad, Reseed, RunEnd, SeedSource, TaskRecord, VolumeKey,
    VolumeMount, VolumeRecord, VolumeSwitch,
};
use synod_jobs_rules::volumes::load::LoadRequest;
use synod_operations::model::sequence::{Aftermath, Effect, Outcome, Sequence, Step};

const SESSION: i64 = 77;
const HEALTH: Health = Health::Services { timeout_ms: 60_000 };

fn data() -> VolumeKey {
    ("data".into(), 0)
}

fn deployed(job: &Job) -> World {
    let mut world = World::new();
    world.deploy(&Job { min_healthy_ms: Some(400), ..job.clone() }, false);
    world.settle();
    world
}

fn plan_reseed(world: &World, seed: u32, source: SeedSource) -> VolumeSwitch {
    let job = &world.record().job;
    let reseed =
        Reseed { job, seed, source, live_keys: Default::default(), saved_keys: Default::default() };
    replicas::plan_reseed(&world.keys.snapshot(), &reseed, world.now).unwrap()
}

/// Reports, as an agent does, that the instance of a marked volume is ready for its dump.
fn await_load(world: &mut World) {
    let view = world.keys.snapshot();
    let Some(task) = view.task("web", 0).filter(|_| !view.pending_loads.is_empty()) else { return };

    if task.healthy_ms.is_some() && !task.accepts_load {
        let task = TaskRecord { accepts_load: true, ..task.clone() };
        world.keys.put(keys::task("web", 0), encode(&task), 0);
    }
}

/// A caller whose effects all succeed.
struct Caller {
    world: World,
    sequence: Sequence,
    last: Option<Outcome>,
    has_deleted: bool,
}

impl Caller {
    fn new(world: World, sequence: Sequence) -> Caller {
        Caller { world, sequence, last: None, has_deleted: false }
    }

    fn moving() -> Caller {
        let world = deployed(&database("v1", 1));
        let view = world.keys.snapshot();
        let target = view.offers.keys().find(|node| **node != view.volumes[&data()].record.node);
        let switch = plan_move(&view, &data(), target.unwrap(), world.now).unwrap();
        Caller::new(
            world,
            Sequence::switch(5, &view, switch, Source::Move { deletes_old: true }, HEALTH),
        )
    }

    fn loading() -> Caller {
        let job = database("v1", 1);
        let world = deployed(&job);
        let load = PendingLoad { backup: "monday".into(), attempt: 5, ..PendingLoad::default() };
        let request = LoadRequest { job, instance: 0, load, replace: true, abandon: vec![data()] };
        let sequence = Sequence::load(&world.keys.snapshot(), request, HEALTH);
        Caller::new(world, sequence)
    }

    /// Returns a restore to a moment, whose seed has just failed to replay.
    fn after_failed_replay() -> Caller {
        let isolation =
            Isolation { primary_check: Some(Default::default()), ..Isolation::default() };
        let job =
            Job { isolation: Some(isolation), check_path: Some("/up".into()), ..database("v1", 2) };
        let world = deployed(&job);
        let switch =
            plan_reseed(&world, 0, SeedSource::Copies([(data(), VolumeRecord::default())].into()));
        let sequence = Sequence::switch(
            5,
            &world.keys.snapshot(),
            switch,
            Source::Moment,
            Health::of_database(&job),
        );

        let mut caller = Caller::new(world, sequence);
        caller.run_to(Phase::AwaitHealth);

        let view = caller.world.keys.snapshot();
        let mut task = view.task("web", 0).unwrap().clone();
        let end = RunEnd::Exited { code: 65 };
        task.attempts.push(Attempt::new("n0", end, caller.world.now + 1));
        caller.world.keys.put(keys::task("web", 0), encode(&task), 0);

        for old in &caller.sequence.state().old {
            let mut offer = view.offers[&old.node].clone();
            offer.record.orphaned_volumes.push(old.id.clone());
            caller.world.keys.put(keys::offer(&old.node), encode(&offer.record), offer.session);
        }
        caller
    }

    fn record(&self) -> VolumeRecord {
        self.world.keys.snapshot().volumes[&data()].record.clone()
    }

    /// Takes one step, and returns it if it is the last.
    fn step(&mut self) -> Option<Step> {
        let world = &mut self.world;
        self.last = match self.sequence.next(&world.keys.snapshot(), world.now, self.last.take()) {
            Step::Run(Effect::OpenSession) => Some(Outcome::Session(SESSION)),
            Step::Run(Effect::PlanReturn(orphan)) => {
                let source = SeedSource::Orphans(orphan.node, orphan.id.created_ms);
                Some(Outcome::Planned(Box::new(plan_reseed(world, orphan.id.instance, source))))
            }
            Step::Run(effect) => {
                self.has_deleted |= matches!(effect, Effect::DeleteOld { .. });
                Some(Outcome::Succeeded)
            }
            Step::Commit(write) => {
                world.keys.write(&write.conditions, write.changes).then_some(Outcome::Committed)
            }
            Step::Wait { .. } => {
                world.step();
                await_load(world);
                None
            }
            end => return Some(end),
        };
        None
    }

    fn run_to(&mut self, phase: Phase) {
        while self.sequence.state().phase != phase {
            assert_eq!(self.step(), None);
        }
    }

    fn finish(&mut self) -> Step {
        (0..1_000).find_map(|_| self.step()).expect("the sequence ends")
    }

    fn failure(&mut self) -> Aftermath {
        match self.finish() {
            Step::Failed(failure) => failure.aftermath,
            other => panic!("{other:?}"),
        }
    }

    fn crash(&mut self, stored: &[u8]) {
        self.world.keys.end_session(SESSION);
        self.sequence = Sequence::resume(decode(stored).unwrap());
        self.last = None;
    }
}

#[test]
fn sequence_resumes_after_any_step_from_its_first_or_its_last_state() {
    let starts: [fn() -> Caller; 2] = [Caller::moving, Caller::loading];
    for (start, is_stale) in starts.into_iter().flat_map(|start| [(start, false), (start, true)]) {
        for steps in 0.. {
            assert!(steps < 200, "the sequence does not end");
            let mut caller = start();
            let first = caller.sequence.state().clone();
            if let Some(end) = (0..steps).find_map(|_| caller.step()) {
                assert_eq!(end, Step::Done);
                break;
            }

            let view = caller.world.keys.snapshot();
            let is_switched = view.pending_loads.is_empty()
                && !is_assigned(&view.volumes, &first.old[0].node, &first.old[0].id);
            let stored = encode(if is_stale { &first } else { caller.sequence.state() });
            caller.crash(&stored);

            let expected = if is_switched { Step::Done } else { Step::Replan };
            assert_eq!(caller.finish(), expected, "{:?} after {steps} steps", first.source);
            assert_eq!(
                caller.has_deleted,
                is_switched && matches!(first.source, Source::Move { .. })
            );
        }
    }
}

#[test]
fn move_deletes_nothing_if_a_recovery_has_switched_to_its_directory() {
    let mut caller = Caller::moving();
    caller.run_to(Phase::Stop);
    let state = caller.sequence.state().clone();
    caller.crash(&encode(&state));

    let new = &state.new[0];
    let record =
        VolumeRecord { node: new.node.clone(), created_ms: new.id.created_ms, ..caller.record() };
    caller.world.keys.put(keys::volume("data", 0), encode(&record), 0);

    assert_eq!(caller.failure(), Aftermath::Overtaken);
    assert!(!caller.has_deleted);
}

#[test]
fn move_deletes_nothing_if_its_target_is_lost_after_the_switch() {
    let mut caller = Caller::moving();
    caller.run_to(Phase::AwaitHealth);
    let target = caller.record().node;
    lose(&mut caller.world, &target);

    assert_eq!(caller.failure(), Aftermath::Switched);
    assert!(!caller.has_deleted);
}

#[test]
fn move_does_not_split_a_group_that_a_release_has_enlarged() {
    let mut caller = Caller::moving();
    caller.run_to(Phase::Verify);

    let mut job = database("v2", 1);
    job.volumes.push(VolumeMount::new("logs", ""));
    caller.world.deploy(&job, false);
    caller.world.settle();

    assert_eq!(caller.failure(), Aftermath::Unchanged);
    assert!(caller.world.keys.snapshot().volume_holds.is_empty());
}

#[test]
fn backup_does_not_replace_a_lost_volume_that_has_returned() {
    let mut world = deployed(&database("v1", 1));
    let before = world.keys.snapshot();
    let home = &before.volumes[&data()].record.node;
    lose(&mut world, home);
    run(&mut world, 5);

    let view = world.keys.snapshot();
    let records = [(data(), VolumeRecord::default())].into();
    let switch = plan_replacement(&view, &records, &view.jobs_with([&data()]), world.now).unwrap();
    let sequence =
        Sequence::switch(5, &view, switch, Source::Files, HEALTH).only_while_lost(vec![data()]);
    world.keys.put(keys::offer(home), encode(&before.offers[home].record), 9);

    let mut caller = Caller::new(world, sequence);
    assert_eq!(caller.failure(), Aftermath::Unchanged);
    assert_eq!(caller.record().node, *home);
}

#[test]
fn failed_replay_goes_back_to_the_former_primary_despite_a_crash() {
    let mut caller = Caller::after_failed_replay();
    let (primary, created_ms) = caller.record().fallback.unwrap();
    caller.run_to(Phase::Stop);
    let stored = encode(caller.sequence.state());
    caller.crash(&stored);
    caller.run_to(Phase::AwaitHealth);

    let view = caller.world.keys.snapshot();
    assert_eq!(view.volumes[&("data".to_owned(), primary)].record.created_ms, created_ms);
}

#[test]
fn database_does_not_go_back_once_a_later_replay_has_succeeded() {
    let mut caller = Caller::after_failed_replay();
    let restored_ms = caller.record().created_ms;
    caller.run_to(Phase::Stop);
    caller.world.settle();

    assert!(matches!(caller.failure(), Aftermath::NotReturned(_)));
    assert_eq!(caller.record().created_ms, restored_ms);
}
