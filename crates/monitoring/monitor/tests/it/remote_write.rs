//! Tests remote-write from one monitor to another, with both protocol versions and failing
//! receivers.

use crate::common;

use common::{Fixture, serve};
use http::{Method, Response, StatusCode};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};
use synod_monitor::{Monitor, ReceiverStatus};
use synod_testkit::scaled;

/// Starts a receiver that fails the given number of requests, then forwards to this monitor.
async fn receiver(monitor: Monitor, failures: usize, request_count: Arc<AtomicUsize>) -> String {
    let runtime = tokio::runtime::Handle::current();
    let address = serve(move |request| {
        let empty = |status: StatusCode| {
            Response::builder().status(status).body(bytes::Bytes::new()).unwrap()
        };
        // The URL's credentials arrive as a header.
        let basic = request.headers().get("authorization").map(|v| v.as_bytes());
        assert_eq!(basic, Some(&b"Basic dTpw"[..]));
        if request.uri().path() == "/moved" {
            let mut moved = empty(StatusCode::PERMANENT_REDIRECT);
            moved.headers_mut().insert("location", "/api/v1/write".parse().unwrap());
            return moved;
        }
        if request_count.fetch_add(1, Ordering::Relaxed) < failures {
            return empty(StatusCode::SERVICE_UNAVAILABLE);
        }
        let answering = monitor.handle(request);
        tokio::task::block_in_place(|| runtime.block_on(answering))
    })
    .await;
    format!("http://u:p@{address}/moved")
}

/// Waits for a receiver status that matches the predicate. The status appears once the sender has
/// loaded its configuration, and samples are counted once it has the response.
async fn status(fixture: &Fixture, so: impl Fn(&ReceiverStatus) -> bool) -> ReceiverStatus {
    let started = Instant::now();
    loop {
        let receivers = fixture.monitor.receivers();
        if let Some(status) = receivers.iter().find(|status| so(status)) {
            return status.clone();
        }
        assert!(started.elapsed() < scaled(Duration::from_secs(20)), "{receivers:?}");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn remote_write_relabels_and_retries() {
    for message in ["prometheus.WriteRequest", "io.prometheus.write.v2.Request"] {
        let remote = Fixture::open("");
        let request_count = Arc::new(AtomicUsize::new(0));
        let url = receiver(remote.monitor.clone(), 3, request_count.clone()).await;
        let fixture = Fixture::open(&format!(
            "global: {{external_labels: {{region: eu}}}}\nremote_write:\n- url: \"{url}\"\n  name: far\n  \
             protobuf_message: {message}\n  queue_config: {{batch_send_deadline: 100ms}}\n  \
             write_relabel_configs:\n  - {{source_labels: [__name__], regex: 'push_.*', action: drop}}\n"
        ));
        status(&fixture, |_| true).await;
        let push = fixture.send(Method::PUT, "/metrics/job/x", &[], "a{l=\"1\"} 5\nb 6\n").await;
        assert_eq!(push.status(), StatusCode::OK);
        let expected = "{\"__name__\":\"a\",\"job\":\"x\",\"l\":\"1\",\"region\":\"eu\"}";
        remote.wait_for_result("a", &[(expected, "5")]).await;
        remote.wait_for_result("sum(b)", &[("{}", "6")]).await;
        assert!(remote.query("{__name__=~\"push_.*\"}").await.is_empty());
        assert!(request_count.load(Ordering::Relaxed) > 3, "{message}");
        let status = status(&fixture, |status| status.pending == 0 && status.sent > 1).await;
        assert_eq!((&*status.name, status.sent, status.rejected), ("far", 2, 0), "{status:?}");
        assert_eq!((status.dropped, status.pending, status.retried), (0, 0, 3), "{status:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn exemplars_are_forwarded_only_if_enabled() {
    let messages = ["prometheus.WriteRequest", "io.prometheus.write.v2.Request"];
    for (message, send) in messages.into_iter().flat_map(|m| [(m, true), (m, false)]) {
        let remote = Fixture::open("");
        let url = receiver(remote.monitor.clone(), 0, Arc::default()).await;
        let fixture = Fixture::open(&format!(
            "global: {{external_labels: {{region: eu}}}}\nremote_write:\n- url: \"{url}\"\n  \
             protobuf_message: {message}\n  send_exemplars: {send}\n  \
             queue_config: {{batch_send_deadline: 50ms}}\n"
        ));
        status(&fixture, |_| true).await;
        let timestamp_ms = common::now_ms();
        let nanos = (timestamp_ms * 1_000_000).to_string();
        let body = serde_json::json!({"resourceMetrics": [{"scopeMetrics": [{"metrics": [
            {"name": "n", "sum": {"aggregationTemporality": 2, "isMonotonic": true, "dataPoints": [
                {"timeUnixNano": nanos, "asInt": 5, "exemplars": [
                    {"timeUnixNano": nanos, "asDouble": 1.5, "traceId": "0a1b",
                     "filteredAttributes": [{"key": "user", "value": {"stringValue": "u1"}}]}]}]}}
        ]}]}]});
        let json = [("content-type", "application/json")];
        let answer =
            fixture.send(Method::POST, "/api/v1/otlp/v1/metrics", &json, body.to_string()).await;
        assert_eq!((answer.status(), answer.body().as_ref()), (StatusCode::OK, &b"{}"[..]));
        // A marker: once it arrives, so has everything before it.
        fixture.send(Method::PUT, "/metrics/job/x", &[], "last 1\n").await;
        remote
            .wait_for_result(
                "last",
                &[("{\"__name__\":\"last\",\"job\":\"x\",\"region\":\"eu\"}", "1")],
            )
            .await;
        let (_, found) = remote.get("/api/v1/query_exemplars?query=n_total").await;
        let results = found["data"].as_array().unwrap();
        assert_eq!(results.len(), usize::from(send), "{message} {found}");
        if send {
            assert_eq!(results[0]["seriesLabels"]["region"], "eu");
            let exemplar = &results[0]["exemplars"][0];
            assert_eq!(exemplar["labels"], serde_json::json!({"trace_id": "0a1b", "user": "u1"}));
            assert_eq!(exemplar["value"], "1.5");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn rejected_samples_are_not_retried() {
    let request_count = Arc::new(AtomicUsize::new(0));
    let count = request_count.clone();
    let address = serve(move |_| {
        count.fetch_add(1, Ordering::Relaxed);
        Response::builder().status(400).body("no\n".into()).unwrap()
    })
    .await;
    let fixture = Fixture::open(&format!(
        "remote_write: [{{url: \"http://{address}/\", queue_config: {{batch_send_deadline: 50ms}}}}]\n"
    ));
    status(&fixture, |_| true).await;
    fixture.send(Method::PUT, "/metrics/job/x", &[], "a 5\n").await;
    status(&fixture, |status| status.rejected >= 3).await;
    tokio::time::sleep(Duration::from_millis(300)).await;
    assert_eq!(request_count.load(Ordering::Relaxed), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn native_histograms_are_forwarded_only_if_enabled() {
    for (extra, sent) in [
        ("protobuf_message: io.prometheus.write.v2.Request", true),
        ("send_native_histograms: true", true),
        ("name: without", false),
    ] {
        let remote = Fixture::open("");
        let url = receiver(remote.monitor.clone(), 0, Arc::default()).await;
        let fixture = Fixture::open(&format!(
            "remote_write:\n- url: \"{url}\"\n  queue_config: {{batch_send_deadline: 50ms}}\n  {extra}\n"
        ));
        status(&fixture, |_| true).await;
        let timestamp_ns = (common::now_ms() * 1_000_000).to_string();
        let body = serde_json::json!({"resourceMetrics": [{"scopeMetrics": [{"metrics": [
            {"name": "took", "exponentialHistogram": {"aggregationTemporality": 2, "dataPoints": [
                {"timeUnixNano": timestamp_ns, "count": 5, "sum": 4.5, "scale": 1,
                 "positive": {"offset": 0, "bucketCounts": [2, 3]}}]}},
            {"name": "load", "gauge": {"dataPoints": [{"timeUnixNano": timestamp_ns, "asDouble": 1}]}}
        ]}]}]});
        let json = [("content-type", "application/json")];
        let answer =
            fixture.send(Method::POST, "/api/v1/otlp/v1/metrics", &json, body.to_string()).await;
        assert_eq!((answer.status(), answer.body().as_ref()), (StatusCode::OK, &b"{}"[..]));
        remote.wait_for_result("load", &[("{\"__name__\":\"load\"}", "1")]).await;
        let expected: &[(&str, &str)] = if sent { &[("{}", "5")] } else { &[] };
        remote.wait_for_result("histogram_count(took)", expected).await;
        let count = if sent { 2 } else { 1 };
        status(&fixture, |status| (status.sent, status.pending) == (count, 0)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn sender_falls_back_to_remote_write_1() {
    // Some receivers reject version 2. Others decode it as an empty request and report success.
    for unknown in [StatusCode::UNSUPPORTED_MEDIA_TYPE, StatusCode::NO_CONTENT] {
        let remote = Fixture::open("");
        let monitor = remote.monitor.clone();
        let runtime = tokio::runtime::Handle::current();
        let newer = Arc::new(AtomicUsize::new(0));
        let count = newer.clone();
        let address = serve(move |request| {
            let kind = request.headers()["content-type"].to_str().unwrap();
            if kind.contains("write.v2") {
                count.fetch_add(1, Ordering::Relaxed);
                return Response::builder().status(unknown).body("".into()).unwrap();
            }
            let answering = monitor.handle(request);
            tokio::task::block_in_place(|| runtime.block_on(answering))
        })
        .await;
        let fixture = Fixture::open(&format!(
            "remote_write:\n- url: \"http://{address}/api/v1/write\"\n  protobuf_message: \
             io.prometheus.write.v2.Request\n  queue_config: {{batch_send_deadline: 50ms}}\n"
        ));
        status(&fixture, |_| true).await;
        for name in ["a", "b"] {
            fixture.send(Method::PUT, "/metrics/job/x", &[], format!("{name} 5\n")).await;
            remote.wait_for_result(&format!("sum({name})"), &[("{}", "5")]).await;
        }
        assert_eq!(newer.load(Ordering::Relaxed), 1, "{unknown}: it is remembered");
        status(&fixture, |status| (status.rejected, status.pending) == (0, 0)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 8)]
async fn slow_receiver_gets_concurrent_requests_in_series_order() {
    let remote = Fixture::open("");
    let monitor = remote.monitor.clone();
    let runtime = tokio::runtime::Handle::current();
    let at_once = AtomicUsize::new(0);
    let most = Arc::new(AtomicUsize::new(0));
    let seen = most.clone();
    let address = serve(move |request| {
        seen.fetch_max(at_once.fetch_add(1, Ordering::Relaxed) + 1, Ordering::Relaxed);
        let answering = monitor.handle(request);
        let answer = tokio::task::block_in_place(|| {
            std::thread::sleep(Duration::from_millis(50));
            runtime.block_on(answering)
        });
        at_once.fetch_sub(1, Ordering::Relaxed);
        answer
    })
    .await;
    let fixture = Fixture::open(&format!(
        "remote_write:\n- url: \"http://{address}/api/v1/write\"\n  queue_config: \
         {{max_samples_per_send: 100, max_shards: 4, batch_send_deadline: 50ms}}\n"
    ));
    status(&fixture, |_| true).await;
    let now = common::now_ms();
    let series = (0..50).map(|n| {
        let labels = synod_promql::Labels::new([("__name__", "s"), ("n", &*n.to_string())]);
        (labels, (0..100).map(|i| (now - 1_000 + i, i as f64)).collect::<Vec<_>>())
    });
    let body = synod_monitor::encode_write_request(series);
    let answer = fixture.send(Method::POST, "/api/v1/write", &[], body).await;
    assert_eq!(answer.status(), StatusCode::NO_CONTENT);
    // Out-of-order samples would be rejected.
    let status = status(&fixture, |status| status.sent + status.rejected == 5_000).await;
    assert_eq!((status.rejected, status.pending), (0, 0), "{status:?}");
    remote.wait_for_result("sum(count_over_time(s[1m]))", &[("{}", "5000")]).await;
    let max_in_flight = most.load(Ordering::Relaxed);
    assert!((2..=4).contains(&max_in_flight), "{max_in_flight} at once");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn sender_honors_retry_after() {
    let requests = Arc::new(std::sync::Mutex::new(Vec::new()));
    let times = requests.clone();
    let address = serve(move |_| {
        let mut times = times.lock().unwrap();
        times.push(Instant::now());
        let status = if times.len() == 1 { 503 } else { 204 };
        let answer = Response::builder().status(status).header("retry-after", "1");
        answer.body("".into()).unwrap()
    })
    .await;
    let fixture = Fixture::open(&format!(
        "remote_write: [{{url: \"http://{address}/\", queue_config: {{batch_send_deadline: 50ms}}}}]\n"
    ));
    status(&fixture, |_| true).await;
    fixture.send(Method::PUT, "/metrics/job/x", &[], "a 5\n").await;
    status(&fixture, |status| status.sent >= 3).await;
    let times = requests.lock().unwrap();
    assert!(times[1] - times[0] >= Duration::from_secs(1), "{:?}", times[1] - times[0]);
}

/// The fields of a remote-write 2.0 request that the test counts.
#[derive(prost::Message)]
struct Counted {
    #[prost(message, repeated, tag = "5")]
    timeseries: Vec<CountedSeries>,
}

#[derive(prost::Message)]
struct CountedSeries {
    #[prost(bytes = "vec", repeated, tag = "2")]
    samples: Vec<Vec<u8>>,
    #[prost(bytes = "vec", repeated, tag = "3")]
    histograms: Vec<Vec<u8>>,
    #[prost(bytes = "vec", repeated, tag = "4")]
    exemplars: Vec<Vec<u8>>,
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn exemplars_are_sent_with_a_sample_of_their_series() {
    use prost::Message;
    let seen = Arc::new(AtomicUsize::new(0));
    let count = seen.clone();
    let address = serve(move |request| {
        let body = snap::raw::Decoder::new().decompress_vec(request.body()).unwrap();
        for series in Counted::decode(&*body).unwrap().timeseries {
            // The specification requires either samples or histograms, but not both.
            assert_ne!(series.samples.is_empty(), series.histograms.is_empty(), "{series:?}");
            count.fetch_add(series.exemplars.len(), Ordering::Relaxed);
        }
        let answer = Response::builder().header("x-prometheus-remote-write-samples-written", "1");
        answer.body("".into()).unwrap()
    })
    .await;
    let fixture = Fixture::open(&format!(
        "remote_write:\n- url: \"http://{address}/\"\n  protobuf_message: io.prometheus.write.v2.Request\n  \
         send_exemplars: true\n  queue_config: {{batch_send_deadline: 10ms}}\n"
    ));
    status(&fixture, |_| true).await;
    let started = Instant::now();
    while seen.load(Ordering::Relaxed) < 5 {
        let nanos = (common::now_ms() * 1_000_000).to_string();
        let body = serde_json::json!({"resourceMetrics": [{"scopeMetrics": [{"metrics": [
            {"name": "n", "sum": {"aggregationTemporality": 2, "isMonotonic": true, "dataPoints": [
                {"timeUnixNano": nanos, "asInt": 5, "exemplars": [
                    {"timeUnixNano": nanos, "asDouble": 1.5, "traceId": "0a1b"}]}]}}]}]}]});
        let json = [("content-type", "application/json")];
        fixture.send(Method::POST, "/api/v1/otlp/v1/metrics", &json, body.to_string()).await;
        assert!(started.elapsed() < scaled(Duration::from_secs(20)), "{seen:?}");
        tokio::time::sleep(Duration::from_millis(15)).await;
    }
    status(&fixture, |status| status.rejected == 0 && status.retried == 0).await;
}
