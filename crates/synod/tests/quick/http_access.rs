//! Access to HTTP endpoints and job output: anonymously, with too few permissions, with just
//! enough, and as root.

use crate::common::{etcdctl, free_ports, output};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};
use synod_testkit::{Process, scaled, wait_until};

const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// Users with a single permission. Each user's password is their name.
const ENOUGH: [(&str, &str, &[&str]); 8] = [
    ("few", "readwrite", &["app/", "--prefix"]),
    ("metrics", "read", &["synod/api/metrics"]),
    ("series", "read", &["synod/api/series"]),
    ("push", "write", &["synod/api/series"]),
    ("storage", "write", &["synod/api/storage"]),
    ("znodes", "read", &["synod/zookeeper/", "--prefix"]),
    ("services", "read", &["synod/service/", "--prefix"]),
    ("jobs", "readwrite", &["synod/job/", "--prefix"]),
];

/// Method, page, and the least privileged user who may call it; "" is anonymous, and "*" is any
/// user. A route without a row fails `every_route_has_a_row`.
pub const PAGES: &[(&str, &str, &str)] = &[
    ("GET", "/version", ""),
    ("GET", "/health", ""),
    ("GET", "/livez", ""),
    ("GET", "/readyz", ""),
    ("GET", "/-/healthy", ""),
    ("GET", "/-/ready", ""),
    ("GET", "/console", ""),
    ("GET", "/", ""),
    ("GET", "/synod/job/verify?task=a.0.1", ""),
    ("GET", "/synod/job/trust", ""),
    ("GET", "/synod/objects/key", "*"),
    ("GET", "/synod/secrets", "*"),
    ("GET", "/synod/rights", "*"),
    ("GET", "/synod/upgrade", "*"),
    ("GET", "/synod/login", "*"),
    ("GET", "/synod/console/node", "*"),
    ("POST", "/synod-archive/a/1-1/?enroll", "*"),
    ("GET", "/synod/console", "*"),
    ("POST", "/synod/console/link", "*"),
    ("POST", "/synod/console/end", "*"),
    ("POST", "/synod/console/host", "root"),
    ("GET", "/synod/console/gateway/console", "jobs"),
    ("GET", "/synod/consul", "services"),
    ("GET", "/synod/services", "services"),
    ("GET", "/synod/zookeeper", "znodes"),
    ("GET", "/metrics", "metrics"),
    ("GET", "/synod/objects", "metrics"),
    ("GET", "/synod/zones", "metrics"),
    ("POST", "/synod/objects/worker", "storage"),
    ("GET", "/synod/cell", "metrics"),
    ("GET", "/synod/events", "metrics"),
    ("GET", "/synod/leadership", "metrics"),
    ("GET", "/synod/diagnosis", "metrics"),
    ("GET", "/synod/incidents", "metrics"),
    ("GET", "/synod/incident-records", "metrics"),
    ("GET", "/synod/error-records", "metrics"),
    ("GET", "/synod/signals", "metrics"),
    ("GET", "/synod/changes", "metrics"),
    ("GET", "/synod/checks?service=a", "metrics"),
    ("GET", "/synod/node/events?name=a", "metrics"),
    ("GET", "/federate?match%5B%5D=up", "series"),
    ("GET", "/graph", "series"),
    ("GET", "/synod/usage?service=a", "series"),
    ("GET", "/api/v1/query?query=up", "series"),
    ("POST", "/api/v1/query?query=up", "series"),
    ("GET", "/api/v1/query_range?query=up&start=1&end=2&step=1", "series"),
    ("GET", "/api/v1/label/job/values", "series"),
    ("POST", "/api/v1/read", "series"),
    ("GET", "/api/v1/targets", "series"),
    ("GET", "/api/v1/rules", "series"),
    ("GET", "/api/v1/alerts", "series"),
    ("GET", "/api/v1/status/config", "series"),
    ("GET", "/api/v1/series", "series"),
    ("GET", "/api/v1/metadata", "series"),
    ("GET", "/api/v1/query_exemplars", "series"),
    ("GET", "/api/v1/metrics", "series"),
    ("GET", "/api/v1/labels", "series"),
    ("GET", "/api/v1/targets/metadata", "series"),
    ("GET", "/api/v1/scrape_pools", "series"),
    ("GET", "/api/v1/format_query", "series"),
    ("GET", "/api/v1/parse_query", "series"),
    ("GET", "/api/v1/alertmanagers", "series"),
    ("GET", "/api/v1/status", "series"),
    ("GET", "/api/v1/status/buildinfo", "series"),
    ("GET", "/api/v1/status/runtimeinfo", "series"),
    ("GET", "/api/v1/status/flags", "series"),
    ("GET", "/api/v1/status/tsdb", "series"),
    ("GET", "/api/v1/traces?service=a", "series"),
    ("POST", "/v1/metrics", "push"),
    ("POST", "/v1/traces", "push"),
    ("POST", "/opentelemetry.proto.collector.metrics.v1.MetricsService/Export", "push"),
    ("POST", "/opentelemetry.proto.collector.trace.v1.TraceService/Export", "push"),
    ("POST", "/api/v1/otlp/v1/traces", "push"),
    ("POST", "/v1/logs", "push"),
    ("POST", "/api/v1/otlp/v1/logs", "push"),
    ("POST", "/opentelemetry.proto.collector.logs.v1.LogsService/Export", "push"),
    ("POST", "/synod/series/spans", "push"),
    ("POST", "/synod/series/traces", "push"),
    ("POST", "/api/v1/write", "push"),
    ("POST", "/api/v1/otlp/v1/metrics", "push"),
    ("PUT", "/metrics/job/a", "push"),
    ("DELETE", "/metrics/job/a", "push"),
    ("GET", "/synod/job/output?task=a.0.1", "jobs"),
    ("GET", "/synod/job/ticket?task=a.0.1", "jobs"),
    ("POST", "/synod/v1/job/ping", "*"),
    ("GET", "/synod/job/relay-secret", "jobs"),
    ("GET", "/synod/job/balancer-secret", "jobs"),
    ("GET", "/synod/job/etcd-access", "jobs"),
    ("GET", "/synod/jobs", "jobs"),
    ("GET", "/synod/what-if", "jobs"),
    ("GET", "/synod/job/logs?job=a", "jobs"),
    ("GET", "/synod/applications", "jobs"),
    ("GET", "/synod/applications/state?name=a", "jobs"),
    ("GET", "/synod/applications/machine", "jobs"),
    ("GET", "/synod/applications/diff", "jobs"),
    ("GET", "/synod/applications/progress", "jobs"),
    ("GET", "/synod/objects/urls", "jobs"),
    ("GET", "/synod/job/lines?job=a", "jobs"),
    ("GET", "/synod/job/errors?job=a", "jobs"),
    ("GET", "/jaeger/api/services", "jobs"),
    ("POST", "/synod/event/container/v1/logs", "jobs"),
    ("POST", "/synod/event/container/v1/traces", "jobs"),
    ("POST", "/synod/event/container/v1/metrics", "jobs"),
    (
        "POST",
        "/synod/event/container/opentelemetry.proto.collector.logs.v1.LogsService/Export",
        "jobs",
    ),
    (
        "POST",
        "/synod/event/container/opentelemetry.proto.collector.trace.v1.TraceService/Export",
        "jobs",
    ),
    (
        "POST",
        "/synod/event/container/opentelemetry.proto.collector.metrics.v1.MetricsService/Export",
        "jobs",
    ),
    ("POST", "/synod/event/container/loki/api/v1/push", "jobs"),
    ("GET", "/ready", ""),
    ("POST", "/loki/api/v1/push", "jobs"),
    ("GET", "/loki/api/v1/labels", "jobs"),
    ("POST", "/loki/api/v1/query_range", "jobs"),
    ("GET", "/api/prom/label", "jobs"),
    ("POST", "/synod/series/requests", "jobs"),
    ("POST", "/synod/series/tasks", "jobs"),
    ("POST", "/synod/series/logs", "jobs"),
    ("POST", "/synod/series/statements", "jobs"),
    ("GET", "/synod/event/query", "jobs"),
    ("POST", "/synod/event/delete", "jobs"),
    ("POST", "/synod/event/ingest", "jobs"),
    ("POST", "/synod/event/requests", "jobs"),
    ("POST", "/synod/event/peer", "root"),
    ("GET", "/synod/job/archive?job=a", "jobs"),
    ("POST", "/synod/job/archive?job=a", "jobs"),
    // These refuse a request without a command, before they check a permission or a ticket.
    ("POST", "/synod/job/exec-ticket", "*"),
    ("POST", "/synod/job/exec", ""),
    ("GET", "/synod/job/exec-verify", ""),
    ("GET", "/synod/job/exec-recheck", ""),
    ("POST", "/synod/action/stop?name=a", "jobs"),
    ("POST", "/synod/action/restart?name=a", "jobs"),
    ("POST", "/synod/action/scale?name=a", "jobs"),
    ("POST", "/synod/action/plan/revert?name=a", "jobs"),
    ("POST", "/synod/action/revert?name=a", "jobs"),
    ("POST", "/synod/action/rollback?name=a:1", "jobs"),
    ("POST", "/synod/action/rollback-release?name=a:1", "jobs"),
    ("POST", "/synod/action/drain?name=a", "jobs"),
    ("POST", "/synod/action/undrain?name=a", "jobs"),
    ("POST", "/synod/action/save-panel?name=a", "root"),
    ("POST", "/synod/action/lead?name=a", "root"),
    ("GET", "/synod/join/cluster", ""),
    ("POST", "/synod/join/enroll", ""),
    ("POST", "/synod/join/renew", "jobs"),
    ("POST", "/synod/join/machine", ""),
    ("POST", "/synod/join/renew-balancer", "jobs"),
    ("POST", "/synod/join/promote", "root"),
    ("GET", "/synod/join/tokens", "root"),
    ("POST", "/synod/join/tokens", "root"),
    ("POST", "/synod/join/revoke", "root"),
    ("GET", "/synod/join/credentials", "root"),
    ("POST", "/synod/join/credentials", "root"),
    ("POST", "/synod/join/revoke-credential", "*"),
    ("POST", "/synod/join/delete-user", "root"),
    ("GET", "/synod/notify", "root"),
    ("POST", "/synod/notify/add", "root"),
    ("POST", "/synod/notify/test", "root"),
    ("POST", "/synod/notify/remove", "root"),
    ("GET", "/synod/notify/report", "root"),
    ("GET", "/synod/monitor/documents", "series"),
    ("GET", "/synod/monitor/nodes", "series"),
    ("GET", "/synod/monitor/availability", "series"),
    ("POST", "/synod/monitor/change", "jobs"),
    ("GET", "/synod/problems", "*"),
    ("GET", "/synod/silences", "metrics"),
    ("POST", "/synod/silences/add", "jobs"),
    ("POST", "/synod/silences/remove", "jobs"),
    // A variant spelling requires the permissions for both this endpoint and unknown ones.
    ("GET", "/synod/job/output/?task=a.0.1", "root"),
    ("POST", "/synod/diagnosis", "root"),
    ("POST", "/synod/secrets", "root"),
    ("POST", "/-/reload", "root"),
    ("PUT", "/api/v1/admin/wipe", "root"),
    ("GET", "/synod/backup", "root"),
    ("GET", "/synod/log", "root"),
    ("GET", "/synod/writes", "root"),
    ("GET", "/synod/node/log?name=a", "root"),
    ("GET", "/unheard", "root"),
];

fn spawn(dir: &Path, args: &[&str]) -> Process {
    let log = std::fs::File::create(dir.join(format!("{}.log", args[0]))).unwrap();
    let mut command = Command::new(env!("CARGO_BIN_EXE_synod"));
    let child = command.args(args).current_dir(dir).stdin(Stdio::null()).stderr(log).spawn();
    Process(child.unwrap())
}

/// Returns the status of each endpoint for this user.
fn statuses(address: &str, user: &str) -> Vec<u16> {
    let user = format!("{user}:{user}");
    let mut args = Vec::new();
    for (method, page, _) in PAGES {
        let body = if *method == "GET" { &[][..] } else { &["-d", ""] };
        let credentials = if user == ":" { &[][..] } else { &["-u", &user] };
        let curl_args = ["-sm", "10", "-o", "/dev/null", "-w", "%{http_code}\n", "-X", method];
        let curl_args = [&curl_args[..], body, credentials].concat();
        args.extend(curl_args.into_iter().map(str::to_owned));
        args.extend([format!("http://{address}{page}"), "--next".into()]);
    }
    args.pop();
    let args: Vec<&str> = args.iter().map(String::as_str).collect();
    let reported = output(Path::new("curl"), &args).1;
    reported.lines().map(|code| code.parse().unwrap()).collect()
}

/// The sources of the APIs that dispatch on the path below their route.
const DISPATCHERS: [&str; 2] = [
    include_str!("../../../keyspace/api-etcd/src/pages.rs"),
    include_str!("../../../monitoring/monitor/src/api/handlers.rs"),
];

fn paths_with_rows() -> impl Iterator<Item = &'static str> {
    PAGES.iter().filter_map(|(_, page, _)| page.split('?').next())
}

/// Returns the prefixes in the router's table of a node with all APIs.
fn routes() -> Vec<String> {
    let dir = tempfile::tempdir().unwrap();
    let ports = free_ports(2);
    let [client, peer] = [0, 1].map(|n| format!("http://127.0.0.1:{}", ports[n]));
    let listen = ["--listen-client-urls", &client, "--listen-peer-urls", &peer];
    let node = ["server", "--data-dir", "data", "--listen-http-urls", "", "--jobs"];
    let logs = ["--log-format", "json", "--log-level", "debug"];
    let _node = spawn(dir.path(), &[&node[..], &listen, &logs].concat());
    let mut log = String::new();
    wait_until("the node is ready", || {
        log = std::fs::read_to_string(dir.path().join("server.log")).unwrap_or_default();
        log.contains("ready to serve client requests")
    });
    let prefix = |line: &str| {
        let entry: serde_json::Value = serde_json::from_str(line).expect(line);
        entry["fields"]["api"].as_str().expect(line).to_owned()
    };
    log.lines().filter(|line| line.contains("added a route")).map(prefix).collect()
}

#[test]
fn every_route_has_a_row() {
    let routes = routes();
    assert!(routes.iter().any(|prefix| prefix == "/synod/jobs"), "{routes:?}");
    let route_of = |path: &str| {
        let temp_dir = format!("{path}/");
        let is_above =
            |prefix: &&String| temp_dir.starts_with(&format!("{}/", prefix.trim_end_matches('/')));
        routes.iter().filter(is_above).max_by_key(|prefix| prefix.len())
    };
    for prefix in &routes {
        assert!(
            paths_with_rows().any(|path| route_of(path) == Some(prefix)),
            "{prefix} has no row"
        );
    }
    for source in DISPATCHERS {
        let lines = source.lines().map(str::trim).filter(|line| line.starts_with("\"/"));
        let patterns = lines.filter_map(|line| Some(line.split_once(" =>")?.0));
        let paths: Vec<&str> =
            patterns.flat_map(|pattern| pattern.split('"').skip(1).step_by(2)).collect();
        assert!(!paths.is_empty(), "the match on the path has moved");
        for path in paths {
            assert!(paths_with_rows().any(|row| row == path), "{path} has no row");
        }
    }
}

#[test]
fn every_http_endpoint_checks_permissions() {
    let dir = tempfile::tempdir().unwrap();
    let ports = free_ports(3);
    let [address, peer, worker] = [0, 1, 2].map(|n| format!("127.0.0.1:{}", ports[n]));
    let client_url = format!("http://{address}");
    let peer_url = format!("http://{peer}");
    let listen = ["--listen-client-urls", &client_url, "--listen-peer-urls", &peer_url];
    let node = ["server", "--data-dir", "data", "--listen-http-urls", "", "--bcrypt-cost", "4"];
    let _node = spawn(dir.path(), &[&node[..], &listen, &["--jobs"]].concat());
    let ctl = |args: &[&str]| output(&etcdctl(), &[&["--endpoints", &client_url], args].concat());
    let started = Instant::now();
    while !ctl(&["put", "a", "1"]).0 {
        assert!(started.elapsed() < scaled(WAIT_TIMEOUT), "{:?}", ctl(&["get", "a"]));
        std::thread::sleep(Duration::from_millis(50));
    }
    for (user, right, keys) in ENOUGH {
        assert!(ctl(&["user", "add", &format!("{user}:{user}")]).0);
        assert!(ctl(&["role", "add", user]).0);
        assert!(ctl(&["user", "grant-role", user, user]).0);
        let grant = [&["role", "grant-permission", user, right], keys].concat();
        assert!(ctl(&grant).0, "{grant:?}");
    }
    assert!(ctl(&["user", "add", "root:root"]).0);
    assert!(ctl(&["auth", "enable"]).0);

    for user in ["", "root"].into_iter().chain(ENOUGH.map(|(user, ..)| user)) {
        let reported = statuses(&address, user);
        assert_eq!(reported.len(), PAGES.len());
        for ((method, page, enough), code) in PAGES.iter().zip(reported) {
            let is_allowed =
                ["", user].contains(enough) || user == "root" || *enough == "*" && !user.is_empty();
            let refused = if user.is_empty() { 401 } else { 403 };
            assert_eq!(code != refused, is_allowed, "{method} {page} as {user:?}: {code}");
            assert!(is_allowed || code == refused, "{method} {page} as {user:?}: {code}");
        }
    }

    // A worker needs only the job permissions, and serves job output to users who may read jobs.
    let as_user = ["--endpoints", &address, "--user", "jobs:jobs"];
    let worker_args = ["worker", "--name", "w1", "--listen", &worker, "--data-dir", "worker"];
    let _worker = spawn(dir.path(), &[&worker_args[..], &as_user].concat());
    let synod = |args: &[&str]| output(Path::new(env!("CARGO_BIN_EXE_synod")), args);
    let run = ["job", "run", "--anyway", "--name", "hello", "--cores", "0.01"];
    let job_args = ["--where", "node=w1", "--command", "echo", "hello"];
    let (ok, out, err) = synod(&[&run[..], &as_user, &job_args].concat());
    assert!(ok && out == "hello\n", "{out}{err}");
    let page = format!("http://{worker}/synod/job/output?task=hello.0.1");
    for user in ["x:x", "jobs:jobs", "root:root"] {
        let args = ["-so", "/dev/null", "-w", "%{http_code}", "-u", user, &page];
        assert_eq!(output(Path::new("curl"), &args).1, "401", "{user:?}");
    }
    // The worker's key is not in its records, and a ticket expires with the permission that it was
    // issued for.
    let curl = |args: &[&str]| output(Path::new("curl"), &[&["-s"][..], args].concat()).1;
    let key = std::fs::read_to_string(dir.path().join("worker/key")).expect("the worker's key");
    let records = ctl(&["--user", "root:root", "get", "synod/job/", "--prefix"]).1;
    assert!(records.contains("://worker@") && !records.contains(&key), "{records}");
    let console = curl(&["-u", "jobs:jobs", &format!("{client_url}/synod/job/logs?job=hello")]);
    assert!(console.contains(r#""stdout":"hello\n""#), "{console}");
    let code =
        |user: &str, url: &str| curl(&["-o", "/dev/null", "-w", "%{http_code}", "-u", user, url]);
    assert_eq!(code(&format!("worker:{key}"), &page), "401");
    let issue = format!("{client_url}/synod/job/ticket?task=hello.0.1");
    assert_eq!(code("few:few", &issue), "403");
    assert!(ctl(&["--user", "root:root", "user", "grant-role", "push", "jobs"]).0);
    let with_ticket = format!("{page}&ticket={}", curl(&["-u", "push:push", &issue]));
    assert_eq!(code("x:x", &with_ticket), "404", "admitted, but no run has that name");
    assert!(ctl(&["--user", "root:root", "user", "delete", "push"]).0);
    assert_eq!(code("x:x", &with_ticket), "401");
    // An unauthorized user gets a permission error, not a report that the cluster is down.
    let limited_user = ["--endpoints", &address, "--user", "few:few"];
    for command in [&["doctor"][..], &["query", "up"], &["top", "--once"], &["alerts"]] {
        let (ok, _, err) = synod(&[command, &limited_user].concat());
        assert!(!ok && err.contains("the cluster refuse"), "{command:?}: {err}");
    }
}
