//! A node with 1 GiB of memory serves the largest requests of each API, and quickly refuses larger ones.

use crate::common::http::try_http;
use crate::common::zookeeper::{Client, Message, batch, create, get_data, set_data};
use crate::common::{Cluster, block_on, free_ports, output};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use synod_etcd_proto::etcdserverpb as pb;
use synod_etcd_proto::etcdserverpb::request_op::Request;
use synod_etcd_proto::etcdserverpb::watch_client::WatchClient;
use synod_testkit::{require_root, scaled, skip, wait_until};
use tokio_stream::StreamExt;

const MIB: usize = 1 << 20;
const REQUEST_BYTES: usize = 3 * MIB / 2;

/// A control group that limits memory. It is removed on drop, if it is empty by then.
struct MemoryCap(PathBuf);

impl MemoryCap {
    fn new(bytes: usize) -> MemoryCap {
        require_root("limit a node's memory");
        let (parent, file) = match Path::new("/sys/fs/cgroup/memory") {
            v1 if v1.exists() => (v1, "memory.limit_in_bytes"),
            _ => (Path::new("/sys/fs/cgroup"), "memory.max"),
        };
        let cap = MemoryCap(parent.join(format!("synod-budgets-{}", std::process::id())));
        let made = std::fs::create_dir(&cap.0)
            .and_then(|()| std::fs::write(cap.0.join(file), bytes.to_string()));
        if let Err(e) = made {
            drop(cap);
            skip(format!("no control group for memory: {e}"));
        }
        cap
    }
}

impl Drop for MemoryCap {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir(&self.0);
    }
}

fn put(key: &str, bytes: usize) -> Request {
    let (key, value) = (key.to_owned().into(), vec![b'x'; bytes].into());
    Request::RequestPut(pb::PutRequest { key, value, ..Default::default() })
}

fn range(key: &'static str, end: &'static str) -> Request {
    Request::RequestRange(pb::RangeRequest {
        key: key.into(),
        range_end: end.into(),
        ..Default::default()
    })
}

fn txn(ops: Vec<Request>) -> pb::TxnRequest {
    let success = ops.into_iter().map(|op| pb::RequestOp { request: Some(op) }).collect();
    pb::TxnRequest { success, ..Default::default() }
}

/// Runs a transaction on a new connection, and returns the number of responses or the error text.
fn run(node: &Cluster, ops: Vec<Request>) -> Result<usize, String> {
    let response = block_on(async {
        let mut client = node.kv(0).max_decoding_message_size(usize::MAX);
        client.txn(txn(ops)).await.map_err(|status| status.message().to_owned())
    });
    Ok(response?.into_inner().responses.len())
}

/// Asserts that a request is refused in time with this text, and that another client is still served.
#[track_caller]
fn assert_refused(node: &Cluster, text: &str, request: impl FnOnce() -> String) {
    let begun = Instant::now();
    let response = request();
    let took = begun.elapsed();
    assert!(response.contains(text), "expected {text:?} in {response:.300}");
    assert!(took < scaled(Duration::from_secs(1)), "{text:?} took {took:?}");
    assert_eq!(run(node, vec![put("other", 1), range("other", "")]), Ok(2));
}

/// Returns the status, a space and the body.
fn post(node: &Cluster, path: &str, body: &[u8]) -> String {
    let (status, body) = try_http(&node.endpoint(0), "POST", path, "", body).expect("a response");
    format!("{status} {body}")
}

#[track_caller]
fn assert_status(response: &str, status: &str) {
    assert!(response.starts_with(status), "{response:.300}");
}

fn etcd_grpc(node: &Cluster) {
    let refused = |text: &str, ops: Vec<Request>| {
        assert_refused(node, text, || format!("{:?}", run(node, ops)));
    };
    assert_eq!(run(node, vec![put("large", REQUEST_BYTES - 1_024)]), Ok(1));
    refused("request is too large", vec![put("large", REQUEST_BYTES + 1)]);
    assert_eq!(run(node, vec![put(&"k".repeat(32_000), 1)]), Ok(1));
    refused("Err(", vec![put(&"k".repeat(32_001), 1)]);
    assert_eq!(run(node, vec![range("other", ""); 128]), Ok(128));
    refused("too many operations", vec![range("other", ""); 129]);

    assert_eq!(run(node, vec![put("big", MIB)]), Ok(1));
    assert_eq!(run(node, vec![range("big", ""); 63]), Ok(63));
    let text = "would read more than 64 MiB";
    refused(text, vec![range("big", ""); 64]);
    refused(text, vec![range("\0", "\0"); 128]);
    // This would be a response of 4 GB, built by every member from a value that is not stored yet.
    let mut ops = vec![put("new", MIB)];
    ops.extend(vec![Request::RequestTxn(txn(vec![range("new", ""); 64])); 63]);
    refused(text, ops);
}

fn etcd_watches(node: &Cluster) {
    let create = pb::WatchCreateRequest { key: vec![b'w'; MIB].into(), ..Default::default() };
    let request_union = Some(pb::watch_request::RequestUnion::CreateRequest(create));
    let requests = vec![pb::WatchRequest { request_union }; 33];
    block_on(async {
        let requests = tokio_stream::iter(requests).chain(tokio_stream::pending());
        let mut client = WatchClient::new(node.channel(0));
        let mut responses = client.watch(requests).await.expect("a stream").into_inner();
        for number in 1..=33 {
            let response = responses.message().await.expect("no error").expect("a response");
            assert_eq!(response.cancel_reason.contains("32 MiB of keys"), number == 33, "{number}");
        }
    });
}

fn etcd_json(node: &Cluster) {
    // In base64, "anNvbg==" is "json", "Ymln" is "big", and "eHh4" is "xxx".
    let write = |bytes: usize| {
        let body = format!(r#"{{"key":"anNvbg==","value":"{}"}}"#, "eHh4".repeat(bytes / 3));
        post(node, "/v3/kv/put", body.as_bytes())
    };
    assert_status(&write(REQUEST_BYTES - 1_024), "200");
    assert_refused(node, "request is too large", || write(REQUEST_BYTES + 3));
    assert_refused(node, "request is too large", || write(2 * REQUEST_BYTES));
    let read = |count: usize| {
        let ops = vec![r#"{"request_range":{"key":"Ymln"}}"#; count].join(",");
        post(node, "/v3/kv/txn", format!(r#"{{"success":[{ops}]}}"#).as_bytes())
    };
    assert_status(&read(63), "200");
    assert_refused(node, "would read more than 64 MiB", || read(64));
}

fn zookeeper(node: &Cluster, address: &str) {
    let mut client = Client::with_timeout(address, 0, &[0; 16], 40_000);
    assert_eq!(client.call(create(1, "/big", 0)).0, 0);
    assert_eq!(client.call(set_data("/big", &"x".repeat(1_000_000))).0, 0);
    let reads = |path: &str, count: usize| batch(22, (0..count).map(|_| get_data(path)));
    let checks =
        |count: usize| batch(14, (0..count).map(|_| Message::request(1, 13).text("/").int(-1)));
    for request in [reads("/big", 8), reads("/", 1_000), checks(10_000)] {
        assert_eq!(client.call(request).0, 0);
    }
    for request in [reads("/big", 9), reads("/big", 2_000), reads("/", 1_001), checks(10_001)] {
        assert_refused(node, "error -8.", || format!("error {}.", client.call(request).0));
    }
}

fn s3(node: &Cluster, url: &str) {
    let synod = Path::new(env!("CARGO_BIN_EXE_synod"));
    let key = || output(synod, &["object", "key", "--endpoints", &node.endpoint(0)]);
    wait_until("the key pair exists", || key().0);
    let variables = key().1;
    let pair = variables.split_whitespace().filter_map(|word| Some(word.split_once('=')?.1));
    let pair = pair.collect::<Vec<_>>().join(":");
    let file = node.folder().join("body");
    let call = |method: &str, path: &str, body: &str| {
        std::fs::write(&file, body).expect("written");
        let (data, url) = (format!("@{}", file.display()), format!("{url}/{path}"));
        let signed = ["--aws-sigv4", "aws:amz:us-east-1:s3", "-u", pair.as_str()];
        let headers = ["-H", "x-amz-content-sha256: UNSIGNED-PAYLOAD", "-H", "Expect:"];
        let request = [
            "-sm",
            "60",
            "-w",
            "\n%{http_code}",
            "-X",
            method,
            "--data-binary",
            data.as_str(),
            url.as_str(),
        ];
        let printed =
            output(Path::new("curl"), &[&signed[..], &headers[..], &request[..]].concat()).1;
        let (body, status) = printed.rsplit_once('\n').expect("a status");
        format!("{status} {body}")
    };
    wait_until("the bucket exists", || call("PUT", "box", "").starts_with("200"));
    let longest = format!("box/{}", "k".repeat(1_024));
    wait_until("objects are accepted", || call("PUT", &longest, "x").starts_with("200"));
    assert_refused(node, "KeyTooLongError", || call("PUT", &format!("{longest}k"), "x"));
    assert_status(&call("PUT", "box/large", &"x".repeat(32 * MIB)), "200");

    let delete = |inner: String| call("POST", "box?delete=", &format!("<Delete>{inner}</Delete>"));
    let keys = |count: usize| -> String {
        (0..count)
            .map(|n| format!("<Object><Key>{n:01024}</Key></Object>"))
            .collect::<Vec<_>>()
            .concat()
    };
    assert_status(&delete(keys(1_000)), "200");
    assert_refused(node, "1 to 1000 objects", || delete(keys(1_001)));
    assert_refused(node, "more than 250000 tags", || delete("<a/>".repeat(250_000)));
    assert_refused(node, "MaxMessageLengthExceeded", || delete(" ".repeat(8 * MIB)));
}

/// A snappy block that holds one literal, and claims to decode to `length` bytes.
fn snappy(length: usize, literal: &[u8]) -> Vec<u8> {
    let mut block = Vec::new();
    prost::encoding::encode_varint(length as u64, &mut block);
    block.push(0xfc);
    block.extend((literal.len() as u32 - 1).to_le_bytes());
    block.extend(literal);
    block
}

fn prometheus(node: &Cluster) {
    let query = |form: &str| post(node, "/api/v1/query_range", form.as_bytes());
    let steps = |end: usize| format!("query=1&start=0&step=1&end={end}");
    wait_until("queries are served", || query(&steps(1)).starts_with("200"));
    assert_status(&query(&steps(11_000)), "200");
    assert_refused(node, "bad_data", || query(&steps(11_001)));
    assert_status(&query(&(steps(1) + &"&a".repeat(996))), "200");
    assert_refused(node, "more than 1000 parameters", || query(&"a&".repeat(MIB)));

    let empty_messages = |path: &str, field: u8, count: usize| {
        let message = [(field << 3) | 2, 0].repeat(count);
        post(node, path, &snappy(message.len(), &message))
    };
    let (write, read) = ("/api/v1/write", "/api/v1/read");
    assert_status(&empty_messages(write, 3, 1_000_000), "204");
    assert_refused(node, "more than 1000000 items", || empty_messages(write, 3, 1_000_001));
    assert_refused(node, "body size limit exceeded", || {
        post(node, write, &snappy(32 * MIB + 1, b"x"))
    });
    assert_refused(node, "more than 64 queries", || empty_messages(read, 1, 65));
    let otlp = [0x0a_u8, 0].repeat(1_000_001);
    assert_refused(node, "413 ", || {
        let (path, kind) = ("/api/v1/otlp/v1/metrics", "Content-Type: application/x-protobuf\r\n");
        let (status, _) =
            try_http(&node.endpoint(0), "POST", path, kind, &otlp).expect("a response");
        format!("{status} ")
    });
}

#[test]
fn a_capped_node_serves_the_largest_requests_and_refuses_larger_ones() {
    // Declared first, so that it is removed after the node has ended.
    let cap = MemoryCap::new(1 << 30);
    let ports = free_ports(2);
    let zookeeper_address = format!("127.0.0.1:{}", ports[0]);
    let zookeeper_url = format!("http://{zookeeper_address}");
    let s3_url = format!("http://127.0.0.1:{}", ports[1]);
    let node = Cluster::with_settings(
        1,
        &["--listen-zookeeper-urls", &zookeeper_url, "--listen-s3-urls", &s3_url],
    );
    let id = node.nodes[0].child.as_ref().expect("running").id();
    std::fs::write(cap.0.join("cgroup.procs"), id.to_string()).expect("the node is capped");

    etcd_grpc(&node);
    etcd_watches(&node);
    etcd_json(&node);
    zookeeper(&node, &zookeeper_address);
    s3(&node, &s3_url);
    prometheus(&node);
}
