//! Faults from public postmortems and issue threads. The expected location and cause were chosen
//! without knowledge of the diagnosis rules. `docs/internals/postmortems.md` has the sources and
//! the results.

use super::run_json;
use crate::common::http::{http, try_http};
use crate::common::shell::{run, synod, text, until};
use crate::common::{Cluster, block_on, free_ports};
use serde_json::Value;
use std::net::TcpListener;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};
use synod_api_proto::etcdserverpb as pb;
use synod_api_proto::etcdserverpb::kv_client::KvClient;
use synod_api_proto::etcdserverpb::watch_client::WatchClient;
use synod_testkit::{Process, scaled, skip};
use tokio::io::AsyncWriteExt;
use tokio::runtime::Runtime;
use tokio_stream::StreamExt;
use tonic::transport::Channel;

/// How long to wait for a correct verdict.
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
/// The source address of the test clients.
const CLIENT: &str = "127.0.0.1";
/// The cases that run by default. They put no load on the machine.
const DEFAULT_CASES: [&str; 2] =
    ["client that keeps a replaced key pair", "watch that retries a compacted revision"];
/// Cases that no rule diagnoses. They run only when selected by name.
const NOT_KNOWN: [&str; 4] = [
    "thousands of watchers of one busy key",
    "two machines register as one instance",
    "client that never cancels its watches",
    "route to a service without instances",
];

struct Case {
    name: &'static str,
    /// The most severe incident must contain the location and one of the cause keywords.
    location: &'static str,
    causes: &'static [&'static str],
    settings: &'static [&'static str],
    make: fn(&mut Scenario),
}

const CASES: &[Case] = &[
    Case {
        name: "client that lists everything in a loop",
        location: CLIENT,
        causes: &["large read", "expensive", "range", "lists"],
        settings: &[],
        make: Scenario::lists,
    },
    Case {
        name: "thousands of watchers of one busy key",
        location: CLIENT,
        causes: &["watchers", "watches"],
        settings: &[],
        make: Scenario::crowd,
    },
    Case {
        name: "client that keeps a replaced key pair",
        location: CLIENT,
        causes: &["access key", "key pair", "credentials", "signature"],
        settings: &["--listen-s3-urls", "http://127.0.0.1:0"],
        make: Scenario::rotation,
    },
    Case {
        name: "attribute that a service asks for is renamed",
        location: "router",
        causes: &["role"],
        settings: &["--jobs", "--job-attributes", "role=master"],
        make: Scenario::rename_label,
    },
    Case {
        name: "client that leaks connections",
        location: "127.0.0.2",
        causes: &["connections"],
        settings: &["--max-connections", "400"],
        make: Scenario::connections,
    },
    Case {
        name: "instance that passes its check and answers 500",
        location: "broken",
        causes: &["500", "5xx", "errors", "fail"],
        settings: &[],
        make: Scenario::liar,
    },
    Case {
        name: "two machines register as one instance",
        location: "localhost",
        causes: &["same name", "twice", "duplicate", "two "],
        settings: &[],
        make: Scenario::twins,
    },
    Case {
        name: "watch that retries a compacted revision",
        location: CLIENT,
        causes: &["compacted"],
        settings: &[],
        make: Scenario::stale,
    },
    Case {
        name: "port of a service is taken",
        location: "shop",
        causes: &["in use", "port"],
        settings: &["--jobs"],
        make: Scenario::squatter,
    },
    Case {
        name: "label with a value for each request",
        location: "shop_requests_total",
        causes: &["series"],
        settings: &["--monitor-series", "10000"],
        make: Scenario::labels,
    },
    Case {
        name: "client that never cancels its watches",
        location: CLIENT,
        causes: &["watchers", "watches"],
        settings: &[],
        make: Scenario::open_many_watches,
    },
    Case {
        name: "route to a service without instances",
        location: "ledger",
        causes: &["no instance"],
        settings: &[],
        make: Scenario::nowhere,
    },
];

/// A server that responds to its health check with 200, and to everything else with the given
/// status.
const BACKEND: &str = "
import http.server, sys
class Page(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(200 if self.path == '/up' else int(sys.argv[2]))
        self.send_header('Content-Length', '0')
        self.end_headers()
http.server.ThreadingHTTPServer(('127.0.0.1', int(sys.argv[1])), Page).serve_forever()";

/// A cluster with the programs and clients of one fault.
struct Scenario {
    /// Dropped first, because the runtime waits for the threads that poll it.
    lasts: Arc<()>,
    clients: Runtime,
    programs: Vec<Process>,
    port_blocker: Option<TcpListener>,
    cluster: Cluster,
}

fn put(key: String, bytes: usize) -> pb::PutRequest {
    pb::PutRequest { key: key.into(), value: vec![b'x'; bytes].into(), ..Default::default() }
}

fn watch(key: String, start_revision: i64) -> pb::WatchRequest {
    let create = pb::WatchCreateRequest { key: key.into(), start_revision, ..Default::default() };
    pb::WatchRequest { request_union: Some(pb::watch_request::RequestUnion::CreateRequest(create)) }
}

async fn pause(ms: u64) {
    tokio::time::sleep(Duration::from_millis(ms)).await;
}

impl Scenario {
    fn new(settings: &[&str]) -> Scenario {
        let mut clients = tokio::runtime::Builder::new_multi_thread();
        let clients = clients.worker_threads(2).enable_all().build().unwrap();
        let cluster = Cluster::with_settings(3, settings);
        Scenario {
            lasts: Arc::default(),
            clients,
            programs: Vec::new(),
            port_blocker: None,
            cluster,
        }
    }

    fn channel(&self) -> Channel {
        let url = format!("http://{}", self.cluster.endpoint(0));
        self.clients.block_on(async { Channel::from_shared(url).unwrap().connect_lazy() })
    }

    fn run(&self, args: &[&str]) -> String {
        let done = run(&self.cluster.endpoints(), args);
        assert!(done.status.success(), "{args:?}: {}", text(&done.stderr));
        text(&done.stdout)
    }

    fn start(&mut self, mut program: Command) {
        let child = program.stdout(Stdio::null()).stderr(Stdio::null()).spawn();
        self.programs.push(Process(child.unwrap()));
    }

    /// Starts a server and registers it as an instance of `web`.
    fn backend(&mut self, instance: &str, status: &str) {
        let port = free_ports(1)[0].to_string();
        let mut server = Command::new("python3");
        server.args(["-c", BACKEND, &port, status]);
        self.start(server);
        let address = format!("127.0.0.1:{port}");
        let check = format!("http://{address}/up");
        let mut args = vec!["service", "register", "web", "--instance", instance];
        args.extend(["--mode", "active/active", "--address", &address, "--check", &check]);
        self.start(synod(&self.cluster.endpoints(), &args));
    }

    /// Starts a load balancer, waits for a matching status, then sends it 20 requests a second.
    fn traffic(&mut self, path: &'static str, status: impl Fn(u16) -> bool) {
        let ports = free_ports(3).into_iter().map(|port| format!("127.0.0.1:{port}"));
        let [listen, pages, dns] = <[String; 3]>::try_from(ports.collect::<Vec<_>>()).unwrap();
        let args = ["proxy", "--listen", &listen, "--pages", &pages, "--dns", &dns];
        self.start(synod(&self.cluster.endpoints(), &args));
        let request = move || try_http(&listen, "GET", path, "", b"");
        until("the fault", || request().is_ok_and(|answer| status(answer.0)));
        self.repeat_every(50, move || drop(request()));
    }

    /// Repeats an action in the background at this interval.
    fn repeat_every(&self, ms: u64, mut action: impl FnMut() + Send + 'static) {
        let lasts = Arc::downgrade(&self.lasts);
        self.clients.spawn_blocking(move || {
            while lasts.strong_count() > 0 {
                action();
                std::thread::sleep(Duration::from_millis(ms));
            }
        });
    }

    fn lists(&mut self) {
        let mut kv = KvClient::new(self.channel()).max_decoding_message_size(usize::MAX);
        self.clients.block_on(async {
            for pod in 0..2_000 {
                kv.put(put(format!("pods/{pod}"), 10_000)).await.unwrap();
            }
        });
        for _ in 0..8 {
            let mut kv = kv.clone();
            let key = "pods/".into();
            let range_end = "pods0".into();
            let range_all = pb::RangeRequest { key, range_end, ..Default::default() };
            self.clients.spawn(async move {
                loop {
                    let _ = kv.range(range_all.clone()).await;
                    pause(100).await;
                }
            });
        }
    }

    fn crowd(&mut self) {
        for _ in 0..50 {
            let mut client = WatchClient::new(self.channel());
            self.clients.spawn(async move {
                let requests = tokio_stream::iter((0..100).map(|_| watch("busy".into(), 0)));
                let answers = client.watch(requests.chain(tokio_stream::pending())).await;
                let mut answers = answers.unwrap().into_inner();
                while let Ok(Some(_)) = answers.message().await {}
            });
        }
        let mut kv = KvClient::new(self.channel());
        self.clients.spawn(async move {
            loop {
                let _ = kv.put(put("busy".into(), 1_000)).await;
                pause(20).await;
            }
        });
    }

    fn rotation(&mut self) {
        let pair = self.run(&["object", "key"]);
        let values = pair.split_whitespace().filter_map(|word| Some(word.split_once('=')?.1));
        let user = values.collect::<Vec<_>>().join(":");
        let url = crate::objects::url(&self.cluster, 0);
        let write = move |path: &str| {
            let mut curl = Command::new("curl");
            curl.args(["-s", "-o", "/dev/null", "-w", "%{http_code}", "-X", "PUT", "-u", &user]);
            curl.args(["--aws-sigv4", "aws:amz:us-east-1:s3", &format!("{url}/{path}")]);
            curl.args(["-H", "x-amz-content-sha256: UNSIGNED-PAYLOAD"]);
            text(&curl.output().expect("curl runs").stdout)
        };
        until("a bucket", || write("logs") == "200");
        until("an object", || write("logs/today") == "200");
        self.run(&[
            "put",
            "synod/s3/access",
            r#"{"access_key":"NEW","secret_key":"A-LONG-SECRET"}"#,
        ]);
        until("a refusal", || write("logs/today") == "403");
        self.repeat_every(200, move || drop(write("logs/today")));
    }

    fn rename_label(&mut self) {
        let id = self.cluster.dir().join("router").display().to_string();
        let serve = format!("echo $$ >{id}; exec python3 -m http.server --bind 127.0.0.1 $PORT");
        self.run(&["deploy", "router", "--where", "role=master", "--command", "sh", "-c", &serve]);
        self.cluster.settings[2] = "role=control-plane".into();
        for node in 0..3 {
            super::stop(&mut self.cluster, node);
            self.cluster.spawn(node);
            self.cluster.wait_ready();
        }
        // An instance survives its node's restart. The fault appears only when it must be
        // rescheduled.
        let id = std::fs::read_to_string(id).expect("the file is readable");
        assert!(Command::new("kill").arg(id.trim()).status().expect("kill runs").success());
    }

    fn connections(&mut self) {
        let node = self.cluster.endpoint(0).parse().unwrap();
        self.clients.spawn(async move {
            let mut leaked = Vec::new();
            for _ in 0..700 {
                let socket = tokio::net::TcpSocket::new_v4().unwrap();
                socket.bind(([127, 0, 0, 2], 0).into()).expect("an address of the loopback");
                if let Ok(mut stream) = socket.connect(node).await {
                    let _ = stream.write_all(b"GET /version HTTP/1.1\r\nHost: x\r\n\r\n").await;
                    leaked.push(stream);
                }
                pause(if leaked.len() < 200 { 10 } else { 150 }).await;
            }
        });
    }

    fn liar(&mut self) {
        [("a", "200"), ("b", "200"), ("broken", "500")]
            .into_iter()
            .for_each(|(instance, status)| self.backend(instance, status));
        self.traffic("/web/cart", |status| status == 500);
    }

    fn twins(&mut self) {
        self.backend("localhost", "200");
        self.traffic("/web/cart", |status| status == 200);
        self.backend("localhost", "200");
    }

    fn stale(&mut self) {
        block_on(async {
            let mut kv = self.cluster.kv(0);
            let mut revision = 0;
            for _ in 0..20 {
                let written = kv.put(put("config".into(), 10)).await.unwrap();
                revision = written.into_inner().header.unwrap().revision;
            }
            kv.compact(pb::CompactionRequest { revision, physical: true }).await.unwrap();
        });
        let mut client = WatchClient::new(self.channel());
        self.clients.spawn(async move {
            loop {
                let requests = tokio_stream::once(watch("config".into(), 2));
                if let Ok(answers) = client.watch(requests.chain(tokio_stream::pending())).await {
                    let mut answers = answers.into_inner();
                    while answers.message().await.is_ok_and(|a| a.is_some_and(|a| !a.canceled)) {}
                }
                pause(50).await;
            }
        });
    }

    fn squatter(&mut self) {
        let port = free_ports(1)[0];
        self.port_blocker = Some(TcpListener::bind(("127.0.0.1", port)).unwrap());
        let serve = format!("exec python3 -m http.server --bind 127.0.0.1 {port}");
        let port = format!("http={port}");
        let mut args = vec!["deploy", "shop", "--detach", "--port", &port, "--check-path", "/"];
        args.extend(["--command", "sh", "-c", &serve]);
        self.run(&args);
    }

    fn labels(&mut self) {
        let node = self.cluster.endpoint(0);
        let mut round = 0;
        let mut push = move || {
            round = (round + 1) % 30;
            let line = |n| format!("shop_requests_total{{request=\"{round}-{n}\"}} 1\n");
            let lines: String = (0..1_000).map(line).collect();
            http(&node, "PUT", &format!("/metrics/job/shop/round/{round}"), &lines).0
        };
        assert!(push() < 300, "the first samples are taken");
        self.repeat_every(500, move || _ = push());
    }

    fn open_many_watches(&mut self) {
        let mut client = WatchClient::new(self.channel());
        self.clients.spawn(async move {
            let (sender, requests) = tokio::sync::mpsc::channel(500);
            tokio::spawn(async move {
                for n in 0..60_000 {
                    let _ = sender.send(watch(format!("orders/{n}"), 0)).await;
                    if n % 100 == 0 {
                        pause(100).await;
                    }
                }
                std::future::pending::<()>().await;
            });
            let requests = tokio_stream::wrappers::ReceiverStream::new(requests);
            let mut answers = client.watch(requests).await.unwrap().into_inner();
            while let Ok(Some(_)) = answers.message().await {}
        });
    }

    fn nowhere(&mut self) {
        self.run(&["route", "set", "*/pay", "ledger"]);
        self.traffic("/pay", |status| status >= 400);
    }

    /// Returns whether the case was diagnosed, and the last explanation.
    fn verdict(&self, case: &Case) -> (bool, Value) {
        let started = Instant::now();
        loop {
            let found = run_json(&self.cluster.endpoints(), &["explain"]);
            // A machine that runs other tests may really be too busy.
            let is_busy = |incident: &&Value| {
                incident["cause"] == "overload" || incident["cause"] == "short of CPU"
            };
            let mut incidents = found["incidents"].as_array().into_iter().flatten();
            let worst = incidents
                .find(|incident| !is_busy(incident))
                .map(Value::to_string)
                .unwrap_or_default();
            let is_named = worst.contains(case.location)
                && case.causes.iter().any(|word| worst.contains(word));
            if is_named || started.elapsed() > scaled(WAIT_TIMEOUT) {
                return (is_named, found);
            }
            std::thread::sleep(Duration::from_secs(2));
        }
    }
}

/// Whether any case's name contains one of these comma-separated strings.
pub fn has_case(names: &str) -> bool {
    CASES.iter().any(|case| names.split(',').any(|name| case.name.contains(name)))
}

/// `SYNOD_FAULTS` selects cases as it does for the catalogue.
#[test]
fn faults_from_postmortems_are_diagnosed() {
    let selected = std::env::var("SYNOD_FAULTS").unwrap_or_default();
    let is_asked = |case: &&Case| match &selected[..] {
        "" => DEFAULT_CASES.contains(&case.name),
        "all" => !NOT_KNOWN.contains(&case.name),
        names => names.split(',').any(|name| case.name.contains(name)),
    };
    if !CASES.iter().any(|case| is_asked(&case)) {
        skip("SYNOD_FAULTS selects no postmortem");
    }
    let mut missed = Vec::new();
    for case in CASES.iter().filter(is_asked) {
        let mut scene = Scenario::new(case.settings);
        (case.make)(&mut scene);
        let started = Instant::now();
        let (is_named, found) = scene.verdict(case);
        println!(
            "| {} | {is_named} | {:.0?} | {}",
            case.name,
            started.elapsed(),
            found["incidents"]
        );
        if !is_named {
            println!("{}", text(&run(&scene.cluster.endpoints(), &["doctor"]).stdout));
            missed.push(case.name);
        }
    }
    assert!(missed.is_empty(), "not named: {missed:?}");
}
