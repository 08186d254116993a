//! Releases that get no visitors until they have succeeded.

use super::world::{File, World, file};
use super::{commands, deployed, states};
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
fn application_opens_only_with_the_success_of_its_release() {
    let mut world = after_failure();
    assert!(world.running().contains("web 1") && world.routes().is_empty());
    assert!(world.target().is_closed && !world.target().needs_leader());

    world.submit(Intent::Deploy(closed(&world, &file(3)).into()));
    world.run_until(|world| !world.target().is_closed);
    assert_eq!(states(&world), [RunState::Succeeded, RunState::Failed]);
    assert_eq!(world.routes(), commands("shop.test, v3.test"));
}

#[test]
fn ordinary_deployment_opens_it_at_once() {
    let mut world = after_failure();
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
