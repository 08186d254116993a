//! The rules and dashboards of releases.

use super::ROLLBACK;
use super::world::{File, SHOP, World, file};
use crate::model::releases::{Action, Archive, Intent, Plan};

const RULES: &str = "rules/orders";

fn deploy(world: &mut World, file: &File, rules: Option<&str>) -> Plan {
    let mut deployment = file.deployment(&world.view);
    deployment.monitoring.documents.extend(rules.map(|text| (RULES.into(), text.into())));

    let plan = world.submit(Intent::Deploy(Box::new(deployment)));
    world.settle();
    plan
}

/// Returns the text of the rules that apply.
fn rules(world: &World) -> Option<String> {
    world.with_cluster(|cluster| {
        let archive = Archive { read: cluster.read, application: SHOP };
        let documents = archive.settled().unwrap()?.content.monitoring.documents;
        Some(archive.document(documents.get(RULES)?).unwrap())
    })
}

#[test]
fn rules_change_without_a_restart_and_return_with_a_rollback() {
    let mut world = World::new();
    deploy(&mut world, &file(1), Some("first"));

    let plan = deploy(&mut world, &file(1), Some("second"));
    assert!(plan.steps.iter().all(|step| step.action == Action::Unchanged), "{plan:?}");
    assert_eq!((plan.release, rules(&world).as_deref()), (Some(2), Some("second")));
    assert_eq!(deploy(&mut world, &file(1), Some("second")).release, Some(2));

    world.submit(ROLLBACK);
    world.settle();
    assert_eq!(rules(&world).as_deref(), Some("first"));

    assert_eq!(deploy(&mut world, &file(1), None).deletions, [RULES]);
    assert_eq!(rules(&world), None);
}

#[test]
fn rules_stay_through_failed_and_partial_releases() {
    let mut world = World::new();
    deploy(&mut world, &file(1), Some("first"));

    deploy(&mut world, &File { broken: "web", ..file(3) }, Some("broken"));
    assert_eq!(rules(&world).as_deref(), Some("first"));

    deploy(&mut world, &File { only: Some("web"), ..file(4) }, None);
    assert_eq!((world.target().last_success(), rules(&world).as_deref()), (Some(3), Some("first")));
}

#[test]
fn texts_are_deleted_with_their_last_release() {
    let mut world = World::new();
    for version in 0..30 {
        deploy(&mut world, &file(1), Some(&version.to_string()));
    }

    let keys = world.keys.entries.keys();
    let stored = keys.filter(|key| key.starts_with(b"synod/release/shop/document/"));
    assert_eq!(stored.count(), world.target().outcomes().count());
    assert_eq!(rules(&world).as_deref(), Some("29"));
}
