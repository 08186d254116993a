//! Restart limits, start periods, fixed ports and host resources, with the real scheduler.

use crate::model::releases::BalancerPorts;
use crate::model::state::keys;
use crate::model::state::records::encode;
use crate::model::tests::rollout::{World, job};
use crate::model::tests::volume::{database, lose, run};
use crate::model::volumes::placement::admit;
use crate::{
    Attempt, Isolation, Job, JobEvent, JobRecord, JobSnapshot, RunEnd, Stored, TaskRecord,
    TaskState,
};
use synod_jobs_records::Preemptor;
use synod_jobs_rules::status::services::recovering_services;
use synod_jobs_rules::status::totals::job_totals;
use synod_oci::{Mount, MountSource};
use synod_operations::model::backup::{DumpAction, dump_targets};

fn limited(command: &str, limit: u32) -> Job {
    Job { restart_limit: Some(limit), stop_first: true, ..job(command, 1) }
}

fn placements(world: &World) -> Vec<&str> {
    let nodes = world.events.iter().filter_map(|event| match event {
        JobEvent::Placed { job, node, .. } if job == "web" => Some(node.as_str()),
        _ => None,
    });
    nodes.collect()
}

#[test]
fn instance_runs_as_often_as_its_limit_allows() {
    for (command, limit, runs, status) in
        [("succeeds", 9, 1, "done"), ("crashes", 0, 1, "failed"), ("crashes", 4, 5, "failed")]
    {
        let mut world = World::new();
        for version in 1..=2 {
            world.deploy(&limited(command, limit), true);
            run(&mut world, 300);
            let view = world.keys.snapshot();
            let record = world.record();
            assert_eq!(placements(&world).len(), version * runs, "{command} {limit}");
            assert_eq!(JobSnapshot::status_name(&record, view.task_counts(&record)), status);
            assert_eq!(view.failure(&record, world.now).is_some(), status == "failed");
            assert_eq!(record.rollout.in_progress, status == "failed");
        }
    }
}

#[test]
fn server_that_exits_with_0_has_failed() {
    let mut world = World::new();
    world.deploy(&limited("succeeds", 9), true);
    run(&mut world, 300);
    let mut view = world.keys.snapshot();
    let mut record = world.record();
    record.job.isolation = Some(Isolation::default());
    record.rollout.in_progress = true;
    view.jobs.get_mut("web").unwrap().record = record.clone();
    assert!(!view.is_finished(&record.job));
    assert!(
        view.failure(&record, world.now).is_some_and(|failure| failure.reason.contains("ended"))
    );
}

#[test]
fn service_without_restarts_survives_its_machine_and_a_bad_update() {
    let mut world = World::new();
    world.deploy(&limited("v1", 0), false);
    world.settle();
    let node = placements(&world)[0].to_owned();
    lose(&mut world, &node);
    run(&mut world, 100);
    assert_eq!(world.commands(), ["v1"]);
    world.deploy(&limited("crashes", 0), false);
    world.settle();
    assert_eq!(world.commands(), ["v1"]);
}

/// Returns the reports about a service whose instance takes another minute to start.
fn slow_recoveries(world: &World) -> Vec<(String, String)> {
    job_totals(&world.keys.snapshot(), world.now + 60_000).recovering
}

#[test]
fn service_is_down_from_the_return_of_its_node_until_it_is_healthy() {
    let mut world = World::new();
    world.deploy(&database("v1", 1), false);
    world.settle();
    let node = placements(&world)[0].to_owned();
    let offer = world.keys.snapshot().offers[&node].clone();
    lose(&mut world, &node);
    run(&mut world, 300);
    world.keys.put(keys::offer(&node), encode(&offer.record), offer.session);
    run(&mut world, 2);
    let mut view = world.keys.snapshot();
    let reported = job_totals(&view, world.now).recovering;
    assert!(reported.len() == 1 && reported[0].1.ends_with("its node was lost"), "{reported:?}");

    let preempted = |preemptor| RunEnd::Preempted { preemptor };
    for (end, ago_ms, count) in [
        (RunEnd::Exited { code: 7 }, 29_000, 0),
        (RunEnd::Exited { code: 7 }, 30_000, 1),
        (preempted(Preemptor::Shutdown), 30_000, 1),
        (preempted(Preemptor::Drain), 30_000, 0),
    ] {
        let task = &mut view.tasks.values_mut().next().unwrap().record;
        let last = task.attempts.last_mut().unwrap();
        (last.end, last.at_ms) = (end.clone(), world.now - ago_ms);
        assert_eq!(recovering_services(&view, world.now).len(), count, "{end}, {ago_ms} ms ago");
    }
    world.settle();
    assert_eq!(slow_recoveries(&world), []);
}

#[test]
fn deployment_or_loss_of_one_of_two_instances_is_no_outage() {
    let assert_quiet = |world: &mut World| {
        for _ in 0..200 {
            world.step();
            assert_eq!(slow_recoveries(world), []);
        }
    };
    let mut world = World::new();
    for command in ["v1", "v2", "crashes"] {
        world.deploy(&database(command, 1), false);
        assert_quiet(&mut world);
    }
    let mut world = World::new();
    world.deploy(&job("v1", 2), false);
    world.settle();
    let node = placements(&world)[0].to_owned();
    lose(&mut world, &node);
    assert_quiet(&mut world);
}

#[test]
fn fixed_port_stays_on_its_machine_through_updates_and_a_stop() {
    let mut world = World::new();
    for (index, command) in ["v1", "v2", "crashes", "v1"].into_iter().enumerate() {
        let mut web = Job { stop_first: true, ..job(command, 1) };
        web.extras.ports[0].number = Some(80);
        world.deploy(&web, false);
        run(&mut world, 200);
        if index == 0 {
            // A neighbour makes every other machine a better choice.
            let mut other = Job { name: "other".into(), cores_milli: 1_000, ..job("v1", 2) };
            other.pin_to(placements(&world)[0]);
            let record = JobRecord::from_submission(&other, None, world.now);
            world.keys.put(keys::job("other"), encode(&record), 0);
        }
    }
    let record = JobRecord { stopped: true, ..world.record() };
    let before = placements(&world).len();
    world.keys.put(keys::job("web"), encode(&record), 0);
    run(&mut world, 50);
    let start = world.keys.snapshot().prepare_submit(&record.job, world.now).unwrap();
    assert!(world.keys.write(&start.conditions, start.changes));
    run(&mut world, 20);
    let nodes = placements(&world);
    assert!(
        before > 4 && nodes.len() > before && nodes.iter().all(|node| *node == nodes[0]),
        "{nodes:?}"
    );
}

#[test]
fn container_fails_only_after_its_start_period_and_with_a_reason() {
    let mut world = World::new();
    world.deploy(&job("sick", 1), false);
    run(&mut world, 5);
    let mut view = world.keys.snapshot();
    let mut record = world.record();
    let key = ("web".to_owned(), 0);
    let TaskState::Running { since_ms, .. } = view.tasks[&key].record.state else { panic!() };
    let reason = |view: &JobSnapshot, record: &JobRecord, minutes: u64| {
        view.failure(record, since_ms + minutes * 60_000).map(|failure| failure.reason)
    };
    assert!(reason(&view, &record, 5).unwrap().ends_with("no check has given a result"));
    record.job.isolation = Some(Isolation::default());
    assert_eq!(reason(&view, &record, 60), None, "the image may have a start period");
    record.job.isolation.as_mut().unwrap().health_check.start_period_ms = Some(15 * 60_000);
    view.tasks.get_mut(&key).unwrap().record.health_error = "exit code 1".into();
    assert_eq!(reason(&view, &record, 14), None);
    assert!(reason(&view, &record, 15).unwrap().ends_with("within 15 min: exit code 1"));
}

#[test]
fn host_path_needs_a_named_node() {
    let mut isolation = Isolation::default();
    let source = MountSource::Host("/srv/db".into());
    isolation.container.mounts.push(Mount { path: "/db".into(), read_only: false, source });
    let mut db = Job { isolation: Some(isolation), ..job("v1", 1) };
    let mut view = World::new().keys.snapshot();
    assert!(admit(&view, &db).unwrap_err().contains("must name its node"));
    db.pin_to("n1");
    assert_eq!(admit(&view, &db), Ok(()));

    let record = JobRecord::from_submission(&db, None, 0);
    view.jobs.insert("web".into(), Stored { record, created: 1, modified: 1, session: 0 });
    let skipped = DumpAction::Skip("it is a host path on n1, and in no backup".into());
    assert_eq!(dump_targets(&view)[0].action, skipped);
}

#[test]
fn fixed_port_goes_to_the_machine_on_which_it_has_not_failed() {
    let nodes = Vec::from_iter(World::new().keys.snapshot().offers.into_keys());
    for free in &nodes {
        let mut world = World::new();
        let mut web = job("sick", 1);
        web.extras.ports[0].number = Some(80);
        web.prefer_node(&nodes[0]);
        world.deploy(&web, false);
        let mut task = TaskRecord::transition(None, TaskState::Waiting);
        for node in nodes.iter().filter(|node| *node != free) {
            task = task.with_attempt(Attempt::new(
                node,
                RunEnd::NotStarted { error: "in use".into() },
                0,
            ));
        }
        world.keys.put(keys::task("web", 0), encode(&task), 0);
        assert!(!world.keys.snapshot().holds_fixed_port("web", 80));
        run(&mut world, 5);
        assert_eq!(placements(&world), [free.as_str()]);
        assert!(world.keys.snapshot().holds_fixed_port("web", 80), "although it is unhealthy");
    }
}

#[test]
fn stopped_service_keeps_port_80_unless_a_balancer_has_taken_it_on_its_machine() {
    let mut world = World::new();
    let mut web = job("v1", 1);
    web.extras.ports[0].number = Some(80);
    world.deploy(&web, false);
    run(&mut world, 50);
    let record = JobRecord { stopped: true, ..world.record() };
    world.keys.put(keys::job("web"), encode(&record), 0);
    run(&mut world, 50);
    let view = world.keys.snapshot();
    for (machine, is_routed) in [("elsewhere", false), (placements(&world)[0], true)] {
        let open = [(machine.to_owned(), [80].into())].into();
        let ports = BalancerPorts { web: [80].into(), open, ..BalancerPorts::default() };
        assert_eq!(ports.must_route(&view, "web", 80), is_routed, "{machine}");
    }
}
