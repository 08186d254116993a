//! Three members with peer TLS, client TLS and user authentication.

use crate::common::{etcdctl, free_ports, output};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};
use synod_testkit::scaled;

struct Secure {
    endpoints: String,
    /// etcdctl's flags for verifying the servers.
    ca_flags: Vec<String>,
    children: Vec<Child>,
    dir: tempfile::TempDir,
}

impl Drop for Secure {
    fn drop(&mut self) {
        for child in &mut self.children {
            let _ = child.kill();
            let _ = child.wait();
        }
        if std::thread::panicking() {
            for n in 0..3 {
                let log = std::fs::read_to_string(self.dir.path().join(format!("n{n}.log")));
                eprintln!("n{n}: {}", log.unwrap_or_default());
            }
        }
    }
}

fn pem(name: &str) -> String {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("../monitoring/monitor/tests/it/tls");
    dir.join(name).display().to_string()
}

/// Every user's password contains this string.
const SECRET: &str = "hush";

impl Secure {
    /// Starts three members with these TLS flags.
    fn start(tls: &[&str], known: &[&str]) -> Secure {
        let dir = tempfile::tempdir().unwrap();
        let ports = free_ports(6);
        let url = |port: u16| format!("https://127.0.0.1:{port}");
        let members: Vec<_> = (0..3).map(|n| format!("n{n}={}", url(ports[n]))).collect();
        let start = |n: usize| {
            let log = std::fs::File::create(dir.path().join(format!("n{n}.log"))).unwrap();
            Command::new(env!("CARGO_BIN_EXE_synod"))
                .args(["etcd", "--name", &format!("n{n}"), "--data-dir"])
                .arg(dir.path().join(format!("n{n}")))
                .args(["--initial-cluster", &members.join(",")])
                .args(["--listen-peer-urls", &url(ports[n])])
                .args(["--initial-advertise-peer-urls", &url(ports[n])])
                .args(["--listen-client-urls", &url(ports[n + 3])])
                .args(["--advertise-client-urls", &url(ports[n + 3])])
                // Log everything except peer messages.
                .args(["--log-level", "trace,synod_kv_runtime=debug,synod_kv_replica=debug"])
                .args(tls)
                .stdin(Stdio::null())
                .stderr(log)
                .spawn()
                .unwrap()
        };
        let endpoints: Vec<_> = (3..6).map(|n| url(ports[n])).collect();
        let children = (0..3).map(start).collect();
        let known = known.iter().map(|word| (*word).to_owned()).collect();
        let cluster = Secure { endpoints: endpoints.join(","), ca_flags: known, children, dir };
        let started = Instant::now();
        while !cluster.run(&["put", "a", "1"]).0 {
            assert!(
                started.elapsed() < scaled(Duration::from_secs(30)),
                "{:?}",
                cluster.run(&["get", "a"])
            );
            std::thread::sleep(Duration::from_millis(50));
        }
        cluster
    }

    fn run(&self, args: &[&str]) -> (bool, String, String) {
        let connection_flags = ["--endpoints", &self.endpoints, "--dial-timeout", "10s"];
        let known: Vec<&str> = self.ca_flags.iter().map(String::as_str).collect();
        let timeout_flags = ["--command-timeout", "30s"];
        output(&etcdctl(), &[&connection_flags[..], &known, &timeout_flags, args].concat())
    }

    fn log(&self, n: usize) -> String {
        std::fs::read_to_string(self.dir.path().join(format!("n{n}.log"))).unwrap()
    }

    fn done(&self, args: &[&str]) -> String {
        let (ok, out, err) = self.run(args);
        assert!(ok, "{args:?}: {out}{err}");
        out
    }

    fn fails(&self, args: &[&str], reason: &str) {
        let (ok, out, err) = self.run(args);
        assert!(!ok && err.contains(reason), "{args:?}: {out}{err}");
    }
}

#[test]
fn etcdctl_manages_users_over_tls() {
    let cert = pem("server.pem");
    let key = pem("server.key");
    let ca = pem("ca.pem");
    let clients = ["--cert-file", &cert, "--key-file", &key];
    let peers = ["--peer-cert-file", &cert, "--peer-key-file", &key, "--peer-client-cert-auth"];
    let tls = [&clients[..], &peers, &["--peer-trusted-ca-file", &ca]].concat();
    let cluster = Secure::start(&tls, &["--cacert", &ca]);
    let plain_url = cluster.endpoints.replace("https", "http");
    let (ok, ..) = output(&PathBuf::from("curl"), &["-sfm", "5", &format!("{plain_url}/health")]);
    assert!(!ok, "nothing is served in plaintext");
    cluster.done(&["user", "add", "root:top-hush"]);
    cluster.done(&["user", "add", "ann:hush-hush"]);
    cluster.done(&["role", "add", "app"]);
    cluster.done(&["role", "grant-permission", "app", "readwrite", "app/", "--prefix"]);
    cluster.done(&["user", "grant-role", "ann", "app"]);
    cluster.done(&["auth", "enable"]);
    cluster.fails(&["get", "a"], "user name is empty");
    cluster.fails(&["--user", "root:hush-wrong", "get", "a"], "invalid user ID or password");
    assert_eq!(cluster.done(&["--user", "root:top-hush", "get", "a"]), "a\n1\n");
    let page = format!(
        "{}/synod/diagnosis",
        cluster.endpoints.split(',').next().expect("another item exists")
    );
    let ca = pem("ca.pem");
    let status = ["-so", "/dev/null", "-w", "%{http_code}", "--cacert"];
    for (how, code) in
        [(&["-XGET"][..], "401"), (&["-XPOST"], "401"), (&["-u", "root:top-hush"], "200")]
    {
        let args = [&status[..], &[&ca], how, &[&page]].concat();
        assert_eq!(output(Path::new("curl"), &args).1, code, "{how:?}");
    }
    let login = format!(
        "{}/v3/auth/authenticate",
        cluster.endpoints.split(',').next().expect("another item exists")
    );
    let credentials = r#"{"name": "ann", "password": "hush-hush"}"#;
    let answer = output(Path::new("curl"), &["-s", "--cacert", &ca, "-d", credentials, &login]).1;
    let answer: serde_json::Value = serde_json::from_str(&answer).unwrap();
    let token = answer["token"].as_str().unwrap().to_owned();
    let lease = cluster.done(&["--user", "root:top-hush", "lease", "grant", "60"]);
    let lease = lease.split_whitespace().nth(1).unwrap();
    cluster.done(&["--user", "root:top-hush", "lease", "keep-alive", "--once", lease]);
    fn ann<'a>(args: &[&'a str]) -> Vec<&'a str> {
        [&["--user", "ann:hush-hush"], args].concat()
    }
    assert_eq!(cluster.done(&ann(&["put", "app/x", "2"])), "OK\n");
    assert_eq!(cluster.done(&ann(&["get", "app/", "--prefix"])), "app/x\n2\n");
    for refused in
        [&["get", "a"][..], &["get", "", "--prefix"], &["put", "a", "3"], &["user", "list"]]
    {
        cluster.fails(&ann(refused), "permission denied");
    }
    // Observing an election's leader requires read permission, like any other key.
    cluster.fails(&ann(&["elect", "--listen", "a"]), "permission denied");
    let run_as = |user: &str, args: &[&str]| {
        let ca = pem("ca.pem");
        let endpoints = &cluster.endpoints[..];
        let how = ["--endpoints", endpoints, "--cacert", &ca, "--user", user];
        output(Path::new(env!("CARGO_BIN_EXE_synod")), &[&args[..1], &how, &args[1..]].concat())
    };
    assert_eq!(run_as("ann:hush-hush", &["get", "app/x"]).1, "2\n");
    assert!(run_as("ann:hush-wrong", &["get", "app/x"]).2.contains("authentication failed"));
    assert!(run_as("ann:hush-hush", &["get", "a"]).2.contains("permission denied"));
    for args in [&["lock", "nightly", "--", "true"][..], &["session", "list"], &["explain"]] {
        let (ok, out, err) = run_as("root:top-hush", args);
        assert!(ok, "{args:?}: {out}{err}");
    }
    cluster.done(&["--user", "root:top-hush", "role", "revoke-permission", "app", "app/", "app0"]);
    cluster.fails(&ann(&["put", "app/x", "4"]), "permission denied");
    cluster.done(&["--user", "root:top-hush", "auth", "disable"]);
    assert_eq!(cluster.done(&["get", "app/x"]), "app/x\n2\n");
    // No log or metric contains a password or token, even in Base64 header form.
    let page =
        cluster.endpoints.split(',').next().expect("another item exists").to_owned() + "/metrics";
    let metrics = output(Path::new("curl"), &["-s", "--cacert", &ca, &page]).1;
    assert!(metrics.contains("synod_passwords_refused_total"), "{metrics}");
    for reported in (0..3).map(|n| cluster.log(n)).chain([metrics]) {
        for secret in [SECRET, "cm9vdDp0b3AtaHVz", "YW5uOmh1c2gtaHVz", &token] {
            let line = reported.lines().find(|line| line.contains(secret));
            assert_eq!(line, None, "{secret} is exposed");
        }
    }
}

#[test]
fn auto_tls_generates_self_signed_certificates() {
    let known = ["--insecure-transport=false", "--insecure-skip-tls-verify"];
    let cluster = Secure::start(&["--auto-tls", "--peer-auto-tls"], &known);
    let first = cluster.endpoints.split(',').next().expect("another item exists");
    let plain_url = first.replace("https", "http") + "/health";
    assert!(
        !output(Path::new("curl"), &["-sfm", "5", &plain_url]).0,
        "nothing is served in plaintext"
    );
    // A client can verify the node by pinning its certificate.
    let ca_file = cluster.dir.path().join("n0/tls/clients.pem").display().to_string();
    let get = ["--endpoints", first, "--cacert", &ca_file, "get", "a"];
    assert_eq!(output(&etcdctl(), &get).1, "a\n1\n");
    // The nodes scrape each other.
    let page = format!("{first}/api/v1/query?query=sum(up%7Bjob%3D%22synod-etcd%22%7D)");
    let started = Instant::now();
    loop {
        let reported = output(Path::new("curl"), &["-s", "--cacert", &ca_file, &page]).1;
        if reported.contains("\"3\"]") {
            break;
        }
        assert!(started.elapsed() < scaled(Duration::from_secs(30)), "{reported}");
        std::thread::sleep(Duration::from_millis(100));
    }
}
