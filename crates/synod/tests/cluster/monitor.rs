//! Self-monitoring of a real cluster, as seen from each node.

use crate::common;
use crate::common::synod_binary;

use common::Cluster;
use common::http::{http, http_with};
use serde_json::Value;
use std::process::Command;
use std::time::{Duration, Instant};
use synod_testkit::scaled;

/// A short scrape interval keeps the tests fast.
const SETTINGS: [&str; 4] = ["--monitor-scrape-ms", "200", "--monitor-sync-ms", "200"];

/// Runs an instant query on a node, and returns its value, if any.
fn instant_query(cluster: &Cluster, node: usize, query: &str) -> Option<f64> {
    let query: String = form_urlencoded::byte_serialize(query.as_bytes()).collect();
    let path = format!("/api/v1/query?query={query}");
    let (status, body) = http(&cluster.endpoint(node), "GET", &path, "");
    if status == 503 {
        return None; // It reads its log.
    }
    assert_eq!(status, 200, "{body}");
    let answer: Value = serde_json::from_str(&body).unwrap();
    answer["data"]["result"][0]["value"][1].as_str()?.parse().ok()
}

fn until(cluster: &Cluster, node: usize, query: &str, expected: f64) {
    let started = Instant::now();
    loop {
        let actual = instant_query(cluster, node, query);
        if actual == Some(expected) {
            return;
        }
        assert!(
            started.elapsed() < scaled(Duration::from_secs(20)),
            "n{node}: {query} is {actual:?}, not {expected}"
        );
        std::thread::sleep(Duration::from_millis(100));
    }
}

fn synod(cluster: &Cluster, node: usize, args: &[&str]) -> String {
    let run = Command::new(synod_binary())
        .args(args)
        .args(["--endpoints", &cluster.endpoint(node)])
        .output()
        .expect("synod runs");
    assert!(run.status.success(), "{args:?}: {}", String::from_utf8_lossy(&run.stderr));
    String::from_utf8(run.stdout).unwrap()
}

#[test]
fn every_node_scrapes_all_and_serves_without_quorum() {
    // A scrape times out after one interval, and unoptimised nodes can exceed a short one.
    let mut cluster = Cluster::with_settings(3, &[]);
    for node in 0..3 {
        until(&cluster, node, "count(up{job=\"synod-etcd\"} == 1)", 3.0);
        until(&cluster, node, "sum(etcd_server_is_leader)", 1.0);
    }
    // On a busy machine, a scrape can time out and show its node as down until the next one.
    synod_testkit::wait_for("the results of both queries", Duration::from_secs(20), || {
        let count = synod(&cluster, 1, &["query", "count(etcd_server_has_leader)"]);
        let drawn = synod(&cluster, 1, &["query", "node_status{node=\"n1\"}", "--range", "1m"]);
        let is_up = count == "{}  3\n" && drawn.contains("█") && drawn.contains("last 1");
        is_up.then_some(()).ok_or(count + &drawn)
    });
    // The results above may have come from other nodes, before this node scraped every target.
    let started = Instant::now();
    loop {
        let targets = synod(&cluster, 1, &["targets"]);
        if targets.lines().filter(|l| l.starts_with("up ")).count() == 3 {
            break;
        }
        assert!(started.elapsed() < scaled(Duration::from_secs(20)), "{targets}");
        std::thread::sleep(Duration::from_millis(100));
    }
    let (_, ready) = http(&cluster.endpoint(0), "GET", "/-/ready", "");
    assert_eq!(ready, "Synod is Ready.\n");

    let top = synod_testkit::wait_for("all nodes to be up", Duration::from_secs(20), || {
        let top = synod(&cluster, 1, &["top", "--once"]);
        let is_linked = top.lines().any(|line| line.starts_with("n0 ") && line.contains("n1 n2"));
        if top.contains("3 of 3 nodes up, leader n") && is_linked { Ok(top) } else { Err(top) }
    });
    assert!(top.contains("reads/s"), "{top}");

    // One scrape may time out on a busy machine.
    let json = synod_testkit::wait_for("all nodes to be up", Duration::from_secs(20), || {
        let text = synod(&cluster, 1, &["top", "--output", "json"]);
        let json: serde_json::Value = serde_json::from_str(&text).unwrap();
        let is_up = (0..3).all(|node| json["nodes"][node]["up"] == true);
        if is_up && json["leader"].is_string() { Ok(json) } else { Err(text) }
    });
    let nodes = json["nodes"].as_array().unwrap();
    assert_eq!(nodes.len(), 3, "{json}");
    assert!(nodes.iter().any(|n| n["node"] == json["leader"] && n["role"] == "leader"), "{json}");
    assert!(nodes[0]["memory_bytes"].as_f64() > Some(1e6), "{json}");

    cluster.kill(1);
    cluster.kill(2);
    until(&cluster, 0, "count(up == 0)", 2.0);
    // The dead nodes' series go stale immediately.
    until(&cluster, 0, "count(etcd_server_has_leader)", 1.0);
    until(&cluster, 0, "sum(etcd_server_has_leader)", 0.0);
    synod_testkit::wait_for("only n0 to be up", Duration::from_secs(20), || {
        let top = synod(&cluster, 0, &["top", "--once"]);
        let is_alone = top.contains("1 of 3 nodes up, no leader");
        (is_alone && top.matches("DOWN").count() == 2).then_some(()).ok_or(top)
    });
}

#[test]
fn crash_loses_only_unsynced_samples() {
    let mut cluster = Cluster::with_settings(1, &SETTINGS);
    let started = Instant::now();
    let count = "count_over_time(up[10m])";
    let mut before = 0.0;
    while before < 15.0 {
        assert!(started.elapsed() < scaled(Duration::from_secs(30)), "{before} samples");
        std::thread::sleep(Duration::from_millis(100));
        before = instant_query(&cluster, 0, count).unwrap_or(0.0);
    }
    cluster.kill(0);
    cluster.spawn(0);
    cluster.wait_node(0);
    // The sync and scrape intervals are both 200 ms; a busy machine may take longer.
    let mut after = None;
    while after.is_none() {
        assert!(started.elapsed() < scaled(Duration::from_secs(60)), "the log is not back");
        std::thread::sleep(Duration::from_millis(20));
        after = instant_query(&cluster, 0, count);
    }
    let after = after.unwrap_or(0.0);
    assert!(after >= before - 5.0, "{after} of {before} samples are left");
    until(&cluster, 0, "up", 1.0);
}

#[test]
fn blocks_survive_crashes_at_any_time() {
    // Two-second blocks are constantly being cut, compacted and packed.
    let settings = ["--monitor-block-s", "2", "--monitor-pack-after-s", "6"];
    let settings = [&SETTINGS[..], &settings].concat();
    let mut cluster = Cluster::with_settings(1, &settings);
    let started = Instant::now();
    let blocks = cluster.nodes[0].dir.join("series/blocks");
    let written = || {
        let entries = std::fs::read_dir(&blocks).into_iter().flatten().flatten();
        entries.filter(|e| e.path().join("meta.json").exists()).count()
    };
    let seconds = "count_over_time(up[10m])";
    let mut before = 0.0;
    for life in 0..8 {
        // Each round crashes at a different point in that cycle.
        let alive = Duration::from_millis(2_500 + 270 * life);
        let started_at = Instant::now();
        while started_at.elapsed() < alive {
            std::thread::sleep(Duration::from_millis(50));
            if let Some(count) = instant_query(&cluster, 0, seconds) {
                // A crash may lose unsynced samples, but never a block.
                assert!(count >= before - 8.0, "life {life}: {count} samples of {before}");
                before = count.max(before);
            }
        }
        cluster.kill(0);
        cluster.spawn(0);
        cluster.wait_node(0);
    }
    while written() == 0 || instant_query(&cluster, 0, seconds).is_none() {
        assert!(started.elapsed() < scaled(Duration::from_secs(120)), "no blocks");
        std::thread::sleep(Duration::from_millis(50));
    }
    let after = instant_query(&cluster, 0, seconds).unwrap_or(0.0);
    assert!(after >= before - 8.0 && after > 50.0, "{after} of {before}");
    // No block was damaged, and no partial block remains.
    let names = std::fs::read_dir(&blocks).expect("the directory is readable").flatten();
    let names: Vec<String> = names.map(|e| e.file_name().to_string_lossy().into_owned()).collect();
    assert!(!names.iter().any(|n| n.starts_with("damaged")), "{names:?}");
    assert!(names.iter().any(|n| n.ends_with(".packed")), "{names:?}");
    unpack_blocks(&cluster.nodes[0].dir);
}

/// Exports a running node's blocks in Prometheus's format.
fn unpack_blocks(data: &std::path::Path) {
    let out = tempfile::tempdir().unwrap();
    let unpack = || {
        let mut synod = Command::new(synod_binary());
        synod.args(["series", "unpack"]).arg(data).arg("--to").arg(out.path());
        synod.output().unwrap()
    };
    // The blocks change constantly here, in which case the command asks for a retry.
    let started = Instant::now();
    let mut done = unpack();
    while !done.status.success() {
        let reported = String::from_utf8_lossy(&done.stderr).into_owned();
        assert!(
            reported.contains("run this command again") && started.elapsed().as_secs() < 60,
            "{reported}"
        );
        done = unpack();
    }
    let blocks = std::fs::read_dir(out.path())
        .expect("the directory is readable")
        .flatten()
        .map(|e| e.path());
    let blocks: Vec<_> = blocks.filter(|path| !path.ends_with("wal")).collect();
    assert!(!blocks.is_empty() && blocks.iter().all(|path| path.join("chunks/000001").exists()));
}

#[test]
fn otlp_deltas_add_up_across_nodes() {
    let cluster = Cluster::with_settings(3, &SETTINGS);
    for node in 0..3 {
        until(&cluster, node, "count(up{job=\"synod-etcd\"} == 1)", 3.0);
    }
    let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
    let now = now.expect("the clock is after 1970").as_nanos() as u64;
    // Send the points round-robin, as a load balancer would: 1 + 2 + … + 9.
    for (i, value) in (1..=9u64).enumerate() {
        let time_ns = now + value * 1_000_000;
        let exemplar = serde_json::json!({
            "timeUnixNano": time_ns.to_string(), "asDouble": value, "traceId": format!("{value:032x}"),
        });
        let point = serde_json::json!({
            "timeUnixNano": time_ns.to_string(), "asDouble": value, "exemplars": [exemplar],
        });
        let sum = serde_json::json!({
            "isMonotonic": true, "aggregationTemporality": 1, "dataPoints": [point],
        });
        let body = serde_json::json!({"resourceMetrics": [{"scopeMetrics": [{"metrics": [
            {"name": "orders", "sum": sum},
        ]}]}]});
        let time_ns = cluster.endpoint(i % 3);
        let kind = "Content-Type: application/json\r\n";
        let path = "/api/v1/otlp/v1/metrics";
        let (status, reported) = http_with(&time_ns, "POST", path, kind, &body.to_string());
        assert_eq!((status, &*reported), (200, "{}"));
    }
    for node in 0..3 {
        until(&cluster, node, "sum(orders_total)", 45.0);
        until(&cluster, node, "orders_total{synod_node=\"n1\"}", 2.0 + 5.0 + 8.0);
        // Each exemplar is stored on the node that received it, but any node returns all of them.
        let path = "/api/v1/query_exemplars?query=orders_total";
        let (_, body) = http(&cluster.endpoint(node), "GET", path, "");
        let answer: Value = serde_json::from_str(&body).unwrap();
        let series = answer["data"].as_array().unwrap();
        let counts = series.iter().map(|s| s["exemplars"].as_array().map_or(0, Vec::len));
        assert_eq!(counts.collect::<Vec<_>>(), [3, 3, 3], "{answer}");
    }
}

#[test]
fn query_returns_404_when_monitoring_is_disabled() {
    let cluster = Cluster::with_settings(1, &["--monitor", "false"]);
    assert_eq!(http(&cluster.endpoint(0), "GET", "/api/v1/query?query=up", "").0, 404);
}
