//! Tests against a real Alertmanager (Debian's package): it accepts our alerts, notifies its
//! receiver, and silences and resolves them.

use crate::common;

use bytes::Bytes;
use common::{Fixture, serve};
use http::{Method, Request, Response, StatusCode};
use serde_json::{Value, json};
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant, SystemTime};
use synod_monitor::ClusterContext;
use synod_testkit::{require_peer, scaled};

const TIMEOUT: Duration = Duration::from_secs(40);

/// An Alertmanager process, killed on drop.
struct Alertmanager {
    process: Child,
    port: u16,
    dir: tempfile::TempDir,
}

impl Alertmanager {
    fn start(receiver: &str) -> Alertmanager {
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../..");
        let package = root.join("target/peers/deb/prometheus-alertmanager/usr");
        let package = package.canonicalize().unwrap_or(package);
        let program = package.join("bin/prometheus-alertmanager");
        require_peer(&program);
        let dir = tempfile::tempdir().unwrap();
        let config = format!(
            "route: {{receiver: hook, group_by: [alertname], group_wait: 100ms, group_interval: 500ms, \
             repeat_interval: 1h}}\nreceivers: [{{name: hook, webhook_configs: [{{url: '{receiver}'}}]}}]\n"
        );
        std::fs::write(dir.path().join("am.yml"), config).unwrap();
        let port = free_port();
        let log = std::fs::File::create(dir.path().join("log")).unwrap();
        // The packaged binary expects its templates at their install path. The package is not
        // installed, so run it in private namespaces with its own `/usr/share`.
        let mount_script = "mount --bind \"$1\" /usr/share && shift && exec \"$@\"";
        let process = Command::new("unshare")
            .current_dir(dir.path())
            .args(["--map-root-user", "--mount", "sh", "-c", mount_script, "sh"])
            .args([package.join("share"), program])
            .args(["--config.file=am.yml", "--storage.path=data", "--cluster.listen-address="])
            .arg(format!("--web.listen-address=127.0.0.1:{port}"))
            .stdout(Stdio::null())
            .stderr(log)
            .spawn()
            .unwrap();
        let server = Alertmanager { process, port, dir };
        let started = Instant::now();
        while server.request("GET", "/-/ready", "").is_none() {
            let log = std::fs::read_to_string(server.dir.path().join("log")).unwrap_or_default();
            assert!(started.elapsed() < scaled(TIMEOUT), "{log}");
            std::thread::sleep(Duration::from_millis(50));
        }
        server
    }

    /// Sends a request and returns the body if the status is 200.
    fn request(&self, method: &str, path: &str, body: &str) -> Option<String> {
        let mut connection = TcpStream::connect(("127.0.0.1", self.port)).ok()?;
        connection.set_read_timeout(Some(scaled(Duration::from_secs(10)))).ok()?;
        write!(
            connection,
            "{method} {path} HTTP/1.0\r\nHost: 127.0.0.1\r\nContent-Type: application/json\r\n\
             Content-Length: {}\r\n\r\n{body}",
            body.len()
        )
        .ok()?;
        let mut answer = String::new();
        connection.read_to_string(&mut answer).ok()?;
        let (head, body) = answer.split_once("\r\n\r\n")?;
        head.contains(" 200 ").then(|| body.to_owned())
    }

    fn alerts(&self) -> Vec<Value> {
        let body = self.request("GET", "/api/v2/alerts", "").unwrap();
        serde_json::from_str(&body).unwrap()
    }
}

impl Drop for Alertmanager {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// Returns a currently free port below the ephemeral range.
fn free_port() -> u16 {
    let first = std::process::id().wrapping_mul(137);
    let ports = (0..20_000).map(|i| 10_500 + (first.wrapping_add(i) % 20_000) as u16);
    let free = |port: &u16| TcpListener::bind(("127.0.0.1", *port)).is_ok();
    ports.into_iter().find(free).unwrap()
}

async fn until<T>(description: &str, mut look: impl FnMut() -> Option<T>) -> T {
    let started = Instant::now();
    loop {
        if let Some(found) = look() {
            return found;
        }
        assert!(started.elapsed() < scaled(TIMEOUT), "{description}");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 3)]
async fn alertmanager_groups_silences_and_resolves_our_alerts() {
    let received: Arc<Mutex<Vec<Value>>> = Arc::default();
    let list = received.clone();
    let hook = serve(move |request: Request<Bytes>| {
        let body = serde_json::from_slice(request.body()).unwrap();
        list.lock().expect("the lock is not poisoned").push(body);
        Response::new(Bytes::new())
    })
    .await;
    let server = Alertmanager::start(&format!("http://{hook}/"));
    let dir = tempfile::tempdir().unwrap();
    let rules = "groups: [{name: g, interval: 200ms, rules: [{alert: High, expr: x > 5, \
                 labels: {severity: page}, annotations: {summary: '{{ $labels.job }}: {{ $value }}'}}]}]";
    std::fs::write(dir.path().join("r.yml"), rules).unwrap();
    let config = format!(
        "global: {{external_labels: {{region: eu}}}}\nrule_files: [r.yml]\nalerting:\n  alertmanagers:\n  \
         - static_configs: [{{targets: ['127.0.0.1:{}']}}]\n",
        server.port
    );
    std::fs::write(dir.path().join("prometheus.yml"), config).unwrap();
    let fixture = Fixture { monitor: common::start(dir.path(), ClusterContext::standalone()), dir };
    let push = async |job: &str, value: u32| {
        let text = format!("x {value}\n");
        let answer = fixture.send(Method::PUT, &format!("/metrics/job/{job}"), &[], text).await;
        assert_eq!(answer.status(), StatusCode::OK);
    };

    push("a", 6).await;
    let message = until("the receiver is notified", || {
        received.lock().expect("the lock is not poisoned").first().cloned()
    })
    .await;
    assert_eq!(
        (&message["status"], &message["groupLabels"]),
        (&json!("firing"), &json!({"alertname": "High"}))
    );
    let labels = json!({"alertname": "High", "job": "a", "region": "eu", "severity": "page"});
    assert_eq!(message["alerts"][0]["labels"], labels);
    assert_eq!(message["alerts"][0]["annotations"], json!({"summary": "a: 6"}));
    let known = server.alerts();
    assert_eq!(known.len(), 1);
    assert_eq!(known[0]["status"]["state"], "active");
    // The fingerprint identifies the alert. Our webhooks compute it the same way.
    assert_eq!(known[0]["fingerprint"], message["alerts"][0]["fingerprint"]);

    let time = |from_now: u64| {
        let instant = SystemTime::now() + Duration::from_secs(from_now);
        humantime::format_rfc3339_millis(instant).to_string()
    };
    let silence = json!({
        "matchers": [{"name": "job", "value": "b", "isRegex": false, "isEqual": true}],
        "startsAt": time(0), "endsAt": time(600), "createdBy": "a test", "comment": "not b",
    });
    server.request("POST", "/api/v2/silences", &silence.to_string()).unwrap();
    push("b", 7).await;
    until("the other is silenced", || {
        let alerts = server.alerts();
        let b = alerts.iter().find(|a| a["labels"]["job"] == "b")?;
        (b["status"]["state"] == "suppressed").then_some(())
    })
    .await;

    push("a", 1).await;
    let end = until("the receiver gets the resolution", || {
        let received = received.lock().expect("the lock is not poisoned");
        received.iter().find(|m| m["status"] == "resolved").cloned()
    })
    .await;
    assert_eq!(end["alerts"][0]["labels"], labels);
    let received = received.lock().expect("the lock is not poisoned");
    let of_b = received.iter().any(|m| m["alerts"].to_string().contains("\"job\":\"b\""));
    assert!(!of_b, "a silenced alert was sent: {received:?}");
}
