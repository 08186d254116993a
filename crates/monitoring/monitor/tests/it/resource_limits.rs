//! Tests the disk and memory limits that keep monitoring from starving other subsystems.

use crate::common;

use bytes::Bytes;
use common::{Fixture, now_ms, serve, start_with};
use http::{Method, Response, StatusCode};
use serde_json::Value;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};
use synod_monitor::config::Job;
use synod_monitor::{ClusterContext, INTERVAL, encode_write_request};
use synod_promql::Labels;
use synod_testkit::scaled;

const MIB: u64 = 1 << 20;

fn page() -> Response<Bytes> {
    let text = Response::builder().header("content-type", "text/plain");
    text.body(Bytes::from("x 1\n")).unwrap()
}

/// Builds a remote-write request with one sample of this metric.
fn single_sample_request(name: &str) -> Bytes {
    encode_write_request([(Labels::new([("__name__", name)]), vec![(now_ms(), 1.0)])])
}

async fn until(description: &str, mut condition: impl AsyncFnMut() -> bool) {
    let started = Instant::now();
    while !condition().await {
        assert!(started.elapsed() < scaled(Duration::from_secs(30)), "{description}");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

/// Returns whether the series received samples in the last two seconds.
async fn is_ingested(fixture: &Fixture, series: &str) -> bool {
    let found = fixture.query(&format!("count_over_time({series}[2s])")).await;
    found.first().is_some_and(|(_, count)| count != "1")
}

#[tokio::test(flavor = "multi_thread")]
async fn ingestion_stops_to_reserve_disk_for_the_keyspace() {
    let own = serve(|_| page()).await;
    let others = serve(|_| page()).await;
    let free = Arc::new(AtomicU64::new(2_000 * MIB));
    let disk = free.clone();
    let member = Labels::new([("__address__", &*own.to_string()), (INTERVAL, "100ms")]);
    let around = ClusterContext {
        job: Job::new("own", Duration::from_millis(100)),
        members: Arc::new(move || vec![member.clone()]),
        disk: Arc::new(move || Some((100_000 * MIB, disk.load(Ordering::Relaxed)))),
        ..ClusterContext::standalone()
    };
    let config = format!(
        "scrape_configs:\n- job_name: theirs\n  scrape_interval: 100ms\n  static_configs:\n  \
         - targets: [\"{others}\"]\n"
    );
    let fixture = Fixture::with_context(&config, around);
    let push = async |path: &str, method: Method, kind: &str, body: Bytes| {
        let answer = fixture.send(method, path, &[("content-type", kind)], body).await;
        (answer.status(), String::from_utf8_lossy(answer.body()).into_owned())
    };
    let send_all = async || {
        [
            push(
                "/api/v1/write",
                Method::POST,
                "application/x-protobuf",
                single_sample_request("w"),
            )
            .await,
            push("/metrics/job/j", Method::PUT, "text/plain", "p 1\n".into()).await,
            push("/api/v1/otlp/v1/metrics", Method::POST, "application/json", "{}".into()).await,
        ]
    };
    let own = "x{job=\"own\"}";
    let theirs = "x{job=\"theirs\"}";
    until("both are scraped", async || {
        is_ingested(&fixture, own).await && is_ingested(&fixture, theirs).await
    })
    .await;
    assert!(send_all().await.iter().all(|(status, _)| status.is_success()));
    assert_eq!(fixture.metric_value("synod_monitor_disk_reserve_bytes"), (1 << 30) as f64);
    // Below the reserve, only the cluster's own metrics are ingested.
    free.store(1_000 * MIB, Ordering::Relaxed);
    until("it is seen", async || fixture.metric_value("synod_monitor_disk_short") == 1.0).await;
    for (status, reason) in send_all().await {
        assert_eq!(status, StatusCode::SERVICE_UNAVAILABLE);
        assert!(
            reason.contains("1048576000 bytes free") && reason.contains("monitor-reserve-bytes")
        );
    }
    until("the job's target reports the error", async || {
        let (_, answer) = fixture.get("/api/v1/targets?scrapePool=theirs").await;
        let target = &answer["data"]["activeTargets"][0];
        let message = target["lastError"].as_str().is_some_and(|e| e.contains("monitor-reserve"));
        message && target["health"] == "down"
    })
    .await;
    until("theirs end", async || !is_ingested(&fixture, theirs).await).await;
    assert!(is_ingested(&fixture, own).await);
    let before = fixture.metric_value("synod_monitor_disk_refusals_total");
    assert!(before >= 4.0, "{before}");
    // Below half the reserve, nothing is ingested.
    free.store(100 * MIB, Ordering::Relaxed);
    until("nothing is taken", async || !is_ingested(&fixture, own).await).await;
    assert_eq!(fixture.metric_value("synod_monitor_disk_short"), 2.0);
    // Ingestion resumes automatically.
    free.store(1_500 * MIB, Ordering::Relaxed);
    until("both are back", async || {
        is_ingested(&fixture, own).await && is_ingested(&fixture, theirs).await
    })
    .await;
    assert!(send_all().await.iter().all(|(status, _)| status.is_success()));
    assert_eq!(fixture.metric_value("synod_monitor_disk_short"), 0.0);
}

#[tokio::test(flavor = "multi_thread")]
async fn lowered_series_limit_keeps_existing_and_counts_rejections() {
    let mut fixture = Fixture::open("");
    let write = async |fixture: &Fixture, name: &str| {
        let headers = [("content-type", "application/x-protobuf")];
        fixture
            .send(Method::POST, "/api/v1/write", &headers, single_sample_request(name))
            .await
            .status()
    };
    for n in 0..20 {
        assert_eq!(write(&fixture, &format!("s{n}")).await, StatusCode::NO_CONTENT);
    }
    fixture.monitor.close();
    fixture.monitor = start_with(fixture.dir.path(), ClusterContext::standalone(), |settings| {
        settings.limits.series = 10
    });
    let stored = fixture.query("count({__name__=~\"s.*\"})").await;
    assert_eq!(stored, [("{}".to_owned(), "20".to_owned())]);
    assert_eq!(fixture.metric_value("synod_monitor_recovery_skipped_samples_total"), 0.0);
    assert_eq!(fixture.metric_value("synod_monitor_series_refused_total"), 0.0);
    assert_eq!(write(&fixture, "s3").await, StatusCode::NO_CONTENT);
    assert_eq!(write(&fixture, "new").await, StatusCode::TOO_MANY_REQUESTS);
    assert_eq!(fixture.metric_value("synod_monitor_series_refused_total"), 1.0);
    let pushed = fixture.send(Method::PUT, "/metrics/job/x", &[], "s3 1\n").await;
    let message = String::from_utf8_lossy(pushed.body());
    assert_eq!(pushed.status(), StatusCode::TOO_MANY_REQUESTS);
    assert!(message.contains("job=\"x\""), "{message}");
    let (_, answer): (_, Value) = fixture.get("/api/v1/status/tsdb").await;
    assert_eq!(answer["data"]["headStats"]["numSeries"], 20);
}
