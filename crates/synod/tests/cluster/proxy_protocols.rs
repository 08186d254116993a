//! Real clients reach real servers through the load balancer.

use crate::common;
use crate::prometheus::Prometheus;

use common::http::{http, try_http};
use common::shell::{synod, until};
use common::{Cluster, free_ports, output, peers};
use std::path::Path;
use std::process::{Command, Stdio};
use synod_testkit::{Process, require_program};

fn start(command: &mut Command) -> Process {
    Process::spawn(command.stdin(Stdio::null()).stdout(Stdio::null()))
}

fn python() -> Command {
    let mut command = Command::new(peers().join("py/bin/python"));
    command.arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/cluster/common/through.py"));
    command
}

/// A page whose script fills it in.
const PAGE: &str = "<title>x</title><p id=p>no</p><script>fetch('data').then(r => r.text()).then(t => \
                    { document.getElementById('p').textContent = 'script got ' + t })</script>";

/// A balancer in front of a gRPC server, a WebSocket server and a web server.
struct Site {
    front: String,
    pages: String,
    dns_port: u16,
    /// The ports of the three servers, in that order.
    backends: Vec<u16>,
    _processes: Vec<Process>,
    cluster: Cluster,
}

impl Site {
    fn start() -> Site {
        let cluster = Cluster::start(1);
        let at = cluster.endpoints();
        let ports = free_ports(3);
        let backends = free_ports(3);
        let [front, pages, dns] = [0, 1, 2].map(|i| format!("127.0.0.1:{}", ports[i]));
        let root = cluster.dir().join("www");
        std::fs::create_dir(&root).unwrap();
        std::fs::write(root.join("index.html"), PAGE).unwrap();
        std::fs::write(root.join("data"), "data").unwrap();
        let [grpc, websocket, web] = [0, 1, 2].map(|i| backends[i].to_string());
        let mut processes = vec![
            start(&mut synod(
                &at,
                &["proxy", "--listen", &front, "--pages", &pages, "--dns", &dns],
            )),
            start(python().args(["serve", &grpc, &websocket])),
            start(python().arg("web").arg(root).arg(&web).stderr(Stdio::null())),
        ];
        for (service, port) in [("shop.Cart", grpc), ("chat", websocket), ("web", web)] {
            let address = format!("127.0.0.1:{port}");
            let check = format!("tcp:127.0.0.1:{port}");
            let args = ["service", "register", service, "--mode", "active/active", "--address"];
            let args = [&args[..], &[&address, "--check", &check]].concat();
            processes.push(start(&mut synod(&at, &args)));
        }
        let table = || try_http(&pages, "GET", "/", "", b"").map_or(String::new(), |page| page.1);
        until("all three", || table().matches("gets requests").count() == 3);
        Site { front, pages, dns_port: ports[2], backends, _processes: processes, cluster }
    }
}

#[test]
fn grpc_websocket_curl_and_prometheus_reach_their_servers() {
    let site = Site::start();
    let client_output = python().args(["ask", &site.front]).output().unwrap();
    let words = String::from_utf8_lossy(&client_output.stdout).into_owned();
    assert_eq!(words, "grpc\nwebsocket\n", "{}", String::from_utf8_lossy(&client_output.stderr));
    let args = ["-sS", "-x", &site.front, "http://web.service.synod/data"];
    let curl = output(Path::new("curl"), &args);
    assert_eq!(curl.1, "data", "{curl:?}");

    // Debian builds Prometheus without Consul discovery.
    let list = format!("http_sd_configs: [{{url: 'http://{}/sd'}}]", site.pages);
    let prometheus = Prometheus::start(&format!(
        "scrape_configs: [{{job_name: web, metrics_path: /none, {list}}}]\n"
    ));
    until("Prometheus", || {
        let targets = http(&prometheus.address, "GET", "/api/v1/targets", "").1;
        site.backends.iter().all(|port| targets.contains(&format!("http://127.0.0.1:{port}/none")))
    });
}

#[test]
fn dig_resolves_a_service() {
    let dig = require_program("dig", "apt-get install dnsutils");
    let site = Site::start();
    let port = site.dns_port.to_string();
    let query = ["+short", "@127.0.0.1", "-p", &port, "web.service.synod"];
    assert_eq!(output(&dig, &query).1, "127.0.0.1\n");
    let service = output(&dig, &[&query[..], &["SRV"]].concat()).1;
    assert!(service.starts_with(&format!("0 1 {} ", site.backends[2])), "{service}");
}

#[test]
fn chromium_loads_a_page_and_its_data() {
    let chromium = require_program("chromium", "apt-get install chromium");
    let site = Site::start();
    let profile = format!("--user-data-dir={}", site.cluster.dir().join("profile").display());
    let mut args = vec!["--headless", "--disable-gpu", "--disable-quic", "--no-first-run"];
    args.extend(["--disable-background-networking", "--disable-component-update"]);
    args.extend(["--disable-sync", "--virtual-time-budget=5000", "--dump-dom", &profile]);
    if rustix::process::geteuid().is_root() {
        args.push("--no-sandbox");
    }
    let url = format!("http://{}/web/", site.front);
    let page = output(&chromium, &[&args[..], &[&url]].concat()).1;
    assert!(page.contains("script got data"), "{page}");
}

/// Uses TLS, because without it an invalid HTTP/2 preface gets an HTTP/1.1 response.
#[test]
fn h2spec_passes() {
    let h2spec =
        require_program("h2spec", "go install github.com/summerwind/h2spec/cmd/h2spec@latest");
    let openssl = require_program("openssl", "apt-get install openssl");
    let site = Site::start();
    let file = |name: &str| site.cluster.dir().join(name).display().to_string();
    let key = file("key");
    let cert = file("cert");
    let openssl_args =
        "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -subj /CN=web";
    let openssl_args: Vec<&str> =
        openssl_args.split(' ').chain(["-keyout", &key, "-out", &cert]).collect();
    assert!(output(&openssl, &openssl_args).0);
    let port = free_ports(1)[0].to_string();
    let listen = format!("127.0.0.1:{port}");
    let args = ["proxy", "--service", "web", "--listen", &listen, "--pages", "127.0.0.1:0"];
    let tls = ["--dns", "127.0.0.1:0", "--tls-cert", &cert, "--tls-key", &key];
    let _proxy = start(&mut synod(&site.cluster.endpoints(), &[&args[..], &tls].concat()));
    let url = format!("https://{listen}/data");
    until("TLS", || output(Path::new("curl"), &["-sk", &url]).1 == "data");
    let (passed, printed, _) = output(&h2spec, &["-t", "-k", "-h", "127.0.0.1", "-p", &port]);
    assert!(passed, "{printed}");
}
