//! Releases beside a balancer that probes their routes.

use super::world::{File, SHOP, World, file};
use super::{ROLLBACK, deployed, states, whole};
use crate::model::releases::RunState::{Failed, Succeeded};
use crate::model::releases::{ProbeResults, Run, unfinished_release};
use crate::model::state::keys;
use serde_json::json;
use synod_client::Change;
use synod_kv_coordination::ROUTES;

/// Reports a probe of the present state, in which the site fails if the `broken` command runs.
/// `web 4` has no first page, a broken `web 1` gets the status 502, and a broken `web 6` 500.
pub(super) fn probe(world: &mut World, broken: &str) {
    let routes = world.keys.entries.iter().filter(|(key, _)| key.starts_with(ROUTES.as_bytes()));
    let revision = routes.map(|(_, entry)| entry.modified).max().unwrap_or(0);
    let failures = match world.running().contains(broken) {
        true => json!({ "shop.test": "GET / loops" }),
        false => json!({}),
    };
    let statuses = match world.running().contains("web 4") {
        true => json!({ "shop.test": 404 }),
        false if broken == "web 1" => json!({ "shop.test": 502 }),
        false if broken == "web 6" => json!({ "shop.test": 500 }),
        false => json!({}),
    };
    let report = json!({ "is_public": true, "revision": revision, "failures": failures, "statuses": statuses });
    world.write(&[], vec![Change::Put(keys::load("probes/1"), report.to_string().into(), 0)]);
}

/// Runs the leader. The balancer is slow, so its last report is older than the last step.
pub(super) fn settle(world: &mut World, broken: &str) {
    for second in 1..1_000 {
        if !world.target().is_active() {
            return probe(world, broken);
        }
        world.write_all(world.lead());
        world.tick("");
        if second % 40 == 0 {
            probe(world, broken);
        }
    }
    panic!("no end: {:#?}", world.target());
}

fn failing(run: &Option<Run>) -> Vec<&String> {
    run.iter().flat_map(|run| run.failing_routes().keys()).collect()
}

fn release(world: &mut World, file: &File, broken: &str) {
    world.deploy(file);
    settle(world, broken);
}

#[test]
fn release_that_breaks_a_probe_fails_again_and_again_until_it_is_undone() {
    let mut world = deployed(&[file(1)]);
    probe(&mut world, "");
    release(&mut world, &file(3), "web 3");
    release(&mut world, &file(3), "web 3");
    assert_eq!(states(&world), [Failed, Failed, Succeeded]);
    let standing = unfinished_release(&world.view, SHOP, world.now).unwrap();
    assert_eq!(standing.job, "shop-web");
    assert_eq!(standing.evidence()[0], "shop.test worked before it, but after it GET / loops");
    world.submit(ROLLBACK);
    settle(&mut world, "web 3");
    assert_eq!(
        (world.running(), unfinished_release(&world.view, SHOP, world.now)),
        (whole(1), None)
    );
}

#[test]
fn file_can_ask_for_a_broken_probe_to_be_undone() {
    let mut world = deployed(&[file(1)]);
    probe(&mut world, "");
    release(&mut world, &File { undoes_failure: true, ..file(3) }, "web 3");
    assert_eq!((states(&world), world.running()), (vec![Succeeded, Failed, Succeeded], whole(1)));
}

#[test]
fn release_succeeds_if_the_probe_passes_or_has_failed_before_or_never_answers() {
    let mut world = deployed(&[file(1)]);
    probe(&mut world, "");
    release(&mut world, &file(3), "");
    probe(&mut world, "db 0");
    release(&mut world, &file(4), "db 0");
    assert_eq!(failing(&world.target().release), ["shop.test"]);
    probe(&mut world, "");
    world.deploy(&file(6));
    world.settle();
    assert_eq!(states(&world), [Succeeded; 4]);
    let run = world.target().release.clone().unwrap();
    assert_eq!(Vec::from_iter(run.unchecked_routes()), ["shop.test", "v6.test"]);
}

#[test]
fn missing_page_fails_a_release_only_where_there_was_one() {
    for (first, expected) in [(1, Failed), (4, Succeeded)] {
        let mut world = deployed(&[file(first)]);
        probe(&mut world, "");
        for _ in 0..2 {
            release(&mut world, &file(4), "");
            assert_eq!(states(&world)[0], expected);
        }
    }
}

#[test]
fn new_route_with_a_server_error_fails_until_it_works() {
    let mut world = World::new();
    probe(&mut world, "");
    release(&mut world, &file(1), "web 1");
    release(&mut world, &file(1), "web 1");
    assert_eq!(states(&world), [Failed, Failed]);

    release(&mut world, &file(3), "");
    assert_eq!(states(&world)[0], Succeeded);
}

#[test]
fn first_release_with_a_broken_page_fails_keeps_running_and_ends_once_the_page_works() {
    for (version, broken) in [(3, "web 3"), (6, "web 6")] {
        let mut world = World::new();
        probe(&mut world, "");
        release(&mut world, &File { undoes_failure: true, ..file(version) }, broken);
        world.write_all(world.lead());
        assert_eq!((states(&world), world.running()), (vec![Failed], whole(version)));

        probe(&mut world, "");
        world.write_all(world.lead());
        settle(&mut world, "");
        assert_eq!(states(&world), [Succeeded]);
        assert!(failing(&world.target().release).is_empty());
    }
}

#[test]
fn rollback_and_unchanged_deployment_report_a_page_that_stays_broken() {
    let mut world = deployed(&[file(1), file(3)]);
    probe(&mut world, "db 0");
    release(&mut world, &file(3), "db 0");
    assert_eq!(failing(&world.target().operation), ["shop.test"]);

    world.submit(ROLLBACK);
    settle(&mut world, "db 0");
    assert_eq!((states(&world), world.running()), (vec![Succeeded; 3], whole(1)));
    assert_eq!(failing(&world.target().release), ["shop.test"]);
}

#[test]
fn deployment_without_a_balancer_succeeds_and_reports_its_routes_each_time() {
    let mut world = deployed(&[file(1)]);
    assert_eq!(states(&world), [Succeeded]);
    assert_eq!(failing(&world.target().release), ["shop.test", "v1.test"]);

    world.deploy(&file(1));
    world.settle();
    assert_eq!(failing(&world.target().operation), ["shop.test", "v1.test"]);
}

#[test]
fn check_of_one_service_counts_only_new_probes() {
    let mut world = deployed(&[file(1)]);
    let results = |world: &World, service: &str| {
        world.with_cluster(|cluster| cluster.probe_results(service)).unwrap()
    };
    assert!(results(&world, "shop-web").failing["shop.test"].contains("no load balancer"));

    probe(&mut world, "");
    assert_eq!(results(&world, "shop-web"), ProbeResults::default());

    for txn in world.with_cluster(|cluster| cluster.renew_probes("shop-web")).unwrap() {
        assert!(world.write(&txn.conditions, txn.changes));
    }
    assert!(results(&world, "shop-web").unchecked.contains("shop.test"));

    probe(&mut world, "web 1");
    assert_eq!(results(&world, "shop-web").failing["shop.test"], "GET / loops");
    assert_eq!(results(&world, "shop-worker"), ProbeResults::default());
}

#[test]
fn rollback_says_where_it_leads_and_why() {
    let mut world = deployed(&[file(1), file(4)]);
    let destination = |world: &mut World| world.plan(ROLLBACK).unwrap().0.destination.unwrap();
    assert_eq!(
        destination(&mut world),
        "shop returns to release 1, the last success before release 2"
    );

    probe(&mut world, "");
    release(&mut world, &file(3), "web 3");
    release(&mut world, &file(3), "web 3");
    assert_eq!(
        destination(&mut world),
        "shop returns to release 2, the last one that has succeeded. It skips release 4 (failed), release 3 (failed)"
    );
}
