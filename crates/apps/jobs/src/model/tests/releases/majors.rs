//! Releases that give a database another major version. The tests play the operation's part.

use super::data::{action, edit_volume, spec, with_volume};
use super::world::{SHOP, World};
use super::{ROLLBACK, commands, states};
use crate::model::releases::RunState::{Cancelled, Failed, Running, Succeeded, Superseded};
use crate::model::releases::upgrades::{Clearance, MajorChange, UpgradeState};
use crate::model::releases::{Action, Deployment, Intent};
use crate::model::state::keys;
use crate::model::state::records::encode;
use crate::model::volumes::operations::{ACTIVE, ENDED, Operation};
use crate::model::volumes::postgres_major::{DatabaseUpgrade, FormerMajor, MAJOR_VARIABLE};
use crate::model::volumes::postgres_upgrade::plan_upgrade;
use crate::{JobError, JobWrite};
use synod_client::Change;

const DB: &str = "shop-db";

fn with_major(world: &World, version: u64, major: u32) -> Deployment {
    let mut deployment = with_volume(world, version, "rows");
    spec(&mut deployment, DB).env.insert(MAJOR_VARIABLE.into(), major.to_string());
    deployment.restore_points.is_off = true;
    deployment
}

fn deployed() -> World {
    let mut world = World::new();
    world.submit(Intent::Deploy(with_major(&world, 1, 16).into()));
    world.settle();
    edit_volume(&mut world, |record| record.initialized = true);
    world
}

/// Returns a deployment of new code and PostgreSQL 17.
fn upgrade(world: &World, edit: impl FnOnce(&mut MajorChange)) -> Intent {
    let clearance = Some(Clearance::default());
    let mut change =
        MajorChange { confirmed: vec![DB.into()], clearance, ..MajorChange::default() };
    edit(&mut change);

    let deployment = with_major(world, 3, 17);
    Intent::Deploy(Deployment { major_change: Some(change), ..deployment }.into())
}

/// Submits that deployment, and returns its conversion.
fn begin(world: &mut World, runs_in_command: bool) -> DatabaseUpgrade {
    let clearance = Some(Clearance { identity: None, runs_in_command });
    world.submit(upgrade(world, |change| change.clearance = clearance));
    world.target().open_upgrades().next().unwrap().request.clone()
}

fn wait(world: &mut World, ms: u64) {
    let until = world.now + ms;
    world.run_until(|world| world.now >= until);
}

fn operation(world: &World, request: &DatabaseUpgrade) -> Option<Operation> {
    let key = format!("{ACTIVE}{}", request.step);
    let entry = world.keys.entries.get(key.as_bytes())?;
    Some(Operation::decode(ACTIVE, key.as_bytes(), &entry.value))
}

fn end_operation(world: &mut World, request: &DatabaseUpgrade, result: Result<(), String>) {
    let mut ended = operation(world, request).unwrap();
    ended.end(result, world.now);
    let changes =
        vec![Change::Delete(ended.key(ACTIVE)), Change::Put(ended.key(ENDED), encode(&ended), 0)];
    world.write(&[], changes);
}

fn plan_switch(world: &World, request: &DatabaseUpgrade) -> Result<JobWrite, String> {
    let new = request.apply_to(&world.view.jobs[DB].record.job);
    let mut write = JobWrite::default();
    let record = write.replace_spec(&world.view, &new, world.now);
    write.record_switch(&world.view, record, &request.step, world.now)?;
    Ok(write)
}

fn switch(world: &mut World, request: &DatabaseUpgrade) {
    let planned = plan_upgrade(request, &world.view).unwrap().unwrap();
    let hold = keys::volume_hold("rows", 0);
    world.write(&[], vec![Change::Put(hold.clone(), encode(&"n"), 7)]);
    world.run_until(|world| !world.running().contains("db 0"));

    let write = plan_switch(world, request).unwrap();
    assert!(world.write(&write.conditions, write.changes));
    let former =
        FormerMajor { major: 16, directory: planned.source, left_ms: world.now, image: None };
    edit_volume(world, |record| record.former_major = Some(Box::new(former)));
    world.write(&[], vec![Change::Delete(hold)]);
}

fn major(world: &World) -> Option<u32> {
    world.view.jobs[DB].record.job.postgres_major()
}

fn assert_unchanged(world: &World) {
    assert_eq!(major(world), Some(16));
    assert_eq!(world.running(), commands("db 0, web 1, worker 1, cron 1"));
}

#[test]
fn plan_names_the_conversion() {
    let mut world = deployed();
    let (plan, _) = world.plan(upgrade(&world, |_| {})).unwrap();

    assert_eq!(plan.upgrades, [DB]);
    assert_eq!(action(&plan, DB), Action::Update);
    assert!(plan.steps[0].changes.contains(&"data".to_owned()));
    assert!(plan.notices.concat().contains("from PostgreSQL 16 to 17"), "{:?}", plan.notices);
}

#[test]
fn conversion_needs_the_request_the_right_and_the_confirmation() {
    let mut world = deployed();

    let unasked = world.plan(Intent::Deploy(with_major(&world, 3, 17).into()));
    assert!(unasked.unwrap_err().to_string().contains("--upgrade-database"));

    let forbidden = world.plan(upgrade(&world, |change| change.clearance = None));
    assert!(matches!(forbidden, Err(JobError::Denied(_))));

    let unconfirmed = world.plan(upgrade(&world, |change| change.confirmed.clear()));
    assert!(matches!(unconfirmed, Err(JobError::Invalid(_))));

    assert!(serde_json::from_str::<MajorChange>(r#"{"clearance":{}}"#).is_err());
}

#[test]
fn release_waits_for_its_conversion_and_then_goes_on() {
    let mut world = deployed();
    let request = begin(&mut world, false);
    wait(&mut world, 10_000);
    assert_unchanged(&world);

    switch(&mut world, &request);
    wait(&mut world, 10_000);
    assert!(world.running().contains("web 1"), "the operation has not ended");

    let version = world.view.jobs[DB].record.rollout.version;
    end_operation(&mut world, &request, Ok(()));
    world.settle();

    let record = &world.view.jobs[DB].record;
    assert_eq!(states(&world), [Succeeded, Succeeded]);
    assert_eq!((record.rollout.version, record.release_of(version)), (version, Some(2)));
    assert_eq!(world.running(), commands("db 0, web 3, worker 3, cron 3"));
}

#[test]
fn release_fails_and_changes_nothing_without_a_switch() {
    for result in [Err("a row says sesame".to_owned()), Ok(())] {
        let mut world = deployed();
        let request = begin(&mut world, false);
        end_operation(&mut world, &request, result);
        world.settle();

        assert_eq!(states(&world), [Failed, Succeeded]);
        assert!(!format!("{:?}", world.target()).contains("sesame"));
        assert_unchanged(&world);
    }
}

#[test]
fn release_that_has_ended_switches_nothing() {
    for (intent, state) in [(Intent::Cancel, Cancelled), (ROLLBACK, Superseded)] {
        let mut world = deployed();
        let request = begin(&mut world, false);
        let late = plan_switch(&world, &request).unwrap();

        world.submit(intent);
        assert!(operation(&world, &request).unwrap().status.is_cancelled);
        assert!(!world.write(&late.conditions, late.changes));
        assert!(plan_switch(&world, &request).is_err());
        assert!(plan_upgrade(&request, &world.view).is_err());

        world.settle();
        assert!(states(&world).contains(&state));
        assert_unchanged(&world);
    }
}

#[test]
fn later_release_takes_over_the_conversion_that_it_needs() {
    let mut world = deployed();
    let request = begin(&mut world, false);
    assert_eq!(world.submit(upgrade(&world, |_| {})).release, Some(2));

    let variables = [("DEBUG".to_owned(), Some("1".to_owned()))].into();
    world.submit(Intent::SetVariables { job: "shop-web".into(), variables });
    assert!(!operation(&world, &request).unwrap().status.is_cancelled);

    switch(&mut world, &request);
    end_operation(&mut world, &request, Ok(()));
    world.settle();
    assert_eq!(states(&world), [Succeeded, Superseded, Succeeded]);
    assert_eq!(major(&world), Some(17));
}

#[test]
fn rollback_keeps_the_new_major_version() {
    let mut world = deployed();
    let request = begin(&mut world, false);
    switch(&mut world, &request);
    end_operation(&mut world, &request, Ok(()));
    world.settle();

    world.submit(ROLLBACK);
    world.settle();
    assert_eq!((states(&world)[0], major(&world)), (Succeeded, Some(17)));
    assert_eq!(world.running(), commands("db 0, web 1, worker 1, cron 1"));
}

#[test]
fn command_reports_the_conversion_where_no_member_runs_it() {
    let mut world = deployed();
    let request = begin(&mut world, true);
    assert!(operation(&world, &request).is_none());

    switch(&mut world, &request);
    wait(&mut world, 10_000);
    assert_eq!(states(&world)[0], Running);

    let write = JobWrite::end_upgrade(&world.view, SHOP, &request.step, UpgradeState::Succeeded);
    assert!(world.write(&write.conditions, write.changes));
    world.settle();
    assert_eq!((states(&world)[0], major(&world)), (Succeeded, Some(17)));
}

#[test]
fn release_fails_if_no_command_claims_its_conversion() {
    let mut world = deployed();
    begin(&mut world, true);
    let claim = world.target().open_upgrades().next().unwrap().claim_key();

    world.write(&[], vec![Change::Put(claim.clone(), encode(&"command"), 7)]);
    wait(&mut world, 700_000);
    assert_eq!(states(&world)[0], Running);

    world.write(&[], vec![Change::Delete(claim)]);
    world.settle();
    assert_eq!(states(&world)[0], Failed);
    assert_unchanged(&world);
}
