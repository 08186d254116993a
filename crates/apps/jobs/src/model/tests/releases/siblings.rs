//! Releases of three services that are the members of one cluster.

use super::states;
use super::world::{SHOP, World};
use crate::model::releases::RunState::{Failed, Running, Succeeded};
use crate::model::releases::{Dependency, Deployment, FailureAction, Intent, Service};
use crate::model::state::keys;
use crate::model::state::records::encode;
use crate::{Job, PinnedImage, VolumeMount};
use std::collections::BTreeSet;
use synod_client::Change;

/// Deploys `db1` to `db3`, each with a volume. In a chain, each depends on the one before.
fn deploy(world: &mut World, version: u64, is_chain: bool) -> Vec<String> {
    let member = |number: u32| {
        let mut job = Job {
            command: vec!["serve".into(), format!("db{number} {version}")],
            image: Some(PinnedImage { name: "image".into(), digest: None }),
            volumes: vec![VolumeMount::new(format!("data{number}"), "/data")],
            min_healthy_ms: Some(3_000),
            stop_first: true,
            ..Job::service(&format!("db{number}"))
        };
        job.set_application(SHOP);
        job.isolate();

        let before = Dependency { job: format!("shop-db{}", number - 1), needs_health: true };
        Service {
            job: job.name.clone(),
            spec: Some(job),
            depends_on: Vec::from_iter((is_chain && number > 1).then_some(before)),
            failure_action: Some(FailureAction::Pause),
        }
    };

    let mut deployment =
        Deployment { services: (1..=3).map(member).collect(), ..Deployment::default() };
    deployment.restore_points.is_off = true;
    world.submit(Intent::Deploy(deployment.into())).notices
}

/// Returns a cluster of three machines. Two have so much more memory that they rank first.
fn deployed(is_chain: bool) -> World {
    let mut world = World::new();
    for (node, session) in [("o", 2), ("p", 3)] {
        let mut offer = world.view.offers["n"].record.clone();
        (offer.machine, offer.memory) = (node.into(), 64 << 30);
        offer.attributes.insert("node".into(), node.into());
        world.write(&[], vec![Change::Put(keys::offer(node), encode(&offer), session)]);
    }

    deploy(&mut world, 1, is_chain);
    world.settle();
    world
}

/// Runs for a minute, and returns the least number of members that were healthy.
fn least_healthy(world: &mut World) -> usize {
    let healthy_after_tick = |_| {
        world.write_all(world.lead());
        world.tick("");
        world.view.jobs_of(SHOP).map(|record| world.view.healthy_count(record)).sum()
    };
    (0..60).map(healthy_after_tick).min().unwrap()
}

fn running(world: &World) -> String {
    Vec::from_iter(world.running()).join(", ")
}

#[test]
fn members_get_a_machine_each() {
    for is_chain in [false, true] {
        let world = deployed(is_chain);
        let nodes = BTreeSet::from_iter(world.view.grants.keys().map(|(node, ..)| node));
        assert_eq!(nodes.len(), 3, "{:?}", world.view.grants.keys());
    }
}

#[test]
fn members_are_updated_and_restarted_in_turn() {
    let mut world = deployed(false);

    deploy(&mut world, 2, false);
    assert_eq!(least_healthy(&mut world), 2);
    assert_eq!((states(&world)[0], &*running(&world)), (Succeeded, "db1 2, db2 2, db3 2"));

    world.submit(Intent::Restart(world.view.jobs.keys().cloned().collect()));
    assert_eq!(least_healthy(&mut world), 2);
    assert!(!world.target().is_active());
}

#[test]
fn failed_member_spares_the_others_however_often_the_file_is_deployed() {
    let mut world = deployed(false);
    world.acts_as.insert("db1 2", "fail");

    for _ in 0..3 {
        deploy(&mut world, 2, false);
        assert_eq!(least_healthy(&mut world), 2);
        assert_eq!(states(&world)[0], Failed);
        assert!(running(&world).ends_with("db2 1, db3 1"), "{}", running(&world));
    }

    deploy(&mut world, 3, false);
    assert_eq!(least_healthy(&mut world), 2);
    assert_eq!(running(&world), "db1 3, db2 3, db3 3");
}

#[test]
fn members_wait_for_the_one_whose_machine_is_down() {
    for is_chain in [false, true] {
        let mut world = deployed(is_chain);
        let (node, job, _) =
            world.view.grants.keys().find(|key| key.1 == "shop-db3").unwrap().clone();
        let offer = world.view.offers[&node].clone();
        let lost = [keys::offer(&node), keys::grant(&node, &job, 0)];
        world.write(&[], lost.map(Change::Delete).into());
        world.tick("");

        let notices = deploy(&mut world, 2, is_chain);
        let wait = "shop-db1: restarts only once shop-db3 is back";
        assert!(notices.iter().any(|notice| notice.starts_with(wait)), "{notices:?}");
        assert_eq!(least_healthy(&mut world), 2);
        assert_eq!((states(&world)[0], &*running(&world)), (Running, "db1 1, db2 1"));

        let key = keys::offer(&node);
        world.write(&[], vec![Change::Put(key, encode(&offer.record), offer.session)]);
        assert_eq!(least_healthy(&mut world), 2);
        assert_eq!((states(&world)[0], &*running(&world)), (Succeeded, "db1 2, db2 2, db3 2"));
    }
}
