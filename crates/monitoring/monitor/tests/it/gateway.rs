//! Tests the Pushgateway API: grouping keys, content encodings and failure reporting.

use crate::common::Fixture;

use http::{Method, StatusCode};
use std::io::Write;

async fn push(fixture: &Fixture, path: &str, encoding: &str, body: Vec<u8>) -> StatusCode {
    let headers = [("content-encoding", encoding)];
    fixture.send(Method::PUT, path, &headers, body).await.status()
}

#[tokio::test(flavor = "multi_thread")]
async fn empty_label_value_creates_a_distinct_group() {
    let mut fixture = Fixture::open("");
    let with = "/metrics/job/a/zone@base64/=";
    let without = "/metrics/job/a";
    assert_eq!(push(&fixture, without, "", b"x 1\n".to_vec()).await, StatusCode::OK);
    assert_eq!(push(&fixture, with, "", b"y 2\n".to_vec()).await, StatusCode::OK);
    for _ in 0..2 {
        let (_, listed) = fixture.get("/api/v1/metrics").await;
        let labels: Vec<String> = listed["data"]
            .as_array()
            .unwrap()
            .iter()
            .map(|group| group["labels"].to_string())
            .collect();
        assert_eq!(labels, ["{\"job\":\"a\",\"zone\":\"\"}", "{\"job\":\"a\"}"]);
        fixture.wait_for_result("x", &[("{\"__name__\":\"x\",\"job\":\"a\"}", "1")]).await;
        fixture.wait_for_result("y", &[("{\"__name__\":\"y\",\"job\":\"a\"}", "2")]).await;
        // Both groups are persisted.
        fixture.restart();
    }
    assert_eq!(fixture.send(Method::DELETE, with, &[], "").await.status(), StatusCode::ACCEPTED);
    fixture.wait_for_result("y", &[]).await;
    fixture.wait_for_result("x", &[("{\"__name__\":\"x\",\"job\":\"a\"}", "1")]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn pushes_may_be_compressed() {
    let fixture = Fixture::open("");
    let text = b"packed 7\n";
    let mut gzip = flate2::write::GzEncoder::new(Vec::new(), Default::default());
    gzip.write_all(text).unwrap();
    let mut snappy = snap::write::FrameEncoder::new(Vec::new());
    snappy.write_all(text).unwrap();
    let bodies = [
        ("gzip", gzip.finish().unwrap()),
        ("snappy", snappy.into_inner().unwrap()),
        ("identity", text.to_vec()),
    ];
    for (encoding, body) in bodies {
        let path = format!("/metrics/job/{encoding}");
        assert_eq!(push(&fixture, &path, encoding, body).await, StatusCode::OK, "{encoding}");
        fixture
            .wait_for_result(&format!("sum(packed{{job=\"{encoding}\"}})"), &[("{}", "7")])
            .await;
    }
    let odd = push(&fixture, "/metrics/job/br", "br", text.to_vec()).await;
    assert_eq!(odd, StatusCode::UNSUPPORTED_MEDIA_TYPE);
}

#[tokio::test(flavor = "multi_thread")]
async fn inconsistent_push_records_failure_but_malformed_does_not() {
    let fixture = Fixture::open("");
    let failed = |job: &str| format!("count(push_failure_time_seconds{{job=\"{job}\"}} > 0)");
    let put = async |job: &str, body: &str| {
        push(&fixture, &format!("/metrics/job/{job}"), "", body.as_bytes().to_vec()).await
    };
    assert_eq!(put("old", "x 1\n").await, StatusCode::OK);
    for malformed in ["x y\n", "1x 1\n", "x{ 1\n"] {
        assert_eq!(put("old", malformed).await, StatusCode::BAD_REQUEST);
        assert_eq!(put("new", malformed).await, StatusCode::BAD_REQUEST);
    }
    assert!(fixture.query(&failed("old")).await.is_empty());
    assert!(fixture.query("{job=\"new\"}").await.is_empty());
    for (job, unfit) in
        [("old", "x 1 1234\n"), ("new", "x 1\nx 2\n"), ("third", "# TYPE x counter\nx 1\n")]
    {
        assert_eq!(put(job, unfit).await, StatusCode::BAD_REQUEST);
        fixture.wait_for_result(&failed(job), &[("{}", "1")]).await;
    }
    // Previously pushed metrics are unchanged.
    fixture.wait_for_result("sum(x)", &[("{}", "1")]).await;
}
