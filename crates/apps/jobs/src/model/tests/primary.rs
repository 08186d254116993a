//! Updates of a service that has a primary.

use crate::model::tests::rollout::{World, job};
use crate::{Isolation, Job, JobEvent};
use synod_jobs_rules::status::services::crashing_services;

fn database(command: &str) -> Job {
    let isolation = Isolation { primary_check: Some(Default::default()), ..Isolation::default() };
    Job { isolation: Some(isolation), check_path: Some("/up".into()), ..job(command, 3) }
}

fn primaries(world: &World) -> Vec<u32> {
    world.keys.snapshot().primaries(&world.record().job)
}

/// Deploys a version, and returns the instances that were replaced, in order.
fn update(world: &mut World, command: &str) -> Vec<u32> {
    world.events.clear();
    world.deploy(&database(command), false);
    world.settle();
    let replaced = world.events.iter().filter_map(|event| match event {
        JobEvent::Replaced { task, .. } => Some(*task),
        _ => None,
    });
    replaced.collect()
}

#[test]
fn primary_is_replaced_last_and_not_by_a_bad_version() {
    let mut world = World::new();
    update(&mut world, "v1");
    for version in ["v2", "v1", "v2"] {
        let before = primaries(&world);
        let replaced = update(&mut world, version);
        assert_eq!((replaced.len(), &replaced[2..]), (3, &before[..]));
    }
    for bad in ["crashes", "sick"] {
        let before = primaries(&world);
        assert!(!update(&mut world, bad).contains(&before[0]), "{bad}");
        assert_eq!((primaries(&world), world.commands()), (before, vec!["v2".to_owned(); 3]));
    }
}

#[test]
fn version_without_a_primary_is_reported_and_rolled_back() {
    let mut world = World::new();
    update(&mut world, "v1");
    world.deploy(&database("standby"), false);
    for _ in 0..500 {
        world.step();
    }
    let reported = crashing_services(&world.keys.snapshot(), world.now);
    assert!(reported[0].1.contains("no instance passes the primary check"), "{reported:?}");
    world.settle();
    assert_eq!((primaries(&world).len(), world.commands()), (1, vec!["v1".to_owned(); 3]));
    let failure = world.record().rollout.failed.expect("the version has failed");
    assert!(failure.reason.contains("primary check"), "{failure:?}");
}

#[test]
fn standby_that_stays_in_its_start_period_is_reported() {
    let mut world = World::new();
    update(&mut world, "v1");
    let mut view = world.keys.snapshot();
    let later = world.now + 120_000;
    assert_eq!(crashing_services(&view, later), []);
    let standby = view.tasks.values_mut().find(|task| !task.record.is_primary).unwrap();
    standby.record.healthy_ms = None;
    let reported = crashing_services(&view, later);
    assert!(reported[0].1.contains("has not caught up"), "{reported:?}");
}
