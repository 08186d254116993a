//! A slow request can be traced by its id through exemplars, the log and events.

use crate::common;

use common::http::{http, http_with};
use common::{Cluster, peers};
use serde_json::Value;
use std::io::Write;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};
use synod_testkit::scaled;

const SETTINGS: [&str; 6] =
    ["--monitor-scrape-ms", "200", "--slow-request-ms", "150", "--log-format", "json"];
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
const TRACE: &str = "4bf92f3577b34da6a3ce929d0e0e4736";
const OPENMETRICS: &str = "Accept: application/openmetrics-text;version=1.0.0\r\n";

fn now() -> f64 {
    SystemTime::now().duration_since(UNIX_EPOCH).expect("the clock is after 1970").as_secs_f64()
}

/// Returns a node's exemplars for Put requests, as (series labels, exemplar).
fn exemplars(cluster: &Cluster, node: usize, from: f64) -> Vec<(Value, Value)> {
    let mut form = form_urlencoded::Serializer::new(String::new());
    form.append_pair("query", "grpc_server_handling_seconds_bucket{grpc_method=\"Put\"}")
        .append_pair("start", &from.to_string())
        .append_pair("end", &(now() + 1.0).to_string());
    let path = format!("/api/v1/query_exemplars?{}", form.finish());
    let (status, body) = http(&cluster.endpoint(node), "GET", &path, "");
    if status == 503 {
        return Vec::new(); // It reads its log.
    }
    assert_eq!(status, 200, "{body}");
    let answer: Value = serde_json::from_str(&body).unwrap();
    let series = answer["data"].as_array().unwrap().iter();
    let pairs = series.flat_map(|s| {
        let items = s["exemplars"].as_array().into_iter().flatten();
        items.map(|e| (s["seriesLabels"].clone(), e.clone()))
    });
    pairs.collect()
}

/// Sends a put that blocks until the paused followers resume.
fn slow_put(cluster: &Cluster, leader: usize, headers: &str) {
    let others: Vec<usize> = (0..3).filter(|i| *i != leader).collect();
    others.iter().for_each(|i| cluster.signal(*i, "-STOP"));
    let endpoint = cluster.endpoint(leader);
    std::thread::scope(|scope| {
        let body = r#"{"key":"c2xvdw==","value":"MQ=="}"#;
        let put = scope.spawn(move || http_with(&endpoint, "POST", "/v3/kv/put", headers, body));
        std::thread::sleep(Duration::from_millis(1_200));
        others.iter().for_each(|i| cluster.signal(*i, "-CONT"));
        // The put either succeeds or fails because leadership was lost meanwhile.
        put.join().unwrap();
    });
}

/// Returns a node's slow-request log entries as JSON objects.
fn slow_log_entries(cluster: &Cluster, node: usize) -> Vec<Value> {
    let log = cluster.log(node);
    let lines = log.lines().map(|l| serde_json::from_str::<Value>(l).unwrap());
    lines.filter(|l| l["target"] == "synod::slow").map(|l| l["fields"].clone()).collect()
}

#[test]
fn slow_request_is_found_by_trace_id() {
    let cluster = Cluster::with_settings(3, &SETTINGS);
    let leader = cluster.leader();
    let started = now();
    let traced = format!("traceparent: 00-{TRACE}-00f067aa0ba902b7-01\r\n");
    slow_put(&cluster, leader, &traced);
    let lines = slow_log_entries(&cluster, leader);
    let line = lines.iter().find(|l| l["trace_id"] == TRACE).expect("a line of the log");
    let seconds = line["seconds"].as_f64().unwrap();
    assert!(seconds >= 1.0, "{line}");
    assert_eq!((&line["method"], &line["key"]), (&"/etcdserverpb.KV/Put".into(), &"slow".into()));

    // The events show it together with the decisions made while it ran.
    let endpoint = cluster.endpoint(leader);
    let (status, events) = http(&endpoint, "GET", &format!("/synod/events?id={TRACE}"), "");
    assert_eq!(status, 200, "{events}");
    let id = format!("trace_id={TRACE}");
    assert!(events.lines().any(|l| l.contains("slow request") && l.contains(&id)), "{events}");
    assert!(events.lines().count() > 1, "nothing was decided meanwhile: {events}");
    let (_, all) = http(&endpoint, "GET", "/synod/events", "");
    assert!(all.contains(&id) && all.lines().count() > events.lines().count(), "{all}");
    assert_eq!(http(&endpoint, "GET", "/synod/events?id=nonsense", "").0, 404);

    // Every node that scrapes it has its exemplar.
    for node in 0..3 {
        let waited = Instant::now();
        let (series, exemplar) = loop {
            let candidates = exemplars(&cluster, node, started);
            if let Some(found) =
                candidates.into_iter().find(|(_, e)| e["labels"]["trace_id"] == TRACE)
            {
                break found;
            }
            assert!(waited.elapsed() < scaled(WAIT_TIMEOUT), "n{node} has no exemplar of it");
            std::thread::sleep(Duration::from_millis(100));
        };
        assert_eq!(series["node"], cluster.nodes[leader].name, "{series}");
        let value: f64 = exemplar["value"].as_str().unwrap().parse().unwrap();
        assert!((value - seconds).abs() < 1e-6, "{exemplar} is not {seconds}");
        let timestamp = exemplar["timestamp"].as_f64().unwrap();
        assert!((started..=now()).contains(&timestamp), "{exemplar}");
        let bound = series["le"].as_str().unwrap();
        assert!(bound == "+Inf" || value <= bound.parse().unwrap(), "{series}");
    }
}

#[test]
fn untraced_slow_request_gets_request_id() {
    let cluster = Cluster::with_settings(3, &SETTINGS);
    let leader = cluster.leader();
    slow_put(&cluster, leader, "");
    let lines = slow_log_entries(&cluster, leader);
    let line = lines.iter().find(|l| l["key"] == "slow").expect("a line of the log");
    let id = line["request_id"].as_str().unwrap();
    assert!(line["trace_id"].is_null(), "{line}");
    let endpoint = cluster.endpoint(leader);
    let (_, page) = http_with(&endpoint, "GET", "/metrics", OPENMETRICS, "");
    assert!(page.contains(&format!(" # {{request_id=\"{id}\"}} ")), "{id} is on no bucket");
    let (_, events) = http(&endpoint, "GET", &format!("/synod/events?id={id}"), "");
    assert!(events.contains(id), "{events}");
    reads_as_openmetrics(&page, id);
    let (_, text) = http(&endpoint, "GET", "/metrics", "");
    assert!(text.ends_with('\n') && !text.contains("# EOF") && !text.contains("request_id"));
}

/// Parses the metrics with Python's strict OpenMetrics parser.
fn reads_as_openmetrics(page: &str, id: &str) {
    const READ: &str = "\
import sys
from prometheus_client.openmetrics.parser import text_string_to_metric_families as read
for family in read(sys.stdin.read()):
    for sample in family.samples:
        e = sample.exemplar
        print(family.type, sample.name, dict(e.labels)['request_id'] if e else '-')
";
    let mut python = Command::new(peers().join("py/bin/python"))
        .args(["-c", READ])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .expect("Python runs");
    let mut input = python.stdin.take().unwrap();
    let text = page.to_owned();
    let writes = std::thread::spawn(move || input.write_all(text.as_bytes()));
    let done = python.wait_with_output().expect("Python ends");
    writes.join().expect("the task does not panic").expect("the page is written");
    let read = String::from_utf8(done.stdout).unwrap();
    assert!(done.status.success(), "the page cannot be read; as far as it could:\n{read}");
    let bucket = format!("histogram grpc_server_handling_seconds_bucket {id}\n");
    assert!(read.contains(&bucket), "{read}");
    assert!(read.contains("counter synod_slow_requests_total -\n"), "{read}");
    // The second part of the page, with the monitor's metrics, is parsed too.
    assert!(read.contains("counter synod_monitor_samples_total -\n"), "{read}");
}
