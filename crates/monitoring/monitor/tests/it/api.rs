//! Tests the HTTP API's request and response formats, as Grafana, promtool and remote-write senders
//! use them.

use crate::common;

use common::{Fixture, now_ms};
use http::{Method, StatusCode};
use prost::Message;
use serde_json::{Value, json};

/// Messages of remote-write 1.0, from its specification.
#[derive(Clone, Message)]
struct WriteRequest {
    #[prost(message, repeated, tag = "1")]
    timeseries: Vec<TimeSeries>,
}

#[derive(Clone, Message)]
struct TimeSeries {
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
    timestamp: i64,
}

fn series(labels: &[(&str, &str)], samples: &[(i64, f64)]) -> TimeSeries {
    let label = |(n, v): &(&str, &str)| Label { name: (*n).into(), value: (*v).into() };
    let sample = |(timestamp, value): &(i64, f64)| Sample { value: *value, timestamp: *timestamp };
    TimeSeries {
        labels: labels.iter().map(label).collect(),
        samples: samples.iter().map(sample).collect(),
    }
}

/// Request helpers for these tests.
trait Sends {
    /// Posts a URL-encoded form, as Grafana does.
    async fn post(&self, path: &str, form: &[(&str, &str)]) -> (StatusCode, String);
    async fn write(&self, timeseries: Vec<TimeSeries>) -> (StatusCode, String);
}

impl Sends for Fixture {
    async fn post(&self, path: &str, form: &[(&str, &str)]) -> (StatusCode, String) {
        let mut text = form_urlencoded::Serializer::new(String::new());
        text.extend_pairs(form);
        let kind = [("content-type", "application/x-www-form-urlencoded")];
        let answer = self.send(Method::POST, path, &kind, text.finish().into_bytes()).await;
        (answer.status(), String::from_utf8(answer.body().to_vec()).unwrap())
    }

    async fn write(&self, timeseries: Vec<TimeSeries>) -> (StatusCode, String) {
        let body = WriteRequest { timeseries }.encode_to_vec();
        let body = snap::raw::Encoder::new().compress_vec(&body).unwrap();
        let headers = [("content-type", "application/x-protobuf"), ("content-encoding", "snappy")];
        let answer = self.send(Method::POST, "/api/v1/write", &headers, body).await;
        (answer.status(), String::from_utf8_lossy(answer.body()).into_owned())
    }
}

/// Writes ten minutes of two counters, one sample every 15 seconds.
async fn fill(fixture: &Fixture) -> i64 {
    let end = now_ms() / 1_000 * 1_000;
    let samples = |increment: f64| -> Vec<(i64, f64)> {
        (0..=40).map(|i| (end - (40 - i) * 15_000, i as f64 * increment)).collect()
    };
    let timeseries = vec![
        series(&[("__name__", "requests_total"), ("code", "200")], &samples(30.0)),
        series(&[("__name__", "requests_total"), ("code", "500")], &samples(3.0)),
    ];
    assert_eq!(fixture.write(timeseries).await, (StatusCode::NO_CONTENT, String::new()));
    end
}

#[tokio::test]
async fn grafana_requests_get_the_expected_responses() {
    let fixture = Fixture::open("");
    let end = fill(&fixture).await / 1_000;
    // Grafana's data source health check.
    let (status, sum) = fixture.post("/api/v1/query", &[("query", "1+1"), ("time", "4")]).await;
    let reported =
        "{\"status\":\"success\",\"data\":{\"resultType\":\"scalar\",\"result\":[4,\"2\"]}}";
    assert_eq!((status, &*sum), (StatusCode::OK, reported));
    let (_, info) = fixture.get("/api/v1/status/buildinfo").await;
    assert!(info["data"]["version"].is_string() && info["data"]["features"].is_null(), "{info}");

    let start = (end - 60).to_string();
    let end = end.to_string();
    let range =
        [("query", "rate(requests_total[1m])"), ("start", &start), ("end", &end), ("step", "15")];
    let (status, text) = fixture.post("/api/v1/query_range", &range).await;
    assert_eq!(status, StatusCode::OK, "{text}");
    // Clients read the type before the result.
    assert!(text.find("resultType") < text.find("\"result\""), "{text}");
    let answer: Value = serde_json::from_str(&text).unwrap();
    let found = answer["data"]["result"].as_array().unwrap();
    assert_eq!((found.len(), &found[0]["metric"]), (2, &json!({"code": "200"})));
    assert_eq!(found[0]["values"].as_array().map(Vec::len), Some(5));
    let rate: f64 = found[0]["values"][4][1].as_str().unwrap().parse().unwrap();
    assert!((rate - 2.0).abs() < 1e-9, "{rate}");

    let (_, names) = fixture.get("/api/v1/labels").await;
    assert_eq!(names["data"], json!(["__name__", "code"]));
    let (_, codes) = fixture.get("/api/v1/label/code/values?match%5B%5D=requests_total").await;
    assert_eq!(codes["data"], json!(["200", "500"]));
    let (_, limited) = fixture.get("/api/v1/label/code/values?limit=1").await;
    assert_eq!(limited["data"], json!(["200"]));
    let (_, found) = fixture.get("/api/v1/series?match[]=%7Bcode=~%225..%22%7D").await;
    assert_eq!(found["data"], json!([{"__name__": "requests_total", "code": "500"}]));
    for (path, empty) in [
        ("/api/v1/rules", json!({"groups": []})),
        ("/api/v1/alerts", json!({"alerts": []})),
        ("/api/v1/metadata", json!({})),
    ] {
        assert_eq!(fixture.get(path).await.1["data"], empty, "{path}");
    }
    let stats = fixture.get("/api/v1/status/tsdb").await.1;
    assert_eq!(stats["data"]["headStats"]["numSeries"], 2);
}

#[tokio::test]
async fn query_response_includes_warnings() {
    let fixture = Fixture::open("");
    fill(&fixture).await;
    let (_, answer) = fixture.get("/api/v1/query?query=quantile(2,requests_total)").await;
    assert_eq!(
        answer["warnings"],
        json!(["PromQL warning: quantile value should be between 0 and 1, got 2 (1:10)"])
    );
    assert_eq!(answer["infos"], Value::Null);
    // At most ten warnings are returned.
    let calls: Vec<String> = (0..12).map(|_| "quantile(2,requests_total)".to_owned()).collect();
    let (_, answer) = fixture.get(&format!("/api/v1/query?query={}", calls.join("%2B"))).await;
    let reported = answer["warnings"].as_array().unwrap();
    assert_eq!((reported.len(), &reported[10]), (11, &json!("2 more warning annotations omitted")));
    let (_, answer) = fixture.get("/api/v1/format_query?query=sum(a)by(b)%2B1").await;
    assert_eq!(answer["data"], "sum by (b) (a) + 1");
}

#[tokio::test]
async fn errors_have_status_type_and_message() {
    let fixture = Fixture::open("");
    let end = fill(&fixture).await / 1_000;
    let kind = |v: &Value| v["errorType"].as_str().unwrap_or_default().to_owned();
    for (path, status, expected, words) in [
        ("/api/v1/query?query=sum(", 400, "bad_data", "1:5: parse error"),
        ("/api/v1/query?query=1&time=soon", 400, "bad_data", "\"time\""),
        ("/api/v1/query_range?query=1&start=0&end=11001&step=1", 400, "bad_data", "11000 points"),
        ("/api/v1/query_range?query=1&start=2&end=1&step=1", 400, "bad_data", "before start"),
        ("/api/v1/query_range?query=up[1m]&start=1&end=2&step=1", 400, "bad_data", "range vector"),
        ("/api/v1/series", 400, "bad_data", "match[]"),
        ("/api/v1/nowhere", 404, "not_found", "/api/v1/nowhere"),
        ("/api/v1/parse_query?query=sum(", 400, "bad_data", "\"query\": 1:5: parse error"),
        ("/api/v1/status/walreplay", 501, "not_implemented", "not implemented"),
        ("/api/v1/admin/tsdb/delete_series", 501, "not_implemented", "not implemented"),
    ] {
        let (actual, value) = fixture.get(path).await;
        let reason = value["error"].as_str().unwrap_or_default();
        assert_eq!((actual.as_u16(), &*kind(&value)), (status, expected), "{path}: {value}");
        assert!(reason.contains(words), "{path}: {reason}");
    }
    let duplicate_query = "requests_total * on() group_left() requests_total";
    let (status, text) = fixture
        .post("/api/v1/query", &[("query", duplicate_query), ("time", &end.to_string())])
        .await;
    assert_eq!(status, StatusCode::UNPROCESSABLE_ENTITY);
    assert!(
        text.contains("\"errorType\":\"execution\"") && text.contains("many-to-many"),
        "{text}"
    );
}

#[tokio::test]
async fn format_query_and_parse_query_handle_expressions() {
    let fixture = Fixture::open("");
    let query = "sum by(job)(rate(up{a=\"b\"}[5m]))>1";
    let (_, formatted) = fixture.post("/api/v1/format_query", &[("query", query)]).await;
    let formatted: Value = serde_json::from_str(&formatted).unwrap();
    assert_eq!(formatted["data"], "sum by (job) (rate(up{a=\"b\"}[5m])) > 1");
    let (status, posted) = fixture.post("/api/v1/parse_query", &[("query", query)]).await;
    assert_eq!(status, StatusCode::OK);
    let posted: Value = serde_json::from_str(&posted).unwrap();
    let (_, actual) =
        fixture.get("/api/v1/parse_query?query=sum+by(job)(rate(up{a=%22b%22}[5m]))%3E1").await;
    assert_eq!((&actual, &actual["status"]), (&posted, &"success".into()));
    let tree = &actual["data"];
    assert_eq!((&tree["type"], &tree["op"]), (&"binaryExpr".into(), &">".into()));
    assert_eq!(tree["rhs"]["val"], "1");
    let range = &tree["lhs"]["expr"]["args"][0];
    assert_eq!((&range["type"], &range["range"]), (&"matrixSelector".into(), &300_000.into()));
}

#[tokio::test]
async fn remote_write_accepts_or_rejects_with_a_reason() {
    let fixture = Fixture::open("");
    let now = now_ms();
    let single_sample =
        |at: i64, value: f64| vec![series(&[("__name__", "m"), ("a", "b")], &[(at, value)])];
    assert_eq!(fixture.write(single_sample(now, 1.0)).await.0, StatusCode::NO_CONTENT);
    // A retry, as after a lost response.
    assert_eq!(fixture.write(single_sample(now, 1.0)).await.0, StatusCode::NO_CONTENT);
    for (timeseries, words) in [
        (single_sample(now, 2.0), "duplicate sample"),
        (single_sample(now - 1, 1.0), "out of order sample"),
        (single_sample(now + 3_600_000, 1.0), "too far in the future"),
        (vec![series(&[("a", "b")], &[(now, 1.0)])], "has no metric name"),
    ] {
        let (status, reason) = fixture.write(timeseries).await;
        assert!(status == StatusCode::BAD_REQUEST && reason.contains(words), "{status} {reason}");
    }
    let newer = [("content-type", "application/x-protobuf;proto=io.prometheus.write.v9.Request")];
    let answer = fixture.send(Method::POST, "/api/v1/write", &newer, Vec::new()).await;
    assert_eq!(answer.status(), StatusCode::UNSUPPORTED_MEDIA_TYPE);
    let garbage = fixture.send(Method::POST, "/api/v1/write", &[], vec![0xff; 40]).await;
    assert_eq!(garbage.status(), StatusCode::BAD_REQUEST);
    // A body whose declared size exceeds the limit is not decompressed.
    let huge =
        fixture.send(Method::POST, "/api/v1/write", &[], vec![0xff, 0xff, 0xff, 0xff, 0x0f]).await;
    assert_eq!(huge.status(), StatusCode::PAYLOAD_TOO_LARGE);
}

#[tokio::test]
async fn written_samples_survive_restart() {
    let mut fixture = Fixture::open("");
    let end = (fill(&fixture).await / 1_000).to_string();
    let form = [("query", "sum(requests_total)"), ("time", &*end)];
    let before = fixture.post("/api/v1/query", &form).await;
    assert!(before.1.contains("\"1320\""), "{}", before.1);
    fixture.restart();
    assert_eq!(fixture.post("/api/v1/query", &form).await, before);
}
