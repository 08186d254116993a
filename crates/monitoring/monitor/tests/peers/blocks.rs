//! Tests that Prometheus's tools and a restarted monitor can read the blocks that a monitor writes.

use crate::common::now_ms;
use bytes::Bytes;
use http::{Method, Request, StatusCode};
use prost::Message;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};
use synod_monitor::{ClusterContext, Monitor, Settings};
use synod_promql::Labels;
use synod_testkit::{require_peer, scaled};
use synod_tsdb::Exemplar;

/// One-minute blocks, so that tests need not wait two hours.
const RANGE: i64 = 60_000;
const SERIES: usize = 20;

/// Messages of remote-write 1.0, from its specification.
#[derive(Clone, Message)]
struct Written {
    #[prost(message, repeated, tag = "1")]
    series: Vec<OneSeries>,
}

#[derive(Clone, Message)]
struct OneSeries {
    #[prost(message, repeated, tag = "1")]
    labels: Vec<Label>,
    #[prost(message, repeated, tag = "2")]
    samples: Vec<Sample>,
}

#[derive(Clone, Message)]
struct Label {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(string, tag = "2")]
    value: String,
}

#[derive(Clone, Message)]
struct Sample {
    #[prost(double, tag = "1")]
    value: f64,
    #[prost(int64, tag = "2")]
    timestamp_ms: i64,
}

fn start_monitor(dir: &Path) -> Monitor {
    let mut settings = Settings::in_dir(&dir.join("series"));
    settings.sync_interval = Duration::from_millis(20);
    settings.limits.block_range = RANGE;
    let config = dir.join("prometheus.yml");
    settings.config = config.exists().then_some(config);
    let monitor = Monitor::start(settings, ClusterContext::standalone()).unwrap();
    until("the log is back", || monitor.is_ready());
    monitor
}

fn until(description: &str, mut done: impl FnMut() -> bool) {
    let started = Instant::now();
    while !done() {
        assert!(started.elapsed() < scaled(Duration::from_secs(30)), "not yet: {description}");
        std::thread::sleep(Duration::from_millis(10));
    }
}

/// Writes one sample to each series at this timestamp.
async fn write(monitor: &Monitor, at: i64, value: f64) -> (StatusCode, String) {
    let make_series = |n: usize| OneSeries {
        labels: [("__name__", "m".to_owned()), ("n", n.to_string())]
            .map(|(name, value)| Label { name: name.into(), value })
            .to_vec(),
        samples: vec![Sample { value: value + n as f64, timestamp_ms: at }],
    };
    let body = Written { series: (0..SERIES).map(make_series).collect() }.encode_to_vec();
    let body = snap::raw::Encoder::new().compress_vec(&body).unwrap();
    let request = Request::builder().method(Method::POST).uri("/api/v1/write");
    let answer = monitor.handle(request.body(Bytes::from(body)).unwrap()).await;
    (answer.status(), String::from_utf8_lossy(answer.body()).into_owned())
}

async fn call_api(monitor: &Monitor, path: &str, form: &[(&str, &str)]) -> (StatusCode, Value) {
    let mut query = form_urlencoded::Serializer::new(String::new());
    query.extend_pairs(form);
    let request = Request::builder().uri(format!("{path}?{}", query.finish()));
    let answer = monitor.handle(request.body(Bytes::new()).unwrap()).await;
    (answer.status(), serde_json::from_slice(answer.body()).unwrap())
}

/// Returns all samples of a series since the given time.
async fn samples(monitor: &Monitor, n: usize, from: i64) -> Vec<(i64, f64)> {
    let now = now_ms();
    let query = format!("m{{n=\"{n}\"}}[{}ms]", now - from);
    let time = format!("{}.{:03}", now / 1_000, now % 1_000);
    let form = [("query", &*query), ("time", &*time)];
    let (status, answer) = call_api(monitor, "/api/v1/query", &form).await;
    assert_eq!(status, StatusCode::OK, "{answer}");
    let list = answer["data"]["result"][0]["values"].as_array().cloned().unwrap_or_default();
    let parse_sample = |pair: &Value| {
        let timestamp_ms = (pair[0].as_f64().unwrap() * 1_000.0).round() as i64;
        (timestamp_ms, pair[1].as_str().unwrap().parse().unwrap())
    };
    list.iter().map(parse_sample).collect()
}

/// Returns the block directories.
fn blocks(dir: &Path) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(dir.join("series/blocks")).expect("the directory is readable");
    let paths = entries.map(|e| e.unwrap().path());
    paths.filter(|path| path.join("meta.json").exists()).collect()
}

/// Writes ten minutes of samples and waits for their blocks. Returns the first timestamp.
async fn fill(dir: &Path, monitor: &Monitor) -> i64 {
    let first = now_ms() - 600_000;
    for round in 0..600 {
        let (status, reason) = write(monitor, first + round * 1_000, round as f64).await;
        assert_eq!(status, StatusCode::NO_CONTENT, "{reason}");
    }
    leaves_the_head(monitor, first + 600_000 - 2 * RANGE).await;
    assert!(!blocks(dir).is_empty());
    first
}

/// Waits until samples older than the given time have left the head.
async fn leaves_the_head(monitor: &Monitor, until: i64) {
    let started = Instant::now();
    loop {
        let (_, stats) = call_api(monitor, "/api/v1/status/tsdb", &[]).await;
        let oldest = stats["data"]["headStats"]["minTime"].as_i64().unwrap();
        if oldest >= until {
            return;
        }
        assert!(started.elapsed() < scaled(Duration::from_secs(30)), "no blocks: {oldest}");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

fn promtool(args: &[&str]) -> String {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../..");
    let program = root.join("target/peers/deb/prometheus/usr/bin/promtool");
    require_peer(&program);
    let run = Command::new(program).args(args).output().expect("promtool runs");
    let out = String::from_utf8_lossy(&run.stdout);
    let err = String::from_utf8_lossy(&run.stderr);
    assert!(run.status.success(), "{args:?}: {out}{err}");
    out.into_owned()
}

#[tokio::test(flavor = "multi_thread")]
async fn blocks_are_readable_by_promtool_and_after_restart() {
    let dir = tempfile::tempdir().unwrap();
    let monitor = start_monitor(dir.path());
    let first = fill(dir.path(), &monitor).await;
    let expected: Vec<(i64, f64)> = (0..600).map(|r| (first + r * 1_000, (r + 7) as f64)).collect();
    assert_eq!(samples(&monitor, 7, first - 1).await, expected);
    let span = [("start", (first / 1_000).to_string()), ("end", (first / 1_000 + 30).to_string())];
    let span = span.each_ref().map(|(name, value)| (*name, &**value));
    let (_, names) = call_api(&monitor, "/api/v1/labels", &span).await;
    assert_eq!(names["data"], json!(["__name__", "n"]));
    let (_, values) = call_api(&monitor, "/api/v1/label/n/values", &span).await;
    assert_eq!(values["data"].as_array().map(Vec::len), Some(SERIES));
    let selector = [("match[]", "{n=~\"1.\"}"), span[0], span[1]];
    let (_, series) = call_api(&monitor, "/api/v1/series", &selector).await;
    assert_eq!(series["data"].as_array().map(Vec::len), Some(10));
    monitor.close();

    let directory = dir.path().join("series/blocks");
    let directory = directory.to_str().unwrap();
    let listed = promtool(&["tsdb", "list", directory]).lines().count() - 1;
    assert_eq!(listed, blocks(dir.path()).len());
    let mut dumped = BTreeMap::<String, Vec<(i64, f64)>>::new();
    for line in promtool(&["tsdb", "dump", directory]).lines() {
        let (name, rest) = line.rsplit_once("} ").unwrap();
        let (value, at) = rest.split_once(' ').unwrap();
        let sample = (at.parse().unwrap(), value.parse().unwrap());
        dumped.entry(name.to_owned()).or_default().push(sample);
    }
    assert_eq!(dumped.len(), SERIES);
    let seventh = &dumped["{__name__=\"m\", n=\"7\""];
    assert!(seventh.len() >= 600 - 2 * 60, "{} are in blocks", seventh.len());
    assert_eq!(seventh[..], expected[..seventh.len()]);

    let monitor = start_monitor(dir.path());
    assert_eq!(samples(&monitor, 7, first - 1).await, expected, "after a restart");
    monitor.close();
}

#[tokio::test(flavor = "multi_thread")]
async fn corrupt_log_is_quarantined_and_blocks_are_kept() {
    let dir = tempfile::tempdir().unwrap();
    let monitor = start_monitor(dir.path());
    let first = fill(dir.path(), &monitor).await;
    monitor.close();
    let files = std::fs::read_dir(dir.path().join("series")).expect("the directory is readable");
    let is_segment = |p: &std::path::PathBuf| p.extension().is_some_and(|e| e == "seg");
    for file in files.map(|e| e.unwrap().path()).filter(is_segment) {
        let mut bytes = std::fs::read(&file).unwrap();
        bytes[200..600].fill(0x55);
        std::fs::write(&file, bytes).unwrap();
    }
    let monitor = start_monitor(dir.path());
    let entries = std::fs::read_dir(dir.path()).expect("the directory is readable");
    let mut names = entries.map(|e| e.unwrap().file_name().into_string().unwrap());
    assert!(names.any(|name| name.starts_with("series.damaged-")));
    let left = samples(&monitor, 7, first - 1).await;
    assert!((600 - 2 * 60..600).contains(&left.len()), "{} are left", left.len());
    assert_eq!(monitor.log_failure(), None, "a new log is begun");
    let (status, reason) = write(&monitor, now_ms(), 1.0).await;
    assert_eq!(status, StatusCode::NO_CONTENT, "{reason}");
    monitor.close();
}

#[tokio::test(flavor = "multi_thread")]
async fn storage_failure_is_reported_and_retried() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("series"), "in the way").unwrap();
    let monitor = start_monitor(dir.path());
    assert!(monitor.log_failure().is_some() && monitor.blocks_failure().is_some());
    let first = now_ms() - 10_000;
    assert_eq!(write(&monitor, first, 1.0).await.0, StatusCode::NO_CONTENT);
    assert_eq!(samples(&monitor, 0, first - 1).await, [(first, 1.0)]);
    let warnings =
        async || call_api(&monitor, "/api/v1/query", &[("query", "m")]).await.1["warnings"].take();
    let warned = warnings().await.to_string();
    assert!(warned.contains("blocks cannot be opened, so older samples are missing"), "{warned}");
    std::fs::remove_file(dir.path().join("series")).expect("the file is removed");
    until("both are written", || {
        monitor.log_failure().is_none() && monitor.blocks_failure().is_none()
    });
    assert_eq!(warnings().await, Value::Null);
    assert_eq!(write(&monitor, first + 1, 2.0).await.0, StatusCode::NO_CONTENT);
    monitor.close();
    // Samples accepted during the failure are durable too.
    let monitor = start_monitor(dir.path());
    assert_eq!(samples(&monitor, 0, first - 1).await, [(first, 1.0), (first + 1, 2.0)]);
    assert_eq!(monitor.blocks_failure(), None);
    monitor.close();
}

#[tokio::test(flavor = "multi_thread")]
async fn out_of_order_samples_are_accepted_within_window() {
    let dir = tempfile::tempdir().unwrap();
    let monitor = start_monitor(dir.path());
    let first = fill(dir.path(), &monitor).await;
    let (status, reason) = write(&monitor, first + 500, 0.5).await;
    assert_eq!(status, StatusCode::BAD_REQUEST);
    assert!(reason.contains("out of bounds"), "{reason}");
    let (_, reason) = write(&monitor, first + 599_500, 0.5).await;
    assert_eq!(reason, "", "in order");
    let (_, reason) = write(&monitor, first + 598_500, 0.5).await;
    assert!(reason.contains("out of order sample"), "{reason}");
    monitor.close();

    let text =
        "storage: {tsdb: {out_of_order_time_window: 9m, retention: {time: 1d, size: 1GB}}}\n";
    std::fs::write(dir.path().join("prometheus.yml"), text).unwrap();
    let monitor = start_monitor(dir.path());
    let (_, reason) = write(&monitor, first + 500, 0.5).await;
    assert!(reason.contains("too old sample"), "{reason}");
    for at in [598_500, 300_500, 100_500] {
        assert_eq!(
            write(&monitor, first + at, at as f64).await,
            (StatusCode::NO_CONTENT, String::new())
        );
    }
    let all_samples = samples(&monitor, 0, first - 1).await;
    assert_eq!(all_samples.len(), 600 + 4);
    assert!(
        all_samples.is_sorted_by(|a, b| a.0 < b.0)
            && all_samples.contains(&(first + 300_500, 300_500.0))
    );
    monitor.close();
    // The late samples are in the log, and move to blocks when the head is truncated.
    let monitor = start_monitor(dir.path());
    assert_eq!(samples(&monitor, 0, first - 1).await, all_samples, "after a restart");
    for round in 0..5 {
        // In the future, but within the allowed margin.
        assert_eq!(write(&monitor, first + 600_000 + round * RANGE, 1.0).await.1, "");
    }
    // The head keeps 1.5 block ranges. Late samples go into blocks along with the truncated data.
    leaves_the_head(&monitor, first + 600_000 + 2 * RANGE).await;
    let reread = samples(&monitor, 0, first - 1).await;
    assert_eq!(reread[..all_samples.len()], all_samples[..]);
    monitor.close();
    let directory = dir.path().join("series/blocks");
    let found = promtool(&["tsdb", "dump", directory.to_str().unwrap()]);
    let late_sample = format!("n=\"3\"}} 300503 {}", first + 300_500);
    assert!(found.contains(&late_sample), "{late_sample}");
}

#[tokio::test(flavor = "multi_thread")]
async fn exemplars_are_selected_by_query_selectors() {
    let dir = tempfile::tempdir().unwrap();
    let monitor = start_monitor(dir.path());
    let series =
        |job: &str| Labels::new([("__name__", "requests_bucket"), ("job", job), ("le", "1")]);
    let exemplar = |trace: &str, timestamp_ms| Exemplar {
        labels: Labels::new([("trace_id", trace)]),
        value: 0.25,
        timestamp_ms,
    };
    monitor.add_exemplar(&series("a"), exemplar("x1", 1_600_000_000_500)).unwrap();
    monitor.add_exemplar(&series("a"), exemplar("x2", 1_600_000_060_000)).unwrap();
    monitor.add_exemplar(&series("b"), exemplar("y1", 1_600_000_000_500)).unwrap();
    let query = "histogram_quantile(0.9, sum by (le) (rate(requests_bucket{job=\"a\"}[5m])))";
    let form = [("query", query), ("start", "1600000000"), ("end", "1600000050.5")];
    let (status, answer) = call_api(&monitor, "/api/v1/query_exemplars", &form).await;
    assert_eq!(status, StatusCode::OK, "{answer}");
    let expected = json!([{
        "seriesLabels": {"__name__": "requests_bucket", "job": "a", "le": "1"},
        "exemplars": [{"labels": {"trace_id": "x1"}, "value": "0.25", "timestamp": 1600000000.5}],
    }]);
    assert_eq!(answer, json!({"status": "success", "data": expected}));
    let (_, all) =
        call_api(&monitor, "/api/v1/query_exemplars", &[("query", "requests_bucket")]).await;
    assert_eq!(all["data"].as_array().map(Vec::len), Some(2));
    let (status, _) = call_api(&monitor, "/api/v1/query_exemplars", &[("query", "sum(")]).await;
    assert_eq!(status, StatusCode::BAD_REQUEST);
    let backwards = [("query", "up"), ("start", "10"), ("end", "5")];
    assert_eq!(
        call_api(&monitor, "/api/v1/query_exemplars", &backwards).await.0,
        StatusCode::BAD_REQUEST
    );
    monitor.close();
}
