//! Release steps, services on every node and stateful peers, with the real scheduler on an
//! in-memory keyspace.

use crate::model::state::keys;
use crate::model::state::records::encode;
use crate::model::tests::rollout::{World, job};
use crate::model::tests::volume::{database, lose, nodes, run};
use crate::model::volumes::stateful::peers;
use crate::{Drain, Job, JobEvent, JobRecord, JobSnapshot, ReleaseStep};
use std::collections::BTreeMap;
use synod_client::Change;

fn with_step(command: &str, step: &str) -> Job {
    Job { release_command: vec![step.into()], ..job(command, 2) }
}

/// Returns the version and the token of each placed instance of the service.
fn instances(world: &World) -> Vec<(u64, i64)> {
    let grants = world.keys.snapshot().grants.into_iter().filter(|((_, job, _), _)| job == "web");
    grants.map(|(_, grant)| (grant.record.version, grant.created)).collect()
}

fn versions(world: &World) -> Vec<u64> {
    instances(world).into_iter().map(|(version, _)| version).collect()
}

fn steps_run(world: &World) -> usize {
    world.events.iter().filter(|event| matches!(event, JobEvent::ReleaseSubmitted { .. })).count()
}

fn stop(world: &mut World, name: &str) {
    let record = JobRecord { stopped: true, ..world.keys.snapshot().jobs[name].record.clone() };
    world.keys.put(keys::job(name), encode(&record), 0);
}

#[test]
fn service_is_stopping_until_its_surplus_instance_has_ended() {
    let mut world = World::new();
    world.deploy(&job("v1", 2), false);
    world.settle();
    world.deploy(&job("v1", 1), false);
    stop(&mut world, "web");
    let mut view = world.keys.snapshot();
    let record = world.record();
    view.tasks.remove(&("web".to_owned(), 0));
    for (first, state) in [(1, "stopping"), (2, "stopped")] {
        view.grants.retain(|(.., number), _| *number >= first);
        assert_eq!(JobSnapshot::status_name(&record, view.task_counts(&record)), state);
    }
}

#[test]
fn release_step_runs_once_per_release_and_not_for_restarts() {
    let mut world = World::new();
    world.deploy(&with_step("v1", "succeeds"), false);
    world.settle();
    world.deploy(&with_step("v2", "succeeds"), false);
    assert_eq!((world.settle(), steps_run(&world)), (2, 2));
    assert_eq!(world.commands(), ["v2"; 2]);

    world.deploy(&with_step("v2", "succeeds"), true);
    world.settle();
    world.deploy(&Job { count: 3, ..with_step("v2", "succeeds") }, false);
    world.settle();
    let reverted = world.record().with_rollback(Some(1), world.now).expect("version 1 is kept");
    assert_eq!((steps_run(&world), reverted.rollout.release), (2, None));
}

#[test]
fn no_instance_of_a_version_starts_before_its_step_succeeds() {
    let mut world = World::new();
    world.deploy(&with_step("v1", "crashes"), false);
    run(&mut world, 20);
    assert_eq!((versions(&world), steps_run(&world)), (Vec::new(), 1));
    assert_eq!(world.record().rollout.release, Some(ReleaseStep::Failed));
    world.deploy(&with_step("v1", "succeeds"), false);
    world.settle();

    let before = instances(&world);
    world.deploy(&with_step("v2", "crashes"), false);
    assert_eq!((world.settle(), instances(&world)), (2, before));
    let failed = world.record().rollout.failed.unwrap();
    assert!(failed.reason.contains("exit code 7") && failed.stderr == "it was me", "{failed:?}");

    // This step never ends. An instance that is lost meanwhile comes back with the old version.
    world.deploy(&with_step("v2", "sick"), false);
    run(&mut world, 10);
    let grants = world.keys.snapshot().grants;
    let (node, _, task) =
        grants.keys().find(|(_, job, _)| job == "web").expect("a task is running");
    world.keys.write(&[], vec![Change::Delete(keys::grant(node, "web", *task))]);
    run(&mut world, 10);
    assert_eq!(versions(&world), [2, 2]);

    // The next release waits for that step, because two must never run at once.
    world.deploy(&with_step("v2", "succeeds"), false);
    run(&mut world, 10);
    assert_eq!(world.record().rollout.release, Some(ReleaseStep::Pending));
    stop(&mut world, "web.release");
    world.settle();
    assert_eq!(world.commands(), ["v2"; 2]);
}

#[test]
fn service_on_every_node_follows_the_machines() {
    let every_node_job = |command: &str| Job { every_node: true, ..job(command, 1) };
    let mut world = World::new();
    world.deploy(&every_node_job("v1"), false);
    run(&mut world, 20);
    let initial_nodes = nodes(&world);
    let first = instances(&world);
    assert_eq!(initial_nodes.values().collect::<Vec<_>>(), ["n0", "n1", "n2"]);

    // A machine leaves, and no other instance is restarted.
    let offer = world.keys.snapshot().offers["n0"].clone();
    lose(&mut world, "n0");
    run(&mut world, 20);
    assert_eq!(instances(&world), first[1..]);
    assert_eq!(world.keys.snapshot().task_counts(&world.record()), [0, 2, 0, 0]);
    world.deploy(&every_node_job("v2"), false);
    run(&mut world, 200);
    assert_eq!((versions(&world), world.record().rollout.in_progress), (vec![2, 2], false));

    world.keys.put(keys::offer("n0"), encode(&offer.record), offer.session);
    run(&mut world, 20);
    assert_eq!(nodes(&world).len(), 3);
    world.keys.put(keys::drain("n2"), encode(&Drain::default()), 0);
    run(&mut world, 20);
    assert_eq!(world.keys.snapshot().task_counts(&world.record()), [0, 2, 0, 0]);
    assert!(world.keys.snapshot().remaining_on("n2").is_empty());
}

#[test]
fn peers_have_addresses_before_any_starts_and_keep_them() {
    let mut world = World::new();
    world.deploy(&database("v1", 3), false);
    while nodes(&world).is_empty() {
        world.step();
    }
    let view = world.keys.snapshot();
    let peers = peers(&view.grants, &view.volumes, &world.record().job);
    assert!(peers.len() == 3 && peers.iter().all(|peer| peer.ports[0].is_some()), "{peers:?}");
    world.settle();

    // Another service must not get the ports of the stopped one.
    stop(&mut world, "web");
    run(&mut world, 5);
    let other = Job { name: "other".into(), ..job("v1", 3) };
    world.keys.put(keys::job("other"), encode(&JobRecord::from_submission(&other, None, 0)), 0);
    run(&mut world, 5);
    world.deploy(&database("v2", 3), false);
    run(&mut world, 20);
    let grants = world.keys.snapshot().grants.into_iter().filter(|((_, job, _), _)| job == "web");
    let ports: BTreeMap<u32, u16> =
        grants.map(|((_, _, task), grant)| (task, grant.record.extras.ports[0])).collect();
    assert_eq!(ports, peers.iter().filter_map(|p| Some((p.number, p.ports[0]?))).collect());
}

#[test]
fn instance_with_a_volume_keeps_its_room() {
    let large_job = |command: &str| Job { cores_milli: 3_000, ..database(command, 1) };
    let mut world = World::new();
    world.deploy(&large_job("v1"), false);
    world.settle();
    // One task of this job always waits for the instance's machine, with a higher priority.
    let greedy = Job { name: "greedy".into(), priority: 100, cores_milli: 3_000, ..job("v1", 3) };
    world.keys.put(keys::job("greedy"), encode(&JobRecord::from_submission(&greedy, None, 0)), 0);
    for command in ["v2", "crashes", "v2"] {
        world.deploy(&large_job(command), false);
        run(&mut world, 150);
        if command == "crashes" {
            assert!(world.record().rollout.is_kept());
            let reverted = world.record().with_rollback(None, world.now).unwrap();
            world.keys.put(keys::job("web"), encode(&reverted), 0);
            run(&mut world, 150);
        }

        let grants = world.keys.snapshot().grants;
        assert_eq!(grants.keys().filter(|(_, job, _)| job == "greedy").count(), 2, "{command}");
        assert_eq!(versions(&world), [2], "{command}");
    }
}

#[cfg(feature = "planted")]
#[test]
fn planted_lifecycle_bugs_are_found() {
    let bugs: [(&str, fn()); 2] = [
        (
            "release: an instance does not wait for the step",
            no_instance_of_a_version_starts_before_its_step_succeeds,
        ),
        ("volume: a restart loses its reservation", instance_with_a_volume_keeps_its_room),
    ];
    bugs.into_iter().for_each(crate::model::tests::fake_keyspace::assert_bug_found);
}
