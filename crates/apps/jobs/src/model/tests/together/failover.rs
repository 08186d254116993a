//! What a failover promises beyond the general checks.

use super::Rule;
use super::application::{WEB, Web, data, web};
use super::bugs::Bug;
use super::world::World;
use crate::Job;
use crate::model::volumes::placement::retain_placeable;
use crate::model::volumes::standby::failover::Obstacle;
use synod_jobs_rules::standby::failover::FailoverWatch;
use synod_jobs_rules::standby::status::standby_statuses;

const FAULTS: [&str; 3] = ["cut", "freeze", "death"];

/// Plays a story whose numbers are seconds.
fn after(story: &str) -> World {
    let mut world = World { has_even_ticks: true, ..World::new() };
    world.play(story).expect(story);
    world
}

/// Changes the record of `web` at once.
fn update(world: &mut World, kind: Web) {
    world.deploy_job(web(1, kind)).unwrap();
}

#[test]
fn loss_is_over_in_half_a_minute_and_a_blip_moves_nothing() {
    let before = after("");
    for fault in FAULTS {
        let mut world = before.clone();
        world.play(&format!("{fault} 18")).unwrap();

        let mut blip = world.clone();
        blip.play_to_end("return").unwrap();
        assert_eq!(blip.home(), before.home());

        world.play("9").unwrap();
        assert!(world.home() != before.home() && world.is_serving(WEB, 0), "{fault}");
    }
}

#[test]
fn task_without_a_fence_waits_until_the_standby_is_disarmed() {
    let is_placeable = |world: &World, kind| {
        let mut view = world.store.view.clone();
        let mut tasks = vec![0];
        view.grants.clear();
        retain_placeable(&view, &web(1, kind), &mut tasks);
        !tasks.is_empty()
    };

    let mut world = after("");
    assert!(is_placeable(&world, Web::Good) && !is_placeable(&world, Web::WithoutFailover));

    world.play("unfence 8").unwrap();
    assert!(is_placeable(&world, Web::WithoutFailover));
}

#[test]
fn first_copy_after_a_restore_takes_over_during_a_rollout() {
    let mut before = after("failed-release 4 restore");
    let old = before.store.view.standbys.clone();
    while before.store.view.standbys.keys().all(|id| old.contains_key(id)) {
        assert!(!before.queue.is_empty());
        before.tick().unwrap();
    }
    assert!(before.store.view.jobs[WEB].record.rollout.in_progress);

    for fault in FAULTS {
        // The scheduler is lost with the machine, so no further round sees its offer.
        let mut world = before.clone();
        world.store.end_session(world.machines[&world.home()].session.unwrap());
        world.play(&format!("{fault} new-leader 27")).unwrap();
        assert_ne!(world.home(), before.home(), "{:?}", world.obstacle());
    }
}

#[test]
fn instance_that_outlives_its_grant_without_a_fence_prevents_a_failover() {
    let mut world = after("unfence 12");
    world.machine(&world.home()).is_slow_to_stop = true;

    let story = "cut 8 deploy 3 return 6 freeze";
    world.clone().play_to_end(story).unwrap();

    world.bug = Some(Bug::IgnoresStrays);
    assert_eq!(world.play_to_end(story).unwrap_err().rule, Rule::OneWriter);
}

#[test]
fn late_report_of_a_stray_disarms_a_standby_only_during_a_rollout() {
    let mut world = after("");
    let mut view = world.store.view.clone();
    view.offers.get_mut(&world.home()).unwrap().record.unfenced_strays = Some(1);

    for is_rolling in [false, true] {
        view.jobs.get_mut(WEB).unwrap().record.rollout.in_progress = is_rolling;
        for txn in FailoverWatch::default().round(&view, world.now_ms, 0) {
            assert!(world.store.write(&txn.conditions, txn.changes));
        }

        assert_eq!(world.obstacle(), is_rolling.then_some(Obstacle::Unconfirmed));
    }
}

#[test]
fn arming_needs_a_fence_in_each_grant_and_yields_to_a_deployment() {
    let mut world = after("unfence 12");
    update(&mut world, Web::Good);
    assert_eq!(world.obstacle(), Some(Obstacle::NotFenced));

    let mut view = world.store.view.clone();
    let mut round = |is_fenced| {
        view.grants.values_mut().for_each(|grant| grant.record.is_fenced = is_fenced);
        FailoverWatch::default().round(&view, world.now_ms, 0)
    };
    assert!(round(Some(false)).is_empty() && round(None).is_empty());

    let arming = round(Some(true)).pop().unwrap();
    assert!(world.store.write(&arming.conditions, Vec::new()));
    update(&mut world, Web::WithoutFailover);
    assert!(!world.store.write(&arming.conditions, arming.changes));
}

#[test]
fn client_learns_that_the_standbys_node_has_no_room() {
    let mut world = after("");
    let roomy = world.store.view.offers.clone();
    let home = world.home();

    for (memory, is_ready) in [(1, false), (4 << 30, true)] {
        for node in roomy.keys().filter(|node| **node != home) {
            world.machine(node).offer.memory = memory;
        }
        world.play("4").unwrap();

        // A client's view lacks the other jobs, so every node seems to have room.
        let mut view = world.store.view.clone();
        view.offers.clone_from(&roomy);
        let status = standby_statuses(&view, world.now_ms).remove(&data()).unwrap();
        assert_eq!(status.failover.unwrap().is_ready, is_ready);
    }
}

#[test]
fn failover_needs_a_fence_and_a_loss_that_can_be_met() {
    let refusal = |job: &Job| job.validate_failover().unwrap_err();
    let mut job = web(1, Web::Good);
    assert_eq!(job.validate_failover(), Ok(()));
    assert!(refusal(&Job { isolation: None, ..job.clone() }).contains("not an isolated container"));

    job.isolation.as_mut().unwrap().container.cap_add.push("CAP_NET_ADMIN".into());
    assert!(refusal(&job).contains("NET_ADMIN"));

    job.volumes[0].standby_ms = Some(60_000);
    assert!(refusal(&job).contains("at least 90s"));
}
