//! Releases that migrate data, or that find a dependency short of instances.

use super::world::{File, World, file};
use super::{ROLLBACK, commands, deployed, states};
use crate::model::releases::{
    Dependency, Deployment, FailureAction, Intent, Plan, RunState, runs_steadily,
    unfinished_releases,
};
use crate::model::state::keys;
use crate::model::state::records::encode;
use crate::{Job, VolumeMount};
use synod_client::Change;

/// Returns some services of a file. Each depends on the one before it.
fn chain(version: u64, names: &[&str]) -> Deployment {
    let file = File { keeps_failures: true, ..file(version) };
    let mut deployment = file.deployment(&Default::default());
    deployment.services.retain(|service| names.iter().any(|name| service.job.ends_with(name)));

    let mut before = None;
    for service in &mut deployment.services {
        let job = before.replace(service.job.clone());
        service.depends_on = Vec::from_iter(job.map(|job| Dependency { job, needs_health: false }));
    }
    deployment
}

fn edit_first(mut deployment: Deployment, edit: impl FnOnce(&mut Job)) -> Deployment {
    edit(deployment.services[0].spec.as_mut().unwrap());
    deployment
}

fn add_volume(job: &mut Job) {
    job.volumes.push(VolumeMount {
        name: "data".into(),
        path: "/data".into(),
        ..Default::default()
    });
}

fn stateful(version: u64) -> Deployment {
    edit_first(chain(version, &["web"]), add_volume)
}

fn pass(world: &mut World, seconds: u64) {
    let until = world.now + seconds * 1_000;
    world.run_until(|world| world.now >= until);
}

/// Deploys, and lets a minute pass.
fn deploy(world: &mut World, deployment: Deployment) -> Plan {
    let plan = world.submit(Intent::Deploy(deployment.into()));
    pass(world, 60);
    plan
}

#[track_caller]
fn assert_stands(world: &World, state: RunState, web: &str) {
    assert_eq!(
        (states(world)[0], &*world.view.jobs["shop-web"].record.job.command[1]),
        (state, web)
    );
}

#[test]
fn slow_start_on_data_outlives_the_deadline_and_a_second_deployment() {
    let mut world = World::new();
    for (version, web, state) in [(1, "web 1", RunState::Failed), (2, "web 2", RunState::Running)] {
        world.acts_as.insert(web, "sick");
        deploy(&mut world, stateful(version));
        let grants = world.view.grants.clone();
        pass(&mut world, 300);
        deploy(&mut world, stateful(version));
        assert_stands(&world, state, web);

        world.acts_as.clear();
        pass(&mut world, 20);
        assert_stands(&world, RunState::Succeeded, web);
        assert_eq!(world.view.grants, grants);
    }
}

#[test]
fn failure_rolls_back_only_without_data_or_on_request() {
    for (has_data, action, undoes_failure, state, web) in [
        (false, None, false, RunState::Failed, "web 1"),
        (false, Some(FailureAction::Pause), true, RunState::Failed, "web 2"),
        (true, None, false, RunState::Failed, "web 2"),
        (true, None, true, RunState::Succeeded, "web 1"),
        (true, Some(FailureAction::Rollback), false, RunState::Failed, "web 1"),
    ] {
        let file = |version| if has_data { stateful(version) } else { chain(version, &["web"]) };
        let mut world = World::new();
        world.acts_as.insert("web 2", "fail");
        deploy(&mut world, file(1));

        let mut second = Deployment { undoes_failure, ..file(2) };
        second.services[0].failure_action = action;
        let notices = deploy(&mut world, second).notices.concat();
        assert_stands(&world, state, web);
        assert_eq!(notices.contains("is not rolled back"), web == "web 2", "{notices}");

        world.submit(ROLLBACK);
        world.settle();
        assert_eq!(world.running(), commands("web 1"));
    }
}

#[test]
fn failed_release_command_does_not_return_to_the_code_before_a_kept_version() {
    let mut world = World::new();
    world.acts_as.insert("web 2", "fail");
    deploy(&mut world, stateful(1));
    deploy(&mut world, stateful(2));

    let command = vec!["fail".into(), "step".into()];
    deploy(&mut world, edit_first(stateful(3), |job| job.release_command = command));
    assert_stands(&world, RunState::Failed, "web 2");
}

#[test]
fn old_code_does_not_return_after_a_migration() {
    let world = deployed(&[file(1), File { broken: "web", keeps_failures: true, ..file(3) }]);
    assert_stands(&world, RunState::Failed, "web 3");
    assert_eq!(unfinished_releases(&world.view, world.now).count(), 1);
}

#[test]
fn rollback_to_code_that_crashes_after_its_first_check_fails() {
    let slow = |version| edit_first(stateful(version), |job| job.min_healthy_ms = Some(10_000));
    let mut world = World::new();
    world.acts_as.insert("web 2", "fail");
    deploy(&mut world, slow(1));
    deploy(&mut world, slow(2));

    world.submit(ROLLBACK);
    for second in 0..90 {
        world.write_all(world.lead());
        world.tick(if second % 5 == 0 { "shop-web" } else { "" });
    }
    assert_stands(&world, RunState::Failed, "web 1");
}

#[test]
fn crash_loop_never_counts_as_running() {
    let mut world = World::new();
    deploy(&mut world, chain(1, &["web"]));
    let runs =
        |world: &World| runs_steadily(&world.view, &world.view.jobs["shop-web"].record, world.now);
    assert!(runs(&world));

    let mut healthy_moments = 0;
    for second in 0..60 {
        world.tick(if second % 3 == 0 { "shop-web" } else { "" });
        healthy_moments += world.view.healthy_count(&world.view.jobs["shop-web"].record);
        assert!(!runs(&world), "after {second} s");
    }
    assert!(healthy_moments > 0);

    pass(&mut world, 180);
    assert!(runs(&world));
}

#[test]
fn service_may_crash_until_its_seeder_is_done() {
    let mut world = World::new();
    for (version, seed, web, afterwards, state) in [
        (1, "seed 1", "web 1", "serve", RunState::Succeeded),
        (2, "seed 2", "web 2", "serve", RunState::Succeeded),
        (3, "seed 3", "web 3", "fail", RunState::Failed),
    ] {
        world.acts_as = [(seed, "serve"), (web, "fail")].into();
        deploy(
            &mut world,
            edit_first(chain(version, &["seed", "web"]), |job| job.extras.ports.clear()),
        );
        assert_stands(&world, RunState::Running, web);

        world.acts_as = [(web, afterwards)].into();
        pass(&mut world, 150);
        assert_stands(&world, state, web);
    }
}

#[test]
fn failed_release_goes_on_after_a_recovery_unless_it_is_cancelled_or_old() {
    for (is_cancelled, later_ms, state) in [
        (false, 0, RunState::Succeeded),
        (true, 0, RunState::Failed),
        (false, 3_600_000, RunState::Failed),
    ] {
        let mut world = World::new();
        world.acts_as.insert("web 1", "fail");
        deploy(&mut world, chain(1, &["web", "worker"]));
        assert_stands(&world, RunState::Failed, "web 1");
        if is_cancelled {
            world.submit(Intent::Cancel);
        }

        world.now += later_ms;
        world.acts_as.clear();
        pass(&mut world, 90);
        assert_stands(&world, state, "web 1");
        assert_eq!(world.running().contains("worker 1"), state == RunState::Succeeded);
        assert!(!world.target().needs_leader());
    }
}

/// Leaves an instance of the database without the machine that has its volume.
fn lose_replica(world: &mut World, number: u32) {
    let key = ("data".to_owned(), number);
    let mut volume = world.view.volumes[&key].record.clone();
    let node = std::mem::replace(&mut volume.node, "lost".into());
    volume.machine = "lost".into();
    let changes = vec![
        Change::Put(keys::volume("data", number), encode(&volume), 0),
        Change::Delete(keys::grant(&node, "shop-db", number)),
    ];
    world.write(&[], changes);
    pass(world, 5);
}

#[test]
fn unchanged_dependency_need_only_serve() {
    let file = |version| {
        edit_first(chain(version, &["db", "web"]), |job| {
            add_volume(job);
            job.count = 2;
        })
    };
    let mut world = World::new();
    let mut offer = world.view.offers["n"].record.clone();
    offer.machine = "second".into();
    offer.attributes.insert("node".into(), "second".into());
    world.write(&[], vec![Change::Put(keys::offer("second"), encode(&offer), 2)]);

    deploy(&mut world, file(1));
    assert_stands(&world, RunState::Succeeded, "web 1");
    lose_replica(&mut world, 1);
    assert_eq!(world.view.healthy_count(&world.view.jobs["shop-db"].record), 1);

    deploy(&mut world, file(2));
    assert_stands(&world, RunState::Succeeded, "web 2");
    world.submit(ROLLBACK);
    world.settle();
    assert_stands(&world, RunState::Succeeded, "web 1");

    lose_replica(&mut world, 0);
    deploy(&mut world, file(3));
    assert_stands(&world, RunState::Running, "web 1");

    let mut without_dependencies = file(3);
    without_dependencies.services[0].spec = None;
    deploy(&mut world, without_dependencies);
    assert_stands(&world, RunState::Succeeded, "web 3");
}
