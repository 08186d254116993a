//! Consul's catalog and checks against real nodes, without third-party clients.

use crate::common::consul::{Consul, start_cluster};
use crate::common::http::http;
use crate::common::output;
use serde_json::{Value, json};
use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicU16, Ordering};
use synod_testkit::{Process, wait_until};

const SYNOD: &str = env!("CARGO_BIN_EXE_synod");

#[track_caller]
fn put(api: &Consul, path: &str, body: &Value) {
    let reply = api.call("PUT", path, &body.to_string());
    assert_eq!(reply.status, 200, "{path}: {reply:?}");
}

fn status(api: &Consul, check: &str) -> Value {
    api.get("agent/checks").json()[check]["Status"].clone()
}

/// Starts a web server that redirects `/old`, and answers other paths with the returned status.
fn web_server() -> (u16, Arc<AtomicU16>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port();
    let status = Arc::new(AtomicU16::new(200));
    let current = status.clone();
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let lines = BufReader::new(&stream).lines().map_while(Result::ok);
            let head: String = lines.take_while(|line| !line.is_empty()).collect();
            let code =
                if head.starts_with("GET /old") { 302 } else { current.load(Ordering::Relaxed) };
            let _ = write!(
                stream,
                "HTTP/1.1 {code} X\r\nLocation: /\r\nContent-Length: 6\r\n\r\nsecret"
            );
        }
    });
    (port, status)
}

#[test]
fn checks_run_and_survive_a_restart() {
    let (mut cluster, apis) = start_cluster(1);
    let (api, (port, code)) = (&apis[0], web_server());
    let url = format!("http://127.0.0.1:{port}/old");
    let checks = json!([
        {"CheckID": "http", "HTTP": url, "Interval": "1s"},
        {"CheckID": "direct", "HTTP": url, "Interval": "1s", "DisableRedirects": true, "Status": "passing"},
        {"CheckID": "tcp", "TCP": format!("127.0.0.1:{port}"), "Interval": "1s"},
        {"CheckID": "ttl", "TTL": "1s", "Status": "passing"},
    ]);
    put(api, "agent/service/register", &json!({"Name": "web", "Checks": checks}));
    for (check, expected) in
        [("http", "passing"), ("direct", "critical"), ("tcp", "passing"), ("ttl", "critical")]
    {
        wait_until(&format!("{check} is {expected}"), || status(api, check) == expected);
    }
    let listed = api.get("agent/checks");
    assert!(listed.body.contains("TTL expired") && !listed.body.contains("secret"), "{listed:?}");
    let metrics = http(&cluster.endpoint(0), "GET", "/metrics", "").1;
    assert!(metrics.contains("synod_consul_agent_checks{status=\"critical\"} 2\n"), "{metrics}");
    let page = http(&cluster.endpoint(0), "GET", "/synod/consul", "").1;
    let page: Value = serde_json::from_str(&page).unwrap();
    assert!(
        page["services"][0]["status"] == "critical" && page["failing"][1]["id"] == "ttl",
        "{page}"
    );

    cluster.kill(0);
    code.store(429, Ordering::Relaxed);
    cluster.spawn(0);
    wait_until("the check runs again", || {
        api.try_call("GET", "health/state/warning", "")
            .is_ok_and(|reply| reply.body.contains("429"))
    });
}

#[test]
fn failing_check_ends_its_sessions_on_every_node() {
    let (_cluster, apis) = start_cluster(3);
    put(&apis[0], "agent/service/register", &json!({"Name": "db", "Check": {"TTL": "1h"}}));
    let settings = r#"{"Node": "n0", "ServiceChecks": [{"ID": "service:db"}], "LockDelay": "0s"}"#;
    let refused = apis[1].call("PUT", "session/create", settings);
    assert!(refused.status == 500 && refused.body.contains("critical state"), "{refused:?}");
    for ending in ["agent/check/fail/service:db", "agent/service/deregister/db"] {
        put(&apis[0], "agent/check/pass/service:db", &Value::Null);
        let id = apis[1].session(settings);
        assert!(apis[2].put(&format!("kv/lock?acquire={id}"), ""));
        put(&apis[0], "agent/check/warn/service:db", &Value::Null);
        assert_eq!(apis[2].get("kv/lock").json()[0]["Session"], id);
        put(&apis[0], ending, &Value::Null);
        assert_eq!(apis[2].get(&format!("session/info/{id}")).json(), json!([]));
        wait_until("the lock is free", || apis[2].get("kv/lock").json()[0]["Session"].is_null());
    }
}

#[test]
fn catalog_and_registry_list_each_others_services() {
    let (cluster, apis) = start_cluster(1);
    let api = &apis[0];
    let at = cluster.endpoint(0);
    let listed = || output(Path::new(SYNOD), &["service", "list", "web", "--endpoints", &at]).1;
    put(api, "agent/service/register", &json!({"Name": "web", "ID": "w1", "Port": 81}));
    wait_until("the registry has the service", || listed().contains("127.0.0.1:81"));

    let mut native = Command::new(SYNOD);
    native.args(["service", "register", "web", "--instance", "w2", "--endpoints", &at]);
    native.args(["--mode", "active/active", "--address", "127.0.0.1:82"]);
    let native = Process::spawn(native.stdout(Stdio::null()).stderr(Stdio::null()));
    let ids = |path: &str| {
        let entries = api.get(path).json();
        entries
            .as_array()
            .unwrap()
            .iter()
            .map(|entry| entry["Service"]["ID"].clone())
            .collect::<Value>()
    };
    wait_until("the catalog has both, once", || {
        ids("health/service/web?passing") == json!(["w1", "web/w2"])
    });

    let mut index = api.get("health/service/web").index;
    drop(native);
    wait_until("a blocking query reports the end of the instance", || {
        let reply = api.get(&format!("health/service/web?index={index}"));
        index = reply.index;
        !reply.body.contains("w2")
    });
    put(api, "agent/service/deregister/w1", &Value::Null);
    wait_until("the registry drops the service", || !listed().contains("127.0.0.1:81"));
}
