//! Releases of an application whose database has a volume.

use super::world::{World, file};
use super::{ROLLBACK, states};
use crate::model::releases::RunState::{Failed, Running, Succeeded};
use crate::model::releases::{Action, Deployment, Intent, Plan};
use crate::model::state::keys;
use crate::model::state::records::encode;
use crate::{Job, VolumeMount, VolumeRecord};
use synod_client::Change;

const DATA: &str = "/var/lib/postgresql/data";

pub fn spec<'a>(deployment: &'a mut Deployment, job: &str) -> &'a mut Job {
    let service = deployment.services.iter_mut().find(|service| service.job == job);
    service.unwrap().spec.as_mut().unwrap()
}

pub fn with_volume(world: &World, version: u64, volume: &str) -> Deployment {
    let mut deployment = file(version).deployment(&world.view);
    spec(&mut deployment, "shop-db").volumes = vec![VolumeMount::new(volume, DATA)];
    deployment
}

fn deploy(world: &mut World, mut deployment: Deployment) -> Plan {
    // The simulated node takes no restore points, and its programs refuse to work twice.
    deployment.restore_points.is_skipped = true;
    world.completed.clear();

    let plan = world.submit(Intent::Deploy(deployment.into()));
    world.settle();
    plan
}

fn deployed() -> World {
    let mut world = World::new();
    let first = with_volume(&world, 1, "rows");
    deploy(&mut world, first);
    edit_volume(&mut world, |record| record.initialized = true);
    world
}

pub fn edit_volume(world: &mut World, edit: impl FnOnce(&mut VolumeRecord)) {
    let mut record = world.view.volumes[&("rows".to_owned(), 0)].record.clone();
    edit(&mut record);
    world.write(&[], vec![Change::Put(keys::volume("rows", 0), encode(&record), 0)]);
}

fn replace_data(world: &mut World) {
    world.tick("");
    let now_ms = world.now;
    edit_volume(world, |record| record.replaced_ms = now_ms);
}

pub fn action(plan: &Plan, job: &str) -> Action {
    plan.steps.iter().find(|step| step.job == job).unwrap().action
}

#[test]
fn migration_runs_once_more_after_its_data_was_replaced() {
    for declares_database in [true, false] {
        let mut world = deployed();
        let mut same = with_volume(&world, 1, "rows");
        same.services[1].depends_on.retain(|_| declares_database);
        assert_eq!(action(&deploy(&mut world, same.clone()), "shop-migrate"), Action::Unchanged);

        let preview = Deployment { replaced_volumes: vec!["rows".into()], ..same.clone() };
        let (plan, _) = world.plan(Intent::Deploy(preview.into())).unwrap();
        assert_eq!(action(&plan, "shop-migrate"), Action::Start);

        replace_data(&mut world);
        deploy(&mut world, same.clone());
        assert!(world.completed.contains("migrate 1"));
        assert_eq!(action(&deploy(&mut world, same), "shop-migrate"), Action::Unchanged);
    }
}

#[test]
fn release_command_runs_once_more_after_its_data_was_replaced() {
    let mut world = deployed();
    let mut same = with_volume(&world, 1, "rows");
    spec(&mut same, "shop-worker").release_command = vec!["work".into(), "release 1".into()];
    deploy(&mut world, same.clone());

    replace_data(&mut world);
    assert_eq!(action(&deploy(&mut world, same.clone()), "shop-worker"), Action::Restart);
    assert!(world.completed.contains("release 1"));
    assert_eq!(action(&deploy(&mut world, same), "shop-worker"), Action::Unchanged);
}

#[test]
fn migration_waits_for_a_volume_that_its_point_lacks_and_then_fails() {
    let mut world = deployed();
    edit_volume(&mut world, |record| record.node = "lost".into());

    let second = Deployment { anyway: true, ..with_volume(&world, 3, "rows") };
    world.submit(Intent::Deploy(second.into()));
    world.write_all(world.lead());
    assert_eq!(states(&world)[0], Running);

    world.run_until(|world| !world.target().is_active());
    let run = world.target().release.as_ref().unwrap();
    assert_eq!(run.state, Failed);
    assert!(run.error.contains("would lack rows/0, because lost is down"), "{}", run.error);
    assert_eq!(world.view.record("shop-migrate").unwrap().job.command[1], "migrate 1");
}

#[test]
fn move_to_another_database_keeps_the_routes_and_is_not_undone_by_default() {
    let mut world = deployed();
    let routes = world.routes();
    world.submit(Intent::Stop(None));
    world.settle();

    // The first file has only the database.
    let mut alone = with_volume(&world, 1, "replicas");
    alone.services.truncate(1);
    alone.routes.clear();
    alone.secrets.clear();
    deploy(&mut world, alone);
    assert_eq!(world.routes(), routes);

    let whole = with_volume(&world, 1, "replicas");
    deploy(&mut world, whole);
    assert_eq!(states(&world), [Succeeded; 3]);

    let refusal = world.plan(ROLLBACK).err().unwrap().to_string();
    assert!(refusal.contains("lacks volume replicas") && refusal.contains("--to 1"), "{refusal}");
}

#[test]
fn changed_password_is_named_and_leaves_no_client_waiting_for_ever() {
    let with_password = |world: &World, password: &str| {
        let mut deployment = with_volume(world, 1, "rows");
        deployment.services.iter_mut().for_each(|service| service.failure_action = None);
        spec(&mut deployment, "shop-db").env.insert("POSTGRES_PASSWORD".into(), password.into());
        for job in ["shop-migrate", "shop-worker"] {
            spec(&mut deployment, job).env.insert("URL".into(), format!("pg://a:{password}@db"));
        }
        deployment
    };
    let mut world = deployed();
    let first = with_password(&world, "sesame");
    assert!(!deploy(&mut world, first).notices.concat().contains("POSTGRES_PASSWORD"));

    let second = with_password(&world, "xyzzy");
    let notices = world.submit(Intent::Deploy(second.into())).notices.concat();
    assert!(notices.contains("shop-db reads POSTGRES_PASSWORD only"), "{notices}");
    assert!(world.target().pending_point().unwrap().has_same_code);

    let run = world.target().release.as_ref().unwrap();
    for job in ["shop-db", "shop-worker"] {
        assert_eq!(
            run.step(job).unwrap().policy.caution(Some(crate::Caution::Wait)),
            None,
            "{job}"
        );
    }
}
