//! Releases whose ports and routes meet those of other programs and applications.

use super::world::{World, file};
use crate::model::releases::{Intent, PortReport, Route};
use crate::model::state::keys;
use crate::{Application, Job, Port};
use serde_json::{Value, json};
use synod_client::Change;
use synod_kv_coordination::ROUTES;

fn put(world: &mut World, key: String, value: Value, session: i64) {
    assert!(world.write(&[], vec![Change::Put(key, value.to_string().into(), session)]));
}

fn with_balancer() -> World {
    let mut world = World::new();
    let report =
        json!({ "machine": "n", "http": 80, "listening": ["0.0.0.0:80", "10.0.0.1:9000"] });
    put(&mut world, PortReport::key(1), report, 0);
    put(&mut world, keys::load("probes/1"), json!({}), 0);
    world
}

fn fixed(number: u16) -> Port {
    Port { name: "p".into(), number: Some(number) }
}

/// Submits a release in which `web` has one port and one route.
fn submit(world: &mut World, port: Port, route: &str, options: Value) -> Result<(), String> {
    let mut deployment = file(1).deployment(&world.view);
    let web = deployment.services[3].spec.as_mut().unwrap();
    web.isolation.as_mut().unwrap().published.insert(port.name.clone(), 22);
    web.extras.ports.push(port);
    let options = serde_json::from_value(options).unwrap();
    let target = Route { service: "shop-web".into(), certificate: false, options };
    deployment.routes = [(route.into(), target)].into();
    let (_, writes) = world.plan(Intent::Deploy(deployment.into())).map_err(|e| e.to_string())?;
    world.write_all(writes);
    Ok(())
}

#[test]
fn port_or_host_of_another_is_refused_in_the_plan() {
    let mut world = with_balancer();
    assert_eq!(
        world.with_cluster(|cluster| cluster.balancer_ports(|_| true)).unwrap().web,
        [80].into()
    );
    for route in ["*", "tcp:2222", "tls:mail.test", "blog.test/api"] {
        put(&mut world, format!("{ROUTES}{route}"), json!({ "service": "blog-web" }), 0);
    }
    for (port, route, reason) in [
        (fixed(9000), "a.test", "port 9000 is in use on n"),
        (fixed(2222), "a.test", "every machine serves port 2222"),
        (Port::routed(2222), "tcp:2222", "every machine serves port 2222"),
        (Port::routed(9000), "tcp:9000", "a program listens there on n"),
        (Port::routed(1500), "tcp:1500", "the nodes assign"),
        (Port::routed(25), "tcp:26", "does not publish port 26"),
        (Port::routed(80), "*", "is the default"),
        (Port::routed(443), "tls:*", "is the default"),
        (Port::routed(443), "tls:blog.test", "blog.test is routed to"),
        (Port::routed(80), "mail.test/x", "mail.test is routed to"),
    ] {
        let refusal = submit(&mut world, port, route, json!({})).unwrap_err();
        assert!(refusal.contains(reason), "{route}: {refusal}");
    }
    assert_eq!(submit(&mut world, fixed(81), "a.test", json!({})), Ok(()));
}

#[test]
fn host_that_another_application_takes_during_a_release_is_not_shared() {
    for (port, own, other) in [(443, "tls:a.test", "a.test/x"), (80, "a.test", "tls:a.test")] {
        let mut world = with_balancer();
        let pending = |world: &World| world.with_cluster(|cluster| cluster.pending_routes("shop"));
        submit(&mut world, Port::routed(port), own, json!({})).unwrap();
        assert!(pending(&world).unwrap()[own].is_some());
        put(&mut world, format!("{ROUTES}{other}"), json!({ "service": "blog-web" }), 0);
        let refusal = pending(&world).unwrap_err().to_string();
        assert!(refusal.contains("a.test is routed to"), "{refusal}");
    }
}

#[test]
fn routed_port_needs_the_privilege_of_a_fixed_one() {
    let application =
        Application { host_ports: Some(vec![(0, 0), (25, 25)]), ..Application::default() };
    let is_allowed = |number| {
        let mut job = Job::service("web");
        job.extras.ports.push(Port::routed(number));
        application.check_privileges(&job).is_ok()
    };
    assert_eq!([80, 25, 2222].map(is_allowed), [true, true, false]);
}

#[test]
fn balancers_never_hold_a_port_that_an_instance_may_need() {
    let mut world = with_balancer();
    let web = |world: &World| world.view.jobs["shop-web"].record.clone();
    submit(&mut world, fixed(2222), "a.test", json!({})).unwrap();
    world.settle();
    submit(&mut world, Port::routed(2222), "tcp:2222", json!({})).unwrap();
    world.run_until(|world| world.routes().contains("tcp:2222"));
    assert!(web(&world).job.has_routed_port(2222) && !web(&world).rollout.in_progress);
    world.settle();
    submit(&mut world, fixed(2222), "a.test", json!({})).unwrap();
    world.run_until(|world| !world.routes().contains("tcp:2222"));
    assert!(web(&world).job.has_fixed_port(2222) && web(&world).rollout.in_progress);
}

#[test]
fn release_replaces_its_own_options_and_keeps_those_set_by_hand() {
    let mut world = with_balancer();
    let key = format!("{ROUTES}a.test");
    let route =
        |options: Value| json!({ "service": "shop-web", "probe": "/up", "options": options });
    put(&mut world, key.clone(), route(json!({ "hand": 1 })), 0);
    for (own, all) in
        [(json!({ "file": 2 }), json!({ "hand": 1, "file": 2 })), (json!({}), json!({ "hand": 1 }))]
    {
        submit(&mut world, fixed(81), "a.test", own).unwrap();
        world.settle();
        let stored = &world.keys.entries[key.as_bytes()].value;
        assert_eq!(serde_json::from_slice::<Value>(stored).unwrap(), route(all));
    }
}

#[test]
fn port_is_called_open_only_where_a_balancer_has_reported_it() {
    let mut world = World::new();
    let describe = |world: &mut World| {
        let ports =
            world.with_cluster(|cluster| cluster.balancer_ports(|user| user == "balancer:n"));
        ports.unwrap().describe(22)
    };
    assert_eq!(describe(&mut world), "port 22, which no balancer has reported as open");
    put(&mut world, PortReport::key(1), json!({ "machine": "m", "routed": [22] }), 0);
    assert_eq!(describe(&mut world), "port 22 of m, but not yet of n");
    put(&mut world, PortReport::key(2), json!({ "machine": "n", "routed": [22] }), 0);
    assert_eq!(describe(&mut world), "port 22 of every machine");
}

/// Adds or replaces a node that is like `n`.
fn put_node(world: &mut World, name: &str, port_space: &str, own_ports: &[u16]) {
    let mut offer = world.view.offers["n"].record.clone();
    offer.port_space = Some(port_space.into());
    offer.own_ports = own_ports.to_vec();
    put(world, keys::offer(name), json!(offer), 1);
}

#[test]
fn balancer_of_another_name_holds_the_ports_of_its_network_namespace() {
    for (port_space, is_beside) in [(Some("here"), true), (Some("there"), false), (None, false)] {
        let mut world = World::new();
        put_node(&mut world, "n", "here", &[]);
        let report = json!({
            "machine": "laptop", "port_space": port_space, "http": 80, "listening": ["0.0.0.0:22"],
        });
        put(&mut world, PortReport::key(1), report, 0);

        let ports = world.with_cluster(|cluster| cluster.balancer_ports(|_| false)).unwrap();
        assert_eq!(ports.must_route(&world.view, "shop-web", 80), is_beside);
        assert_eq!(submit(&mut world, fixed(22), "a.test", json!({})).is_err(), is_beside);
    }
}

#[test]
fn port_of_a_node_is_refused_unless_another_machine_has_it_free() {
    let mut world = World::new();
    put_node(&mut world, "n", "here", &[9000]);
    put_node(&mut world, "o", "here", &[29_000]);
    let refusal = submit(&mut world, fixed(9000), "a.test", json!({})).unwrap_err();
    assert!(refusal.contains("Synod itself listens at port 9000"), "{refusal}");

    put_node(&mut world, "o", "there", &[29_000]);
    assert_eq!(submit(&mut world, fixed(9000), "a.test", json!({})), Ok(()));
}
