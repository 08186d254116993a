//! A Compose file with a web service, PostgreSQL and Redis runs on `synod up --jobs`.

mod images;

use crate::common::http::try_http;
use crate::common::shell::{foreground_command, run, synod, text};
use crate::common::synod_binary;
use base64::prelude::{BASE64_STANDARD, Engine};
use serde_json::Value;
use std::fs::File;
use std::net::TcpListener;
use std::path::PathBuf;
use std::process::{Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};
use synod_testkit::{Process, free_ports, require_program, require_root, scaled, wait_for};

/// `pull_policy` keeps the test away from public registries.
const COMPOSE_FILE: &str = r#"
name: shop
x-common: &common
  restart: always
  pull_policy: never
services:
  web:
    <<: *common
    image: shop-web:1
    ports: ["${WEB_PORT:?}:80"]
    environment:
      GREETING: ${GREETING:-hello}
    stop_signal: SIGKILL
    depends_on:
      db: { condition: service_healthy }
      cache: { condition: service_started }
  db:
    <<: *common
    image: postgres:15
    volumes: [data:/var/lib/postgresql/data]
    logging: { driver: local }
    healthcheck:
      test: [CMD, pg_isready, -h, 127.0.0.1, -U, postgres]
      interval: 1s
      retries: 60
  cache:
    <<: *common
    image: docker.io/library/redis:7
    command: redis-server --protected-mode no --save ""
volumes:
  data:
"#;

/// The client, peer, HTTP and S3 ports of the first node of `synod up`, and the distance to those
/// of each node.
const PORTS: [u16; 4] = [2_379, 2_380, 7_070, 9_000];
const NODE_STEPS: [u16; 3] = [0, 20_000, 30_000];
const COMMAND_TIMEOUT: Duration = Duration::from_secs(90);
const TIMEOUT: Duration = Duration::from_secs(30);

/// A running `synod up --jobs`, and a directory with the Compose file.
struct Up {
    process: Process,
    offset: u16,
    dir: tempfile::TempDir,
}

impl Up {
    fn start() -> Up {
        let runc = images::package_file("runc", "usr/sbin/runc");
        let runc = runc.parent().unwrap().display().to_string();
        let is_free = |offset: &u16| {
            let mut ports =
                NODE_STEPS.iter().flat_map(|step| PORTS.map(|port| port + step + offset));
            ports.all(|port| TcpListener::bind(("127.0.0.1", port)).is_ok())
        };
        let offset = (300..1_000).step_by(10).find(is_free).expect("free ports");
        let ports = free_ports(12);
        let first = ports.iter().min().unwrap();
        let last = ports.iter().max().unwrap();
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("compose.yaml"), COMPOSE_FILE).unwrap();
        let log = File::create(dir.path().join("up.log")).unwrap();
        let process = Process::spawn(
            foreground_command(synod_binary())
                .args(["up", "--jobs", "--proxy", "off", "--port-offset", &offset.to_string()])
                .args(["--", "--job-offer", &format!("ports={first}-{last}")])
                .env("PATH", format!("{runc}:{}", std::env::var("PATH").unwrap_or_default()))
                .current_dir(dir.path())
                .stdin(Stdio::null())
                .stdout(log.try_clone().unwrap())
                .stderr(log),
        );
        let cluster = Up { process, offset, dir };
        wait_for("three nodes that run jobs", TIMEOUT, || {
            let nodes = cluster.try_run(&["job", "nodes"]).unwrap_or_default();
            ["n1", "n2", "n3"].iter().all(|name| nodes.contains(name)).then_some(()).ok_or(nodes)
        });
        cluster
    }

    fn address(&self, port: u16) -> String {
        format!("127.0.0.1:{}", port + self.offset)
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn read(&self, name: &str) -> String {
        std::fs::read_to_string(self.path(name)).unwrap_or_default()
    }

    /// Returns a command's output if it succeeds.
    fn try_run(&self, args: &[&str]) -> Option<String> {
        let output = run(&self.address(PORTS[0]), args);
        output.status.success().then(|| text(&output.stdout))
    }

    /// Runs `synod deploy compose.yaml`. Returns its status, unless it timed out, and its output.
    fn try_deploy(&self, args: &[&str]) -> (Option<ExitStatus>, String, String) {
        let args = [&["deploy", "compose.yaml"], args].concat();
        let mut process = Process::spawn(
            synod(&self.address(PORTS[0]), &args)
                .current_dir(self.dir.path())
                .stdout(File::create(self.path("stdout")).unwrap())
                .stderr(File::create(self.path("stderr")).unwrap()),
        );
        let status = wait_exit(&mut process, COMMAND_TIMEOUT);
        (status, self.read("stdout"), self.read("stderr"))
    }

    /// Deploys, and returns the plan as `SERVICE=ACTION ...` and as JSON.
    fn deploy(&self, args: &[&str]) -> (String, Value) {
        let (status, stdout, stderr) = self.try_deploy(&[args, &["--output", "json"]].concat());
        assert!(status.is_some_and(|status| status.success()), "{args:?}: {stdout}{stderr}");
        let plan: Value = serde_json::from_str(stdout.lines().next().unwrap()).unwrap();
        let services = plan["services"].as_array().into_iter().flatten();
        let actions = services.map(|step| format!("{}={}", step["service"], step["action"]));
        (actions.collect::<Vec<_>>().join(" ").replace('"', ""), plan)
    }

    /// Waits until the registry serves, and returns the value of its `Authorization` header.
    fn login(&self) -> String {
        wait_for("the registry", TIMEOUT, || {
            let pair = self.try_run(&["object", "key", "--output", "json"]).unwrap_or_default();
            let pair: Value = serde_json::from_str(&pair).unwrap_or_default();
            let pair = ["access_key", "secret_key"].map(|key| pair[key].as_str().unwrap_or(""));
            let login = format!("Basic {}", BASE64_STANDARD.encode(pair.join(":")));
            let header = format!("Authorization: {login}\r\n");
            match try_http(&self.address(PORTS[3]), "GET", "/v2/", &header, b"") {
                Ok((200, _)) => Ok(login),
                other => Err(format!("{other:?}")),
            }
        })
    }

    fn print_logs(&self) {
        for job in ["shop-db", "shop-cache", "shop-web"] {
            for args in [&["status", job][..], &["logs", job], &["logs", job, "--stderr"]] {
                let output = self.try_run(&[&["job"], args].concat());
                eprintln!("--- job {args:?}\n{}", output.unwrap_or_default());
            }
        }
        for name in ["up.log", "synod-data/n1/log", "synod-data/n2/log", "synod-data/n3/log"] {
            let log = self.read(name);
            let lines: Vec<&str> = log.lines().collect();
            eprintln!("--- {name}\n{}", lines[lines.len().saturating_sub(40)..].join("\n"));
        }
    }
}

fn wait_exit(process: &mut Process, timeout: Duration) -> Option<ExitStatus> {
    let deadline = Instant::now() + scaled(timeout);
    loop {
        match process.0.try_wait().ok()? {
            None if Instant::now() < deadline => std::thread::sleep(Duration::from_millis(50)),
            status => return status,
        }
    }
}

impl Drop for Up {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.print_logs();
        }
        // Services outlive their nodes, so they have to be stopped first.
        self.try_deploy(&["--down"]);
        let _ = Command::new("kill").arg(self.process.0.id().to_string()).status();
        wait_exit(&mut self.process, TIMEOUT);
    }
}

#[test]
fn compose_file_runs_with_names_volumes_and_updates() {
    require_root("run containers");
    require_program("ip", "apt-get install iproute2");
    require_program("nft", "apt-get install nftables");
    // A published port listens on all of the node's addresses.
    crate::container_network::in_own_network(deploy_and_update);
}

fn deploy_and_update() {
    let web = images::web();
    let postgres = images::postgres();
    let redis = images::redis();
    let up = Up::start();
    let port = free_ports(1)[0];
    let registry = up.address(PORTS[3]);
    let login = up.login();
    let set_variables = |extra: &str| {
        std::fs::write(up.path(".env"), format!("\u{feff}WEB_PORT={port}\r\n{extra}")).unwrap();
    };
    let visit = || {
        let response = try_http(&format!("127.0.0.1:{port}"), "GET", "/cgi-bin/visit", "", b"");
        response.expect("the published port answers").1
    };
    set_variables("");

    // A missing image stops everything, and the error says how to push it.
    postgres.push(&registry, &login, "postgres", "15");
    web.push(&registry, &login, "shop-web", "1");
    let (status, _, stderr) = up.try_deploy(&[]);
    assert!(status.is_some_and(|status| !status.success()), "{stderr}");
    let is_push =
        |line: &str| line.contains("docker push 127.0.0.1:") && line.ends_with("/redis:7");
    assert!(stderr.lines().any(is_push), "{stderr}");
    assert!(stderr.contains("services.db.logging: Synod stores"), "{stderr}");
    redis.push(&registry, &login, "redis", "7");
    assert_eq!(up.deploy(&["--dry-run"]).0, "cache=start db=start web=start");
    assert!(!up.try_run(&["job", "list"]).unwrap().contains("shop-"));

    assert_eq!(up.deploy(&[]).0, "cache=start db=start web=start");
    assert_eq!(visit(), "hello rows=1 hits=1");
    assert_eq!(up.deploy(&[]).0, "cache=unchanged db=unchanged web=unchanged");

    // Redis keeps its counter in memory, which shows that only the web service restarts.
    set_variables("GREETING=welcome\r\n");
    let (actions, plan) = up.deploy(&[]);
    assert_eq!(actions, "cache=unchanged db=unchanged web=update");
    assert_eq!(plan["services"][2]["changes"].to_string(), r#"["env"]"#);
    assert_eq!(visit(), "welcome rows=2 hits=2");

    // The database's volume outlives the application.
    let (_, plan) = up.deploy(&["--down"]);
    assert_eq!(plan["stop"].to_string(), r#"["shop-web","shop-db","shop-cache"]"#);
    assert_eq!(plan["kept_volumes"].to_string(), r#"["shop_data"]"#);
    wait_for("all jobs to end", TIMEOUT, || {
        let (_, plan) = up.deploy(&["--down", "--dry-run"]);
        plan["stop"][0].is_null().then_some(()).ok_or(plan)
    });
    assert_eq!(up.deploy(&[]).0, "cache=start db=start web=start");
    assert_eq!(visit(), "welcome rows=3 hits=1");
}

#[test]
fn rules_and_dashboards_follow_releases_and_exposed_metrics_are_scraped() {
    require_root("run containers");
    require_program("ip", "apt-get install iproute2");
    require_program("nft", "apt-get install nftables");
    crate::container_network::in_own_network(deploy_rules_and_roll_back);
}

fn deploy_rules_and_roll_back() {
    const FILE: &str = r#"
name: shop
x-synod: { rules: alerts/orders.yml, dashboards: [sales.json] }
services:
  web:
    image: shop-web:1
    pull_policy: never
    restart: always
    stop_signal: SIGKILL
    expose: [9100]
    command: [nc, -ll, -p, "9100", -e, /bin/sh, /respond]
    configs: [respond]
configs:
  respond:
    content: |
      while read -r line && [ $${#line} -gt 1 ]; do :; done
      printf 'HTTP/1.1 200 OK\r\nContent-Type: text/plain\r\nContent-Length: 14\r\n\r\nopen_orders 3\n'
"#;
    let web = images::web();
    let up = Up::start();
    web.push(&up.address(PORTS[3]), &up.login(), "shop-web", "1");
    std::fs::create_dir(up.path("alerts")).unwrap();
    std::fs::write(up.path("compose.yaml"), FILE).unwrap();

    let write_files = |alert: &str, expr: &str| {
        let group = serde_json::json!({"name": "a", "interval": "5s", "rules": [{"alert": alert, "expr": expr}]});
        std::fs::write(up.path("alerts/orders.yml"), format!("groups: [{group}]")).unwrap();
        std::fs::write(up.path("sales.json"), format!(r#"{{"title": "{alert}", "panels": []}}"#))
            .unwrap();
    };
    let expect = |alert: &str, gone: &str| {
        wait_for("the release's alert", COMMAND_TIMEOUT, || {
            let (_, listed) =
                try_http(&up.address(PORTS[0]), "GET", "/api/v1/alerts", "", b"").unwrap();
            (listed.contains(alert) && !listed.contains(gone)).then_some(()).ok_or(listed)
        });

        let path = "/synod/monitor/document?application=shop&kind=dashboard&name=sales";
        let (_, dashboard) = try_http(&up.address(PORTS[0]), "GET", path, "", b"").unwrap();
        assert!(dashboard.contains(alert), "{dashboard}");
    };

    write_files("FewOrders", "open_orders <");
    let (_, _, stderr) = up.try_deploy(&[]);
    assert!(stderr.contains("rules/orders: ") && stderr.contains("could not parse"), "{stderr}");

    write_files("FewOrders", "open_orders < 5");
    assert_eq!(up.deploy(&[]).0, "web=start");
    expect("FewOrders", "AnyOrders");

    write_files("AnyOrders", "open_orders > 0");
    assert_eq!(up.deploy(&[]).0, "web=unchanged");
    expect("AnyOrders", "FewOrders");

    assert!(up.try_run(&["rollback", "-p", "shop"]).is_some());
    expect("FewOrders", "AnyOrders");
}
