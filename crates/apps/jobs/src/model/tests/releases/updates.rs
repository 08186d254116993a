//! Releases from flags, job files and the job API, which change some services and leave the rest.

use super::world::{File, SHOP, TYPO, World, file, secret};
use super::{commands, deployed, is_migrating, states, whole};
use crate::model::releases::RunState::{Failed, Succeeded, Superseded};
use crate::model::releases::{Action, Intent, Plan, ReleaseRequest, Update, forget_lone_service};
use crate::model::scheduling::decide::Transaction;
use crate::model::state::keys;
use crate::{Job, JobChange, lone_application};
use synod_client::Change;

const SOLO: &str = "service solo";

pub(super) fn update(services: Vec<Job>) -> Intent {
    Intent::Update(Box::new(Update { services, ..Update::default() }))
}

/// Submits another command for one service.
pub(super) fn change(world: &mut World, job: &str, command: [&str; 2]) -> Plan {
    world.submit(update(vec![world.edited(job, command)]))
}

pub(super) fn steps(plan: &Plan) -> Vec<(&str, Action)> {
    plan.steps.iter().map(|step| (step.job.as_str(), step.action)).collect()
}

fn stored_command<'a>(world: &'a World, job: &str) -> &'a str {
    &world.view.jobs[job].record.job.command[1]
}

fn with_host(spec: Job, host: &str) -> Intent {
    let hosts = [(host.to_owned(), spec.name.clone())].into();
    Intent::Update(Box::new(Update { services: vec![spec], hosts, ..Update::default() }))
}

fn solo(version: u64) -> Job {
    Job {
        command: vec!["serve".into(), format!("solo {version}")],
        min_healthy_ms: Some(1_000),
        stop_first: true,
        ..Job::service("solo")
    }
}

/// Returns a cluster in which a service without an application has had this many releases.
pub(super) fn lone_service(releases: u64) -> World {
    assert_eq!(lone_application("solo"), SOLO);
    let mut world = World::new();
    world.application = SOLO;

    for version in 1..=releases {
        world.submit(update(vec![solo(version)]));
        world.settle();
    }
    world
}

fn cleanup(world: &World) -> Option<Transaction> {
    let revision = world.view.targets[SOLO].modified;
    world.with_cluster(|cluster| forget_lone_service(cluster.read, SOLO, revision)).unwrap()
}

fn has_releases(world: &World) -> bool {
    let is_own = |key: &[u8]| String::from_utf8_lossy(key).contains(SOLO);
    world.keys.entries.keys().any(|key| is_own(key))
}

#[test]
fn one_service_is_written_in_the_transaction_of_its_release() {
    let mut world = deployed(&[file(1)]);
    let intent = update(vec![world.edited("shop-web", ["serve", "web 7"])]);
    let (plan, mut writes) = world.plan(intent).unwrap();
    assert_eq!((plan.release, plan.version), (Some(2), Some(2)));
    assert_eq!(steps(&plan), [("shop-web", Action::Update)]);
    assert_eq!(plan.steps[0].changes, ["command"]);

    while !writes.is_empty() {
        assert_eq!((stored_command(&world, "shop-web"), states(&world).len()), ("web 1", 1));
        assert!(world.write_next(&mut writes));
    }
    assert_eq!((stored_command(&world, "shop-web"), states(&world).len()), ("web 7", 2));

    world.settle();
    assert_eq!(states(&world), [Succeeded, Succeeded]);
    assert_eq!(world.running(), commands("db 0, web 7, worker 1, cron 1"));
    assert_eq!(["shop-web", "shop-worker"].map(|job| world.release_of(job)), [Some(2), Some(1)]);
    assert_eq!(world.routes(), commands("shop.test, v1.test"));
}

#[test]
fn leader_writes_several_services_in_their_order() {
    let mut world = deployed(&[file(1)]);
    let worker = world.edited("shop-worker", ["serve", "worker 7"]);
    let plan = world.submit(update(vec![worker, world.edited("shop-web", ["serve", "web 7"])]));
    assert_eq!(steps(&plan), [("shop-worker", Action::Update), ("shop-web", Action::Update)]);
    assert_eq!(stored_command(&world, "shop-worker"), "worker 1");

    world.run_until(|world| stored_command(world, "shop-web") == "web 7");
    assert!(world.running().contains("worker 7"));

    world.settle();
    assert_eq!(states(&world), [Succeeded, Succeeded]);
    assert_eq!(world.running(), commands("db 0, web 7, worker 7, cron 1"));
}

#[test]
fn failed_service_holds_back_those_after_it() {
    let mut world = deployed(&[file(1)]);
    let worker = world.edited("shop-worker", ["fail", "worker 7"]);
    world.submit(update(vec![worker, world.edited("shop-web", ["serve", "web 7"])]));
    world.settle();

    assert_eq!((states(&world), world.running()), (vec![Failed, Succeeded], whole(1)));
    assert_eq!(["shop-web", "shop-worker"].map(|job| world.release_of(job)), [Some(1), Some(1)]);
}

#[test]
fn same_description_makes_no_release() {
    let mut world = deployed(&[file(1)]);
    let worker = world.edited("shop-worker", ["serve", "worker 1"]);
    let mut submit = |spec: &Job, action: Action| {
        let plan = world.submit(update(vec![spec.clone()]));
        assert_eq!((steps(&plan), plan.run.is_some()), (vec![("shop-worker", action)], false));
        world.settle();
    };

    submit(&worker, Action::Unchanged);
    submit(&Job { count: 2, ..worker.clone() }, Action::Update);
    assert_eq!(world.view.jobs["shop-worker"].record.job.count, 2);

    world.change(JobChange::Stop { name: "shop-worker".into() });
    world.settle();
    assert_eq!(steps(&world.submit(update(vec![worker]))), [("shop-worker", Action::Start)]);
    world.settle();
    assert_eq!((states(&world), world.running()), (vec![Succeeded], whole(1)));
    assert_eq!(world.release_of("shop-worker"), Some(1));
}

#[test]
fn repeated_request_takes_effect_once() {
    let mut world = deployed(&[file(1)]);
    let request = ReleaseRequest {
        application: SHOP.into(),
        id: 1_001,
        dry_run: false,
        intent: update(vec![world.edited("shop-web", ["fail", "web 7"])]),
        seen: None,
    };
    let (first, writes) = world.plan_request(&request).unwrap();
    let (_, mut late) = world.plan_request(&request).unwrap();
    world.write_all(writes);
    assert!(!world.write_next(&mut late));

    // The service has its earlier spec again, so only the ID tells that the request is not new.
    world.settle();
    let (again, writes) = world.plan_request(&request).unwrap();
    assert!(writes.is_empty());
    assert_eq!((again.release, again.version), (first.release, first.version));
    assert_eq!(states(&world), [Failed, Succeeded]);
}

#[test]
fn spec_from_an_outdated_record_is_noticed() {
    let mut world = deployed(&[file(1)]);
    let services = vec![world.edited("shop-web", ["serve", "web 7"])];
    let revision = world.view.jobs["shop-web"].modified;
    let request = |id: u64| ReleaseRequest {
        application: SHOP.into(),
        id,
        dry_run: false,
        intent: Intent::Update(Box::new(Update {
            services: services.clone(),
            revisions: [("shop-web".to_owned(), revision)].into(),
            ..Update::default()
        })),
        seen: None,
    };
    let (own, colleagues) = (request(1_001), request(1_003));
    assert_eq!(own.outdated_job(&world.view), None);

    world.write_all(world.plan_request(&own).unwrap().1);
    assert_eq!(own.outdated_job(&world.view), None, "it may be repeated");
    assert_eq!(colleagues.outdated_job(&world.view), Some("shop-web"));
}

#[test]
fn request_names_each_of_the_applications_services_at_most_once() {
    let mut world = deployed(&[file(1)]);
    let web = world.edited("shop-web", ["serve", "web 7"]);

    for (services, reason) in [
        (vec![], "names no service"),
        (vec![web.clone(), web.clone()], "listed twice"),
        (vec![web, solo(1)], "does not belong"),
    ] {
        let refusal = world.plan(update(services)).unwrap_err().to_string();
        assert!(refusal.contains(reason), "{refusal}");
    }
}

#[test]
fn host_comes_with_its_release_and_outlives_it() {
    let mut world = deployed(&[file(1)]);
    world.submit(with_host(world.edited("shop-web", ["serve", "web 7"]), "new.test"));
    assert!(world.routes().contains("new.test"));
    world.settle();

    let plan = world.submit(with_host(world.edited("shop-web", ["serve", "web 7"]), "more.test"));
    assert!(plan.run.is_none());

    world.deploy(&file(3));
    world.settle();
    assert_eq!(states(&world), [Succeeded; 3]);
    assert_eq!(world.routes(), commands("shop.test, v3.test, new.test, more.test"));
}

#[test]
fn host_of_another_service_refuses_the_whole_change() {
    let mut world = deployed(&[file(1)]);
    let intent = with_host(world.edited("shop-worker", ["serve", "worker 7"]), "shop.test");

    let refusal = world.plan(intent).unwrap_err().to_string();
    assert!(refusal.contains("is routed to service \"shop-web\""), "{refusal}");
}

#[test]
fn update_overtakes_a_deployment_and_finishes_its_other_services() {
    let mut world = deployed(&[file(1)]);
    world.deploy(&file(3));
    world.run_until(is_migrating);
    change(&mut world, "shop-web", ["serve", "web 7"]);
    world.settle();

    assert_eq!(states(&world), [Succeeded, Superseded, Succeeded]);
    assert_eq!(world.running(), commands("db 0, web 7, worker 3, cron 3"));
    assert_eq!(world.routes(), commands("shop.test, v3.test"));
}

#[test]
fn edit_of_the_running_spec_does_not_drop_a_change_that_is_to_come() {
    let mut world = deployed(&[file(1)]);
    world.deploy(&file(3));
    world.run_until(is_migrating);

    let edit = |world: &World| {
        Intent::Update(Box::new(Update {
            services: vec![world.edited("shop-web", ["serve", "web 7"])],
            revisions: [("shop-web".to_owned(), world.view.jobs["shop-web"].modified)].into(),
            ..Update::default()
        }))
    };
    let refusal = world.plan(edit(&world)).unwrap_err().to_string();
    assert!(refusal.contains("release 2 has yet to change shop-web"), "{refusal}");

    world.settle();
    assert!(world.plan(edit(&world)).is_ok());
}

#[test]
fn variable_does_not_let_a_waiting_change_overtake_the_one_before_it() {
    let mut world = deployed(&[file(1)]);
    let worker = world.edited("shop-worker", ["fail", "worker 7"]);
    world.submit(update(vec![worker, world.edited("shop-web", ["serve", "web 7"])]));

    let variables = [("MODE".to_owned(), Some("fast".to_owned()))].into();
    world.submit(Intent::SetVariables { job: "shop-web".into(), variables });
    world.settle();

    assert_eq!(stored_command(&world, "shop-web"), "web 1");
}

#[test]
fn plan_shows_the_settings_with_which_a_stopped_service_starts() {
    let mut world = lone_service(1);
    world.change(JobChange::Stop { name: "solo".into() });
    world.settle();

    let (plan, _) = world.plan(update(vec![solo(2)])).unwrap();
    assert_eq!(steps(&plan), [("solo", Action::Start)]);
    assert!(plan.steps[0].settings[0].to_string().contains("solo 2"), "{plan:?}");
}

#[test]
fn update_does_not_store_the_secret_that_it_has_kept_from_being_tried() {
    let mut world = deployed(&[file(1)]);
    world.deploy(&File { password: TYPO.into(), ..file(3) });
    world.run_until(is_migrating);
    change(&mut world, "shop-web", ["serve", "web 7"]);
    world.settle();

    assert_eq!(states(&world)[0], Succeeded);
    assert_eq!(world.read_file(&secret()).unwrap().value, "first");
}

#[test]
fn colleagues_update_different_services_at_once() {
    let mut world = deployed(&[file(1)]);
    let worker = update(vec![world.edited("shop-worker", ["serve", "worker 7"])]);
    let (_, mut late) = world.plan(worker.clone()).unwrap();
    change(&mut world, "shop-web", ["serve", "web 7"]);
    assert!(!world.write_next(&mut late));

    world.submit(worker);
    world.settle();
    assert_eq!(states(&world), [Succeeded, Superseded, Succeeded]);
    assert_eq!(world.running(), commands("db 0, web 7, worker 7, cron 1"));
    assert_eq!(["shop-web", "shop-worker"].map(|job| world.release_of(job)), [Some(2), Some(3)]);
}

#[test]
fn lone_service_has_numbers_of_its_own() {
    let mut world = deployed(&[file(1), file(3)]);
    world.application = SOLO;
    for version in [1, 2] {
        assert_eq!(world.submit(update(vec![solo(version)])).release, Some(version));
        world.settle();
    }

    assert_eq!((states(&world), world.release_of("solo")), (vec![Succeeded; 2], Some(2)));
    assert_eq!(world.running(), commands("db 0, web 3, worker 3, cron 3, solo 2"));

    let other = Job { name: "other".into(), ..solo(1) };
    assert!(world.plan(update(vec![other])).is_err());
}

#[test]
fn releases_of_a_lone_service_are_deleted_with_its_record() {
    let mut world = lone_service(2);
    world.change(JobChange::Stop { name: "solo".into() });
    world.settle();
    assert!(cleanup(&world).is_none() && has_releases(&world));

    world.write(&[], vec![Change::Delete(keys::job("solo"))]);
    world.write_all([cleanup(&world).unwrap()].into());
    assert!(!has_releases(&world));
    assert_eq!(world.submit(update(vec![solo(3)])).release, Some(1));
}

#[test]
fn late_cleanup_spares_a_service_that_is_back() {
    let mut world = lone_service(1);
    world.change(JobChange::Stop { name: "solo".into() });
    world.settle();
    world.write(&[], vec![Change::Delete(keys::job("solo"))]);

    let late = cleanup(&world).unwrap();
    world.submit(update(vec![solo(2)]));
    assert!(!world.write(&late.conditions, late.changes));
}

#[test]
fn application_takes_a_lone_service_over_only_on_request() {
    let mut world = World::new();
    world.application = "service shop-solo";
    let lone = Job { name: "shop-solo".into(), ..solo(1) };
    world.submit(update(vec![lone.clone()]));
    world.settle();

    world.application = SHOP;
    let services = vec![Job { application: SHOP.into(), ..lone }];
    assert!(world.plan(update(services.clone())).is_err());
    let intent = Update { services, take_over: true, ..Update::default() };
    assert_eq!(world.submit(Intent::Update(Box::new(intent))).release, Some(1));
    world.settle();
    assert_eq!(states(&world), [Succeeded]);

    let cleanup =
        world.with_cluster(|cluster| forget_lone_service(cluster.read, "service shop-solo", 0));
    assert!(cleanup.unwrap().is_some());
}
