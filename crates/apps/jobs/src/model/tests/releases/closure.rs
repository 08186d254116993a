//! Releases that get no visitors until all of their services are healthy.

use super::updates::update;
use super::world::{File, World, file};
use super::{commands, deployed, probes, states, whole};
use crate::model::releases::{Deployment, Intent, RunState};

fn closed(world: &World, file: &File) -> Deployment {
    Deployment { starts_closed: true, ..file.deployment(&world.view) }
}

fn after_failure() -> World {
    let mut world = World::new();
    let deployment = closed(&world, &File { broken: "worker", ..file(1) });
    world.submit(Intent::Deploy(deployment.into()));
    world.settle();
    world
}

#[test]
fn application_opens_only_once_all_of_it_is_healthy() {
    let mut world = after_failure();
    assert!(world.running().contains("web 1") && world.routes().is_empty());
    assert!(world.target().is_closed && !world.target().needs_leader());

    world.submit(Intent::Deploy(closed(&world, &file(3)).into()));
    world.run_until(|world| !world.target().is_closed);
    assert_eq!(world.running(), whole(3));

    world.settle();
    assert_eq!(states(&world), [RunState::Succeeded, RunState::Failed]);
    assert_eq!(world.routes(), commands("shop.test, v3.test"));
}

#[test]
fn broken_route_fails_the_release_after_it_has_opened() {
    let mut world = World::new();
    probes::probe(&mut world, "");
    world.submit(Intent::Deploy(closed(&world, &file(1)).into()));
    probes::settle(&mut world, "web 1");

    assert_eq!(states(&world), [RunState::Failed]);
    assert!(!world.target().is_closed);
}

#[test]
fn only_a_deployment_starts_and_opens_it_after_a_failure() {
    let mut world = after_failure();
    let refusal = world.plan(Intent::Start(vec!["shop-web".into()])).unwrap_err();
    assert!(refusal.to_string().contains("has not succeeded"), "{refusal}");

    let fix = update(vec![world.edited("shop-worker", ["serve", "worker 7"])]);
    let refusal = world.plan(fix).unwrap_err();
    assert!(refusal.to_string().contains("has not succeeded"), "{refusal}");

    world.deploy(&file(3));
    assert!(!world.target().is_closed);
}

#[test]
fn application_that_may_have_visitors_is_not_called_closed() {
    let mut world = deployed(&[file(1)]);
    let refusal = world.plan(Intent::Deploy(closed(&world, &file(1)).into())).unwrap_err();
    assert!(refusal.to_string().contains("running already"), "{refusal}");

    let mut world = World::new();
    let mut deployment = closed(&world, &file(1));
    let web = deployment.services[3].spec.as_mut().unwrap();
    web.extras.ports = vec![crate::Port { name: "dns".into(), number: None }];
    web.isolation.as_mut().unwrap().published_udp.insert("dns".into(), 53);

    let notices = world.submit(Intent::Deploy(deployment.into())).notices;
    assert!(notices.concat().contains("shop-web publishes a UDP port"), "{notices:?}");
    assert!(!world.target().is_closed);
}
