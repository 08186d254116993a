//! Tests TLS to targets and Alertmanagers: server verification, client certificates and error
//! reporting.

use crate::common;

use bytes::Bytes;
use common::{Fixture, serve_tls, serve_tls_with, tls_dir};
use http::{Request, Response};
use serde_json::Value;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use synod_monitor::ClusterContext;
use synod_testkit::scaled;

const TIMEOUT: Duration = Duration::from_secs(30);

/// Returns a configuration that scrapes this address with these TLS settings.
fn config(address: SocketAddr, tls: &str) -> String {
    let dir = tls_dir();
    let tls = tls.replace("DIR", &dir.display().to_string());
    format!(
        "scrape_configs:\n- job_name: t\n  scheme: https\n  scrape_interval: 200ms\n  static_configs: \
         [{{targets: [\"{address}\"]}}]\n  tls_config: {{{tls}}}\n"
    )
}

#[tokio::test(flavor = "multi_thread")]
async fn target_certificate_is_verified_against_the_ca() {
    let address = serve_tls("a 1\n", false).await;
    for (tls, up, reason) in [
        ("ca_file: DIR/ca.pem", "1", ""),
        ("insecure_skip_verify: true", "1", ""),
        ("ca_file: DIR/ca.pem, server_name: synod.test", "1", ""),
        ("ca_file: DIR/ca.pem, server_name: other.test", "0", "certificate"),
        ("", "0", "certificate"),
    ] {
        let fixture = Fixture::open(&config(address, tls));
        fixture.wait_for_result("sum(up)", &[("{}", up)]).await;
        let (_, targets) = fixture.get("/api/v1/targets").await;
        let error = targets["data"]["activeTargets"][0]["lastError"].to_string();
        assert!(error.contains(reason), "{tls}: {error}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn scrape_presents_client_certificate() {
    let address = serve_tls("a 1\n", true).await;
    let client_tls = "ca_file: DIR/ca.pem, cert_file: DIR/client.pem, key_file: DIR/client.key";
    for (tls, up) in [(client_tls, "1"), ("ca_file: DIR/ca.pem", "0")] {
        let fixture = Fixture::open(&config(address, tls));
        fixture.wait_for_result("sum(up)", &[("{}", up)]).await;
    }
}

/// One alert that always fires.
const RULES: &str =
    "groups: [{name: g, interval: 200ms, rules: [{alert: Always, expr: vector(1)}]}]\n";

/// The alerts that a receiver accepted.
type Taken = Arc<Mutex<Vec<Value>>>;

/// Starts a mock Alertmanager over TLS. It requires basic auth if a password is given.
async fn alertmanager(known: bool, password: &'static str) -> (SocketAddr, Taken) {
    use base64::Engine;
    let pair = base64::engine::general_purpose::STANDARD.encode(format!("synod:{password}"));
    let wanted = format!("Basic {pair}");
    let taken = Taken::default();
    let list = taken.clone();
    let address = serve_tls_with(known, move |request: Request<Bytes>| {
        let message = request.headers().get("authorization").and_then(|v| v.to_str().ok());
        let is_authorized = password.is_empty() || message == Some(&wanted);
        if is_authorized {
            assert_eq!(request.uri().path(), "/api/v2/alerts");
            let body: Value = serde_json::from_slice(request.body()).unwrap();
            list.lock().expect("the lock is not poisoned").push(body[0].clone());
        }
        let status = if is_authorized { 200 } else { 401 };
        Response::builder().status(status).body(Bytes::new()).unwrap()
    })
    .await;
    (address, taken)
}

/// Starts a monitor that sends its alert to this Alertmanager with these settings.
fn alerting(at: SocketAddr, settings: &str) -> Fixture {
    let dir = tempfile::tempdir().unwrap();
    let write = |name: &str, text: &str| {
        std::fs::write(dir.path().join(name), text).unwrap();
    };
    write("rules.yml", RULES);
    write("password", "secret\n");
    let settings = settings.replace("DIR", &tls_dir().display().to_string());
    write(
        "prometheus.yml",
        &format!(
            "rule_files: [rules.yml]\nalerting:\n  alertmanagers:\n  - scheme: https\n    \
             static_configs: [{{targets: ['{at}']}}]\n    {settings}\n"
        ),
    );
    Fixture { monitor: common::start(dir.path(), ClusterContext::standalone()), dir }
}

/// Waits until the alert is delivered (true) or an attempt fails (false).
async fn is_notified(fixture: &Fixture, at: SocketAddr, taken: &Taken) -> bool {
    let failed = format!(
        "synod_monitor_notifications_failed_total{{receiver=\"https://{at}/api/v2/alerts\"}} "
    );
    let started = Instant::now();
    loop {
        if let Some(alert) = taken.lock().expect("the lock is not poisoned").first() {
            assert_eq!(alert["labels"]["alertname"], "Always", "{alert}");
            return true;
        }
        let page = fixture.page();
        let count = page.lines().find_map(|line| line.strip_prefix(&failed));
        if count.is_some_and(|count| count != "0") {
            return false;
        }
        assert!(started.elapsed() < scaled(TIMEOUT), "neither sent nor failed: {count:?}");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn alertmanager_certificate_is_verified_against_the_ca() {
    for (settings, message) in [
        ("tls_config: {ca_file: DIR/ca.pem}", true),
        ("tls_config: {insecure_skip_verify: true}", true),
        ("tls_config: {ca_file: DIR/ca.pem, server_name: other.test}", false),
        ("timeout: 5s", false),
    ] {
        let (at, taken) = alertmanager(false, "").await;
        let fixture = alerting(at, settings);
        assert_eq!(is_notified(&fixture, at, &taken).await, message, "{settings}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn notifier_presents_client_certificate() {
    let client_tls = "ca_file: DIR/ca.pem, cert_file: DIR/client.pem, key_file: DIR/client.key";
    for (tls, message) in [(client_tls, true), ("ca_file: DIR/ca.pem", false)] {
        let (at, taken) = alertmanager(true, "").await;
        let fixture = alerting(at, &format!("tls_config: {{{tls}}}"));
        assert_eq!(is_notified(&fixture, at, &taken).await, message, "{tls}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn notifier_sends_basic_auth() {
    for (auth, message) in [
        ("basic_auth: {username: synod, password: secret}", true),
        // A relative path is resolved against the configuration's directory.
        ("basic_auth: {username: synod, password_file: password}", true),
        ("basic_auth: {username: synod, password: wrong}", false),
        ("timeout: 5s", false),
    ] {
        let (at, taken) = alertmanager(false, "secret").await;
        let fixture = alerting(at, &format!("tls_config: {{ca_file: DIR/ca.pem}}\n    {auth}"));
        assert_eq!(is_notified(&fixture, at, &taken).await, message, "{auth}");
    }
}
