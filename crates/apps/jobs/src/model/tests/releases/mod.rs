//! Releases of an application with a database, a migration, a seed, two services and a schedule.

mod access;
mod closure;
mod data;
mod environments;
mod history;
mod majors;
mod monitoring;
mod ports;
mod probes;
mod removal;
mod room;
mod service_rollbacks;
mod siblings;
mod simulation;
mod updates;
mod upgrades;
mod verdicts;
mod world;

use crate::model::releases::{
    Action, Dependency, Deployment, Intent, RunState, Service, unfinished_release,
};
use crate::model::state::keys;
use crate::model::status::overview::application_overviews;
use crate::{Job, JobChange};
use std::collections::BTreeSet;
use synod_client::Change;
use synod_operations::model::backup::has_kept_running;
use world::{File, SHOP, TYPO, World, file, secret};

const ROLLBACK: Intent = Intent::Rollback { to: None, widen_access: true };

fn deployed(files: &[File]) -> World {
    let mut world = World::new();
    for file in files {
        world.deploy(file);
        world.settle();
    }
    world
}

fn commands(list: &str) -> BTreeSet<String> {
    list.split(", ").map(str::to_owned).collect()
}

fn whole(version: u64) -> BTreeSet<String> {
    let mut all = commands(&format!("db 0, web {version}, worker {version}, cron {version}"));
    all.extend((version % 3 == 2).then(|| format!("extra {version}")));
    all
}

fn states(world: &World) -> Vec<RunState> {
    world.target().outcomes().map(|outcome| outcome.state).collect()
}

fn is_migrating(world: &World) -> bool {
    world.running().iter().any(|command| command.starts_with("migrate"))
}

fn redeploy(world: &mut World, name: &str, edit: impl FnOnce(&mut Job)) {
    let mut job = Box::new(world.view.jobs[name].record.job.clone());
    edit(&mut job);
    world.change(JobChange::Deploy {
        job,
        anyway: true,
        restart: false,
        revision: None,
        take_over: false,
    });
}

#[test]
fn rollback_returns_services_schedules_and_routes_and_is_not_undone_by_a_second() {
    let mut world = deployed(&[file(1), file(2)]);
    assert_eq!((world.running(), world.routes()), (whole(2), commands("shop.test, v2.test")));
    let notices = world.submit(ROLLBACK).notices;
    assert!(
        notices.contains(&"what shop-migrate has done to the data is not undone".to_owned()),
        "{notices:?}"
    );
    assert_eq!(world.submit(ROLLBACK).release, Some(3), "the running one is followed");
    world.settle();
    assert!(world.submit(ROLLBACK).run.is_none());
    assert_eq!((world.running(), world.routes()), (whole(1), commands("shop.test, v1.test")));
}

#[test]
fn overview_never_offers_the_release_that_was_rolled_back() {
    let offered = |world: &World| {
        let mut overview = application_overviews(&world.view, |name| name == SHOP, false).remove(0);
        world.with_cluster(|cluster| cluster.offer_rollback(&mut overview));
        (overview.newest_release, overview.rollback_release, overview.rollback.is_empty())
    };
    let mut world = deployed(&[file(1), file(2)]);
    assert_eq!(offered(&world), (Some(2), Some(1), false));
    world.submit(ROLLBACK);
    assert_eq!(offered(&world), (Some(3), None, true));
    world.settle();
    assert_eq!(offered(&world), (Some(3), None, true));

    let mut world = deployed(&[file(1), file(2)]);
    world.acts_as.insert("worker 1", "fail");
    world.submit(ROLLBACK);
    world.settle();
    assert_eq!(states(&world)[0], RunState::Failed);
    assert_eq!(offered(&world).1, None);
}

#[test]
fn failed_release_is_reported_until_a_rollback_to_the_last_good_one() {
    let mut world = deployed(&[file(1), file(3), File { broken: "web", ..file(4) }]);
    let release = unfinished_release(&world.view, SHOP, world.now).unwrap();
    assert_eq!(
        (&*release.job, release.unchanged, release.last_success),
        ("shop-web", vec!["shop-web".to_owned()], Some(2))
    );
    assert!(
        release.changed.contains(&"shop-worker".into()) && release.migrations == ["shop-migrate"]
    );
    world.submit(ROLLBACK);
    world.settle();
    assert_eq!(
        (world.running(), unfinished_release(&world.view, SHOP, world.now)),
        (whole(3), None)
    );
}

#[test]
fn file_can_ask_for_a_failure_to_be_undone() {
    let world = deployed(&[file(1), File { broken: "worker", undoes_failure: true, ..file(2) }]);
    assert_eq!(states(&world), [RunState::Succeeded, RunState::Failed, RunState::Succeeded]);
    assert_eq!((world.running(), world.routes()), (whole(1), commands("shop.test, v1.test")));
}

#[test]
fn hotfix_overtakes_a_deployment_and_finishes_its_other_services() {
    let mut world = deployed(&[file(1)]);
    world.deploy(&file(3));
    world.run_until(is_migrating);
    world.deploy(&File { only: Some("web"), ..file(4) });
    world.settle();
    assert_eq!(states(&world)[..2], [RunState::Succeeded, RunState::Superseded]);
    assert_eq!(world.running(), commands("db 0, web 4, worker 3, cron 3"));
}

#[test]
fn hotfix_warns_of_a_failing_service_that_it_leaves_out() {
    let mut world = deployed(&[file(1)]);
    let notices = world.deploy(&File { only: Some("web"), ..file(3) }).notices;
    assert!(!notices.concat().contains("is failing"), "{notices:?}");

    let mut world =
        deployed(&[file(1), File { broken: "worker", keeps_failures: true, ..file(3) }]);
    let notices = world.deploy(&File { only: Some("web"), ..file(4) }).notices;
    world.settle();

    assert!(notices.concat().contains("shop-worker is failing"), "{notices:?}");
    assert_eq!(states(&world)[0], RunState::Succeeded);
    assert_eq!(world.running(), commands("db 0, web 4, cron 3"));
}

#[test]
fn rollback_keeps_a_size_that_was_set_by_hand_before_the_last_release() {
    let variables = [("MODE".to_owned(), Some("fast".to_owned()))].into();
    let only_web = File { only: Some("web"), ..file(3) };

    for release in [
        Intent::SetVariables { job: "shop-worker".into(), variables },
        Intent::Deploy(only_web.deployment(&Default::default()).into()),
    ] {
        let mut world = deployed(&[file(1)]);
        redeploy(&mut world, "shop-worker", |job| job.count = 2);
        world.settle();

        for intent in [release, ROLLBACK] {
            assert!(world.submit(intent).release.is_some());
            world.settle();
        }
        let worker = &world.view.jobs["shop-worker"].record.job;
        assert_eq!((world.running(), worker.count, worker.env.get("MODE")), (whole(1), 2, None));
    }
}

#[test]
fn rollback_undoes_a_size_that_a_file_has_set() {
    let mut world = deployed(&[file(1)]);
    let mut larger = file(3).deployment(&world.view);
    let worker = larger.services.iter_mut().find(|service| service.job == "shop-worker");
    worker.unwrap().spec.as_mut().unwrap().count = 2;

    let forward = Intent::Rollback { to: Some(2), widen_access: true };
    for (intent, count) in [(Intent::Deploy(larger.into()), 2), (ROLLBACK, 1), (forward, 2)] {
        world.submit(intent);
        world.settle();
        assert_eq!(world.view.jobs["shop-worker"].record.job.count, count);
    }
}

#[test]
fn release_keeps_what_was_done_to_a_waiting_service() {
    let mut world = deployed(&[file(1)]);
    world.deploy(&file(3));
    world.run_until(is_migrating);
    redeploy(&mut world, "shop-worker", |job| job.count = 2);
    redeploy(&mut world, "shop-web", |job| job.command[1] = "hotfix".into());
    world.settle();
    assert_eq!(
        (states(&world)[0], world.running()),
        (RunState::Failed, commands("db 0, hotfix, worker 3, cron 3"))
    );
    assert_eq!(world.view.jobs["shop-worker"].record.job.count, 2);

    let notices = world.deploy(&file(4)).notices;
    let replaced = "shop-web: replaces a change that was made without a release";
    assert!(notices.iter().any(|notice| notice == replaced), "{notices:?}");
    world.run_until(is_migrating);
    world.change(JobChange::Stop { name: "shop-web".into() });
    world.settle();
    assert_eq!(world.running(), commands("db 0, worker 4, cron 4"));
}

#[test]
fn mistyped_secret_never_reaches_the_previous_version() {
    let world = deployed(&[file(1), File { password: TYPO.into(), ..file(1) }]);
    assert_eq!((states(&world)[0], world.running()), (RunState::Failed, whole(1)));
    assert_eq!(world.password().unwrap(), "first");
}

#[test]
fn rollback_keeps_a_secret_that_a_deployment_or_a_user_has_replaced() {
    let with = |password: &str, version| File { password: password.into(), ..file(version) };
    let is_kept = |notice: &String| notice.contains("keeps its current value");

    let mut world = deployed(&[with("first", 1), with("second", 3)]);
    assert!(world.submit(ROLLBACK).notices.iter().any(is_kept));
    world.settle();
    assert_eq!((world.password().unwrap(), world.running()), ("second".into(), whole(1)));

    world.set_file(&secret(), "rotated");
    world.deploy(&with("rotated", 4));
    world.settle();
    assert!(world.submit(ROLLBACK).notices.iter().any(is_kept));
    world.settle();
    assert_eq!((world.password().unwrap(), world.running()), ("rotated".into(), whole(1)));
}

#[test]
fn unchanged_file_makes_no_release_and_adopts_running_jobs_without_a_restart() {
    let mut world = deployed(&[file(1), file(1)]);
    assert_eq!(states(&world).len(), 1);
    let forget = |world: &mut World| world.write(&[], vec![Change::Delete(keys::target(SHOP))]);
    let grants = world.view.grants.clone();
    forget(&mut world);
    assert!(world.deploy(&file(1)).steps.iter().all(|step| step.action == Action::Unchanged));
    world.settle();
    assert_eq!((states(&world), &world.view.grants), (vec![RunState::Succeeded], &grants));

    forget(&mut world);
    assert_eq!(world.deploy(&File { password: "second".into(), ..file(3) }).release, Some(2));
    world.settle();
    world.submit(ROLLBACK);
    world.settle();
    assert_eq!((world.running(), world.password().unwrap()), (whole(1), "second".into()));
    assert!(world.routes().contains("shop.test"), "it is older than all releases");
}

#[test]
fn cancelled_rollback_is_finished_by_the_next() {
    for (from, to) in [(2, 3), (1, 2)] {
        let mut world = deployed(&[file(from), file(to)]);
        for intent in [ROLLBACK, Intent::Cancel, ROLLBACK] {
            world.submit(intent);
        }
        world.settle();
        assert_eq!(world.running(), whole(from));
    }
}

#[test]
fn rollback_revives_a_service_that_a_release_has_made_exit() {
    let mut world = deployed(&[file(1)]);
    let mut deployment = file(3).deployment(&world.view);
    let worker = deployment.services[4].spec.as_mut().unwrap();
    (worker.command[0], worker.restart_limit) = ("work".into(), Some(0));
    world.submit(Intent::Deploy(deployment.into()));
    world.settle();
    assert!(!world.running().contains("worker 3"));
    world.submit(ROLLBACK);
    world.settle();
    assert_eq!(world.running(), whole(1));
}

#[test]
fn hotfix_from_an_older_file_keeps_the_order_and_the_new_services() {
    let mut world = deployed(&[file(1)]);
    world.deploy(&file(2));
    world.run_until(is_migrating);
    let mut hotfix = File { only: Some("web"), ..file(4) }.deployment(&world.view);
    hotfix.services.retain(|one| ["shop-web", "shop-worker"].contains(&&*one.job));
    hotfix.services.iter_mut().for_each(|one| one.depends_on.clear());
    let steps = world.submit(Intent::Deploy(hotfix.into())).steps;
    let position = |job: &str| steps.iter().position(|step| step.job == job).unwrap();
    assert!(position("shop-migrate") < position("shop-worker"));
    world.settle();
    assert_eq!(world.running(), commands("db 0, web 4, worker 2, cron 2, extra 2"));
}

#[test]
fn repeated_deployment_starts_a_service_that_was_stopped_after_its_step() {
    let mut world = deployed(&[file(1)]);
    world.deploy(&file(3));
    world.run_until(is_migrating);
    world.change(JobChange::Stop { name: "shop-cron".into() });
    world.deploy(&file(3));
    world.settle();
    assert_eq!(world.running(), whole(3));
}

#[test]
fn route_stays_with_a_renamed_service_after_a_failed_release() {
    let mut world = deployed(&[file(1)]);
    let deployment = File { broken: "worker", ..file(3) }.deployment(&world.view);
    let renamed = serde_json::json!(deployment).to_string().replace("shop-web", "shop-site");
    let stop = vec!["shop-web".to_owned()];
    world.submit(Intent::Deploy(
        Deployment { stop, ..serde_json::from_str(&renamed).unwrap() }.into(),
    ));
    world.settle();
    let variables = [("DEBUG".to_owned(), Some("1".to_owned()))].into();
    world.submit(Intent::SetVariables { job: "shop-worker".into(), variables });
    world.settle();
    assert_eq!(serde_json::json!(world.target())["routes"]["shop.test"]["service"], "shop-site");
}

#[test]
fn later_deployment_says_which_variable_it_replaces() {
    let mut world = deployed(&[file(1)]);
    let variables = [("DEBUG".to_owned(), Some("1".to_owned()))].into();
    let steps = world.submit(Intent::SetVariables { job: "shop-web".into(), variables }).steps;
    world.settle();
    assert_eq!((steps.len(), &*world.view.jobs["shop-web"].record.job.env["DEBUG"]), (1, "1"));
    assert_eq!(
        world.deploy(&file(1)).notices,
        ["shop-web: replaces the value of DEBUG that was set in release 2"]
    );
}

#[test]
fn release_that_a_variable_overtakes_is_still_undone_when_it_fails() {
    let mut world = deployed(&[file(1)]);
    world.deploy(&File { broken: "worker", undoes_failure: true, ..file(3) });
    world.run_until(is_migrating);
    let variables = [("DEBUG".to_owned(), Some("1".to_owned()))].into();
    world.submit(Intent::SetVariables { job: "shop-web".into(), variables });
    world.settle();
    assert_eq!(states(&world)[..2], [RunState::Succeeded, RunState::Failed]);
    assert_eq!(world.running(), whole(1));
}

#[test]
fn large_release_fits_the_limits_of_transactions() {
    let mut world = World::new();
    let mut deployment = file(1).deployment(&world.view);
    let template = deployment.services[0].spec.clone().unwrap();
    deployment.services.extend((0..150).map(|number| {
        let mut spec = Job {
            name: format!("s{number}"),
            memory: 1 << 20,
            cores_milli: 1,
            isolation: None,
            ..template.clone()
        };
        spec.set_application(SHOP);
        spec.isolate();
        Service::new(spec.name.clone(), Some(spec))
    }));
    world.submit(Intent::Deploy(deployment.into()));
    world.settle();
    assert_eq!((states(&world), world.view.grants.len()), (vec![RunState::Succeeded], 153));
}

#[test]
fn service_waits_for_the_health_of_its_dependency_only_if_it_asks_for_that() {
    let mut world = World::new();
    let mut deployment = file(1).deployment(&world.view);
    deployment.services.retain(|one| ["shop-db", "shop-web", "shop-worker"].contains(&&*one.job));
    let [db, web, worker] = &mut deployment.services[..] else { panic!("other services") };
    db.spec.iter_mut().for_each(|spec| spec.command[0] = "boot".into());
    web.depends_on = vec![Dependency { job: db.job.clone(), needs_health: false }];
    worker.depends_on = vec![Dependency { job: db.job.clone(), needs_health: true }];
    world.submit(Intent::Deploy(deployment.into()));
    let until = world.now + 30_000;
    world.run_until(|world| world.now >= until);
    assert_eq!(world.running(), commands("db 0, web 1"));
}

#[test]
fn history_is_bounded_and_keeps_the_last_good_release() {
    let mut world = deployed(&[file(1)]);
    for version in 2..40 {
        world.deploy(&file(version));
        world.submit(Intent::Cancel);
        world.settle();
    }
    let stored =
        world.keys.entries.keys().filter(|key| key.starts_with(b"synod/release/shop/release/"));
    assert_eq!((stored.count(), world.target().last_success()), (22, Some(1)));
    world.submit(ROLLBACK);
    world.settle();
    assert_eq!((states(&world)[0], world.running()), (RunState::Succeeded, whole(1)));
}

#[test]
fn restored_cluster_takes_no_step_of_a_running_release() {
    let mut world = deployed(&[file(1)]);
    world.deploy(&file(3));
    let mut target = serde_json::json!(world.target());
    target["is_restored"] = true.into();
    world.write(&[], vec![Change::Put(keys::target(SHOP), target.to_string().into(), 0)]);
    world.settle();
    assert_eq!((states(&world)[0], world.running()), (RunState::Cancelled, whole(1)));
}

#[test]
fn application_stops_after_its_clients_and_starts_again() {
    let mut world = deployed(&[file(1), file(2)]);
    world.submit(Intent::Stop(None));
    world.run_until(|world| world.view.jobs["shop-db"].record.stopped);
    assert!(world.running().is_subset(&commands("db 0, cron 2")), "{:?}", world.running());
    world.settle();
    world.submit(Intent::Start(
        ["db", "web", "worker", "cron", "extra"].map(|name| format!("shop-{name}")).into(),
    ));
    world.settle();
    assert_eq!(world.running(), whole(2));
}

#[test]
fn backup_expects_no_answer_from_an_instance_that_a_release_has_replaced() {
    let mut world = deployed(&[file(1)]);
    let before = world.view.clone();
    world.deploy(&file(3));
    world.settle();

    assert!(has_kept_running(&world.view, &before, ("shop-db", 0)));
    assert!(!has_kept_running(&world.view, &before, ("shop-web", 0)));
}

#[test]
fn rollback_does_not_bring_back_the_copy_of_a_database() {
    let mut world = deployed(&[file(1)]);
    let command = synod_kv_coordination::MOMENT_COPY_COMMAND;
    world.acts_as.insert(command[1], "serve");
    redeploy(&mut world, "shop-db", |job| {
        job.name = "shop-db-at-010203".into();
        job.command = command.map(String::from).into();
        job.isolation.as_mut().unwrap().names = vec!["db-at-010203".into()];
    });
    world.settle();
    world.deploy(&file(3));
    world.settle();
    assert!(world.running().contains(command[1]), "a release leaves the copy running");

    world.submit(Intent::Stop(Some(vec!["shop-db-at-010203".into()])));
    world.settle();
    world.deploy(&file(4));
    world.settle();
    world.submit(ROLLBACK);
    world.settle();
    assert_eq!(world.running(), whole(3));
}

#[test]
fn failed_rollback_does_not_advise_itself() {
    let mut world = deployed(&[file(1), File { broken: "web", ..file(3) }]);
    let remedy = |world: &World| unfinished_release(&world.view, SHOP, world.now).unwrap().remedy();
    assert!(remedy(&world).contains("--to 1"));

    world.acts_as.insert("worker 1", "fail");
    world.submit(ROLLBACK);
    world.settle();
    assert_eq!(states(&world)[0], RunState::Failed);
    assert!(!remedy(&world).contains("--to 1"), "{}", remedy(&world));
}
