//! Sends the same native histograms and queries to Synod and a real Prometheus, then has each read
//! the other's blocks.
//!
//! The peer is Prometheus 2.42, where native histograms were experimental. Synod follows 3.x, and
//! the differences are listed below with reasons. If `SYNOD_PROMETHEUS_3` names a directory with
//! Prometheus 3.x, the test uses that instead and runs more queries.

use crate::common;
use crate::native_peer;

use common::{Fixture, serve};
use http::{Response, StatusCode};
use native_peer::{
    Family, Label, Metric, Prometheus, Scraped, Span, call_api, data, leaves_the_head, now_ms,
    start_monitor, write,
};
use prost::Message;
use serde_json::Value;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// Maximum relative difference between values that count as equal.
const TOLERANCE: f64 = 1e-9;
/// Minimum number of rows that must be compared.
const ROWS_MIN: usize = 400;

/// Queries for which both servers return the same result.
const QUERIES: [&str; 66] = [
    "rpc",
    "rpc{instance=\"b\"}",
    "{__name__=~\"rpc|fine\"}",
    "rpc offset 5m",
    "rpc @ end()",
    "below",
    "level",
    "both",
    "rpc[40s]",
    "level[40s]",
    "below[40s]",
    "both[70s]",
    "rate(rpc[1m])",
    "rate(rpc[5m])",
    "rate(rpc{instance=\"b\"}[10m])",
    "increase(rpc[2m])",
    "increase(rpc[10m])",
    "increase(below[5m])",
    "rate(fine[3m])",
    "delta(level[3m])",
    "rate(rpc[5m] offset 3m)",
    "rate(rpc[5m] @ end())",
    "sum(rpc)",
    "sum by (instance) (rpc)",
    "sum without (instance) (rpc)",
    "sum by (zone) (rpc)",
    "sum(rate(rpc[2m]))",
    "sum by (zone) (rate(rpc[5m]))",
    "sum(increase(rpc[5m]))",
    "sum({__name__=~\"rpc|fine\"})",
    "sum(below)",
    "sum(rate(below[3m]))",
    "histogram_count(rpc)",
    "histogram_sum(rpc)",
    "histogram_count(below)",
    "histogram_sum(below)",
    "histogram_count(level)",
    "histogram_count(rate(rpc[1m]))",
    "histogram_sum(rate(rpc[2m]))",
    "histogram_count(sum(rate(rpc[2m])))",
    "histogram_sum(sum by (zone) (rpc))",
    "histogram_sum(rate(rpc[2m])) / histogram_count(rate(rpc[2m]))",
    "histogram_count(increase(rpc[4m])) > 10",
    "histogram_fraction(-Inf, +Inf, rpc)",
    "histogram_fraction(0.001, +Inf, rpc)",
    "histogram_fraction(1, 2, rpc)",
    "histogram_fraction(0, 4, sum(rpc))",
    "histogram_fraction(2, 1, rpc)",
    "histogram_fraction(-2, 0.5, below)",
    "histogram_quantile(0, below)",
    "histogram_quantile(1, rpc)",
    "histogram_quantile(1.5, rpc)",
    "histogram_quantile(-1, rpc)",
    "histogram_quantile(1, rate(rpc[5m]))",
    "histogram_count(rpc) + histogram_sum(rpc)",
    "histogram_count(rpc) and on (instance) histogram_sum(rpc)",
    "rpc and on (instance) flags",
    "rpc unless on (instance) flags",
    "flags or rpc",
    "count_over_time(rpc[5m])",
    "present_over_time(rpc[5m])",
    "rate(fine[5m])",
    "histogram_quantile(1, below)",
    "histogram_count(both)",
    "sum by (zone) ({__name__=~\"rpc|fine\"})",
    "timestamp(rpc)",
];

/// Queries for which 3.x and Synod differ from 2.42, with the reason.
const NEWER: [(&str, &str); 13] = [
    ("last_over_time(rpc[2m])", "2.42 gives 0 for a histogram"),
    ("histogram_quantile(0.9, rpc)", "2.42 interpolates linearly in all buckets"),
    ("histogram_fraction(0, 0.7, rpc)", "2.42 interpolates linearly in all buckets"),
    ("avg(rpc)", "2.42 has no mean of histograms"),
    ("max(rpc)", "2.42 takes a histogram for 0"),
    ("rpc * 2", "2.42 takes a histogram for 0"),
    ("-rpc", "2.42 takes a histogram for 0"),
    ("rpc - rpc", "2.42 takes a histogram for 0"),
    ("abs(rpc)", "2.42 takes a histogram for 0"),
    ("irate(rpc[2m])", "2.42 takes a histogram for 0"),
    ("sum_over_time(rpc[2m])", "2.42 takes a histogram for 0"),
    ("resets(rpc[1h])", "2.42 takes a histogram for 0"),
    ("histogram_avg(rpc)", "newer than 2.42"),
];

/// Queries that 2.42 cannot parse or interprets differently.
const ONLY_NEWER: [&str; 49] = [
    "avg by (zone) (rpc)",
    "avg(rate(rpc[5m]))",
    "sum(rpc) / 3",
    "rpc / 0",
    "rpc + rpc",
    "rpc + on (instance) group_left fine",
    "rpc == rpc",
    "rpc != bool rpc",
    "rpc == 5",
    "rpc </ 1",
    "rpc >/ 0.7",
    "below </ -1",
    "below >/ 0",
    "rate(rpc[5m]) </ 3",
    "sum_over_time(level[3m])",
    "avg_over_time(level[3m])",
    "avg_over_time(rpc[3m])",
    "avg_over_time(both[3m])",
    "first_over_time(rpc[3m])",
    "last_over_time(both[3m])",
    "max_over_time(both[5m])",
    "ts_of_last_over_time(rpc[3m])",
    "changes(rpc[5m])",
    "resets(rpc[20m])",
    "resets(below[20m])",
    "irate(rpc[1m])",
    "idelta(level[1m])",
    "rate(both[5m])",
    "delta(rpc[3m])",
    "increase(rpc[20m])",
    "increase(rpc[20m:1m])",
    "increase(rpc[20m:7s])",
    "histogram_count(increase(rpc[20m:1m]))",
    "rate(rpc[2m] anchored)",
    "rate(rpc[2m] smoothed)",
    "increase(rpc[20m] anchored)",
    "increase(rpc[20m] smoothed)",
    "delta(level[2m] smoothed)",
    "resets(rpc[20m] anchored)",
    "changes(level[2m] anchored)",
    "rpc smoothed",
    "histogram_stddev(rpc)",
    "histogram_stdvar(below)",
    "histogram_quantile(0.3, below)",
    "histogram_quantile(0.99, sum by (zone) (rate(rpc[5m])))",
    "histogram_quantiles(rpc, \"q\", 0.1, 0.5, 0.9)",
    "histogram_fraction(-0.5, 0.6, below)",
    "count_values(\"v\", histogram_count(rpc))",
    "limitk(1, rpc{instance=\"b\"})",
];

/// Returns the queries to run. There are more for Prometheus 3.x.
fn queries() -> Vec<&'static str> {
    let newer = NEWER.iter().map(|(query, _)| *query).chain(ONLY_NEWER);
    QUERIES.into_iter().chain(newer.filter(|_| native_peer::newer().is_some())).collect()
}

/// Values by timestamp: a float, or a histogram's count, sum and buckets.
type Row = BTreeMap<i64, Vec<f64>>;

fn number(value: &Value) -> f64 {
    value.as_str().and_then(|v| v.parse().ok()).unwrap_or_else(|| panic!("no number: {value}"))
}

/// Flattens a histogram into numbers, including each bucket's boundary rule and bounds.
fn flat(value: &Value) -> Vec<f64> {
    if value.is_string() {
        return vec![number(value)];
    }
    let mut numbers = vec![number(&value["count"]), number(&value["sum"])];
    for bucket in value["buckets"].as_array().into_iter().flatten() {
        numbers.push(bucket[0].as_f64().unwrap());
        numbers.extend((1..4).map(|i| number(&bucket[i])));
    }
    numbers
}

fn rows(answer: &Value) -> Result<BTreeMap<String, Row>, String> {
    if answer["status"] != "success" {
        return Err(answer["error"].to_string());
    }
    let pair = |p: &Value| ((p[0].as_f64().unwrap() * 1_000.0).round() as i64, flat(&p[1]));
    let mut by_labels = BTreeMap::new();
    for series in answer["data"]["result"].as_array().unwrap() {
        let mut row = Row::new();
        for instant_field in ["value", "histogram"] {
            row.extend(series.get(instant_field).map(pair));
        }
        for range_field in ["values", "histograms"] {
            row.extend(
                series.get(range_field).and_then(Value::as_array).into_iter().flatten().map(pair),
            );
        }
        by_labels.insert(series["metric"].to_string(), row);
    }
    Ok(by_labels)
}

fn close(a: f64, b: f64) -> bool {
    a == b || a.is_nan() && b.is_nan() || (a - b).abs() <= TOLERANCE * a.abs().max(b.abs())
}

fn difference(actual: &Value, expected: &Value, compared: &mut usize) -> Option<String> {
    let (a, b) = match (rows(actual), rows(expected)) {
        (Ok(a), Ok(b)) => (a, b),
        (Err(_), Err(_)) => return None,
        (a, b) => return Some(format!("ours {a:?}, theirs {b:?}")),
    };
    if !a.keys().eq(b.keys()) {
        return Some(format!("ours {:?}, theirs {:?}", a.keys(), b.keys()));
    }
    for (labels, row) in &a {
        let other = &b[labels];
        if !row.keys().eq(other.keys()) {
            return Some(format!("{labels}: {} steps, theirs {}", row.len(), other.len()));
        }
        for (at, values) in row {
            let expected = &other[at];
            *compared += 1;
            let is_equal = values.len() == expected.len()
                && values.iter().zip(expected).all(|(x, y)| close(*x, *y));
            if !is_equal {
                return Some(format!("{labels} at {at}: ours {values:?}\ntheirs {expected:?}"));
            }
        }
    }
    None
}

/// Compares the query results at the given times.
async fn compare(
    monitor: &synod_monitor::Monitor,
    server: &Prometheus,
    moments: &[i64],
    wrong: &mut Vec<String>,
) -> usize {
    let text = |ms: i64| format!("{}.{:03}", ms / 1_000, ms % 1_000);
    let mut compared = 0;
    for (i, query) in queries().into_iter().enumerate() {
        for &at in moments {
            let time = text(at);
            let form = [("query", query), ("time", &time)];
            let (_, actual) = call_api(monitor, "/api/v1/query", &form).await;
            let expected = server.json("/api/v1/query", &form);
            if let Some(reason) = difference(&actual, &expected, &mut compared) {
                wrong.push(format!("{query} at {time}: {reason}"));
            }
        }
        let start = text(moments[0]);
        let end = text(moments[moments.len() - 1]);
        let step = ["97", "61"][i % 2];
        let form = [("query", query), ("start", &start), ("end", &end), ("step", step)];
        let (_, actual) = call_api(monitor, "/api/v1/query_range", &form).await;
        let expected = server.json("/api/v1/query_range", &form);
        if let Some(reason) = difference(&actual, &expected, &mut compared) {
            wrong.push(format!("{query}, a range: {reason}"));
        }
    }
    compared
}

#[tokio::test(flavor = "multi_thread")]
async fn native_histograms_match_prometheus_in_head_and_blocks() {
    let dir = tempfile::tempdir().unwrap();
    let monitor = start_monitor(dir.path());
    let server = Prometheus::start(None);
    let base = (now_ms() - 3_600_000) / 60_000 * 60_000;
    for request in data(base) {
        let (status, reason) = write(&monitor, &request).await;
        assert_eq!(status, StatusCode::NO_CONTENT, "{reason}");
        server.write(&request);
    }
    let moments = [310, 900, 1_777, 2_405, 3_500].map(|s| base + s * 1_000 + 13);
    let mut mismatches = Vec::new();
    let compared = compare(&monitor, &server, &moments, &mut mismatches).await;
    println!("{} queries, {compared} rows compared", queries().len());
    assert!(mismatches.is_empty(), "{} differ:\n\n{}", mismatches.len(), mismatches.join("\n\n"));
    assert!(compared > ROWS_MIN, "{compared}");
    for (query, reason) in NEWER.into_iter().filter(|_| native_peer::newer().is_none()) {
        let time = format!("{}", moments[4] / 1_000);
        let form = [("query", query), ("time", &time)];
        let (status, ours) = call_api(&monitor, "/api/v1/query", &form).await;
        assert_eq!(status, StatusCode::OK, "{query}: {ours}");
        let mismatch = difference(&ours, &server.json("/api/v1/query", &form), &mut 0);
        assert!(mismatch.is_some(), "{query} does not differ any more: {reason}");
    }

    // A second Prometheus reads our blocks. Query only times old enough to be in them.
    let oldest = base + 40 * 60_000;
    leaves_the_head(&monitor, oldest).await;
    monitor.close();
    let prometheus = Prometheus::start(Some(&dir.path().join("series/blocks")));
    let early_moments: Vec<i64> =
        moments.iter().copied().filter(|at| *at < oldest - 120_000).collect();
    let reopened = start_monitor(dir.path());
    let compared = compare(&reopened, &prometheus, &early_moments, &mut mismatches).await;
    println!("our blocks: {compared} rows compared");
    assert!(mismatches.is_empty(), "{} differ:\n\n{}", mismatches.len(), mismatches.join("\n\n"));
    assert!(compared > ROWS_MIN / 2, "{compared}");
    reopened.close();

    // We read Prometheus's blocks. Omit the gauge histogram: 2.42 cannot write it to a block,
    // because it treats a decrease as an unexpected counter reset.
    let server = Prometheus::start(None);
    for mut request in data(base) {
        request.series.retain(|s| s.labels[0].value != "level");
        server.write(&request);
    }
    let other = tempfile::tempdir().unwrap();
    server.snapshot(&other.path().join("series/blocks"));
    let synod_monitor = start_monitor(other.path());
    let compared = compare(&synod_monitor, &server, &moments, &mut mismatches).await;
    println!("their blocks: {compared} rows compared");
    assert!(mismatches.is_empty(), "{} differ:\n\n{}", mismatches.len(), mismatches.join("\n\n"));
    assert!(compared > ROWS_MIN, "{compared}");
    synod_monitor.close();
}

fn job(address: impl std::fmt::Display, extra: &str) -> String {
    format!(
        "scrape_configs:\n- job_name: t\n  scrape_interval: 200ms\n  static_configs: \
         [{{targets: [\"{address}\"]}}]\n  {extra}\n"
    )
}

#[tokio::test(flavor = "multi_thread")]
async fn scrape_uses_protobuf_when_configured() {
    let removed = Arc::new(AtomicBool::new(false));
    let is_gone = removed.clone();
    let address = serve(move |request| {
        let accept = request.headers()["accept"].to_str().unwrap().to_owned();
        let answer = Response::builder();
        if !accept.starts_with("application/vnd.google.protobuf") {
            let answer = answer.header("content-type", "text/plain; version=0.0.4");
            return answer.body("took_count 5\n".into()).unwrap();
        }
        let native = Metric {
            labels: vec![Label { name: "path".into(), value: "/a".into() }],
            histogram: Some(Scraped {
                count: 7,
                sum: 3.5,
                schema: 1,
                zero_threshold: 0.001,
                zero: 1,
                positive: vec![Span { offset: 0, length: 2 }],
                positive_deltas: vec![2, 2],
            }),
        };
        let family = Family { name: "took".into(), kind: 4, metrics: vec![native] };
        let body = match is_gone.load(Ordering::Relaxed) {
            true => Vec::new(),
            false => family.encode_length_delimited_to_vec(),
        };
        let kind = "application/vnd.google.protobuf; \
                    proto=io.prometheus.client.MetricFamily; encoding=delimited";
        answer.header("content-type", kind).body(body.into()).unwrap()
    })
    .await;
    let fixture =
        Fixture::open(&job(address, "metric_relabel_configs: [{target_label: y, replacement: z}]"));
    fixture.wait_for_result("sum(took_count)", &[("{}", "5")]).await;
    drop(fixture);
    let extra = "scrape_native_histograms: true\n  \
                metric_relabel_configs: [{target_label: y, replacement: z}]";
    let fixture = Fixture::open(&job(address, extra));
    let labels =
        format!("{{\"instance\":\"{address}\",\"job\":\"t\",\"path\":\"/a\",\"y\":\"z\"}}");
    fixture.wait_for_result("histogram_count(took)", &[(&labels, "7")]).await;
    fixture
        .wait_for_result("histogram_fraction(1, 2, took)", &[(&labels, &(4.0 / 7.0).to_string())])
        .await;
    fixture.wait_for_result("sum(scrape_samples_scraped)", &[("{}", "1")]).await;
    fixture.wait_for_result("count(took_bucket)", &[]).await;
    // A series that disappears from the target goes stale.
    removed.store(true, Ordering::Relaxed);
    fixture.wait_for_result("histogram_count(took)", &[]).await;
    drop(fixture);
    let fixture = Fixture::open(&job(address, "scrape_protocols: [PrometheusText0.0.4]"));
    fixture.wait_for_result("sum(took_count)", &[("{}", "5")]).await;
    drop(fixture);
    // Scrape a real Prometheus. Skip 3.x: it exposes native histograms alongside classic ones, and
    // we ingest only the native ones from a job that lists this protocol.
    if native_peer::newer().is_some() {
        return;
    }
    let server = Prometheus::start(None);
    let fixture = Fixture::open(&job(server.address(), "scrape_protocols: [PrometheusProto]"));
    fixture.wait_for_result("count(prometheus_build_info)", &[("{}", "1")]).await;
    fixture.wait_for_result("sum(up)", &[("{}", "1")]).await;
    fixture
        .wait_for_result(
            "count(count by (le) (prometheus_http_request_duration_seconds_bucket)) > bool 5",
            &[("{}", "1")],
        )
        .await;
}
