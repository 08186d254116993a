//! Tests optional HTTP API parameters (statistics and limits) and responses to invalid requests.

use crate::common;

use bytes::Bytes;
use common::{Fixture, now_ms, serve};
use http::{Method, Response, StatusCode};
use serde_json::{Value, json};
use std::time::{Duration, Instant};
use synod_monitor::encode_write_request;
use synod_promql::Labels;
use synod_testkit::scaled;

const TRUNCATED: &str = "results truncated due to limit";

/// Writes 20 series with five samples each, one second apart.
async fn fill(fixture: &Fixture) -> i64 {
    let end = now_ms() / 1_000 * 1_000;
    let series = |n: i64| {
        let labels = Labels::new([("__name__", "m"), ("n", &*format!("{n:02}"))]);
        (labels, (0..5).map(|i| (end - (4 - i) * 1_000, n as f64)).collect())
    };
    let kind = [("content-type", "application/x-protobuf")];
    let body = encode_write_request((0..20).map(series));
    let answer = fixture.send(Method::POST, "/api/v1/write", &kind, body).await;
    assert_eq!(answer.status(), StatusCode::NO_CONTENT);
    end / 1_000
}

#[tokio::test]
async fn query_returns_stats_on_request() {
    let fixture = Fixture::open("");
    let end = fill(&fixture).await;
    let (_, answer) = fixture.get(&format!("/api/v1/query?query=m&time={end}")).await;
    assert_eq!(answer["data"]["stats"], Value::Null);
    let samples = async |path: String| {
        let (status, answer) = fixture.get(&path).await;
        assert_eq!(status, StatusCode::OK, "{answer}");
        let stats = &answer["data"]["stats"];
        let names = [
            "evalTotalTime",
            "resultSortTime",
            "queryPreparationTime",
            "innerEvalTime",
            "execQueueTime",
            "execTotalTime",
        ];
        let times = names.map(|name| stats["timings"][name].as_f64().expect(name));
        assert!(times.iter().all(|t| (0.0..60.0).contains(t)), "{stats}");
        assert!(times[5] >= times[0] && times[0] >= times[3] && times[3] > 0.0, "{stats}");
        assert!(stats["samples"]["peakSamples"].as_u64() > Some(0), "{stats}");
        stats["samples"]["totalQueryableSamples"].as_u64()
    };
    assert_eq!(samples(format!("/api/v1/query?query=m&time={end}&stats=all")).await, Some(20));
    // Every sample in a window counts, at every step.
    let rate = format!("/api/v1/query?query=rate(m[3s])&time={end}&stats=1");
    assert_eq!(samples(rate).await, Some(60));
    let range = format!("start={}&end={end}&step=1&stats=all", end - 1);
    assert_eq!(samples(format!("/api/v1/query_range?query=rate(m[3s])&{range}")).await, Some(120));
}

#[tokio::test]
async fn limit_truncates_results_with_a_warning() {
    let fixture = Fixture::open("");
    let end = fill(&fixture).await;
    let range = format!("start={}&end={end}&step=1", end - 2);
    for path in [
        format!("/api/v1/query?query=m&time={end}"),
        format!("/api/v1/query_range?query=m&{range}"),
        "/api/v1/series?match[]=m".into(),
        "/api/v1/labels?x=1".into(),
        "/api/v1/label/n/values?x=1".into(),
    ] {
        let get_with_limit = async |limit: &str| {
            let (status, answer) = fixture.get(&format!("{path}&limit={limit}")).await;
            let data = &answer["data"];
            let count = data["result"].as_array().or(data.as_array()).map(Vec::len);
            let warned = answer["warnings"] == json!([TRUNCATED]);
            (status, count, warned)
        };
        let total = get_with_limit("0").await.1;
        assert!(total >= Some(2), "{path}");
        assert_eq!(get_with_limit("1").await, (StatusCode::OK, Some(1), true), "{path}");
        for enough in ["0", "20", "100"] {
            assert_eq!(get_with_limit(enough).await, (StatusCode::OK, total, false), "{path}");
        }
        assert_eq!(get_with_limit("-1").await.0, StatusCode::BAD_REQUEST, "{path}");
    }
}

#[tokio::test]
async fn invalid_method_path_or_content_type_is_rejected() {
    let fixture = Fixture::open("");
    for (method, path, allow) in [
        (Method::DELETE, "/api/v1/query", "GET, POST"),
        (Method::POST, "/api/v1/targets", "GET"),
        (Method::GET, "/api/v1/write", "POST"),
        (Method::GET, "/-/reload", "POST, PUT"),
        (Method::POST, "/-/healthy", "GET, HEAD"),
        (Method::POST, "/api/v1/label/n/values", "GET"),
        (Method::GET, "/metrics/job/j", "PUT, POST, DELETE"),
        (Method::POST, "/federate", "GET"),
    ] {
        let answer = fixture.send(method, path, &[], Bytes::new()).await;
        assert_eq!(answer.status(), StatusCode::METHOD_NOT_ALLOWED, "{path}");
        assert_eq!(answer.headers()["allow"], allow, "{path}");
    }
    for path in ["/api/v1/nothing", "/api/v1/label/a/b/values", "/-/nothing"] {
        let answer = fixture.send(Method::PATCH, path, &[], Bytes::new()).await;
        assert_eq!(answer.status(), StatusCode::NOT_FOUND, "{path}");
    }
    let (status, answer) = fixture.get("/api/v1/label//values").await;
    assert_eq!((status, &answer["errorType"]), (StatusCode::BAD_REQUEST, &json!("bad_data")));
    assert_eq!(answer["error"], "invalid label name: \"\"");
    let kind = [("content-type", "multipart/form-data; boundary=x")];
    let answer = fixture.send(Method::POST, "/api/v1/query", &kind, "--x\r\n").await;
    assert_eq!(answer.status(), StatusCode::UNSUPPORTED_MEDIA_TYPE);
    let message = String::from_utf8_lossy(answer.body()).into_owned();
    assert!(
        message.contains("multipart/form-data") && message.contains("x-www-form-urlencoded"),
        "{message}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn target_metadata_is_listed_and_filtered() {
    let page = |text: &'static str| {
        let page = Response::builder().header("content-type", "text/plain");
        page.body(Bytes::from(text)).unwrap()
    };
    let a = serve(move |_| {
        page("# HELP x What it is.\n# TYPE x counter\nx_total 1\n# TYPE y gauge\ny 1\n")
    });
    let b = serve(move |_| page("# TYPE y gauge\ny 2\n"));
    let a = a.await;
    let b = b.await;
    let fixture = Fixture::open(&format!(
        "scrape_configs:\n- job_name: a\n  scrape_interval: 100ms\n  static_configs: [{{targets: [\"{a}\"]}}]\n\
         - job_name: b\n  scrape_interval: 100ms\n  static_configs: [{{targets: [\"{b}\"]}}]\n"
    ));
    let started = Instant::now();
    while fixture.query("y").await.len() < 2 || fixture.query("x_total").await.is_empty() {
        assert!(started.elapsed() < scaled(Duration::from_secs(30)), "they are not scraped");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    let (_, pools) = fixture.get("/api/v1/scrape_pools").await;
    assert_eq!(pools["data"]["scrapePools"].as_array().map(|all| all.len() >= 2), Some(true));
    let get_metadata = async |query: &str| {
        let (status, answer) = fixture.get(&format!("/api/v1/targets/metadata{query}")).await;
        (status, answer["data"].as_array().cloned().unwrap_or_default())
    };
    let target =
        |job: &str, at: std::net::SocketAddr| json!({"instance": at.to_string(), "job": job});
    let x = json!({"target": target("a", a), "metric": "x", "type": "counter",
        "help": "What it is.", "unit": ""});
    let y = |job: &str, at| json!({"target": target(job, at), "metric": "y", "type": "gauge", "help": "", "unit": ""});
    let (status, all) = get_metadata("").await;
    assert_eq!(status, StatusCode::OK);
    assert_eq!(all, [x.clone(), y("a", a), y("b", b)]);
    assert_eq!(get_metadata("?match_target=%7Bjob=%22b%22%7D").await.1, [y("b", b)]);
    assert_eq!(get_metadata("?limit=1").await.1, [x]);
    // The response omits the metric name when the request specifies it.
    let mut without_metric = y("a", a);
    without_metric.as_object_mut().unwrap().remove("metric");
    assert_eq!(get_metadata("?metric=y&limit=1").await.1, [without_metric]);
    assert_eq!(get_metadata("?metric=none").await.0, StatusCode::NOT_FOUND);
    assert_eq!(get_metadata("?match_target=%7B").await.0, StatusCode::BAD_REQUEST);
}

#[tokio::test]
async fn status_endpoints_match_prometheus() {
    let fixture = Fixture::open("");
    fill(&fixture).await;
    let (_, info) = fixture.get("/api/v1/status/runtimeinfo").await;
    assert_eq!(info["data"]["storageRetention"], "15d or 1GiB");
    assert_eq!(info["data"]["reloadConfigSuccess"], true);
    for time in ["startTime", "serverTime", "lastConfigTime"] {
        let text = info["data"][time].as_str().expect(time);
        assert!(humantime::parse_rfc3339(text).is_ok(), "{text}");
    }
    let (_, flags) = fixture.get("/api/v1/status/flags").await;
    assert_eq!(flags["data"]["query.lookback-delta"], "5m");
    assert_eq!(flags["data"]["storage.tsdb.retention.time"], "15d");
    let (_, tsdb) = fixture.get("/api/v1/status/tsdb").await;
    let data = &tsdb["data"];
    assert_eq!(data["headStats"]["numLabelPairs"], 21);
    assert_eq!(data["seriesCountByMetricName"], json!([{"name": "m", "value": 20}]));
    let values = json!([{"name": "n", "value": 20}, {"name": "__name__", "value": 1}]);
    assert_eq!(data["labelValueCountByLabelName"], values);
    // Label value bytes are counted once per series.
    let bytes = json!([{"name": "n", "value": 40}, {"name": "__name__", "value": 20}]);
    assert_eq!(data["memoryInBytesByLabelName"], bytes);
    let pairs = data["seriesCountByLabelValuePair"].as_array().unwrap();
    assert_eq!((pairs.len(), &pairs[0]), (10, &json!({"name": "__name__=m", "value": 20})));
    let (_, tsdb) = fixture.get("/api/v1/status/tsdb?limit=2").await;
    assert_eq!(tsdb["data"]["seriesCountByLabelValuePair"].as_array().map(Vec::len), Some(2));
    let (status, _) = fixture.get("/api/v1/status/tsdb?limit=0").await;
    assert_eq!(status, StatusCode::BAD_REQUEST);
}
