//! The limits of Prometheus's API.

use super::{MEMORY, MIB, RequestResult, check, concat_map, post};
use crate::common::Cluster;
use prost::encoding::encode_varint;
use std::time::{SystemTime, UNIX_EPOCH};
use synod_testkit::wait_until;

const WRITE: &str = "/api/v1/write";
const READ: &str = "/api/v1/read";

/// A snappy block that holds one literal, and claims to decode to `length` bytes.
fn snappy(length: usize, literal: &[u8]) -> Vec<u8> {
    let mut block = Vec::new();
    encode_varint(length as u64, &mut block);
    block.push(0xfc);
    block.extend((literal.len() as u32 - 1).to_le_bytes());
    block.extend(literal);
    block
}

/// Encodes a protobuf field that holds a string or a message.
fn field(tag: u8, bytes: &[u8]) -> Vec<u8> {
    let mut encoded = vec![(tag << 3) | 2];
    encode_varint(bytes.len() as u64, &mut encoded);
    encoded.extend(bytes);
    encoded
}

fn number(tag: u8, value: u64) -> Vec<u8> {
    let mut encoded = vec![tag << 3];
    encode_varint(value, &mut encoded);
    encoded
}

pub fn queries(node: &Cluster) {
    let range = |form: String| post(node, "/api/v1/query_range", "", form.as_bytes());
    let instant =
        |query: String| post(node, "/api/v1/query", "", format!("query={query}").as_bytes());
    let steps = |end: usize| range(format!("query=1&start=0&step=1&end={end}"));
    wait_until("queries are served", || steps(1).is_ok());
    let parameters = |count: usize| instant(format!("1{}", "&a".repeat(count - 1)));
    let address = |count: usize| {
        post(node, &format!("/api/v1/query?query=1{}", "&a".repeat(count - 1)), "", b"")
    };
    let length = |bytes: usize| instant(format!("1{}", "+".repeat(bytes - 1)));
    let nesting = |levels: usize| instant(format!("{}1{}", "(".repeat(levels), ")".repeat(levels)));
    let pattern = |times: usize| instant(format!("m{{a=~\"([a-z]{{1000}}){{{times}}}\"}}"));
    // Each step counts as two samples: the number and the vector.
    let samples = |steps: usize| instant(format!("count_over_time(vector(1)[{steps}s:1s])"));
    check(
        node,
        &[
            ("steps", 11_000, 11_001, "bad_data", &steps),
            ("parameters in a form", 1_000, 1_001, "more than 1000 parameters", &parameters),
            ("parameters in an address", 1_000, 1_001, "more than 1000 parameters", &address),
            ("query", MIB, MIB + 1, "longer than 1048576 bytes", &length),
            ("nesting", 98, 101, "deeper than 100 levels", &nesting),
            ("regular expression", 1, 1_000, "bad_data", &pattern),
            ("samples", 1, 50_000_002, "too many samples", &samples),
            ("memory of a query", 8_000_000, 8_500_000, MEMORY, &samples),
        ],
    );
}

pub fn writes_and_reads(node: &Cluster) {
    let send = |path: &str, headers: &str, message: &[u8]| {
        post(node, path, headers, &snappy(message.len(), message))
    };
    let items = |count: usize| send(WRITE, "", &field(3, b"").repeat(count));
    // The declared size decides, so a size beyond the limit needs no body of that size.
    let decompressed = |bytes: usize| match bytes > 32 * MIB {
        true => post(node, WRITE, "", &snappy(bytes, b"x")),
        false => send(WRITE, "", &field(15, &vec![0xff; bytes - 5])),
    };
    let long_value = "x".repeat(60_000);
    // A series uses four symbols of 60,010 bytes together, and counts with 60,074.
    let symbols = |series: usize| {
        let table = ["", "__name__", "m", "l", long_value.as_str()].map(|s| field(4, s.as_bytes()));
        let message = [table.concat(), field(5, &field(1, &[1, 2, 3, 4])).repeat(series)].concat();
        let kind = "Content-Type: application/x-protobuf;proto=io.prometheus.write.v2.Request\r\n";
        send(WRITE, kind, &message)
    };

    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_millis() as u64;
    let label = |name: &str, value: &str| {
        field(1, &[field(1, name.as_bytes()), field(2, value.as_bytes())].concat())
    };
    let series = |n: usize| {
        let name = label("__name__", "wide");
        let wide = label("l", &format!("{n}{long_value}"));
        field(1, &[name, wide, field(2, &number(2, now))].concat())
    };
    assert_eq!(send(WRITE, "", &(0..100).map(series).collect::<Vec<_>>().concat()), Ok(()));
    let read = |queries: usize, matchers: usize, name: &str| {
        let matcher = field(3, &[field(2, b"__name__"), field(3, name.as_bytes())].concat());
        let query = [number(1, now - 1), number(2, now + 1), matcher.repeat(matchers)].concat();
        send(READ, "", &field(1, &query).repeat(queries))
    };
    let queries = |count: usize| read(count, 1, "none");
    let matchers = |count: usize| read(1, count, "none");
    let wide_reads = |count: usize| read(count, 1, "wide");
    check(
        node,
        &[
            ("items", 1_000_000, 1_000_001, "more than 1000000 items", &items),
            ("body", 32 * MIB, 32 * MIB + 1, "body size limit exceeded", &decompressed),
            ("symbols", 1_117, 1_118, "symbol references expand to more than", &symbols),
            ("queries of a read", 64, 65, "more than 64 queries", &queries),
            ("matchers of a read", 256, 257, "256 matchers", &matchers),
            ("memory of a read", 8, 64, MEMORY, &wide_reads),
        ],
    );
}

pub fn pushes(node: &Cluster) {
    let otlp = |message: &[u8]| -> RequestResult {
        post(node, "/api/v1/otlp/v1/metrics", "Content-Type: application/x-protobuf\r\n", message)
    };
    let items = |count: usize| otlp(&field(1, b"").repeat(count));
    // Every point repeats the service's name of 30 kB.
    let points = |count: usize| {
        let name = field(2, &field(1, "x".repeat(30_000).as_bytes()));
        let resource = field(1, &field(1, &[field(1, b"service.name"), name].concat()));
        let metric = [field(1, b"m"), field(5, &field(1, b"").repeat(count))].concat();
        otlp(&field(1, &[resource, field(2, &field(2, &metric))].concat()))
    };
    // Every line repeats the job's name of 16 kB.
    let lines = |count: usize| {
        let body = concat_map(count, |n| format!("pushed{{n=\"{n}\"}} 1\n"));
        post(node, &format!("/metrics/job/{}", "j".repeat(16_000)), "", body.as_bytes())
    };
    let empty_lines = |count: usize| post(node, "/metrics/job/j", "", &b"\n".repeat(count));
    check(
        node,
        &[
            ("OTLP items", 1_000_000, 1_000_001, "more than 1000000 items", &items),
            ("memory of an OTLP push", 5_000, 20_000, MEMORY, &points),
            ("lines", 1_000_000, 1_000_001, "more than 1000000 items", &empty_lines),
            ("memory of a pushed group", 500, 12_000, MEMORY, &lines),
        ],
    );
}
