//! The shop goes through releases and failures, and loses no order and no queued task.

use crate::common::machine::Machine;
use crate::common::shell::{fails_with, succeeds, synod, try_synod};
use crate::common::shop::Shop;
use crate::common::{Cluster, free_ports};
use crate::deploy::SetOnDrop;
use serde_json::Value;
use std::process::Stdio;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::time::Duration;
use synod_testkit::{Process, wait_for};

const TIMEOUT: Duration = Duration::from_secs(60);

/// Places orders while `action` runs, and returns their IDs. Every request must succeed.
fn order_during(shop: &Shop, front: &str, description: &str, action: impl FnOnce()) -> Vec<u64> {
    eprintln!("{description}");
    let stop = AtomicBool::new(false);
    let results = std::thread::scope(|scope| {
        let stops = SetOnDrop(&stop);
        let client = scope.spawn(|| {
            let mut results = vec![Shop::order(front, "")];
            while !stop.load(SeqCst) {
                std::thread::sleep(Duration::from_millis(200));
                results.push(Shop::order(front, ""));
            }
            results
        });
        action();
        drop(stops);
        client.join().expect("the client does not panic")
    });
    let orders: Result<Vec<u64>, String> = results.into_iter().collect();
    orders.unwrap_or_else(|error| {
        panic!("an order failed during {description}: {error}\n{}", shop.status("web"))
    })
}

/// Waits until the queue worker has one running instance, and returns its node.
fn node_of_worker(shop: &Shop) -> String {
    wait_for("a running queue worker", TIMEOUT, || {
        let status = try_synod(&shop.endpoints, "job status worker --output json", &[])?;
        let json: Value = serde_json::from_str(&status).expect("the status is JSON");
        let state = &json["tasks"][0]["record"]["state"];
        let node = state["node"].as_str().filter(|_| state["state"] == "running");
        node.map(str::to_owned).ok_or(status)
    })
}

#[test]
fn shop_loses_nothing_through_releases_and_failures() {
    let mut cluster = Cluster::start(3);
    let endpoints = cluster.endpoints();
    let mut machines = ["data", "east", "west"].map(|name| Machine::start(&cluster, name));
    let shop = Shop::deploy(&endpoints, "--where node=data", "--where node!=data");
    let addresses: Vec<String> = free_ports(3).iter().map(|p| format!("127.0.0.1:{p}")).collect();
    let proxy_address = &addresses[0];
    let flags =
        ["proxy", "--listen", proxy_address, "--pages", &addresses[1], "--dns", &addresses[2]];
    let _proxy =
        Process::spawn(synod(&endpoints, &flags).stdout(Stdio::null()).stderr(Stdio::null()));
    let order = |gate: &str| {
        let failed = |reason: String| format!("{reason}\n{}", shop.status("web"));
        wait_for("an order", TIMEOUT, || Shop::order(proxy_address, gate).map_err(failed))
    };
    let mut orders = vec![order("")];

    // The second release writes a column that only its migration adds.
    orders.extend(order_during(&shop, proxy_address, "a release with a migration", || {
        succeeds(&endpoints, "deploy web --env SCHEMA=2", &[]);
        succeeds(&endpoints, "deploy worker --env SCHEMA=2", &[]);
    }));
    orders.extend(order_during(&shop, proxy_address, "two bad releases", || {
        fails_with(&endpoints, "deploy web --env SCHEMA=3", &[], "contains null values");
        let crashes = "deploy web --env GUNICORN_CMD_ARGS=--no-such-option";
        fails_with(&endpoints, crashes, &[], "web keeps running release 2");
    }));
    let migrations = shop.query("SELECT name FROM django_migrations ORDER BY id");
    assert_eq!(migrations, "0001_initial\n0002_note");

    let drained = node_of_worker(&shop);
    orders.extend(order_during(&shop, proxy_address, "a drain", || {
        succeeds(&endpoints, "job drain", &[&drained]);
    }));
    succeeds(&endpoints, "job drain --off", &[&drained]);
    shop.wait_shipped(&orders);

    // The queue worker's machine dies in the middle of a task, with more tasks queued behind it.
    let gate = cluster.dir().join("gate");
    orders.push(order(&gate.to_string_lossy()));
    wait_for("the task to start", TIMEOUT, || std::fs::metadata(gate.with_extension("reached")));
    orders.extend((0..5).map(|_| order("")));
    let node = node_of_worker(&shop);
    let machine = machines.iter_mut().find(|machine| machine.name == node).unwrap();
    machine.power_off();
    std::fs::write(gate.with_extension("open"), "").expect("the directory is writable");
    machine.power_on();
    shop.wait_shipped(&orders);
    succeeds(&endpoints, "job scale web 2", &[]);

    let started = shop.query("SELECT pg_postmaster_start_time()");
    orders.extend(order_during(&shop, proxy_address, "a restart of all voters", || {
        (0..3).for_each(|voter| cluster.kill(voter));
        cluster.start_all();
    }));
    let printed = succeeds(&endpoints, "job trigger nightly", &[]);
    assert!(printed.contains(" orders"), "{printed}");
    assert_eq!(shop.query("SELECT pg_postmaster_start_time()"), started);
    assert_eq!(shop.query("SELECT count(*) > 0 FROM orders_report"), "t");
    shop.wait_shipped(&orders);
    eprintln!("{} orders were placed and shipped", orders.len());
}
