//! Volumes and stop-first updates, with the real scheduler on an in-memory keyspace.

use crate::model::scheduling::decide::decide;
use crate::model::state::keys;
use crate::model::state::records::encode;
use crate::model::tests::rollout::{World, job};
use crate::model::volumes::placement::{admit, volume_removal, volumes_on};
use crate::{Drain, Job, JobRecord, NodeOffer, VolumeMount};
use std::collections::{BTreeMap, BTreeSet};
use synod_base::Rng;
use synod_client::Change;

pub(crate) fn database(command: &str, count: u32) -> Job {
    let volumes = vec![VolumeMount::new("data", "")];
    Job { volumes, ..job(command, count) }
}

/// Returns the node of each placed instance.
pub(crate) fn nodes(world: &World) -> BTreeMap<u32, String> {
    world.keys.snapshot().grants.into_keys().map(|(node, _, task)| (task, node)).collect()
}

pub(crate) fn run(world: &mut World, steps: usize) {
    for _ in 0..steps {
        world.step();
    }
}

pub(crate) fn lose(world: &mut World, node: &str) {
    let session = world.keys.snapshot().offers[node].session;
    world.keys.end_session(session);
}

fn remove(world: &mut World, number: u32, forget: bool) -> Result<(), String> {
    let txn = volume_removal(&world.keys.snapshot(), &("data".into(), number), forget, world.now)?;
    assert!(world.keys.write(&txn.conditions, txn.changes));
    Ok(())
}

/// Nodes come and go, and good and bad versions are deployed, in a random order.
#[test]
fn instances_stay_with_their_volumes_under_faults() {
    for seed in 0..super::seed_count(10) {
        let rng = &mut Rng::new(seed);
        let mut world = World::new();
        let offers = world.keys.snapshot().offers;
        let mut homes = BTreeMap::new();
        world.deploy(&database("v1", 2), false);
        for _ in 0..300 {
            let node = format!("n{}", rng.below(3));
            let offer = &offers[&node];
            match rng.below(40) {
                0 => world.keys.end_session(offer.session),
                1..4 => world.keys.put(keys::offer(&node), encode(&offer.record), offer.session),
                4 => {
                    let command = ["v1", "v2", "crashes"][rng.below(3) as usize];
                    world.deploy(&database(command, 2), false);
                }
                _ => {}
            }
            world.step();
            for (node, _, task) in world.keys.snapshot().grants.into_keys() {
                assert!(task < 2, "seed {seed}: an update started an extra instance");
                let home_node = homes.entry(task).or_insert_with(|| node.clone());
                assert_eq!(*home_node, node, "seed {seed}: instance {task} left its volume");
            }
            assert_eq!(homes.values().collect::<BTreeSet<_>>().len(), homes.len(), "seed {seed}");
        }
        for (node, offer) in &offers {
            world.keys.put(keys::offer(node), encode(&offer.record), offer.session);
        }
        world.deploy(&database("v2", 2), true);
        world.settle();
        assert_eq!(world.commands(), ["v2"; 2], "seed {seed}");
    }
}

#[cfg(feature = "planted")]
#[test]
fn planted_volume_bug_is_found() {
    let bug = "volume: a lost node is not waited for";
    let test: fn() = instances_stay_with_their_volumes_under_faults;
    crate::model::tests::fake_keyspace::assert_bug_found((bug, test));
}

#[test]
fn lost_instance_blocks_no_other_and_starts_afresh_only_when_forgotten() {
    let mut world = World::new();
    world.deploy(&database("v1", 2), false);
    world.settle();
    let homes = nodes(&world);
    assert!(remove(&mut world, 0, true).is_err_and(|error| error.contains("is up")));
    let offer = world.keys.snapshot().offers[&homes[&1]].clone();
    homes.values().for_each(|node| lose(&mut world, node));
    world.keys.put(keys::offer(&homes[&1]), encode(&offer.record), offer.session);
    run(&mut world, 20);
    assert_eq!(nodes(&world), BTreeMap::from([(1, homes[&1].clone())]));

    assert!(remove(&mut world, 0, false).is_err_and(|error| error.contains("--forget")));
    assert_eq!(remove(&mut world, 0, true), Ok(()));
    world.settle();
    assert!(homes.values().all(|node| *node != nodes(&world)[&0]));
}

#[test]
fn instance_is_not_stopped_for_a_version_that_has_no_room() {
    let mut world = World::new();
    world.deploy(&database("v1", 1), false);
    world.settle();
    let before: Vec<i64> = world.keys.snapshot().grants.values().map(|g| g.created).collect();
    world.deploy(&Job { memory: 8 << 30, ..database("v2", 1) }, false);
    run(&mut world, 50);
    let view = world.keys.snapshot();
    assert_eq!(view.grants.values().map(|g| g.created).collect::<Vec<_>>(), before);
    assert!(view.explain_blocked_update("web", world.now).is_some());

    world.deploy(&database("v2", 1), false);
    world.settle();
    assert_eq!(world.commands(), ["v2"]);
}

#[test]
fn instance_keeps_its_port_while_its_node_is_down() {
    let mut world = World::new();
    let offers = world.keys.snapshot().offers;
    let start = |world: &mut World, node: &str| {
        let offer = NodeOffer { machine: "one".into(), ..offers[node].record.clone() };
        world.keys.put(keys::offer(node), encode(&offer), offers[node].session);
    };
    offers.keys().for_each(|node| start(&mut world, node));
    world.deploy(&database("v1", 1), false);
    world.settle();
    let home = nodes(&world).remove(&0).unwrap();
    lose(&mut world, &home);
    let other =
        JobRecord::from_submission(&Job { name: "other".into(), ..job("v1", 1) }, None, world.now);
    world.keys.put(keys::job("other"), encode(&other), 0);
    run(&mut world, 20);
    start(&mut world, &home);
    run(&mut world, 20);
    let placed: BTreeSet<String> =
        world.keys.snapshot().grants.into_keys().map(|key| key.1).collect();
    assert_eq!(Vec::from_iter(placed), ["other", "web"]);
}

#[test]
fn nodes_of_one_machine_get_one_instance() {
    let mut world = World::new();
    for (node, stored) in world.keys.snapshot().offers {
        let offer = NodeOffer { machine: "one".into(), ..stored.record };
        world.keys.put(keys::offer(&node), encode(&offer), stored.session);
    }
    world.deploy(&database("v1", 2), false);
    run(&mut world, 20);
    assert_eq!(world.keys.snapshot().volumes.len(), 1);
    assert!(nodes(&world).is_empty(), "it waits until its peer has a machine");
}

#[test]
fn removal_is_refused_while_in_use_and_fences_placements() {
    let mut world = World::new();
    world.deploy(&database("v1", 1), false);
    world.settle();
    assert!(remove(&mut world, 0, false).is_err_and(|error| error.contains("in use")));
    let other = Job { name: "other".into(), ..database("v1", 1) };
    assert!(admit(&world.keys.snapshot(), &other).is_err_and(|error| error.contains("in use")));

    // A scheduler decides to restart the instance, but its transaction is delayed.
    let record = world.record();
    let grant = keys::grant(&nodes(&world)[&0], "web", 0);
    world.keys.write(&[], vec![Change::Delete(grant), Change::DeleteAll(keys::tasks("web"))]);
    let stale_txn = decide(&world.keys.snapshot(), world.now).remove(0);
    let mut stopped = world.keys.clone();
    stopped.put(keys::job("web"), encode(&JobRecord { stopped: true, ..record }), 0);
    let removal = volume_removal(&stopped.snapshot(), &("data".into(), 0), false, world.now);
    let removal = removal.expect("the service is stopped");
    assert!(world.keys.write(&removal.conditions, removal.changes));
    assert!(!world.keys.write(&stale_txn.conditions, stale_txn.changes));
    run(&mut world, 10);
    assert!(nodes(&world).is_empty(), "nothing starts on a volume that is being deleted");
}

#[test]
fn drain_stops_an_instance_with_a_volume_only_if_asked_to() {
    let mut world = World::new();
    world.deploy(&database("v1", 1), false);
    world.settle();
    let homes = nodes(&world);
    let key = keys::drain(&homes[&0]);
    let current = world.keys.snapshot();
    assert_eq!(volumes_on(&current.pending_loads, &current.volumes, &homes[&0]), ["data/0"]);
    world.keys.put(key.clone(), encode(&Drain::default()), 0);
    world.deploy(&database("v2", 1), false);
    world.settle();
    assert_eq!(nodes(&world), homes);

    world.keys.put(key.clone(), encode(&Drain { leave_volumes: true, ..Drain::default() }), 0);
    run(&mut world, 20);
    assert!(nodes(&world).is_empty());
    world.keys.write(&[], vec![Change::Delete(key)]);
    world.settle();
    assert_eq!(nodes(&world), homes);
}

#[test]
fn fixed_port_is_updated_in_place_only_without_a_spare_machine() {
    for (count, serving) in [(3, 2), (2, 2)] {
        let mut world = World::new();
        let fixed = |command: &str| {
            let mut job = job(command, count);
            job.extras.ports[0].number = Some(80);
            job
        };
        world.deploy(&fixed("v1"), false);
        world.settle();
        world.deploy(&fixed("v2"), false);
        assert_eq!(world.settle(), serving, "{count} instances");
        assert_eq!(world.commands(), vec!["v2"; count as usize]);
    }
}

#[test]
fn update_of_a_service_that_was_never_healthy_leaves_one_version() {
    let mut world = World::new();
    for _ in 0..2 {
        world.deploy(&job("sick", 1), true);
        run(&mut world, 20);
    }
    let grants = world.keys.snapshot().grants;
    let versions: Vec<u64> = grants.values().map(|grant| grant.record.version).collect();
    assert_eq!(versions, [2]);
}
