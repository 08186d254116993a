//! Shared volumes and moves, with the real scheduler on an in-memory keyspace.

use crate::model::state::keys;
use crate::model::state::records::encode;
use crate::model::tests::rollout::{World, job};
use crate::model::tests::volume::{database, lose, nodes, run};
use crate::model::volumes::placement::{admit, check_volume_removal, successor_of};
use crate::model::volumes::switch::{plan_move, plan_switch, volume_group};
use crate::{Job, JobRecord, VolumeKey, VolumeMount, VolumeSwitch};
use std::collections::BTreeSet;
use synod_base::Rng;
use synod_client::Change;
use synod_jobs_rules::volumes::switch::{SwitchStep, next_switch_step};
use synod_operations::model::backup::{DumpAction, dump_targets};

const CLIENT: i64 = 77;

fn sharer(name: &str, count: u32, volumes: &[&str], group: &[&str]) -> Job {
    let mount = |name: &&str| VolumeMount { shared: true, ..VolumeMount::new(*name, "") };
    let volume_group = group.iter().map(|name| name.to_string()).collect();
    Job {
        name: name.into(),
        volumes: volumes.iter().map(mount).collect(),
        volume_group,
        ..job("v1", count)
    }
}

fn submit(world: &mut World, job: &Job) {
    assert_eq!((job.validate(), admit(&world.keys.snapshot(), job)), (Ok(()), Ok(())));
    let record = JobRecord::from_submission(job, None, world.now);
    world.keys.put(keys::job(&job.name), encode(&record), 0);
}

fn busy_nodes(world: &World) -> BTreeSet<String> {
    world.keys.snapshot().grants.into_keys().map(|(node, ..)| node).collect()
}

fn data() -> VolumeKey {
    ("data".into(), 0)
}

/// Starts a database, and two replicas of a service that shares its volume and has another.
fn group() -> World {
    let mut world = World::new();
    submit(&mut world, &Job { volume_group: vec!["logs".into()], ..database("v1", 1) });
    submit(&mut world, &sharer("reader", 2, &["data", "logs"], &[]));
    run(&mut world, 20);
    world
}

fn other_node(world: &World) -> String {
    let view = world.keys.snapshot();
    view.offers.keys().find(|node| **node != view.volumes[&data()].record.node).unwrap().clone()
}

#[test]
fn group_runs_on_one_node_in_whichever_order_it_starts() {
    for seed in 0..20 {
        let rng = &mut Rng::new(seed);
        let mut world = World::new();
        let mut jobs = vec![
            Job { volume_group: vec!["logs".into()], ..database("v1", 1) },
            sharer("shipper", 2, &["logs"], &["data"]),
            sharer("both", 2, &["data", "logs"], &[]),
        ];
        while !jobs.is_empty() {
            submit(&mut world, &jobs.swap_remove(rng.below(jobs.len() as u64) as usize));
            run(&mut world, 10 * rng.below(2) as usize);
        }
        run(&mut world, 20);
        let view = world.keys.snapshot();
        assert_eq!(
            (busy_nodes(&world).len(), view.grants.len(), view.volumes.len()),
            (1, 5, 2),
            "seed {seed}"
        );
        let ports: BTreeSet<_> =
            view.grants.values().map(|grant| &grant.record.extras.ports).collect();
        assert_eq!(ports.len(), 5, "seed {seed}");
    }
}

#[test]
fn recorded_ports_never_block_a_change_of_who_uses_a_volume() {
    let own = |name: &str| VolumeMount::new(name, "");
    let shared = |name: &str| VolumeMount { shared: true, ..own(name) };
    let layouts = [
        (vec![own("v"), own("w")], None),
        (vec![own("v"), shared("w")], Some(shared("w"))),
        (vec![own("v")], Some(own("w"))),
        (vec![shared("v")], Some(shared("v"))),
        (vec![own("v")], None),
    ];
    for (before, after) in layouts.iter().flat_map(|a| layouts.iter().map(move |b| (a, b))) {
        let mut world = World::new();
        for (command, (web, other)) in [("v1", &layouts[0]), ("v2", before), ("v1", after)] {
            if let Some(stored) = world.keys.snapshot().jobs.get("other") {
                let record = JobRecord { stopped: true, ..stored.record.clone() };
                world.keys.put(keys::job("other"), encode(&record), 0);
            }
            run(&mut world, 20);
            world.deploy(&Job { volumes: web.clone(), ..job(command, 1) }, false);
            if let Some(mount) = other.clone() {
                let other = Job { name: "other".into(), volumes: vec![mount], ..job("v1", 1) };
                let record = JobRecord::from_submission(&other, None, world.now);
                world.keys.write(&[], vec![Change::DeleteAll(keys::tasks("other"))]);
                world.keys.put(keys::job("other"), encode(&record), 0);
            }
            run(&mut world, 100);
            let view = world.keys.snapshot();
            let record = world.record();
            assert!(
                !record.rollout.in_progress && record.job.command == [command],
                "{before:?} {after:?}"
            );
            assert_eq!(view.grants.len(), 1 + other.iter().count(), "{before:?} {after:?}");
        }
    }
}

#[test]
fn volume_is_shared_only_within_its_application_and_kept_while_it_is() {
    let view = group().keys.snapshot();
    let foreign = Job { application: "blog".into(), ..sharer("blog-web", 1, &["logs"], &[]) };
    assert!(admit(&view, &foreign).is_err_and(|error| error.contains("another application")));
    assert!(
        check_volume_removal(&view, &("logs".into(), 0), false)
            .is_err_and(|e| e.contains("in use"))
    );
    let targets = dump_targets(&view);
    assert!(
        matches!(&targets[..], [one] if matches!(&one.action, DumpAction::CopyFiles(_, ids) if ids.len() == 2))
    );
}

/// Takes one step of a switch, and returns it.
fn advance(world: &mut World, switch: &VolumeSwitch, has_held: bool) -> SwitchStep {
    let step = next_switch_step(&world.keys.snapshot(), switch, CLIENT, has_held, world.now);
    if let SwitchStep::Hold(write) | SwitchStep::Commit(write) = step.clone() {
        assert!(world.keys.write(&write.conditions, write.changes));
    }
    step
}

#[test]
fn move_takes_the_group_along_and_keeps_its_identity_in_backups() {
    let mut world = group();
    let before = world.keys.snapshot();
    let target = other_node(&world);
    let switch = plan_move(&before, &data(), &target, world.now).unwrap();
    assert!(matches!(advance(&mut world, &switch, false), SwitchStep::Hold(_)));
    assert_eq!(advance(&mut world, &switch, false), SwitchStep::Wait);
    let rival = next_switch_step(&world.keys.snapshot(), &switch, CLIENT + 1, false, world.now);
    assert!(matches!(rival, SwitchStep::Refuse(_)));
    run(&mut world, 20);
    assert!(nodes(&world).is_empty());
    assert!(matches!(advance(&mut world, &switch, false), SwitchStep::Commit(_)));
    assert_eq!(advance(&mut world, &switch, true), SwitchStep::Done);
    run(&mut world, 20);
    let after = world.keys.snapshot();
    assert_eq!((busy_nodes(&world), after.grants.len()), ([target].into(), 3));
    assert_eq!(dump_targets(&after)[0].volumes, dump_targets(&before)[0].volumes);
}

#[test]
fn copy_is_not_used_once_its_holds_have_expired() {
    let mut world = group();
    let home = busy_nodes(&world);
    let target = other_node(&world);
    let switch = plan_move(&world.keys.snapshot(), &data(), &target, world.now).unwrap();
    advance(&mut world, &switch, false);
    run(&mut world, 5);
    let step = next_switch_step(&world.keys.snapshot(), &switch, CLIENT, false, world.now);
    let SwitchStep::Commit(late) = step else { panic!("{step:?}") };
    world.keys.end_session(CLIENT);
    run(&mut world, 20);
    assert_eq!((busy_nodes(&world), world.keys.snapshot().grants.len()), (home, 3));
    assert!(!world.keys.write(&late.conditions, late.changes));
    assert!(matches!(advance(&mut world, &switch, true), SwitchStep::Refuse(_)));
}

#[test]
fn move_needs_room_and_both_nodes() {
    let mut world = group();
    let home = busy_nodes(&world).pop_first().unwrap();
    let target = other_node(&world);
    let refusal =
        |world: &World| plan_move(&world.keys.snapshot(), &data(), &target, world.now).unwrap_err();
    let offer = world.keys.snapshot().offers[&target].clone();
    let small = crate::NodeOffer { cores_milli: 250, ..offer.record };
    world.keys.put(keys::offer(&target), encode(&small), offer.session);
    assert!(refusal(&world).contains("cannot run on"), "{}", refusal(&world));
    lose(&mut world, &home);
    assert!(refusal(&world).contains("which is down"));
}

fn stop(world: &mut World, name: &str) {
    let record = JobRecord { stopped: true, ..world.keys.snapshot().jobs[name].record.clone() };
    world.keys.put(keys::job(name), encode(&record), 0);
    run(world, 20);
}

#[test]
fn rollback_to_an_owned_volume_makes_no_empty_ones() {
    let owner = database("v1", 1);
    let mut record = JobRecord::from_submission(&owner, None, 0);
    record.rollout.complete(&owner);
    let shared = record.with_update(&sharer(&owner.name, 2, &["data"], &[]), false, 1);
    assert_eq!(shared.with_rollback(None, 2).unwrap().job, record.job);
}

#[test]
fn owner_gets_its_ports_back_when_the_whole_group_restarts() {
    for name in ["a-reader", "z-reader"] {
        let mut world = World::new();
        submit(&mut world, &database("v1", 1));
        run(&mut world, 20);
        submit(&mut world, &sharer(name, 2, &["data"], &[]));
        run(&mut world, 20);
        let view = world.keys.snapshot();
        let record = view.volumes[&data()].record.clone();
        let node = record.node.clone();
        let jobs = view.jobs_with([&data()]);
        let switch =
            plan_switch(&view, [(data(), record)].into(), &jobs, &node, world.now).unwrap();
        advance(&mut world, &switch, false);
        run(&mut world, 20);
        assert!(matches!(advance(&mut world, &switch, false), SwitchStep::Commit(_)));
        run(&mut world, 20);
        assert_eq!(world.keys.snapshot().grants.len(), 3, "{name}");
    }
}

#[test]
fn removed_service_neither_excludes_nor_ties_a_volume() {
    let mut world = World::new();
    let mut side = sharer("side", 1, &["data", "logs"], &[]);
    side.env.insert("SYNOD_BACKUP_EXCLUDE".into(), "data".into());
    submit(&mut world, &side);
    submit(&mut world, &database("v1", 1));
    run(&mut world, 20);
    let view = world.keys.snapshot();
    assert_eq!(volume_group(&view.jobs, &view.volumes, &data()).len(), 2);
    stop(&mut world, "side");
    let view = world.keys.snapshot();
    assert_eq!(volume_group(&view.jobs, &view.volumes, &data()).len(), 1);
    assert!(dump_targets(&view).iter().all(|t| matches!(t.action, DumpAction::CopyFiles(..))));
}

#[test]
fn only_a_later_writer_can_be_a_successor() {
    let mut world = group();
    stop(&mut world, "reader");
    assert_eq!(successor_of(&world.keys.snapshot().jobs, "reader"), None);
    submit(&mut world, &sharer("renamed", 1, &["logs"], &[]));
    let view = world.keys.snapshot();
    assert_eq!(successor_of(&view.jobs, "reader"), Some((&view.jobs["renamed"].record, "logs")));
}
