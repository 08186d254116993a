//! Releases that return one service to an earlier spec.

use super::updates::{change, lone_service, steps};
use super::world::{File, TYPO, World, file, secret};
use super::{ROLLBACK, commands, deployed, states, whole};
use crate::JobChange;
use crate::model::releases::RunState::{Failed, Succeeded, Superseded};
use crate::model::releases::{Action, Goal, Intent};

const WEB: &str = "shop-web";

pub(super) fn rollback(job: &str, to: Option<Goal>) -> Intent {
    Intent::RollbackService { job: job.into(), to, widen_access: false }
}

fn to_release(number: u64) -> Intent {
    rollback(WEB, Some(Goal::Release(number)))
}

fn changes_nothing(world: &mut World, intent: Intent) -> bool {
    let (plan, writes) = world.plan(intent).unwrap();
    plan.run.is_none() && writes.is_empty()
}

fn is_updating_web(world: &World) -> bool {
    world.view.jobs[WEB].record.rollout.in_progress
}

#[test]
fn only_the_service_returns_and_a_second_command_goes_no_further() {
    let mut world = deployed(&[file(1), file(3), file(4)]);
    let plan = world.submit(rollback(WEB, None));
    assert_eq!((plan.release, steps(&plan)), (Some(4), vec![(WEB, Action::Update)]));
    assert_eq!(plan.destination.as_deref(), Some("returning shop-web to release 2"));
    assert!(changes_nothing(&mut world, rollback(WEB, None)));

    world.settle();
    assert!(changes_nothing(&mut world, rollback(WEB, None)));
    assert!(world.plan(ROLLBACK).unwrap_err().to_string().contains("rolled back already"));

    assert_eq!((states(&world), world.release_of(WEB)), (vec![Succeeded; 4], Some(4)));
    assert_eq!(world.running(), commands("db 0, web 3, worker 4, cron 4"));
    assert_eq!(world.routes(), commands("shop.test, v4.test"));
}

#[test]
fn number_names_a_release_that_need_not_have_changed_the_service() {
    let mut world = deployed(&[file(1)]);
    for (job, command) in [("shop-worker", "worker 7"), (WEB, "web 7"), ("shop-worker", "worker 8")]
    {
        change(&mut world, job, ["serve", command]);
        world.settle();
    }
    assert!(changes_nothing(&mut world, to_release(3)));
    assert!(changes_nothing(&mut world, to_release(4)));
    assert!(world.plan(to_release(5)).is_err());

    world.submit(to_release(2));
    world.settle();
    assert_eq!(world.running(), commands("db 0, web 1, worker 8, cron 1"));
}

#[test]
fn return_to_the_spec_that_runs_makes_no_release() {
    let mut world = deployed(&[file(1)]);
    for command in ["web 7", "web 1"] {
        change(&mut world, WEB, ["serve", command]);
        world.settle();
    }

    assert!(changes_nothing(&mut world, to_release(1)));
    assert!(changes_nothing(&mut world, rollback(WEB, Some(Goal::Version(1)))));
}

#[test]
fn service_keeps_its_size() {
    let mut world = lone_service(2);
    super::redeploy(&mut world, "solo", |job| job.count = 2);
    world.settle();

    assert_eq!(world.submit(rollback("solo", None)).release, Some(3));
    world.settle();
    assert_eq!((world.running(), world.view.grants.len()), (commands("solo 1"), 2));
}

#[test]
fn release_is_within_reach_after_the_record_has_forgotten_its_version() {
    let mut world = lone_service(14);
    assert_eq!(world.view.jobs["solo"].record.version_from(1), None);

    world.submit(rollback("solo", Some(Goal::Release(1))));
    world.settle();
    assert_eq!((world.running(), world.release_of("solo")), (commands("solo 1"), Some(15)));
    assert!(changes_nothing(&mut world, rollback("solo", None)));
}

#[test]
fn failed_release_is_no_goal_and_needs_no_rollback() {
    let mut world = deployed(&[file(1), file(3)]);
    change(&mut world, WEB, ["fail", "web 7"]);
    world.settle();
    assert_eq!((states(&world)[0], world.running()), (Failed, whole(3)));

    assert!(changes_nothing(&mut world, rollback(WEB, None)));
    let refusal = world.plan(to_release(3)).unwrap_err().to_string();
    assert!(refusal.contains("can only return to releases 2, 1"), "{refusal}");
}

#[test]
fn stopped_and_foreign_services_are_refused() {
    let mut world = deployed(&[file(1), file(3)]);
    world.change(JobChange::Stop { name: WEB.into() });
    world.settle();
    assert!(world.plan(rollback(WEB, None)).is_err());

    world.application = "other";
    assert!(world.plan(rollback("shop-worker", None)).is_err());
}

#[test]
fn rollback_abandons_an_update_and_finishes_the_rest_of_its_deployment() {
    let mut world = deployed(&[file(1)]);
    world.acts_as.insert("web 3", "sick");
    world.deploy(&file(3));
    world.run_until(is_updating_web);

    assert_eq!(world.submit(rollback(WEB, None)).version, Some(1));
    world.settle();
    assert_eq!(states(&world), [Succeeded, Superseded, Succeeded]);
    assert_eq!(world.running(), commands("db 0, web 1, worker 3, cron 3"));
}

#[test]
fn abandoned_update_takes_its_secret_with_it() {
    let mut world = deployed(&[file(1)]);
    world.deploy(&File { password: TYPO.into(), ..file(1) });
    world.run_until(is_updating_web);

    world.submit(rollback(WEB, None));
    world.settle();
    assert_eq!((states(&world)[0], world.running()), (Succeeded, whole(1)));
    assert_eq!(world.read_file(&secret()).unwrap().value, "first");
}
