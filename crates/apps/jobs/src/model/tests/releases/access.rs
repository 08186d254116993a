//! Releases beside routes that are restricted, or were changed by hand.

use super::ROLLBACK;
use super::world::{File, SHOP, World, file};
use crate::model::releases::{Intent, Plan, RunState};
use crate::model::state::keys;
use serde_json::{Value, json};
use synod_client::Change;
use synod_kv_coordination::ROUTES;

const SITE: &str = "shop.test";

fn submit(world: &mut World, file: &File, options: &Value) -> Plan {
    let mut deployment = file.deployment(&world.view);
    for route in deployment.routes.values_mut() {
        route.options = options.as_object().unwrap().clone();
    }
    world.submit(Intent::Deploy(deployment.into()))
}

/// Deploys one version for each set of options.
fn deployed(versions: &[&Value]) -> World {
    let mut world = World::new();
    for (version, options) in (1..).zip(versions) {
        submit(&mut world, &file(version), options);
        world.settle();
    }
    world
}

fn finish(world: &mut World) {
    world.settle();
    assert_eq!(world.target().release.as_ref().unwrap().state, RunState::Succeeded);
}

fn run(world: &mut World, intent: Intent) -> Plan {
    let plan = world.submit(intent);
    finish(world);
    plan
}

fn set_variable() -> Intent {
    let variables = [("DEBUG".to_owned(), Some("1".to_owned()))].into();
    Intent::SetVariables { job: "shop-worker".into(), variables }
}

fn set_by_hand(world: &mut World, route: &str, service: &str, options: &Value) {
    let value = json!({ "service": service, "options": options }).to_string();
    world.write(&[], vec![Change::Put(format!("{ROUTES}{route}"), value.into(), 0)]);
}

fn remove_by_hand(world: &mut World, route: &str) {
    world.write(&[], vec![Change::Delete(format!("{ROUTES}{route}"))]);
}

fn stored(world: &World, route: &str) -> Value {
    let entry = &world.keys.entries[format!("{ROUTES}{route}").as_bytes()];
    serde_json::from_slice(&entry.value).unwrap()
}

fn users(entries: &[&str]) -> Value {
    json!({ "basic_auth": entries })
}

fn networks(entries: &[&str]) -> Value {
    json!({ "allow": entries })
}

fn of_file() -> Value {
    json!({ "basic_auth": ["ann:1", "bob:1"], "allow": ["10.0.0.0/8"], "maintenance_s": 60 })
}

fn by_hand() -> Value {
    json!({ "basic_auth": ["ann:2", "eve:1"], "allow": ["10.1.0.0/16"], "timeout_ms": 5 })
}

fn changed_by_hand() -> World {
    let mut world = deployed(&[&of_file()]);
    set_by_hand(&mut world, SITE, "shop-web", &by_hand());
    remove_by_hand(&mut world, "v1.test");
    world
}

#[track_caller]
fn assert_untouched(world: &World) {
    assert_eq!(stored(world, SITE)["options"], by_hand());
    assert_eq!(Vec::from_iter(world.routes()), [SITE]);
}

#[test]
fn changes_by_hand_survive_all_but_a_file_that_names_the_route() {
    let mut world = changed_by_hand();
    assert!(run(&mut world, set_variable()).notices.is_empty());
    assert_untouched(&world);

    let mut hotfix = File { only: Some("worker"), ..file(3) }.deployment(&world.view);
    hotfix.routes.clear();
    run(&mut world, Intent::Deploy(hotfix.into()));
    assert_untouched(&world);

    submit(&mut world, &File { broken: "worker", undoes_failure: true, ..file(4) }, &of_file());
    finish(&mut world);
    assert_untouched(&world);

    run(&mut world, Intent::Rollback { to: Some(1), widen_access: true });
    assert_untouched(&world);

    let plan = submit(&mut world, &File { only: Some("web"), ..file(1) }, &of_file());
    finish(&mut world);
    assert_eq!(
        plan.widenings,
        [
            "widens access: route shop.test: lets in 10.0.0.0/8",
            "widens access: route shop.test: user ann gets another password",
            "widens access: route shop.test: lets in user bob",
            "widens access: route v1.test: was removed by hand, and leads to shop-web again",
        ]
    );
    assert!(plan.notices.starts_with(&plan.widenings));
    let mut expected = of_file();
    assert_eq!(stored(&world, "v1.test")["options"], expected);
    expected["timeout_ms"] = 5.into();
    assert_eq!(stored(&world, SITE)["options"], expected);
}

#[test]
fn target_without_route_edits_keeps_changes_by_hand() {
    for intent in [set_variable(), Intent::Rollback { to: Some(1), widen_access: true }] {
        let mut world = changed_by_hand();
        world.submit(intent);

        let mut target = json!(world.target());
        for field in ["route_edits", "manual_options", "withdrawn_routes"] {
            target.as_object_mut().unwrap().remove(field).unwrap();
        }
        world.write(&[], vec![Change::Put(keys::target(SHOP), target.to_string().into(), 0)]);

        finish(&mut world);
        assert_untouched(&world);
    }
}

#[test]
fn change_during_a_release_stays_and_the_rest_of_the_file_applies() {
    for is_superseded in [false, true] {
        let mut world = deployed(&[&users(&["ann:1", "bob:1"])]);
        let wider = json!({ "basic_auth": ["ann:1", "bob:1", "eve:1"], "compress": true });
        submit(&mut world, &file(2), &wider);
        world.run_until(|world| world.routes().contains("v2.test"));

        set_by_hand(&mut world, SITE, "shop-web", &users(&["ann:1"]));
        remove_by_hand(&mut world, "v2.test");
        if is_superseded {
            world.submit(set_variable());
        }
        finish(&mut world);

        let expected = json!({ "basic_auth": ["ann:1"], "compress": true });
        assert_eq!(stored(&world, SITE)["options"], expected);
        assert_eq!(Vec::from_iter(world.routes()), [SITE]);
    }
}

#[test]
fn rollback_admits_nobody_who_is_refused_now_even_at_a_host_that_returns() {
    for (earlier, current, expected) in [
        (json!({}), of_file(), of_file()),
        (users(&["ann:1"]), json!({}), users(&["ann:1"])),
        (users(&["ann:1", "bob:1"]), users(&["ann:2", "eve:1"]), users(&["ann:2"])),
        (users(&["bob:1"]), users(&["eve:1"]), users(&["eve:1"])),
        (networks(&["::/0"]), networks(&["10.0.0.1"]), networks(&["10.0.0.1"])),
        (
            networks(&["10.0.0.0/8", "fd00::1", "192.0.2.1"]),
            networks(&["10.1.0.0/16", "fd00::/8", "11.0.0.1"]),
            networks(&["fd00::1", "10.1.0.0/16"]),
        ),
        (json!({ "compress": true }), json!({ "timeout_ms": 5 }), json!({ "compress": true })),
    ] {
        let mut world = deployed(&[&earlier, &current]);
        let plan = run(&mut world, ROLLBACK);

        assert_eq!(stored(&world, SITE)["options"], expected);
        assert_eq!(stored(&world, "v1.test")["options"], expected);
        assert_eq!(plan.widenings, ["widens access: route v1.test: leads to shop-web again"]);
        let says_so = plan.notices.iter().any(|notice| notice.contains("stays restricted"));
        assert_eq!(says_so, expected != earlier);
    }
}

#[test]
fn rollback_to_a_looser_rate_limit_counts_as_widening() {
    for (earlier, widens) in [
        (json!({}), true),
        (json!({ "rate_limit": "1/s" }), true),
        (json!({ "rate_limit": "100/h" }), true),
        (json!({ "rate_limit": "10/h" }), false),
    ] {
        let mut world = deployed(&[&earlier, &json!({ "rate_limit": "10/m" })]);
        let (plan, _) = world.plan(ROLLBACK).unwrap();
        assert_eq!(plan.widenings.concat().contains("rate_limit"), widens, "{earlier}");
    }
}

#[test]
fn automatic_rollback_keeps_a_new_password_until_a_file_removes_it() {
    let mut world = deployed(&[&json!({})]);
    let broken = File { broken: "worker", undoes_failure: true, ..file(2) };
    submit(&mut world, &broken, &users(&["ann:1"]));
    finish(&mut world);
    assert_eq!(stored(&world, SITE)["options"], users(&["ann:1"]));

    let plan = world.deploy(&file(3));
    finish(&mut world);
    assert_eq!(plan.widenings[0], "widens access: route shop.test: its `basic_auth` is removed");
    assert_eq!(stored(&world, SITE)["options"], Value::Null);
}

#[test]
fn host_that_was_removed_by_hand_and_then_from_the_file_does_not_return() {
    let mut world = changed_by_hand();
    world.deploy(&file(2));
    finish(&mut world);

    run(&mut world, ROLLBACK);
    assert_untouched(&world);
}

#[test]
fn route_that_was_moved_by_hand_stays_there() {
    for service in ["shop-worker", "blog-web"] {
        let mut world = deployed(&[&json!({})]);
        set_by_hand(&mut world, SITE, service, &json!({}));

        for intent in [set_variable(), ROLLBACK] {
            run(&mut world, intent);
            assert_eq!(stored(&world, SITE)["service"], service);
        }
    }
}

const PLAIN_ROLLBACK: Intent = Intent::Rollback { to: None, widen_access: false };

#[test]
fn plain_rollback_succeeds_with_the_narrower_access_and_can_be_completed() {
    let limit = json!({ "rate_limit": "10/m" });
    let mut world = deployed(&[&json!({}), &limit]);

    let plan = run(&mut world, PLAIN_ROLLBACK);
    assert!(plan.withholds_access && plan.widenings.is_empty(), "{plan:?}");
    assert!(world.running().contains("web 1"));
    assert_eq!(Vec::from_iter(world.routes()), [SITE, "v2.test"]);
    assert_eq!(stored(&world, SITE)["options"], limit);

    run(&mut world, Intent::Rollback { to: Some(1), widen_access: true });
    assert_eq!(Vec::from_iter(world.routes()), [SITE, "v1.test"]);
    assert_eq!(stored(&world, SITE)["options"], Value::Null);
}

#[test]
fn closed_port_returns_unasked_only_if_its_release_has_failed() {
    for broken in ["", "worker"] {
        let mut world = World::new();
        let mut first = file(1).deployment(&world.view);
        let web = first.services.iter_mut().find(|service| service.job == "shop-web").unwrap();
        let port = crate::Port { name: "debug".into(), number: Some(5005) };
        web.spec.as_mut().unwrap().extras.ports.push(port);
        run(&mut world, Intent::Deploy(first.into()));

        world.deploy(&File { broken, undoes_failure: true, ..file(3) });
        finish(&mut world);
        if broken.is_empty() {
            let revert = crate::JobChange::Revert {
                name: "shop-web".into(),
                version: None,
                widen_access: false,
            };
            let record = world.view.prepare(&revert, world.now).unwrap().record.unwrap();
            assert!(!record.job.has_fixed_port(5005));
            run(&mut world, PLAIN_ROLLBACK);
        }

        assert!(world.running().contains("web 1"));
        assert_eq!(world.view.jobs["shop-web"].record.job.has_fixed_port(5005), !broken.is_empty());
    }
}

fn password_at(paths: &[&str]) -> Value {
    json!({ "basic_auth": ["ann:1"], "basic_auth_paths": paths })
}

fn closed_except(staff: &[&str]) -> Value {
    json!({ "maintenance_s": 60, "maintenance_allow": staff })
}

#[test]
fn rollback_opens_no_path_and_lets_nobody_else_past_maintenance() {
    let closed = json!({ "maintenance_s": 60 });
    let header = |value: &str| json!({ "response_headers": { "x-frame-options": value } });

    for (earlier, current, expected) in [
        (password_at(&["/admin"]), users(&["ann:1"]), users(&["ann:1"])),
        (users(&["ann:1"]), password_at(&["/admin"]), users(&["ann:1"])),
        (json!({}), password_at(&["/admin"]), password_at(&["/admin"])),
        (password_at(&["/admin"]), json!({}), password_at(&["/admin"])),
        (password_at(&["/a"]), password_at(&["/a/b", "/ab"]), password_at(&["/a", "/ab"])),
        (closed_except(&["10.0.0.1"]), closed.clone(), closed.clone()),
        (closed_except(&["10.0.0.1"]), closed_except(&["10.0.0.2"]), closed.clone()),
        (
            closed_except(&["10.0.0.0/8"]),
            closed_except(&["10.0.0.2"]),
            closed_except(&["10.0.0.2"]),
        ),
        (header("DENY"), header("SAMEORIGIN"), header("DENY")),
    ] {
        let mut world = deployed(&[&earlier, &current]);
        let plan = run(&mut world, ROLLBACK);

        assert_eq!(stored(&world, SITE)["options"], expected, "{earlier} {current}");
        assert_eq!(stored(&world, "v1.test")["options"], expected, "{earlier} {current}");
        assert_eq!(plan.widenings, ["widens access: route v1.test: leads to shop-web again"]);
    }
}

#[test]
fn plan_names_opened_paths_new_staff_and_larger_bodies() {
    let limit = |bytes: u64| json!({ "max_body": bytes });

    for (current, next, expected) in [
        (users(&["ann:1"]), password_at(&["/a"]), Some("a password at every path")),
        (password_at(&["/a", "/b"]), password_at(&["/a"]), Some("a password at /b")),
        (password_at(&["/a"]), users(&["ann:1"]), None),
        (json!({}), password_at(&["/a"]), None),
        (json!({}), closed_except(&["10.0.0.1"]), Some("10.0.0.1 during maintenance")),
        (limit(10), limit(20), Some("max_body")),
        (limit(20), limit(10), None),
    ] {
        let mut world = deployed(&[&current]);
        let widenings = submit(&mut world, &file(1), &next).widenings.concat();

        match expected {
            Some(text) => assert!(widenings.contains(text), "{next}: {widenings}"),
            None => assert_eq!(widenings, "", "{next}"),
        }
    }
}

#[test]
fn plain_rollback_keeps_a_stricter_limit_on_bodies() {
    let mut world = deployed(&[&json!({ "max_body": 20 }), &json!({ "max_body": 10 })]);
    run(&mut world, PLAIN_ROLLBACK);

    assert_eq!(stored(&world, "v2.test")["options"]["max_body"], 10);
    assert_eq!(stored(&world, SITE)["options"]["max_body"], 10);
}
