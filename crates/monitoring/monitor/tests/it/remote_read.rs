//! Tests remote-read by another Prometheus, which selects this server's series by their external
//! labels.

use crate::common::{Fixture, now_ms};

use http::{Method, StatusCode};
use prost::Message;

#[derive(Message)]
struct Request {
    #[prost(message, repeated, tag = "1")]
    queries: Vec<Query>,
}

#[derive(Message)]
struct Query {
    #[prost(int64, tag = "1")]
    from: i64,
    #[prost(int64, tag = "2")]
    to: i64,
    #[prost(message, repeated, tag = "3")]
    matchers: Vec<Matcher>,
}

#[derive(Message)]
struct Matcher {
    #[prost(int32, tag = "1")]
    kind: i32,
    #[prost(string, tag = "2")]
    name: String,
    #[prost(string, tag = "3")]
    value: String,
}

#[derive(Message)]
struct Answer {
    #[prost(message, repeated, tag = "1")]
    results: Vec<Found>,
}

#[derive(Message)]
struct Found {
    #[prost(message, repeated, tag = "1")]
    series: Vec<Series>,
}

#[derive(Message)]
struct Series {
    #[prost(message, repeated, tag = "1")]
    labels: Vec<Label>,
}

#[derive(Message)]
struct Label {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(string, tag = "2")]
    value: String,
}

/// Returns the `region` label of each matching series.
async fn regions(fixture: &Fixture, path: &str, kind: i32, value: &str) -> Vec<String> {
    let matcher =
        |kind, name: &str, value: &str| Matcher { kind, name: name.into(), value: value.into() };
    let matchers = vec![matcher(2, "__name__", "a|b"), matcher(kind, "region", value)];
    let query = Query { from: now_ms() - 60_000, to: now_ms() + 1_000, matchers };
    let body = Request { queries: vec![query] }.encode_to_vec();
    let body = snap::raw::Encoder::new().compress_vec(&body).unwrap();
    let answer = fixture.send(Method::POST, path, &[], body).await;
    assert_eq!(answer.status(), StatusCode::OK);
    let body = snap::raw::Decoder::new().decompress_vec(answer.body()).unwrap();
    let answer = Answer::decode(&*body).unwrap();
    let region = |series: &Series| {
        let label = series.labels.iter().find(|label| label.name == "region");
        label.map_or(String::new(), |label| label.value.clone())
    };
    answer.results.iter().flat_map(|found| &found.series).map(region).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn remote_read_matches_and_returns_external_labels() {
    let fixture = Fixture::open("global: {external_labels: {region: eu}}\n");
    let pushed =
        fixture.send(Method::PUT, "/metrics/job/x", &[], "a 1\nb{region=\"us\"} 2\n").await;
    assert_eq!(pushed.status(), StatusCode::OK);
    let path = "/api/v1/read";
    for (kind, value, found) in [
        (0, "eu", &["eu"][..]),
        (0, "us", &["us"]),
        (1, "eu", &["us"]),
        (2, "e.|us", &["eu", "us"]),
        (3, "us", &["eu"]),
        (0, "", &[]),
    ] {
        assert_eq!(regions(&fixture, path, kind, value).await, found, "{kind} {value}");
    }
    // Reads from other nodes see the series without external labels.
    assert_eq!(regions(&fixture, "/api/v1/read?nodes=local", 0, "").await, [""]);
}
