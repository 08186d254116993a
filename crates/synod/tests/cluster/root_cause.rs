//! The diagnosis of an application whose requests fail although its health checks pass.

use crate::common::http::try_http;
use crate::common::shell::{run, synod, text, until};
use crate::common::{Cluster, free_ports};
use serde_json::Value;
use std::process::Stdio;
use std::time::Duration;
use synod_testkit::{Process, wait_for};

/// Without an argument, fails every request. With a balancer's address, calls `db` through it, and
/// passes on every fourth of its failures. The health check always passes.
const APP: &str = "
import http.client, http.server, itertools, os, sys
calls = itertools.count()
def status(path):
    if path == '/up':
        return 200
    if len(sys.argv) == 1:
        return 500
    db = http.client.HTTPConnection(sys.argv[1], timeout=5)
    db.request('GET', '/db/')
    failed = db.getresponse().status >= 500
    db.close()
    return 500 if failed and next(calls) % 4 == 0 else 200
class App(http.server.BaseHTTPRequestHandler):
    protocol_version = 'HTTP/1.1'
    def do_GET(self):
        self.send_response(status(self.path))
        self.send_header('Content-Length', '0')
        self.end_headers()
    def log_message(self, *args): pass
http.server.ThreadingHTTPServer(('127.0.0.1', int(os.environ['PORT'])), App).serve_forever()";

fn stdout(endpoints: &str, args: &[&str]) -> String {
    let output = run(endpoints, args);
    let out = text(&output.stdout);
    let err = text(&output.stderr);
    assert!(output.status.success(), "synod {args:?}: {out}{err}");
    out
}

fn get(address: &str, path: &str) -> String {
    try_http(address, "GET", path, "", b"").map_or_else(|e| e.to_string(), |(_, body)| body)
}

/// Returns the ranked incident in a list, if it names `db`.
fn blames_db(incidents: &Value) -> Option<Value> {
    let is_it =
        |incident: &&Value| incident["cause"] == "clients suffer" && incident["node"] == "db";
    incidents.as_array()?.iter().find(is_it).cloned()
}

#[test]
fn service_that_fails_from_its_first_request_is_named_as_the_origin() {
    let mut ports = free_ports(9);
    let [front, pages, dns] = [(); 3].map(|()| format!("127.0.0.1:{}", ports.remove(0)));
    let first = ports.iter().min().unwrap();
    let last = ports.iter().max().unwrap();
    let offer = format!("ports={first}-{last}");
    let cluster = Cluster::with_settings(1, &["--jobs", "--job-offer", &offer]);
    let endpoints = cluster.endpoints();
    let mut proxy =
        synod(&endpoints, &["proxy", "--listen", &front, "--pages", &pages, "--dns", &dns]);
    let _proxy = Process::spawn(proxy.stdout(Stdio::null()));
    until("the node's offer", || text(&run(&endpoints, &["job", "nodes"]).stdout).contains("n0"));
    let options = ["--cores", "0.3", "--check-path", "/up", "--command", "python3", "-c", APP];
    stdout(&endpoints, &[&["deploy", "db"][..], &options[..]].concat());
    stdout(&endpoints, &[&["deploy", "web"][..], &options[..], &[&front[..]][..]].concat());

    let (diagnosis, incident) = wait_for("a verdict on db", Duration::from_secs(50), || {
        for _ in 0..12 {
            get(&front, "/web/");
        }
        let json = stdout(&endpoints, &["explain", "--output", "json"]);
        let diagnosis: Value = serde_json::from_str(&json).unwrap();
        let names_both = |entry: &Value| entry["harm"].to_string().contains("share of web");
        match blames_db(&diagnosis["incidents"]).filter(names_both) {
            Some(incident) => Ok((diagnosis, incident)),
            None => {
                let series = get(&endpoints, "/api/v1/query?query=synod_service_requests_total");
                Err(format!("{json}\nseries: {series}\nlog: {}", cluster.log(0)))
            }
        }
    });
    assert_ne!(incident["certainty"], "certain", "{incident}");
    assert!(incident["harm"].to_string().contains("5xx share of db is 100 %"), "{incident}");
    let incidents = diagnosis["incidents"].as_array().unwrap();
    assert!(
        incidents.iter().all(|entry| entry["node"] != "web"),
        "web is only a victim: {diagnosis}"
    );

    let brief = stdout(&endpoints, &["explain"]);
    assert!(brief.contains("at db") && !brief.contains("not visible: "), "{brief}");

    let report = stdout(&endpoints, &["explain", "--all"]);
    for part in ["at db", "runner-up web", "not visible: "] {
        assert!(report.contains(part), "{part:?} is missing: {report}");
    }
    assert!(!report.contains("All is well") && !report.contains("restart it"), "{report}");

    wait_for("the history", Duration::from_secs(10), || {
        let history = get(&endpoints, "/synod/incidents");
        blames_db(&serde_json::from_str::<Value>(&history).unwrap_or_default()).ok_or(history)
    });
    let recorded = stdout(&endpoints, &["explain", "--all", "--at", "0s"]);
    assert!(recorded.contains("runner-up web"), "{recorded}");
    for service in ["web", "db"] {
        stdout(&endpoints, &["job", "stop", service]);
    }
}

/// Polls its configuration, takes a lock, and fails every request once the key holds `broken`.
const CONFIGURED_APP: &str = "
import base64, http.server, json, os, sys, threading, time, urllib.request
def call(path, **body):
    url = sys.argv[1] + path
    return json.load(urllib.request.urlopen(url, json.dumps(body).encode()))
encode = lambda text: base64.b64encode(text.encode()).decode()
broken = False
def poll():
    global broken
    lease = call('/v3/lease/grant', TTL=60)['ID']
    while True:
        broken = 'kvs' in call('/v3/kv/range', key=encode('config/shop/broken'))
        call('/v3/lock/unlock', key=call('/v3/lock/lock', name=encode('cart-7'), lease=lease)['key'])
        call('/v3/lease/keepalive', ID=lease)
        time.sleep(1)
threading.Thread(target=poll, daemon=True).start()
class App(http.server.BaseHTTPRequestHandler):
    protocol_version = 'HTTP/1.1'
    def do_GET(self):
        self.send_response(500 if broken and self.path != '/up' else 200)
        self.send_header('Content-Length', '0')
        self.end_headers()
    def log_message(self, *args): pass
http.server.ThreadingHTTPServer(('127.0.0.1', int(os.environ['PORT'])), App).serve_forever()";

#[test]
fn verdict_names_the_changed_key_that_the_origin_uses() {
    let mut ports = free_ports(6);
    let [front, pages, dns] = [(); 3].map(|()| format!("127.0.0.1:{}", ports.remove(0)));
    let first = ports.iter().min().unwrap();
    let last = ports.iter().max().unwrap();
    let offer = format!("ports={first}-{last}");
    let settings = ["--jobs", "--job-offer", &offer, "--monitor-scrape-ms", "1000"];
    let cluster = Cluster::with_settings(1, &settings);
    let endpoints = cluster.endpoints();
    let mut proxy =
        synod(&endpoints, &["proxy", "--listen", &front, "--pages", &pages, "--dns", &dns]);
    let _proxy = Process::spawn(proxy.stdout(Stdio::null()));
    until("the node's offer", || text(&run(&endpoints, &["job", "nodes"]).stdout).contains("n0"));
    let url = format!("http://{}", endpoints.trim_start_matches("http://"));
    let command = ["--check-path", "/up", "--command", "python3", "-c", CONFIGURED_APP, &url];
    stdout(&endpoints, &[&["deploy", "shop", "--cores", "0.3"][..], &command[..]].concat());

    wait_for("the counts of keys and locks", Duration::from_secs(20), || {
        let page = get(&endpoints, "/metrics");
        let has_series =
            |labels| page.contains(&format!(r#"requests_total{{service="shop",{labels}}}"#));
        let is_counted = has_series(r#"resource="key",name="config/shop/",operation="read""#)
            && has_series(r#"resource="lock",name="cart-",operation="acquire""#);
        if is_counted { Ok(()) } else { Err(page) }
    });
    stdout(&endpoints, &["put", "config/shop/broken", "yes"]);
    stdout(&endpoints, &["put", "config/other/broken", "yes"]);
    wait_for("a verdict with the change", Duration::from_secs(60), || {
        for _ in 0..12 {
            get(&front, "/shop/");
        }
        let report = stdout(&endpoints, &["explain"]);
        let change = "A key with the prefix config/shop/, which shop uses, was changed";
        if report.contains(change) { Ok(()) } else { Err(report) }
    });
    stdout(&endpoints, &["job", "stop", "shop"]);
}
