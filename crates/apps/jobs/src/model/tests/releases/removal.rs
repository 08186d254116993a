//! Removal of a whole application, and the cases in which its data must stay.

use super::deployed;
use super::world::{SHOP, World, file, secret};
use crate::model::releases::{Intent, RunState};
use crate::model::state::keys;
use crate::{Job, JobChange};
use bytes::Bytes;
use synod_client::Change;
use synod_kv_coordination::ROUTES;
use synod_oci::{Mount, MountSource};

const REMOVE: Intent = Intent::Remove { volumes: false, has_events: false };

fn damage_route(world: &mut World, route: &str) {
    world.write(&[], vec![Change::Put(format!("{ROUTES}{route}"), "{".into(), 0)]);
}

#[test]
fn application_is_removed_whole() {
    let mut world = deployed(&[file(1), file(2)]);
    world.submit(REMOVE);
    world.settle();
    assert_eq!(
        Vec::from_iter(world.keys.entries.keys()),
        [&keys::offer("n"), keys::PLACEMENT_FENCE]
    );
}

#[test]
fn secret_of_another_applications_stopped_service_blocks_the_removal() {
    let mut world = deployed(&[file(1)]);
    let mut job = Box::new(Job { command: vec!["serve".into()], ..Job::service("reader") });
    job.env_from.insert("PASSWORD".into(), secret());
    world.change(JobChange::Deploy {
        job,
        anyway: true,
        restart: false,
        revision: None,
        take_over: false,
    });
    world.change(JobChange::Stop { name: "reader".into() });
    let error = world.plan(REMOVE).unwrap_err().to_string();
    assert!(error.contains("another application uses") && error.contains(&secret()), "{error}");
}

#[test]
fn secrets_stay_with_data_in_a_directory_of_the_machine() {
    let mut world = World::new();
    let mut deployment = file(1).deployment(&world.view);
    let database = deployment.services[0].spec.as_mut().unwrap();
    let source = MountSource::Host("/srv/db".into());
    let mounts = &mut database.isolation.get_or_insert_default().container.mounts;
    mounts.push(Mount { path: "/data".into(), read_only: false, source });
    database.pin_to("n");
    world.submit(Intent::Deploy(deployment.into()));
    world.settle();
    let notices = world.submit(REMOVE).notices;
    assert!(notices.iter().any(|one| one.contains("its data stays")), "{notices:?}");
    world.settle();
    assert!(world.view.jobs.is_empty());
    assert_eq!(world.read_file(&secret()).unwrap().value, "first");
}

#[test]
fn forgotten_application_leaves_no_release_to_its_next_owner() {
    let mut world = deployed(&[file(1)]);
    world.submit(Intent::Stop(None));
    world.settle();
    for (_, write) in world.view.forget_jobs(SHOP).unwrap() {
        assert!(world.write(&write.conditions, write.changes));
    }
    let is_release = |key: &&Bytes| key.starts_with(b"synod/release/");
    assert_eq!((world.keys.entries.keys().find(is_release), world.view.targets.len()), (None, 0));
}

#[test]
fn cancelled_removal_deletes_nothing() {
    let mut world = deployed(&[file(1)]);
    world.submit(REMOVE);
    world.run_until(|world| world.view.jobs["shop-web"].record.stopped);
    world.submit(Intent::Cancel);
    world.settle();
    assert_eq!((world.view.jobs.len(), world.routes().len()), (6, 2));
    assert!(world.read_file(&secret()).is_some() && !world.view.jobs["shop-db"].record.stopped);
    assert_eq!(world.target().last_success(), Some(1));
}

#[test]
fn only_an_unreadable_route_of_its_own_fails_the_removal() {
    let mut world = deployed(&[file(1)]);
    damage_route(&mut world, "other.test");
    world.submit(REMOVE);
    world.settle();
    assert!(world.view.targets.is_empty());
    assert_eq!(Vec::from_iter(world.routes()), ["other.test"]);

    let mut world = deployed(&[file(1)]);
    damage_route(&mut world, "shop.test");
    world.submit(REMOVE);
    world.settle();
    let run = world.target().operation.as_ref().unwrap();
    assert_eq!(run.state, RunState::Failed);
    assert!(world.read_file(&secret()).is_some());
}
