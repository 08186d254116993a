//! Interoperability of real nodes with real Prometheus, promtool, and the Pushgateway client
//! library.

use crate::common;
use crate::common::synod_binary;

use common::http::{http, http_with};
use common::{Cluster, free_ports, output, peers};
use serde_json::Value;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};
use synod_testkit::{require_peer, scaled};

const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
/// A short scrape interval keeps the tests fast.
const SETTINGS: [&str; 4] = ["--monitor-scrape-ms", "200", "--monitor-sync-ms", "200"];

fn program(name: &str) -> PathBuf {
    let program = peers().join("deb/prometheus/usr/bin").join(name);
    require_peer(&program);
    program
}

/// A real Prometheus, which is killed on drop.
pub struct Prometheus {
    process: Child,
    pub address: String,
    dir: tempfile::TempDir,
}

impl Prometheus {
    pub fn start(config: &str) -> Prometheus {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("prometheus.yml"), config).unwrap();
        let address = format!("127.0.0.1:{}", free_ports(1)[0]);
        let process = Command::new(program("prometheus"))
            .current_dir(dir.path())
            .args(["--config.file=prometheus.yml", "--storage.tsdb.path=data"])
            .args(["--web.enable-remote-write-receiver", "--log.level=warn"])
            .arg("--enable-feature=native-histograms,exemplar-storage")
            .arg(format!("--web.listen-address={address}"))
            .stdin(Stdio::null())
            .stderr(std::fs::File::create(dir.path().join("log")).unwrap())
            .spawn()
            .expect("prometheus starts");
        let server = Prometheus { process, address, dir };
        let started = Instant::now();
        while std::net::TcpStream::connect(&server.address).is_err()
            || http(&server.address, "GET", "/-/ready", "").0 != 200
        {
            let log = || std::fs::read_to_string(server.dir.path().join("log")).unwrap_or_default();
            assert!(started.elapsed() < scaled(WAIT_TIMEOUT), "prometheus is not ready: {}", log());
            std::thread::sleep(Duration::from_millis(50));
        }
        server
    }
}

impl Drop for Prometheus {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// Queries any Prometheus-compatible API, and returns the first value and the full response.
fn instant_query(address: &str, query: &str) -> (Option<String>, Value) {
    let query: String = form_urlencoded::byte_serialize(query.as_bytes()).collect();
    let (_, body) = http(address, "GET", &format!("/api/v1/query?query={query}"), "");
    let answer: Value = serde_json::from_str(&body).unwrap_or_default();
    let value = answer["data"]["result"][0]["value"][1].as_str().map(str::to_owned);
    (value, answer)
}

pub fn until(address: &str, query: &str, expected: &str) {
    let started = Instant::now();
    loop {
        let (value, answer) = instant_query(address, query);
        if value.as_deref() == Some(expected) {
            return;
        }
        assert!(started.elapsed() < scaled(WAIT_TIMEOUT), "{query} is not {expected}: {answer}");
        std::thread::sleep(Duration::from_millis(100));
    }
}

#[test]
fn prometheus_scrapes_federates_remote_writes_and_reads() {
    // A scrape's timeout is at most its interval, which must leave a busy machine time to answer.
    let cluster = Cluster::with_settings(3, &["--monitor-scrape-ms", "2000"]);
    let targets: Vec<String> = (0..3).map(|n| format!("\"{}\"", cluster.endpoint(n))).collect();
    let first = cluster.endpoint(0);
    let prometheus = Prometheus::start(&format!(
        "global: {{scrape_interval: 2s, external_labels: {{from: real}}}}\n\
         scrape_configs:\n\
         - job_name: synod\n  static_configs: [{{targets: [{}]}}]\n\
         - job_name: federate\n  honor_labels: true\n  metrics_path: /federate\n  \
           params: {{'match[]': ['{{job=\"synod-etcd\"}}']}}\n  static_configs: [{{targets: [\"{first}\"]}}]\n\
         remote_write: [{{url: \"http://{first}/api/v1/write\", queue_config: {{batch_send_deadline: 200ms}}}}]\n\
         remote_read: [{{url: \"http://{first}/api/v1/read\", read_recent: true, \
           required_matchers: {{job: pushed}}}}]\n",
        targets.join(", ")
    ));
    let real = &prometheus.address;
    until(real, "count(up{job=\"synod\"} == 1)", "3");
    until(real, "sum(etcd_server_is_leader{job=\"synod\"})", "1");
    // Federation returns what the node has scraped from all three.
    until(real, "count(etcd_server_has_leader{job=\"synod-etcd\"})", "3");
    // Remote write delivers Prometheus's samples with its external label.
    until(&first, "count(up{job=\"synod\",from=\"real\"} == 1)", "3");
    // Remote read returns a series pushed only to Synod. Prometheus also matches on its external
    // labels.
    let (status, reported) = http(&first, "PUT", "/metrics/job/pushed/from/real", "only_here 42\n");
    assert_eq!(status, 200, "{reported}");
    until(real, "only_here{job=\"pushed\"}", "42");
    // Every node responds with the data of all nodes.
    let typed_metric = "# TYPE typed_here counter\n# HELP typed_here So.\ntyped_here 1\n";
    assert_eq!(http(&first, "PUT", "/metrics/job/pushed/typed/yes", typed_metric).0, 200);
    for node in 0..3 {
        let instant_query = |path: &str| http(&cluster.endpoint(node), "GET", path, "").1;
        let page = instant_query("/federate?match%5B%5D=only_here");
        assert!(page.lines().any(|l| l.starts_with("only_here{") && l.contains(" 42 ")), "{page}");
        let known = instant_query("/api/v1/metadata?metric=typed_here");
        assert!(known.contains(r#"{"type":"counter","help":"So.","unit":""}"#), "{known}");
    }
}

#[test]
fn synod_scrapes_and_writes_to_a_real_prometheus() {
    let prometheus = Prometheus::start("global: {scrape_interval: 1s}\n");
    let real = prometheus.address.clone();
    let dir = tempfile::tempdir().unwrap();
    let config = dir.path().join("prometheus.yml").to_string_lossy().into_owned();
    let text = format!(
        "global: {{scrape_interval: 500ms, external_labels: {{from: synod}}}}\n\
         scrape_configs: [{{job_name: real, static_configs: [{{targets: [\"{real}\"]}}]}}]\n\
         remote_write: [{{url: \"http://{real}/api/v1/write\", queue_config: {{batch_send_deadline: 200ms}}}}]\n"
    );
    std::fs::write(&config, text).unwrap();
    let (checked, _, reported) = output(&program("promtool"), &["check", "config", &config]);
    assert!(checked, "{reported}");
    let settings = [&SETTINGS[..], &["--monitor-config", &config]].concat();
    let cluster = Cluster::with_settings(1, &settings);
    let node = cluster.endpoint(0);
    until(&node, "count(prometheus_build_info{job=\"real\"})", "1");
    until(&real, "count(prometheus_build_info{job=\"real\",from=\"synod\"})", "1");
    until(&real, "count(etcd_server_has_leader{job=\"synod-etcd\"})", "1");
    // SIGHUP reloads the changed configuration.
    let text = std::fs::read_to_string(&config)
        .expect("the file is readable")
        .replace("job_name: real", "job_name: other");
    std::fs::write(&config, text).unwrap();
    cluster.signal(0, "-HUP");
    until(&node, "count(up{job=\"other\"} == 1)", "1");
    // An invalid configuration does not stop the node.
    std::fs::write(&config, "scrape_configs: 1").unwrap();
    cluster.signal(0, "-HUP");
    let started = Instant::now();
    while !cluster.log(0).contains("cannot reload the monitor's configuration") {
        assert!(started.elapsed() < scaled(WAIT_TIMEOUT), "{}", cluster.log(0));
        std::thread::sleep(Duration::from_millis(50));
    }
    until(&node, "count(up{job=\"other\"} == 1)", "1");
}

#[test]
fn promtool_queries_a_node() {
    let cluster = Cluster::with_settings(1, &SETTINGS);
    let node = cluster.endpoint(0);
    until(&node, "count(up)", "1");
    let url = format!("http://{node}");
    let run = |args: &[&str]| {
        let (ok, out, reported) = output(&program("promtool"), args);
        assert!(ok, "{args:?}: {out}{reported}");
        out
    };
    assert!(run(&["query", "instant", &url, "up"]).contains("up{"));
    assert!(run(&["query", "range", "--step=1s", &url, "up"]).contains("up{"));
    assert!(run(&["query", "series", "--match=up", &url]).contains("instance="));
    assert!(run(&["query", "labels", &url, "job"]).contains("synod-etcd"));
    let (ok, _, reported) = output(&program("promtool"), &["query", "instant", &url, "rate(up)"]);
    assert!(!ok && reported.contains("expected type range vector"), "{reported}");
    let (status, page) = http(&node, "GET", "/metrics", "");
    assert_eq!(status, 200);
    // The linter may warn about names; only parse errors matter here.
    let mut lint = Command::new(program("promtool"))
        .args(["check", "metrics"])
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()
        .expect("promtool runs");
    std::io::Write::write_all(&mut lint.stdin.take().expect("stdin is piped"), page.as_bytes())
        .unwrap();
    let reported = lint.wait_with_output().unwrap();
    let reported = String::from_utf8_lossy(&reported.stderr).into_owned();
    assert!(!reported.contains("error while linting"), "{reported}");
}

#[test]
fn pushgateway_client_pushes_and_deletes() {
    let cluster = Cluster::with_settings(1, &SETTINGS);
    let node = cluster.endpoint(0);
    let script = "\
import sys\n\
from prometheus_client import CollectorRegistry, Counter, Gauge, Histogram\n\
from prometheus_client import push_to_gateway, pushadd_to_gateway, delete_from_gateway\n\
r = CollectorRegistry()\n\
Counter('runs', 'Runs.', ['kind'], registry=r).labels('full').inc(3)\n\
Gauge('left', 'Left.', registry=r).set(7)\n\
Histogram('took', 'Took.', registry=r).observe(0.3)\n\
at = sys.argv[1]\n\
push_to_gateway(at, job='batch', registry=r, grouping_key={'path': '/var/tmp', 'none': ''})\n\
r = CollectorRegistry()\n\
Gauge('left', 'Left.', registry=r).set(8)\n\
pushadd_to_gateway(at, job='batch', registry=r, grouping_key={'path': '/var/tmp', 'none': ''})\n\
push_to_gateway(at, job='gone', registry=r)\n\
delete_from_gateway(at, job='gone')\n";
    let (ok, out, reported) = output(&peers().join("py/bin/python"), &["-c", script, &node]);
    assert!(ok, "{out}{reported}");
    until(&node, "runs_total{kind=\"full\",path=\"/var/tmp\",job=\"batch\"}", "3");
    until(&node, "left{job=\"batch\"}", "8");
    until(&node, "took_bucket{le=\"0.5\",job=\"batch\"}", "1");
    assert_eq!(instant_query(&node, "left{job=\"gone\"}").0, None);
}

#[test]
fn query_fans_out_and_warns_about_unreachable_nodes() {
    let mut cluster = Cluster::with_settings(3, &SETTINGS);
    for node in 0..3 {
        until(&cluster.endpoint(node), "count(up{job=\"synod-etcd\"} == 1)", "3");
    }
    let (status, reported) = http(&cluster.endpoint(0), "PUT", "/metrics/job/x", "only_here 42\n");
    assert_eq!(status, 200, "{reported}");
    for node in 0..3 {
        until(&cluster.endpoint(node), "only_here", "42");
        // Each member's series appears exactly once on every node.
        until(&cluster.endpoint(node), "count(up{job=\"synod-etcd\"} == 1)", "3");
    }
    let endpoint = cluster.endpoint(1);
    let local = http(&endpoint, "GET", "/api/v1/query?query=only_here&nodes=local", "").1;
    assert!(local.contains("\"result\":[]"), "{local}");
    for path in
        ["/api/v1/labels", "/api/v1/label/__name__/values", "/api/v1/series?match[]=only_here"]
    {
        let (status, body) = http(&endpoint, "GET", path, "");
        let expected = if path.ends_with("labels") { "job" } else { "only_here" };
        assert!(
            status == 200 && body.contains(expected) && !body.contains("warnings"),
            "{path}: {body}"
        );
    }
    // The latest push to any node defines a group, and a delete on any node removes it.
    let push = |node: usize, method: &str, body: &str| {
        let (status, reported) = http(&cluster.endpoint(node), method, "/metrics/job/y", body);
        assert!((200..300).contains(&status), "{reported}");
    };
    push(0, "PUT", "moving 1\nstaying 5\n");
    push(1, "POST", "moving 2\n");
    for node in 0..3 {
        until(&cluster.endpoint(node), "moving", "2");
        until(&cluster.endpoint(node), "staying", "5");
        until(&cluster.endpoint(node), "count(push_time_seconds{job=\"y\"})", "1");
    }
    push(2, "DELETE", "");
    for node in 0..3 {
        until(&cluster.endpoint(node), "count({job=\"y\"}) or vector(0)", "0");
    }
    cluster.kill(0);
    let started = Instant::now();
    loop {
        let (value, answer) = instant_query(&endpoint, "only_here");
        let warnings = answer["warnings"].to_string();
        if value.is_none() && warnings.contains("node n0") && warnings.contains("did not respond") {
            break;
        }
        assert!(started.elapsed() < scaled(WAIT_TIMEOUT), "{answer}");
        std::thread::sleep(Duration::from_millis(100));
    }
    let reported = Command::new(synod_binary())
        .args(["query", "only_here", "--endpoints", &endpoint])
        .output()
        .expect("synod runs");
    assert!(String::from_utf8_lossy(&reported.stderr).contains("node n0"), "{reported:?}");
}

/// Pushes a histogram of six observations, as an OpenTelemetry SDK would.
fn push_native(node: &str) {
    let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
    let time_ns = now.expect("the clock is after 1970").as_nanos().to_string();
    let point = serde_json::json!({
        "timeUnixNano": time_ns, "count": "6", "sum": 9.5, "scale": 0, "zeroCount": "1",
        "positive": {"offset": -1, "bucketCounts": ["2", "1", "2"]},
    });
    let body = serde_json::json!({"resourceMetrics": [{
        "resource": {"attributes": [{"key": "service.name", "value": {"stringValue": "shop"}}]},
        "scopeMetrics": [{"metrics": [{"name": "took", "unit": "s", "exponentialHistogram":
            {"aggregationTemporality": 2, "dataPoints": [point]}}]}],
    }]});
    let path = "/api/v1/otlp/v1/metrics";
    let kind = "Content-Type: application/json\r\n";
    let (status, reported) = http_with(node, "POST", path, kind, &body.to_string());
    assert_eq!((status, &*reported), (200, "{}"));
}

/// Returns the output of `synod query`.
fn query_output(node: &str, args: &[&str]) -> String {
    let run = Command::new(synod_binary())
        .args(["query", "--endpoints", node])
        .args(args)
        .output()
        .expect("synod runs");
    assert!(run.status.success(), "{args:?}: {}", String::from_utf8_lossy(&run.stderr));
    String::from_utf8(run.stdout).unwrap()
}

#[test]
fn native_histograms_are_shown_and_federated() {
    let cluster = Cluster::with_settings(1, &SETTINGS);
    let node = cluster.endpoint(0);
    until(&node, "count(up)", "1");
    push_native(&node);
    let fine = "{count:6, sum:9.5, [-1e-128,1e-128]:1, (0.5,1]:2, (1,2]:1, (2,4]:2}";
    let output = query_output(&node, &["took_seconds"]);
    assert_eq!(output, format!("took_seconds{{job=\"shop\"}}  {fine}\n"));
    let drawn = query_output(&node, &["took_seconds", "--range", "30s", "--step", "1s"]);
    assert!(drawn.contains("histogram counts: 6 to 6, last 6"), "{drawn}");

    let job = |extra: &str| {
        format!(
            "global: {{scrape_interval: 500ms, scrape_timeout: 400ms}}\nscrape_configs:\n- job_name: f\n  \
             honor_labels: true\n  metrics_path: /federate\n  \
             params: {{'match[]': ['took_seconds', 'up']}}\n  \
             static_configs: [{{targets: [\"{node}\"]}}]\n{extra}"
        )
    };
    // Federate into real Prometheus, and into another Synod at a lower resolution.
    let prometheus = Prometheus::start(&job(""));
    until(&prometheus.address, "histogram_count(took_seconds{job=\"shop\"})", "6");
    until(&prometheus.address, "histogram_sum(took_seconds{job=\"shop\"})", "9.5");
    until(&prometheus.address, "count(up{job=\"synod-etcd\"})", "1");
    let config = tempfile::NamedTempFile::new().unwrap();
    let bounds = "  scrape_native_histograms: true\n  native_histogram_min_bucket_factor: 4\n";
    std::fs::write(config.path(), job(bounds)).unwrap();
    let path = config.path().to_str().unwrap();
    let settings = [&SETTINGS[..], &["--monitor-config", path]].concat();
    let other = Cluster::with_settings(1, &settings);
    let other = other.endpoint(0);
    until(&other, "histogram_count(took_seconds{job=\"shop\"})", "6");
    // An empty label in the scraped data is not replaced by the target's label.
    let coarse = "{count:6, sum:9.5, [-1e-128,1e-128]:1, (0.25,1]:2, (1,4]:3}";
    let output = query_output(&other, &["took_seconds"]);
    assert_eq!(output, format!("took_seconds{{job=\"shop\"}}  {coarse}\n"));
}
