//! Changes are recorded, survive restarts, and are linked to related incidents.

use super::{run_json, stop};
use crate::common::Cluster;
use crate::common::http::http;
use crate::common::shell::{run, text, until};
use serde_json::Value;

#[test]
fn incident_is_linked_to_the_preceding_change() {
    let mut cluster = Cluster::with_settings(1, &["--jobs"]);
    let endpoints = cluster.endpoints();
    let changes = || text(&run(&endpoints, &["explain", "--changes"]).stdout);
    let changes_file = cluster.nodes[0].dir.join("recorder/changes.json");
    until("the first look", || {
        std::fs::read_to_string(&changes_file).is_ok_and(|contents| contents.contains("bucket"))
    });
    assert_eq!(changes(), "no changes were recorded\n");

    let done = run(&endpoints, &["cell", "create", "orders", "--prefix", "orders/"]);
    assert!(done.status.success(), "{}", text(&done.stderr));
    until("the cell", || changes().contains("Cell orders is new"));

    stop(&mut cluster, 0);
    let hook = "http://ann:secret@127.0.0.1:1/";
    cluster.spawn_with(0, &["--quota-bytes", "100000", "--monitor-webhooks", hook]);
    cluster.wait_ready();
    let value = "x".repeat(60_000);
    until("the quota", || !run(&endpoints, &["put", "a", &value]).status.success());
    until("the setting as the suspect", || {
        let worst = &run_json(&endpoints, &["explain"])["incidents"][0];
        worst["cause"] == "quota used up" && worst["change"]["kind"] == "setting"
    });
    let words = text(&run(&endpoints, &["explain"]).stdout);
    let after = words.lines().find(|line| line.starts_with("  after")).unwrap();
    assert!(after.contains("another monitor-webhooks, quota-bytes 100000 (before: "), "{words}");

    until("the file", || {
        std::fs::read_to_string(&changes_file)
            .is_ok_and(|contents| contents.contains("started with"))
    });
    let incidents = changes_file.with_file_name("incidents.json");
    until("the incident to count", || {
        std::fs::read_to_string(&incidents).is_ok_and(|contents| contents.contains("quota"))
    });
    cluster.kill(0);
    let dir = cluster.nodes[0].dir.to_str().unwrap();
    let contents = text(&run(&endpoints, &["explain", "--changes", "--data-dir", dir]).stdout);
    let order =
        ["Cell orders is new", "n0 started with"].map(|what| contents.find(what).expect(&contents));
    assert!(order.is_sorted() && !contents.contains("secret"), "{contents}");

    cluster.start_all();
    let (_, past) = http(&endpoints, "GET", "/synod/incidents", "");
    let past_incidents: Vec<Value> = serde_json::from_str(&past).expect(&past);
    let is_it = |past_incidents: &Value| {
        past_incidents["cause"] == "quota used up" && past_incidents["until_ms"].is_u64()
    };
    assert!(past_incidents.iter().any(is_it), "{past_incidents:?}");
}
