//! Tests the Pushgateway API: grouping keys, content encodings and failure reporting.

use crate::common::Fixture;

use http::{Method, StatusCode};
use std::io::Write;

async fn push(door: &Fixture, path: &str, encoding: &str, body: Vec<u8>) -> StatusCode {
    let headers = [("content-encoding", encoding)];
    door.send(Method::PUT, path, &headers, body).await.status()
}

#[tokio::test(flavor = "multi_thread")]
async fn empty_label_value_creates_a_distinct_group() {
    let mut door = Fixture::open("");
    let (with, without) = ("/metrics/job/a/zone@base64/=", "/metrics/job/a");
    assert_eq!(push(&door, without, "", b"x 1\n".to_vec()).await, StatusCode::OK);
    assert_eq!(push(&door, with, "", b"y 2\n".to_vec()).await, StatusCode::OK);
    for _ in 0..2 {
        let (_, listed) = door.get("/api/v1/metrics").await;
        let labels: Vec<String> = listed["data"]
            .as_array()
            .expect("a list")
            .iter()
            .map(|group| group["labels"].to_string())
            .collect();
        assert_eq!(labels, ["{\"job\":\"a\",\"zone\":\"\"}", "{\"job\":\"a\"}"]);
        door.sees("x", &[("{\"__name__\":\"x\",\"job\":\"a\"}", "1")]).await;
        door.sees("y", &[("{\"__name__\":\"y\",\"job\":\"a\"}", "2")]).await;
        // Both groups are persisted.
        door.restart();
    }
    assert_eq!(door.send(Method::DELETE, with, &[], "").await.status(), StatusCode::ACCEPTED);
    door.sees("y", &[]).await;
    door.sees("x", &[("{\"__name__\":\"x\",\"job\":\"a\"}", "1")]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn pushes_may_be_compressed() {
    let door = Fixture::open("");
    let text = b"packed 7\n";
    let mut gzip = flate2::write::GzEncoder::new(Vec::new(), Default::default());
    gzip.write_all(text).expect("in memory");
    let mut snappy = snap::write::FrameEncoder::new(Vec::new());
    snappy.write_all(text).expect("in memory");
    let bodies = [
        ("gzip", gzip.finish().expect("in memory")),
        ("snappy", snappy.into_inner().expect("in memory")),
        ("identity", text.to_vec()),
    ];
    for (encoding, body) in bodies {
        let path = format!("/metrics/job/{encoding}");
        assert_eq!(push(&door, &path, encoding, body).await, StatusCode::OK, "{encoding}");
        door.sees(&format!("sum(packed{{job=\"{encoding}\"}})"), &[("{}", "7")]).await;
    }
    let odd = push(&door, "/metrics/job/br", "br", text.to_vec()).await;
    assert_eq!(odd, StatusCode::UNSUPPORTED_MEDIA_TYPE);
}

#[tokio::test(flavor = "multi_thread")]
async fn inconsistent_push_records_failure_but_malformed_does_not() {
    let door = Fixture::open("");
    let failed = |job: &str| format!("count(push_failure_time_seconds{{job=\"{job}\"}} > 0)");
    let put = async |job: &str, body: &str| {
        push(&door, &format!("/metrics/job/{job}"), "", body.as_bytes().to_vec()).await
    };
    assert_eq!(put("old", "x 1\n").await, StatusCode::OK);
    for malformed in ["x y\n", "1x 1\n", "x{ 1\n"] {
        assert_eq!(put("old", malformed).await, StatusCode::BAD_REQUEST);
        assert_eq!(put("new", malformed).await, StatusCode::BAD_REQUEST);
    }
    assert!(door.query(&failed("old")).await.is_empty());
    assert!(door.query("{job=\"new\"}").await.is_empty());
    for (job, unfit) in
        [("old", "x 1 1234\n"), ("new", "x 1\nx 2\n"), ("third", "# TYPE x counter\nx 1\n")]
    {
        assert_eq!(put(job, unfit).await, StatusCode::BAD_REQUEST);
        door.sees(&failed(job), &[("{}", "1")]).await;
    }
    // Previously pushed metrics are unchanged.
    door.sees("sum(x)", &[("{}", "1")]).await;
}
