//! Loki's API on a real node: what a shipper pushes, and what Grafana asks.

use crate::common::Cluster;
use crate::common::http::http_with;
use crate::common::shell::{succeeds, synod, until};
use base64::prelude::{BASE64_STANDARD, Engine};
use serde_json::{Value, json};
use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Duration;

const SECOND_NS: i64 = 1_000_000_000;
const MINUTE_NS: i64 = 60 * SECOND_NS;

/// A client whose password is its name. Without a name, it sends no credentials.
struct Client {
    address: String,
    user: &'static str,
}

impl Client {
    fn send(&self, method: &str, path: &str, content_type: &str, body: &str) -> (u16, String) {
        let mut headers = format!("Content-Type: {content_type}\r\n");
        if !self.user.is_empty() {
            let credentials = BASE64_STANDARD.encode(format!("{0}:{0}", self.user));
            headers += &format!("Authorization: Basic {credentials}\r\n");
        }
        http_with(&self.address, method, &format!("/loki/api/v1/{path}"), &headers, body)
    }

    fn push(&self, streams: Value) -> (u16, String) {
        self.send("POST", "push", "application/json", &json!({"streams": streams}).to_string())
    }

    fn try_get(&self, path: &str, params: &[(&str, &str)]) -> (u16, String) {
        let query = form_urlencoded::Serializer::new(String::new()).extend_pairs(params).finish();
        self.send("GET", &format!("{path}?{query}"), "text/plain", "")
    }

    #[track_caller]
    fn get(&self, path: &str, params: &[(&str, &str)]) -> Value {
        let (status, body) = self.try_get(path, params);
        assert_eq!(status, 200, "{path} {params:?}: {body}");
        serde_json::from_str(&body).unwrap()
    }
}

/// Returns the start of a minute that has passed.
fn recent_minute_ns() -> i64 {
    (synod_clock::now_ms() as i64 / 60_000 - 5) * MINUTE_NS
}

#[test]
fn pushed_lines_answer_grafanas_requests() {
    let cluster = Cluster::start(1);
    let loki = Client { address: cluster.endpoint(0), user: "" };
    let start_ns = recent_minute_ns();
    let at = |offset_ns: i64| (start_ns + offset_ns).to_string();

    let streams = json!([
        {"stream": {"application": "shop", "app": "web", "kind": "Pod"}, "values": [
            [at(1), "level=INFO customer=余额 took=5ms"],
            [at(2), "level=INFO customer=acme took=7ms"],
            [at(MINUTE_NS + 1), "\u{1b}[31mdeclined\u{1b}[0m", {"trace_id": "ab12", "user.id": "7"}],
        ]},
        {"stream": {"job": "cron"}, "values": [[at(3), "done"], [at(20 * MINUTE_NS), "from the future"]]},
    ]);
    let (status, reason) = loki.push(streams);
    assert!(status == 400 && reason.starts_with("1 of 5 lines were not stored"), "{reason}");

    // Lines come with exact times, in the direction that was asked for.
    let start = at(0);
    let end = at(2 * MINUTE_NS);
    let get = |path, params: &[(&str, &str)]| {
        loki.get(path, &[params, &[("start", &start), ("end", &end)]].concat())
    };
    let lines = |params: &[(&str, &str)]| get("query_range", params)["data"]["result"].take();
    let info = ("query", r#"{service="web"} |= "INFO""#);
    assert_eq!(lines(&[info])[0]["values"][0], json!([at(2), "level=INFO customer=acme took=7ms"]));
    assert_eq!(lines(&[info])[0]["stream"]["detected_level"], "info");
    assert_eq!(
        lines(&[info, ("direction", "FORWARD"), ("limit", "1")])[0]["values"],
        json!([[at(1), "level=INFO customer=余额 took=5ms"]])
    );
    assert_eq!(
        lines(&[("query", r#"{application="shop"} | trace_id="ab12" | drop app"#)]),
        json!([{
            "stream": {"application": "shop", "exported_kind": "Pod", "kind": "log", "service": "web", "trace_id": "ab12", "user_id": "7"},
            "values": [[at(MINUTE_NS + 1), "\u{1b}[31mdeclined\u{1b}[0m"]],
        }])
    );

    // Metrics, and the query with which Grafana tests a data source.
    let seconds = start_ns / SECOND_NS;
    assert_eq!(
        lines(&[("query", r#"sum(count_over_time({app="web"}[1m]))"#), ("step", "60000ms")]),
        json!([{"metric": {}, "values": [[seconds + 60, "2"], [seconds + 120, "1"]]}])
    );
    let instant =
        |query, time| loki.get("query", &[("query", query), ("time", time)])["data"].take();
    assert_eq!(instant("vector(1)+vector(1)", "4000000000")["result"][0]["value"][1], "2");
    assert_eq!(instant("1+1", &end)["result"], json!([seconds + 120, "2"]));
    assert_eq!(
        instant(r#"sum by (customer) (count_over_time({app="web"} | took < 6ms [5m]))"#, &end)["result"],
        json!([{"metric": {"customer": "余额"}, "value": [seconds + 120, "1"]}])
    );

    // The index.
    let names = ["app", "application", "exported_kind", "job", "kind", "service"];
    assert_eq!(get("labels", &[])["data"], json!(names));
    assert_eq!(get("label/application/values", &[])["data"], json!(["default", "shop"]));
    assert_eq!(
        get("label/service/values", &[("query", r#"{job="cron"}"#)])["data"],
        json!(["cron"])
    );
    assert_eq!(
        get("series", &[("match[]", r#"{job="cron"}"#), ("match[]", r#"{service="cron"}"#)])["data"],
        json!([{"application": "default", "job": "cron", "kind": "log", "service": "cron"}])
    );
    assert_eq!(
        get("index/stats", &[("query", r#"{job="cron"}"#)]),
        json!({"streams": 1, "chunks": 0, "entries": 1, "bytes": 4})
    );
    let all = ("query", r#"{service=~".+"}"#);
    assert_eq!(
        get("index/volume", &[all])["data"]["result"][1],
        json!({"metric": {"service": "cron"}, "value": [seconds + 120, "4"]})
    );
    let by_job = [all, ("targetLabels", "job"), ("aggregateBy", "labels"), ("step", "1m")];
    assert_eq!(
        get("index/volume_range", &by_job)["data"]["result"],
        json!([{"metric": {"job": ""}, "values": [[seconds + 60, "4"]]}])
    );
    let form = "application/x-www-form-urlencoded";
    assert!(loki.send("POST", "series", form, "match%5B%5D=%7B%7D").1.contains("cron"));
    assert!(loki.get("status/buildinfo", &[])["version"].is_string());

    // Gaps and refusals.
    let old = loki.get("query_range", &[all, ("since", "400d")]);
    assert!(old["warnings"][0].as_str().unwrap().contains("retention"), "{old}");
    for (path, params, status, words) in [
        ("query_range", &[("query", "{a=")][..], 400, "expected a string"),
        ("query_range", &[all, ("start", "soon")], 400, "start"),
        ("query_range", &[all, ("interval", "1s")], 501, "interval"),
        ("query", &[all], 400, "query_range"),
        ("index/stats", &[("query", "{}[1s])) + sum(rate({}")], 400, "range"),
        ("tail", &[all], 400, "WebSocket"),
        ("patterns", &[all], 501, "/loki/api/v1/patterns"),
        ("push", &[], 405, "POST"),
    ] {
        let refusal = loki.try_get(path, params);
        assert!(refusal.0 == status && refusal.1.contains(words), "{path} {params:?}: {refusal:?}");
    }
}

#[test]
fn a_tail_gets_new_lines_and_their_fields_are_detected() {
    let cluster = Cluster::start(1);
    let loki = Client { address: cluster.endpoint(0), user: "" };
    let push = |line: &str| {
        let values = [[recent_minute_ns().to_string(), line.to_owned()]];
        loki.push(json!([{"stream": {"application": "shop"}, "values": values}])).0 == 204
    };
    until("the first push", || push("took=5ms customer=acme"));

    let mut socket = TcpStream::connect(&loki.address).unwrap();
    socket.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
    let headers = "Host: a\r\nConnection: Upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Version: 13\r\n\
                   Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==";
    write!(socket, "GET /loki/api/v1/tail?query=%7B%7D HTTP/1.1\r\n{headers}\r\n\r\n").unwrap();

    let mut received = Vec::new();
    let mut read_until = |text: &str| {
        while !String::from_utf8_lossy(&received).contains(text) {
            let mut buffer = [0; 4096];
            let length = socket.read(&mut buffer).unwrap();
            assert!(length > 0, "{}", String::from_utf8_lossy(&received));
            received.extend(&buffer[..length]);
        }
    };
    read_until("s3pPLMBiTxaQ9kYGzzhZRbK+xOo=");
    read_until("customer=acme");
    assert!(push("took=1s customer=余额"));
    read_until("customer=余额");

    let all = [("query", "{}")];
    let took =
        json!({"label": "took", "type": "duration", "cardinality": 2, "parsers": ["logfmt"]});
    assert!(loki.get("detected_fields", &all)["fields"].as_array().unwrap().contains(&took));
    assert_eq!(loki.get("detected_field/customer/values", &all)["values"], json!(["acme", "余额"]));
}

#[test]
fn a_team_pushes_and_reads_only_its_own_application() {
    let cluster = Cluster::with_settings(1, &["--bcrypt-cost", "4"]);
    let address = cluster.endpoint(0);
    for user in ["root", "ann"] {
        let (password, mut typed) = std::io::pipe().unwrap();
        writeln!(typed, "{user}").unwrap();
        drop(typed);
        assert!(
            synod(&address, &["user", "add", user]).stdin(password).status().unwrap().success()
        );
    }
    for line in ["role grant-application ann shop", "user grant-role ann ann", "auth enable"] {
        succeeds(&address, line, &[]);
    }

    let [ann, root] = ["ann", "root"].map(|user| Client { address: address.clone(), user });
    let stream = |application: &str, line: &str| json!({"stream": {"application": application}, "values": [[recent_minute_ns().to_string(), line]]});
    until("the first push", || root.push(json!([stream("blog", "by root")])).0 == 204);
    assert_eq!(ann.push(json!([stream("shop", "by ann")])).0, 204);
    for other in ["blog", ""] {
        assert_eq!(ann.push(json!([stream("shop", "refused"), stream(other, "refused")])).0, 403);
    }

    let all = [("query", "{}")];
    assert_eq!(root.get("index/stats", &all)["entries"], 2);
    assert_eq!(ann.get("index/stats", &all)["entries"], 1);
    assert_eq!(ann.get("label/application/values", &[])["data"], json!(["shop"]));
    assert_eq!(ann.try_get("query_range", &[("query", r#"{application="blog"}"#)]).0, 403);
}
