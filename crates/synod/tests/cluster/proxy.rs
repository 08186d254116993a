//! The load balancer with real instances and agents, one of which dies.

use crate::common;

use common::http::{http, try_http};
use common::shell::{run, synod, text, until};
use common::{Cluster, free_ports};
use std::io::{BufRead, BufReader};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::time::{Duration, Instant};
use synod_testkit::scaled;

/// A keep-alive web server that responds to every GET with its name.
const WEB: &str = "
import http.server, sys
class Web(http.server.BaseHTTPRequestHandler):
    protocol_version = 'HTTP/1.1'
    def do_GET(self):
        self.send_response(200)
        self.send_header('Content-Length', str(len(sys.argv[1])))
        self.end_headers()
        self.wfile.write(sys.argv[1].encode())
    def log_message(self, *args): pass
http.server.ThreadingHTTPServer(('127.0.0.1', int(sys.argv[2])), Web).serve_forever()";

/// A process that is killed on drop.
struct Process(Child);

impl Process {
    fn start(command: &mut Command) -> Process {
        let command = command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        Process(command.spawn().unwrap())
    }

    /// kill -9.
    fn kill(&mut self) {
        self.0.kill().unwrap();
        self.0.wait().unwrap();
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// A web server and its agent.
fn instance(endpoints: &str, name: &str, port: u16) -> [Process; 2] {
    let port_text = port.to_string();
    let web = Process::start(Command::new("python3").args(["-c", WEB, name, &port_text]));
    let address = format!("127.0.0.1:{port}");
    let args = ["service", "register", "web", "--instance", name, "--mode", "active/active"];
    let check = format!("tcp:{address}");
    // The default TTL is too short for a busy machine, and these tests kill no agent.
    let extra = ["--address", &address, "--check", &check, "--ttl", "15"];
    [web, Process::start(&mut synod(endpoints, &[&args[..], &extra].concat()))]
}

#[test]
fn round_robin_drops_no_requests_when_instance_dies() {
    let mut cluster = Cluster::start(3);
    let at = cluster.endpoints();
    let ports = free_ports(4);
    let front = format!("127.0.0.1:{}", ports[2]);
    let pages = format!("127.0.0.1:{}", ports[3]);
    let _proxy = Process::start(&mut synod(&at, &["proxy", "--listen", &front, "--pages", &pages]));
    let mut a = instance(&at, "a", ports[0]);
    let _b = instance(&at, "b", ports[1]);
    let page = |path: &str| try_http(&pages, "GET", path, "", b"").map_or(String::new(), |p| p.1);
    until("both", || page("/metrics").contains("haproxy_backend_active_servers{proxy=\"web\"} 2"));

    let get = || http(&front, "GET", "/web/", "");
    let first = get();
    let second = get();
    assert_ne!(first, second);
    for _ in 0..5 {
        assert_eq!([get(), get()], [first.clone(), second.clone()]);
    }

    let done = AtomicUsize::new(0);
    std::thread::scope(|scope| {
        for _ in 0..8 {
            scope.spawn(|| {
                for _ in 0..150 {
                    let (status, body) = get();
                    assert_eq!(status, 200, "{body}");
                    done.fetch_add(1, SeqCst);
                }
            });
        }
        until("half of the load", || done.load(SeqCst) >= 400);
        a[0].kill();
    });
    assert_eq!(done.load(SeqCst), 1_200);
    let failing = || text(&run(&at, &["service", "list", "web"]).stdout).contains(" failing");
    until("the failed check", failing);

    // Without a quorum, the proxy keeps its last routing table.
    cluster.kill(0);
    cluster.kill(1);
    until("its age", || page("/").contains(" s old: "));
    assert_eq!(get(), (200, "b".into()));
}

/// The proxy watches through a member that stops responding without closing the connection.
#[test]
fn proxy_sees_changes_when_its_member_is_paused() {
    let cluster = Cluster::start(3);
    let at = cluster.endpoints();
    let ports = free_ports(3);
    let front = format!("127.0.0.1:{}", ports[1]);
    let pages = format!("127.0.0.1:{}", ports[2]);
    let _proxy = Process::start(&mut synod(&at, &["proxy", "--listen", &front, "--pages", &pages]));
    let known = || try_http(&front, "GET", "/web/", "", b"").is_ok_and(|(status, _)| status == 200);
    until("the proxy", || {
        try_http(&pages, "GET", "/", "", b"").is_ok_and(|p| p.1.contains("date"))
    });
    cluster.signal(0, "-STOP");
    // Agents need another member, too.
    let other_endpoints = [cluster.endpoint(1), cluster.endpoint(2)].join(",");
    let _a = instance(&other_endpoints, "a", ports[0]);
    let started = Instant::now();
    until("the instance", known);
    // Connection keepalives alone would take more than twice as long to detect this.
    assert!(started.elapsed() < scaled(Duration::from_secs(10)), "{:?}", started.elapsed());
    cluster.signal(0, "-CONT");
}

/// Tests gRPC proxying with Synod's own client, by registering the members as instances of a
/// service.
#[test]
fn proxy_balances_grpc_across_cluster_members() {
    let cluster = Cluster::start(3);
    let at = cluster.endpoints();
    let ports = free_ports(2);
    let front = format!("127.0.0.1:{}", ports[0]);
    let pages = format!("127.0.0.1:{}", ports[1]);
    let agent = |i: usize| {
        let name = i.to_string();
        let address = cluster.endpoint(i);
        let check = format!("tcp:{address}");
        let args = ["service", "register", "etcd", "--instance", &name, "--mode", "active/active"];
        let extra = ["--address", &address, "--check", &check, "--weight", "3"];
        Process::start(&mut synod(&at, &[&args[..], &extra].concat()))
    };
    let _agents: Vec<_> = (0..3).map(agent).collect();
    let args = ["proxy", "--service", "etcd", "--listen", &front, "--pages", &pages];
    let _proxy = Process::start(&mut synod(&at, &args));
    let metrics = || try_http(&pages, "GET", "/metrics", "", b"").map_or(String::new(), |p| p.1);
    until("all", || metrics().contains("haproxy_backend_active_servers{proxy=\"etcd\"} 3"));
    assert!(metrics().contains("haproxy_server_weight{proxy=\"etcd\",server=\"0\"} 3"));
    for n in 0..6 {
        let key = format!("k{n}");
        let value = format!("v{n}");
        assert!(run(&front, &["put", &key, &value]).status.success());
        assert_eq!(text(&run(&front, &["get", &key]).stdout).trim(), value);
    }
    // A long-lived stream.
    let mut watch = synod(&front, &["watch", "w"]);
    let watch = watch.stdout(Stdio::piped()).spawn().unwrap();
    let mut watch = Process(watch);
    let mut lines = BufReader::new(watch.0.stdout.take().unwrap()).lines();
    until("the watch", || {
        run(&at, &["put", "w", "now"]).status.success()
            && metrics().contains("haproxy_backend_current_sessions{proxy=\"etcd\"} 1")
    });
    assert!(run(&at, &["put", "w", "now"]).status.success());
    let line = lines.next().unwrap().unwrap();
    assert!(line.contains('w'), "{line}");
    for i in 0..3 {
        let row = format!(
            "haproxy_server_http_responses_total{{proxy=\"etcd\",server=\"{i}\",code=\"2xx\"}} 0"
        );
        assert!(!metrics().contains(&row), "{i} got nothing");
    }
}

#[test]
fn services_register_through_consul_agent_api() {
    let cluster = Cluster::start(1);
    let at = cluster.endpoints();
    let ports = free_ports(3);
    let front = format!("127.0.0.1:{}", ports[0]);
    let pages = format!("127.0.0.1:{}", ports[1]);
    let dir = cluster.dir().join("registered").display().to_string();
    let args = ["proxy", "--listen", &front, "--pages", &pages, "--register", &dir];
    let start = || Process::start(&mut synod(&at, &args));
    let put = |path: &str, body: &str| {
        try_http(&pages, "PUT", &format!("/v1/agent/{path}"), "", body.as_bytes()).map(|a| a.0)
    };
    let web = ports[2].to_string();
    let _web = Process::start(Command::new("python3").args(["-c", WEB, "a", &web]));
    let mut proxy = start();
    let checked = format!(
        r#"{{"Name": "web", "ID": "a", "Port": {web}, "Check": {{"TCP": "127.0.0.1:{web}", "Interval": "100ms"}}}}"#
    );
    let reports = r#"{"name": "job", "port": 1, "check": {"ttl": "30s"}}"#;
    until("a registration", || put("service/register", &checked).is_ok_and(|status| status == 200));
    assert_eq!(put("service/register", reports).ok(), Some(200));
    assert_eq!(put("check/pass/service:job", "").ok(), Some(200));
    let served =
        || try_http(&front, "GET", "/web/", "", b"").is_ok_and(|(status, _)| status == 200);
    until("the service", served);
    let active = || text(&run(&at, &["service", "health", "job"]).stdout).starts_with("1 active");
    until("the self-reporting instance", active);
    let health = |target: &str| http(&pages, "GET", &format!("/v1/health/service/{target}"), "").1;
    let status_is = |target: &str, status: &str| {
        until(status, || health(target).contains(&format!(r#""Status":"{status}""#)));
    };
    assert_eq!(put("check/warn/service:job?note=slow", "").ok(), Some(200));
    status_is("job", "warning");
    assert!(health("job").contains("slow") && health("job?passing") == "[]" && active());
    assert_eq!(put("check/update/service:job", r#"{"Status": "passing"}"#).ok(), Some(200));
    status_is("job?passing", "passing");
    let registration = r#"{"Name": "early", "Tags": ["Blue"], "Port": 1, "Check": {"TTL": "60s", "Status": "passing"}}"#;
    assert_eq!(put("service/register", registration).ok(), Some(200));
    status_is("early?tag=blue&dc=dc1", "passing");
    assert_eq!(health("early?node-meta=rack:1"), "[]");
    assert!(health("early?dc=elsewhere").starts_with("No path to datacenter"));
    let program = r#"{"Name": "x", "Port": 1, "Check": {"HTTP": "exec:true"}}"#;
    assert_eq!(put("service/register", program).ok(), Some(400));
    // Registering again with a different definition replaces the previous one.
    let tagged = checked.replacen('{', r#"{"Tags": ["blue"], "Meta": {"team": "red"}, "#, 1);
    assert_eq!(put("service/register", &tagged).ok(), Some(200));
    let list = ["service", "list", "web", "--output", "json"];
    until("the tag", || text(&run(&at, &list).stdout).contains("blue"));
    until("the tagged service", served);
    // Registrations survive a proxy restart.
    let brief = r#"{"Name": "brief", "Port": 1, "Check": {"TTL": "1s", "Status": "passing"}}"#;
    assert_eq!(put("service/register", brief).ok(), Some(200));
    let reports = reports.replace("30s", "600s");
    assert_eq!(put("service/register", &reports).ok(), Some(200));
    status_is("job", "critical");
    assert_eq!(put("check/warn/service:job?note=before", "").ok(), Some(200));
    proxy.kill();
    until("its sessions to end", || !text(&run(&at, &list).stdout).contains("blue") && !active());
    let _proxy = start();
    until("the service again", served);
    for path in ["/v1/health/service/web", "/v1/catalog/service/web", "/v1/agent/services"] {
        let body = http(&pages, "GET", path, "").1;
        assert!(body.contains(r#""team":"red""#), "{path}: {body}");
    }
    // So does a TTL check's status, until it expires.
    status_is("job", "warning");
    assert!(health("job").contains("before"));
    until("a report that is too old", || health("brief").contains("no health report received yet"));
    assert_eq!(put("service/deregister/a", "").ok(), Some(200));
    until("it to end", || !served());
    assert_eq!(put("service/deregister/a", "").ok(), Some(404));
}
