//! Tests that rejected samples leave no state behind, do not affect other samples, and are
//! reported.

use crate::common;

use common::{Fixture, now_ms, page, serve, start_with};
use http::{Method, StatusCode};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use synod_monitor::{ClusterContext, Settings, encode_write_request};
use synod_promql::Labels;

/// Starts a monitor with modified settings and an optional configuration.
fn open_with(config: &str, change: impl FnOnce(&mut Settings)) -> Fixture {
    let dir = tempfile::tempdir().unwrap();
    if !config.is_empty() {
        std::fs::write(dir.path().join("prometheus.yml"), config).unwrap();
    }
    Fixture { monitor: start_with(dir.path(), ClusterContext::standalone(), change), dir }
}

/// Returns a configuration with one job that scrapes this address.
fn job(address: std::net::SocketAddr) -> String {
    format!(
        "scrape_configs:\n- job_name: t\n  scrape_interval: 200ms\n  static_configs: \
         [{{targets: [\"{address}\"]}}]\n"
    )
}

type Written = Vec<(Labels, Vec<(i64, f64)>)>;

/// Sends samples by remote-write and returns the response status and body.
async fn write(fixture: &Fixture, written: Written) -> (StatusCode, String) {
    let answer =
        fixture.send(Method::POST, "/api/v1/write", &[], encode_write_request(written)).await;
    (answer.status(), String::from_utf8_lossy(answer.body()).into_owned())
}

fn series(name: &str, samples: Vec<(i64, f64)>) -> (Labels, Vec<(i64, f64)>) {
    (Labels::new([("__name__", name)]), samples)
}

async fn count(fixture: &Fixture) -> serde_json::Value {
    fixture.get("/api/v1/status/tsdb").await.1["data"]["headStats"]["numSeries"].clone()
}

async fn target(fixture: &Fixture) -> serde_json::Value {
    fixture.get("/api/v1/targets").await.1["data"]["activeTargets"][0].clone()
}

#[tokio::test(flavor = "multi_thread")]
async fn rejected_pushes_do_not_consume_the_series_limit() {
    // Pushes may fill ten of these.
    let fixture = open_with("", |settings| settings.limits.series = 11);
    let now = now_ms();
    assert_eq!(
        write(&fixture, vec![series("a", vec![(now, 1.0)])]).await.0,
        StatusCode::NO_CONTENT
    );
    // All of these samples are too old.
    let old = (0..9).map(|n| series(&format!("old{n}"), vec![(now - 20_000_000, 1.0)])).collect();
    let (status, message) = write(&fixture, old).await;
    assert!(
        status == StatusCode::BAD_REQUEST && message.contains("(9 refused"),
        "{status} {message}"
    );
    assert_eq!(count(&fixture).await, 1);
    // Over the limit, remote-write accepts as many series as fit. The other APIs accept none.
    let page: String = (0..12).map(|n| format!("p{n} 1\n")).collect();
    let pushed = fixture.send(Method::PUT, "/metrics/job/many", &[], page).await;
    assert_eq!(pushed.status(), StatusCode::TOO_MANY_REQUESTS, "{pushed:?}");
    fixture.wait_for_result("count({job=\"many\"})", &[("{}", "1")]).await;
    assert_eq!(count(&fixture).await, 2, "the group's failure is a series");
    let many_series = (0..12).map(|n| series(&format!("w{n}"), vec![(now, 1.0)])).collect();
    let (status, message) = write(&fixture, many_series).await;
    assert!(status == StatusCode::TOO_MANY_REQUESTS && message.contains("(4 refused"), "{message}");
    // A series with one sample that is too old keeps its valid sample.
    let fixture = open_with("", |settings| settings.limits.series = 10);
    write(&fixture, vec![series("a", vec![(now, 1.0)])]).await;
    let mixed_batch = vec![series("mixed", vec![(now - 20_000_000, 1.0), (now, 2.0)])];
    assert_eq!(write(&fixture, mixed_batch).await.0, StatusCode::BAD_REQUEST);
    fixture.wait_for_result("sum(mixed)", &[("{}", "2")]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn full_head_returns_a_retryable_status() {
    // No memory for a second chunk.
    let fixture = open_with("", |settings| settings.limits.head_bytes = 0);
    let now = now_ms();
    let many_samples = (0..300).map(|n| (now - 300 + n, n as f64)).collect();
    let (status, message) = write(&fixture, vec![series("a", many_samples)]).await;
    assert_eq!(status, StatusCode::SERVICE_UNAVAILABLE, "{message}");
    assert!(message.contains("its samples cannot be written to disk"), "{message}");
    // Resending an accepted sample is not an error.
    let first = vec![series("a", vec![(now - 300 + 239, 239.0)])];
    assert_eq!(write(&fixture, first).await.0, StatusCode::NO_CONTENT);
}

#[tokio::test(flavor = "multi_thread")]
async fn oversized_series_does_not_fail_the_scrape() {
    let labels: Vec<String> = (0..100).map(|n| format!("label_{n}=\"v\"")).collect();
    let many_labels = labels.join(",");
    let long_value = "x".repeat(14 << 10);
    let huge = "y".repeat(1 << 20);
    let body = format!(
        "a 1\nmany{{{many_labels}}} 2\nlong{{l=\"{long_value}\"}} 3\nhuge{{l=\"{huge}\"}} 4\nb 5\n"
    );
    let address = serve(move |_| page(body.clone())).await;
    let fixture = Fixture::open(&job(address));
    for (query, value) in [("a", "1"), ("many", "2"), ("long", "3"), ("b", "5"), ("up", "1")] {
        fixture.wait_for_result(&format!("sum({query})"), &[("{}", value)]).await;
    }
    assert!(fixture.query("huge").await.is_empty());
    let target = target(&fixture).await;
    let error = target["lastError"].as_str().unwrap();
    assert!(target["health"] == "up" && error.starts_with("1 samples were refused"), "{target}");
}

#[tokio::test(flavor = "multi_thread")]
async fn scrape_at_series_limit_keeps_existing_series() {
    let add_series = Arc::new(AtomicBool::new(false));
    let is_more = add_series.clone();
    let address = serve(move |_| {
        let new = if is_more.load(Ordering::Relaxed) { "new1 1\nnew2 1\nnew3 1\n" } else { "" };
        page(format!("{new}a 1\nb 2\n"))
    })
    .await;
    // Five series describe the scrape itself.
    let fixture = open_with(&job(address), |settings| settings.limits.series = 8);
    fixture.wait_for_result("sum(a) + sum(b)", &[("{}", "3")]).await;
    add_series.store(true, Ordering::Relaxed);
    fixture.wait_for_result("count({__name__=~\"new.\"})", &[("{}", "1")]).await;
    fixture
        .wait_for_result(
            "count_over_time(a[1s]) > bool 1",
            &[(&format!("{{\"instance\":\"{address}\",\"job\":\"t\"}}"), "1")],
        )
        .await;
    assert_eq!(target(&fixture).await["health"], "up");
    let error = target(&fixture).await["lastError"].to_string();
    assert!(
        error.contains("2 samples were refused") && error.contains("series is reached"),
        "{error}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn scrape_error_mentions_clock_skew() {
    let address = serve(|_| page("a 1\n")).await;
    let fixture = Fixture::open(&job(address));
    fixture.wait_for_result("sum(a)", &[("{}", "1")]).await;
    // Simulate this node's clock briefly running nine minutes ahead.
    let labels =
        Labels::new([("__name__", "a"), ("instance", &*address.to_string()), ("job", "t")]);
    let future_series = vec![(labels, vec![(now_ms() + 540_000, 1.0)])];
    assert_eq!(write(&fixture, future_series).await.0, StatusCode::NO_CONTENT);
    let started = std::time::Instant::now();
    loop {
        let target = target(&fixture).await;
        let error = target["lastError"].as_str().unwrap_or_default();
        if error.contains("ahead of this node's clock") && error.contains("monitor-out-of-order-s")
        {
            assert_eq!(target["health"], "up");
            break;
        }
        assert!(started.elapsed().as_secs() < 30, "{target}");
        tokio::time::sleep(std::time::Duration::from_millis(50)).await;
    }
    assert!(fixture.metric_value("synod_monitor_samples_refused_total") >= 1.0);
}
