//! The JSON gateway and the HTTP endpoints, over plain HTTP/1.

use crate::common;

use common::http::{http, http_with};
use common::{Cluster, Etcd, block_on};
use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::{Duration, Instant};

#[test]
fn json_gateway_health_and_metrics_endpoints_work() {
    let cluster = Cluster::start(1);
    let endpoint = cluster.endpoint(0);
    let (status, put) = http(&endpoint, "POST", "/v3/kv/put", r#"{"key":"Zm9v","value":"YmFy"}"#);
    assert_eq!(status, 200, "{put}");
    let json: serde_json::Value = serde_json::from_str(&put).unwrap();
    assert!(json["header"]["cluster_id"].is_string() && json["header"]["revision"] == "2", "{put}");
    let (_, body) = http(&endpoint, "POST", "/v3/kv/range", r#"{"key":"Zm9v"}"#);
    let json: serde_json::Value = serde_json::from_str(&body).unwrap();
    assert_eq!(json["kvs"][0]["value"], "YmFy", "{body}");
    assert_eq!((&json["count"], &json["kvs"][0]["mod_revision"]), (&"1".into(), &"2".into()));
    let (status, bad) = http(&endpoint, "POST", "/v3/kv/range", r#"{"key":""}"#);
    let json: serde_json::Value = serde_json::from_str(&bad).unwrap();
    assert_eq!((status, &json["code"]), (400, &3.into()));
    assert_eq!(json["error"], "etcdserver: key is not provided");
    let (status, _) = http(&endpoint, "POST", "/v3/kv/put", "{not json");
    assert_eq!(status, 400);
    let (status, _) = http(&endpoint, "POST", "/v3/nowhere", "{}");
    assert_eq!(status, 404);

    let (status, health) = http(&endpoint, "GET", "/health", "");
    assert_eq!((status, health.as_str()), (200, r#"{"health":"true","reason":""}"#));
    let (status, ready) = http(&endpoint, "GET", "/readyz?verbose", "");
    assert!(status == 200 && ready.contains("[+]linearizable_read ok"), "{ready}");
    assert_eq!(http(&endpoint, "GET", "/livez", "").0, 200);
    assert_eq!(http(&endpoint, "GET", "/readyz/nonsense", "").0, 404);
    let (_, version) = http(&endpoint, "GET", "/version", "");
    assert!(version.contains("\"etcdserver\":\"3.7.0\""), "{version}");
    let (_, metrics) = http(&endpoint, "GET", "/metrics", "");
    for name in [
        "etcd_server_has_leader 1",
        "etcd_server_is_leader 1",
        "etcd_disk_wal_fsync_duration_seconds_bucket",
        "etcd_mvcc_put_total",
        "process_resident_memory_bytes",
        "grpc_server_handled_total",
        "synod_journal_bytes_total",
    ] {
        assert!(metrics.contains(name), "{name} is missing");
    }
}

#[test]
fn watch_streams_over_json_gateway() {
    let cluster = Cluster::start(1);
    let endpoint = cluster.endpoint(0);
    let mut stream = TcpStream::connect(&endpoint).unwrap();
    let body = r#"{"create_request":{"key":"dw=="}}"#;
    let request = format!(
        "POST /v3/watch HTTP/1.1\r\nHost: x\r\nContent-Length: {}\r\n\r\n{body}",
        body.len()
    );
    stream.write_all(request.as_bytes()).unwrap();
    let mut seen = String::new();
    let mut buffer = [0u8; 4096];
    let mut read_until = |what: &str, seen: &mut String| {
        while !seen.contains(what) {
            let n = stream.read(&mut buffer).unwrap();
            assert!(n > 0, "the stream ended: {seen}");
            seen.push_str(&String::from_utf8_lossy(&buffer[..n]));
        }
    };
    read_until("\"created\":true", &mut seen);
    http(&endpoint, "POST", "/v3/kv/put", r#"{"key":"dw==","value":"MQ=="}"#);
    read_until("\"value\":\"MQ==\"", &mut seen);
    assert!(seen.contains("{\"result\":{"), "{seen}");
}

/// The etcd API ignores unknown fields, as etcd's gateway does, because a newer client may send
/// them. Synod's own API rejects them by name.
#[test]
fn unknown_json_fields_are_handled_like_etcd() {
    let cluster = Cluster::start(1);
    let etcd = Etcd::start();
    block_on(etcd.channel());
    let requests = [
        ("/v3/kv/put", r#"{"key":"YQ==","value":"Yg==","bogus":1}"#),
        ("/v3/kv/put", r#"{"key":"YQ==","bogus":{"a":[1,null,{"b":"c"}]}}"#),
        ("/v3/kv/range", r#"{"bogus":null,"key":"YQ==","more":"x"}"#),
        ("/v3/kv/txn", r#"{"success":[{"request_range":{"key":"YQ==","bogus":true}}],"x":[]}"#),
        ("/v3/kv/range", r#"{"key":"YQ==","limit":{"bogus":1}}"#),
        ("/v3/kv/range", r#"{"key":"YQ==","limit":"many"}"#),
        // An unknown enum value is an error, and does not fall back to the default.
        ("/v3/kv/range", r#"{"key":"YQ==","sort_order":"FOO"}"#),
        ("/v3/kv/range", r#"{"key":"YQ==","sort_target":"VERSIN"}"#),
        ("/v3/kv/range", r#"{"key":"YQ==","sortOrder":"DESCEND","sort_target":1}"#),
        (
            "/v3/kv/txn",
            r#"{"compare":[{"key":"YQ==","result":"GREATERR"}],"success":[{"request_put":{"key":"YQ=="}}]}"#,
        ),
        ("/v3/maintenance/alarm", r#"{"action":"DEACTIVATEE"}"#),
    ];
    for (path, request) in requests {
        let (etcd_status, printed) =
            http(&format!("127.0.0.1:{}", etcd.client), "POST", path, request);
        let (synod_status, answer) = http(&cluster.endpoint(0), "POST", path, request);
        assert_eq!(synod_status, etcd_status, "{request}: {answer}, and etcd: {printed}");
    }
    let (_, body) = http(&cluster.endpoint(0), "POST", "/v3/kv/range", r#"{"key":"YQ=="}"#);
    assert!(body.contains(r#""version":"2""#), "{body}");
    let (status, reason) =
        http(&cluster.endpoint(0), "POST", "/synod/v1/file/get", r#"{"path":"f","bogus":1}"#);
    assert!(status == 400 && reason.contains("bogus"), "{status}: {reason}");
}

/// With `--cors *`, the headers match etcd's. An origin that is not allowed gets none.
#[test]
fn cors_headers_match_etcd_and_respect_allowlist() {
    let cluster = Cluster::with_settings(1, &["--cors", "http://a.example"]);
    let all = Cluster::with_settings(1, &["--cors", "*"]);
    let etcd = Etcd::start();
    block_on(etcd.channel());
    let rules = |endpoints: &str, request: &str| {
        let mut stream = TcpStream::connect(endpoints).unwrap();
        let head = "Host: x\r\nOrigin: http://b.example\r\nConnection: close\r\n\r\n";
        stream.write_all(format!("{request} HTTP/1.1\r\n{head}").as_bytes()).unwrap();
        let mut answer = String::new();
        stream.read_to_string(&mut answer).unwrap();
        let head = answer.split("\r\n\r\n").next().unwrap_or_default().to_lowercase();
        let mut rules: Vec<_> =
            head.lines().filter(|l| l.starts_with("access-control")).map(str::to_owned).collect();
        rules.sort();
        (head.split(' ').nth(1).map(str::to_owned), rules)
    };
    let etcd = format!("127.0.0.1:{}", etcd.client);
    for request in ["OPTIONS /v3/kv/put", "GET /version", "GET /health"] {
        assert_eq!(rules(&all.endpoint(0), request), rules(&etcd, request), "{request}");
        assert_eq!(rules(&cluster.endpoint(0), request).1, [""; 0], "{request}");
    }
}

/// The put, delete and transaction counters match etcd's on every node, whichever node got the
/// request.
#[test]
fn write_metrics_match_etcd() {
    let cluster = Cluster::start(3);
    let etcd = Etcd::start();
    block_on(etcd.channel());
    let put = r#"{"key":"YQ==","value":"Yg=="}"#;
    let two_puts = r#"{"success":[{"request_put":{"key":"YQ=="}},{"request_put":{"key":"Yg=="}}]}"#;
    let one_delete = r#"{"success":[{"request_delete_range":{"key":"YQ=="}}]}"#;
    let nested_txn = r#"{"failure":[],"success":[{"request_range":{"key":"YQ=="}},
        {"request_txn":{"success":[{"request_put":{"key":"Yw=="}}]}}]}"#;
    let requests = [
        ("put", put),
        ("put", put),
        ("put", "{}"),
        ("txn", two_puts),
        ("txn", one_delete),
        ("txn", nested_txn),
        ("deleterange", r#"{"key":"bm9uZQ=="}"#),
        ("deleterange", r#"{"key":"YQ==","range_end":"eg=="}"#),
    ];
    let etcd = format!("127.0.0.1:{}", etcd.client);
    for (n, (call, request)) in requests.into_iter().enumerate() {
        let path = format!("/v3/kv/{call}");
        let actual = http(&cluster.endpoint(n % 3), "POST", &path, request);
        let expected = http(&etcd, "POST", &path, request);
        assert_eq!(actual.0, expected.0, "{request}: {} and {}", actual.1, expected.1);
    }
    let read = |endpoints: &str, name: &str| {
        let page = http(endpoints, "GET", "/metrics", "").1;
        let line =
            page.lines().find_map(|l| l.strip_prefix(&format!("{name} ")).map(str::to_owned));
        line.unwrap_or_else(|| panic!("no {name}"))
    };
    for name in ["etcd_mvcc_put_total", "etcd_mvcc_delete_total", "etcd_mvcc_txn_total"] {
        let expected_value = read(&etcd, name);
        for node in 0..3 {
            let started = Instant::now();
            // A follower applies a moment later.
            while read(&cluster.endpoint(node), name) != expected_value {
                let actual = read(&cluster.endpoint(node), name);
                let late = started.elapsed();
                assert!(
                    late < Duration::from_secs(5),
                    "{name}: {actual}, and etcd {expected_value}"
                );
            }
        }
    }
}

/// A key too long for the store crashes no node and never reaches the log, whichever API it is sent
/// to.
#[test]
fn too_long_keys_are_refused_everywhere() {
    let mut cluster = Cluster::start(1);
    let endpoint = cluster.endpoint(0);
    let key = "YWFh".repeat(70_000 / 3);
    let post = |path: &str, body: String| http(&endpoint, "POST", path, &body);
    let long_body = format!(r#"{{"key":"{key}"}}"#);
    let (status, printed) = post("/v3/kv/put", long_body.clone());
    assert!(status == 400 && printed.contains("key is too long"), "{status}: {printed}");
    let put = format!(r#"{{"success":[{{"request_put":{long_body}}}]}}"#);
    let (status, printed) = post("/v3/kv/txn", put);
    assert!(status == 400 && printed.contains("key is too long"), "{status}: {printed}");
    for (path, body) in [
        ("/v3/kv/range", long_body.clone()),
        ("/v3/kv/range", format!(r#"{{"key":"YQ==","range_end":"{key}"}}"#)),
        ("/v3/kv/deleterange", long_body.clone()),
        (
            "/v3/kv/txn",
            format!(
                r#"{{"compare":[{{"key":"{key}","target":"VERSION"}}],
                    "success":[{{"request_put":{{"key":"YQ=="}}}}]}}"#
            ),
        ),
    ] {
        let (status, printed) = post(path, body);
        assert_eq!(status, 200, "{path}: {printed}");
    }
    for path in ["/v3/lock/lock", "/v3/election/campaign", "/synod/v1/lock/acquire"] {
        let (status, printed) = post(path, format!(r#"{{"name":"{key}","value":"YQ=="}}"#));
        assert!(status >= 400, "{path}: {printed}");
    }
    cluster.kill(0);
    cluster.spawn(0);
    cluster.wait_node(0);
    assert_eq!(post("/v3/kv/put", r#"{"key":"YQ=="}"#.into()).0, 200);
}

/// A sequencer passed as grpc-gateway metadata is checked too.
#[test]
fn stale_sequencer_in_gateway_metadata_is_rejected() {
    let cluster = Cluster::start(1);
    let endpoint = cluster.endpoint(0);
    let put = |headers: &str| {
        http_with(&endpoint, "POST", "/v3/kv/put", headers, r#"{"key":"Zm9v","value":"YmFy"}"#)
    };
    let stale = "Synod-Sequencer: 5:exclusive:1f:l\r\n";
    for headers in [stale.to_owned(), format!("Grpc-Metadata-{stale}")] {
        let (status, reason) = put(&headers);
        assert!(status == 400 && reason.contains("the sequencer is stale"), "{headers}: {reason}");
    }
    let (status, reason) = put(&format!("{stale}Grpc-Metadata-{stale}"));
    assert!(status == 400 && reason.contains("more than one"), "{reason}");
    // A request that does not check sequencers rejects the header instead of ignoring it.
    let headers = format!("Grpc-Metadata-{stale}");
    let (status, reason) =
        http_with(&endpoint, "POST", "/v3/lease/grant", &headers, r#"{"TTL": 60}"#);
    assert!(status == 400 && reason.contains("does not support synod-sequencer"), "{reason}");
    let (_, body) = http(&endpoint, "POST", "/v3/kv/range", r#"{"key":"Zm9v"}"#);
    assert!(!body.contains("kvs"), "nothing was written: {body}");
    assert_eq!(put("Grpc-Metadata-Hasleader: true\r\n").0, 200);
}
