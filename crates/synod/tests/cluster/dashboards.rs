//! The metrics reference is up to date, and every query of Synod's and etcd's dashboards works on a
//! live cluster.

use crate::common;
use crate::common::SYNOD;

use common::Cluster;
use common::http::http;
use serde_json::Value;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};
use synod_testkit::scaled;

const SETTINGS: [&str; 2] = ["--monitor-scrape-ms", "200"];
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
}

/// `docs/reference/metrics.md` is generated from the same tables as `/metrics`.
#[test]
fn metrics_reference_is_up_to_date() {
    let mut text = String::from(
        "# Metrics\n\nWhat `/metrics` shows on each node's client port and http port. etcd's names are there so that \
         its dashboards\nand alerts work. This page is generated; a test says when it is old (`SYNOD_REWRITE=1` \
         writes it).\n\n| name | type | meaning |\n|---|---|---|\n",
    );
    for family in synod_server::METRICS.into_iter().flatten() {
        text += &format!("| `{}` | {} | {} |\n", family.name, family.kind, family.help);
    }
    text += "\nEach scrape adds `up`, `scrape_duration_seconds`, `scrape_samples_scraped`,\n\
             `scrape_samples_post_metric_relabeling` and `scrape_series_added`, with the target's labels,\n\
             and `node_status` for each node of the cluster: 1 if it answered, with its name as `node`.\n";
    let path = root().join("docs/reference/metrics.md");
    if std::env::var_os("SYNOD_REWRITE").is_some() {
        std::fs::write(&path, text).unwrap();
        return;
    }
    let have = std::fs::read_to_string(&path).unwrap_or_default();
    assert!(have == text, "docs/reference/metrics.md is old: run this test with SYNOD_REWRITE=1");
}

/// Runs a client command.
fn run(cluster: &Cluster, args: &[&str]) {
    let done = Command::new(SYNOD)
        .args(args)
        .env("SYNOD_ENDPOINTS", cluster.endpoints())
        .output()
        .expect("synod runs");
    assert!(done.status.success(), "{args:?}: {done:?}");
}

/// Generates light traffic. Call it repeatedly, because the rate windows are only seconds long.
fn light_load(cluster: &Cluster) {
    run(cluster, &["put", "a", "1"]);
    run(cluster, &["get", "a"]);
    run(cluster, &["lock", "x", "--", "true"]);
    run(cluster, &["file", "set", "f", "1"]);
}

/// Generates some of each kind of traffic that the dashboards show.
fn load(cluster: &Cluster) {
    let run = |args: &[&str]| run(cluster, args);
    light_load(cluster);
    run(&["bench", "put", "--clients", "4", "--seconds", "1"]);
    run(&["bench", "txn", "--clients", "2", "--seconds", "1"]);
    run(&["bench", "lease", "--clients", "2", "--seconds", "1"]);
    run(&["del", "a"]);
}

/// Runs a range query over the last 30 seconds, and returns the number of series or the error.
fn range_query(cluster: &Cluster, query: &str) -> Result<usize, String> {
    let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
    let now = now.expect("the clock is after 1970").as_secs_f64();
    let mut form = form_urlencoded::Serializer::new(String::new());
    form.append_pair("query", query)
        .append_pair("start", &(now - 30.0).to_string())
        .append_pair("end", &now.to_string())
        .append_pair("step", "1");
    let path = format!("/api/v1/query_range?{}", form.finish());
    let (_, body) = http(&cluster.endpoint(0), "GET", &path, "");
    let answer: Value = serde_json::from_str(&body).map_err(|e| format!("{e}: {body}"))?;
    match answer["error"].as_str() {
        Some(error) => Err(error.to_owned()),
        None => Ok(answer["data"]["result"].as_array().map_or(0, Vec::len)),
    }
}

/// Retries a query until it returns data.
fn has_data(cluster: &Cluster, query: &str) {
    let started = Instant::now();
    loop {
        match range_query(cluster, query) {
            Err(error) => panic!("{query}: {error}"),
            Ok(0) => assert!(started.elapsed() < scaled(WAIT_TIMEOUT), "{query} finds nothing"),
            Ok(_) => return,
        }
        light_load(cluster);
        std::thread::sleep(Duration::from_millis(300));
    }
}

/// Extracts the metric names from a query. In Synod's dashboards, each precedes a brace.
fn names(query: &str) -> BTreeSet<&str> {
    let before = query.match_indices('{').map(|(at, _)| &query[..at]);
    let name = |text: &'_ str| {
        let from = text.rfind(|c: char| !c.is_ascii_alphanumeric() && c != '_');
        from.map_or(0, |at| at + 1)
    };
    before.map(|text| &text[name(text)..]).collect()
}

/// Queries about failures, which may have no data.
const MAY_BE_EMPTY: [&str; 2] = ["grpc_code!~", "etcd_server_quota_backend_bytes"];

#[test]
fn every_dashboard_query_returns_data() {
    let cluster = Cluster::with_settings(3, &SETTINGS);
    load(&cluster);
    let exported: BTreeSet<&str> = synod_server::METRICS
        .into_iter()
        .flatten()
        .map(|f| f.name)
        .chain(["up", "scrape_duration_seconds"])
        .collect();
    let mut queries = 0;
    for entry in std::fs::read_dir(root().join("dashboards")).unwrap() {
        let path = entry.unwrap().path();
        if path.extension().is_none_or(|e| e != "json") {
            continue;
        }
        let text = std::fs::read_to_string(&path).unwrap();
        let dashboard: Value = serde_json::from_str(&text).unwrap();
        for panel in dashboard["panels"].as_array().unwrap() {
            for target in panel["targets"].as_array().unwrap() {
                let expr = target["expr"].as_str().unwrap();
                for name in names(expr) {
                    let family = ["_bucket", "_sum", "_count"]
                        .iter()
                        .find_map(|suffix| name.strip_suffix(suffix))
                        .filter(|base| exported.contains(base));
                    assert!(exported.contains(family.unwrap_or(name)), "{name} in {expr}");
                }
                let query = expr
                    .replace("$cluster", ".*")
                    .replace("$node", ".*")
                    .replace("$__rate_interval", "10s");
                queries += 1;
                if MAY_BE_EMPTY.iter().any(|part| query.contains(part)) {
                    range_query(&cluster, &query)
                        .unwrap_or_else(|error| panic!("{query}: {error}"));
                } else {
                    has_data(&cluster, &query);
                }
            }
        }
        // The queries behind the dashboard variables.
        for label in ["cluster", "node"] {
            let path = format!("/api/v1/label/{label}/values?match[]=etcd_server_has_leader");
            let (status, body) = http(&cluster.endpoint(0), "GET", &path, "");
            assert!(status == 200 && !body.contains("[]"), "{body}");
        }
    }
    assert!(queries > 60, "only {queries} queries");
}

/// Queries modeled on etcd's own dashboard.
const ETCD: [&str; 22] = [
    "sum(etcd_server_has_leader{job=~\".*etcd.*\"})",
    "sum(rate(grpc_server_started_total{job=~\".*etcd.*\",grpc_type=\"unary\"}[10s]))",
    "sum(rate(grpc_server_handled_total{job=~\".*etcd.*\",grpc_type=\"unary\",grpc_code=\"OK\"}[10s]))",
    "sum(grpc_server_started_total{grpc_service=\"etcdserverpb.Watch\",grpc_type=\"bidi_stream\"}) - \
     sum(grpc_server_handled_total{grpc_service=\"etcdserverpb.Watch\",grpc_type=\"bidi_stream\"})",
    "sum(grpc_server_started_total{grpc_service=\"etcdserverpb.Lease\",grpc_type=\"bidi_stream\"}) - \
     sum(grpc_server_handled_total{grpc_service=\"etcdserverpb.Lease\",grpc_type=\"bidi_stream\"})",
    "etcd_mvcc_db_total_size_in_bytes{job=~\".*etcd.*\"}",
    "etcd_mvcc_db_total_size_in_use_in_bytes",
    "histogram_quantile(0.99, sum(rate(etcd_disk_wal_fsync_duration_seconds_bucket[10s])) by (instance, le))",
    "histogram_quantile(0.99, sum(rate(etcd_disk_backend_commit_duration_seconds_bucket[10s])) by (instance, le))",
    "process_resident_memory_bytes{job=~\".*etcd.*\"}",
    "rate(etcd_network_client_grpc_received_bytes_total[10s])",
    "rate(etcd_network_client_grpc_sent_bytes_total[10s])",
    "sum(rate(etcd_network_peer_received_bytes_total[10s])) by (instance)",
    "sum(rate(etcd_network_peer_sent_bytes_total[10s])) by (instance)",
    "changes(etcd_server_leader_changes_seen_total[1d])",
    "histogram_quantile(0.99, sum by (instance, le) (rate(etcd_network_peer_round_trip_time_seconds_bucket[10s])))",
    "sum(rate(etcd_server_proposals_failed_total[10s]))",
    "sum(etcd_server_proposals_pending)",
    "sum(rate(etcd_server_proposals_committed_total[10s]))",
    "sum(rate(etcd_server_proposals_applied_total[10s]))",
    "etcd_server_id",
    "sum by (server_version) (etcd_server_version)",
];

#[test]
fn etcd_dashboard_queries_return_data() {
    let cluster = Cluster::with_settings(3, &SETTINGS);
    load(&cluster);
    for query in ETCD {
        has_data(&cluster, query);
    }
}
