//! `synod up` on its default ports, in a private network namespace.

mod strangers;

use crate::common;

use common::{flip_bits, output};
use std::collections::BTreeSet;
use std::fs::File;
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};
use synod_testkit::{require_root, scaled, wait_until};

/// Brings up the namespace's loopback interface, then execs the command.
const IN_NAMESPACE: &str = "import fcntl, os, socket, struct, sys
fcntl.ioctl(socket.socket(), 0x8914, struct.pack('16sH14s', b'lo', 0x1, b''))
os.execv(sys.argv[1], sys.argv[1:])";

/// The user who has started each cluster through `sudo`.
const OWNER: &str = "1500";

struct Up {
    process: Child,
    log: std::path::PathBuf,
    dir: std::path::PathBuf,
}

impl Up {
    /// Starts `synod up`, and waits until it prints the given text.
    fn start(dir: &Path, extra: &[&str], until: &str) -> Up {
        let args = [&["up", "--data-dir", dir.to_str().unwrap()], extra].concat();
        Up::spawn(dir, &args, until)
    }

    fn spawn(dir: &Path, args: &[&str], until: &str) -> Up {
        require_root("create a network namespace");
        let log = dir.join("up.log");
        let process = Command::new("unshare")
            .args(["--net", "python3", "-c", IN_NAMESPACE, env!("CARGO_BIN_EXE_synod")])
            .args(args)
            .env("SUDO_UID", OWNER)
            .current_dir(dir)
            .stdin(Stdio::null())
            .stdout(File::create(&log).unwrap())
            .stderr(File::options().append(true).open(&log).unwrap())
            .spawn()
            .expect("unshare and python3, as root");
        let cluster = Up { process, log, dir: dir.to_owned() };
        cluster.wait_for_output(until);
        cluster
    }

    fn log_text(&self) -> String {
        std::fs::read_to_string(&self.log).unwrap_or_default()
    }

    fn wait_for_output(&self, expected: &str) {
        let started = Instant::now();
        while !self.log_text().contains(expected) {
            assert!(
                started.elapsed() < scaled(Duration::from_secs(60)),
                "no {expected:?}: {}",
                self.log_text()
            );
            std::thread::sleep(Duration::from_millis(20));
        }
    }

    /// Runs a command in the same network namespace.
    fn run(&self, args: &[&str]) -> String {
        let pid = self.process.id().to_string();
        let synod = env!("CARGO_BIN_EXE_synod");
        let nsenter_args = [&["--net", "-t", &pid, synod][..], args].concat();
        let (ok, out, err) = output(Path::new("nsenter"), &nsenter_args);
        assert!(ok, "{args:?}: {out}{err}");
        out
    }

    /// Counts the running nodes by their command lines.
    fn nodes(&self) -> usize {
        let dir = self.dir.to_str().unwrap();
        let entries = std::fs::read_dir("/proc").expect("/proc").flatten();
        let lines = entries.filter_map(|p| std::fs::read_to_string(p.path().join("cmdline")).ok());
        lines.filter(|l| l.contains("server\0") && l.contains(dir)).count()
    }

    /// Signals `synod up`, and asserts that its nodes exit too.
    fn end(mut self, signal: &str) {
        assert!(self.nodes() >= 2);
        let pid = self.process.id().to_string();
        assert!(output(Path::new("kill"), &[&format!("-{signal}"), &pid]).0);
        self.process.wait().unwrap();
        let started = Instant::now();
        while self.nodes() > 0 {
            assert!(
                started.elapsed() < scaled(Duration::from_secs(20)),
                "{signal}: nodes kept running"
            );
            std::thread::sleep(Duration::from_millis(20));
        }
    }
}

#[test]
fn up_tolerates_damaged_node_and_stops_nodes_on_exit() {
    let temp_dir = tempfile::tempdir().unwrap();
    let dir = &temp_dir.path().join("my data");
    std::fs::create_dir(dir).unwrap();
    let cluster = Up::start(dir, &[], "3 nodes are up");
    cluster.wait_for_output("services      http://127.0.0.1:8080/NAME/");
    cluster.wait_for_output(
        "objects (S3)  http://127.0.0.1:9000  http://127.0.0.1:29000  http://127.0.0.1:39000",
    );
    cluster.wait_for_output("ZooKeeper     127.0.0.1:2181  127.0.0.1:22181  127.0.0.1:32181");
    cluster.wait_for_output("Consul        127.0.0.1:8500  127.0.0.1:28500  127.0.0.1:38500");
    cluster.wait_for_output(cluster.run(&["object", "key"]).trim());
    assert_eq!(cluster.run(&["status", "--ready"]), "127.0.0.1:2379 is ready\n");
    let value = "v".repeat(400);
    for n in 0..20 {
        cluster.run(&["put", &format!("k{n}"), &value]);
    }
    cluster.end("INT");
    flip_bits(&dir.join("n2"));

    let cluster = Up::start(dir, &[], "2 of 3 nodes are up");
    let path = dir.join("n2").display().to_string();
    let hint = format!("{} server --name n2 --data-dir '{path}' ", env!("CARGO_BIN_EXE_synod"));
    cluster.wait_for_output(&format!("start it again:  {hint}"));
    assert!(cluster.log_text().contains("is damaged at byte"), "{}", cluster.log_text());
    cluster.run(&["put", "k0", "new"]);
    assert_eq!(cluster.run(&["get", "k0"]).trim(), "new");
    cluster.end("HUP");

    let cluster = Up::start(dir, &["--", "--rebuild"], "3 nodes are up");
    assert_eq!(cluster.run(&["get", "k0"]).trim(), "new");
    let status = cluster.run(&["status"]);
    assert!(status.contains("leads term") && status.contains(" since "), "{status}");
    assert!(dir.join("n2/damaged-1").exists() && !dir.join("n1/damaged-1").exists());
    cluster.end("KILL");
}

/// A port offset allows a second cluster. Restarts must reuse it, because the members know each
/// other's ports.
#[test]
fn up_remembers_its_port_offset() {
    let temp_dir = tempfile::tempdir().unwrap();
    let dir = temp_dir.path();
    let endpoints = "SYNOD_ENDPOINTS=127.0.0.1:3379,127.0.0.1:23379,127.0.0.1:33379";
    let cluster = Up::start(dir, &["--port-offset", "1000"], "3 nodes are up");
    cluster.wait_for_output(endpoints);
    cluster.run(&["put", "a", "b", "--endpoints", "127.0.0.1:3379"]);
    cluster.end("INT");
    let cluster = Up::start(dir, &[], "3 nodes are up");
    cluster.wait_for_output(endpoints);
    assert_eq!(cluster.run(&["get", "a", "--endpoints", "127.0.0.1:23379"]), "b\n");
    cluster.end("INT");
    let dir = dir.to_str().unwrap();
    let (ok, _, err) = output(
        Path::new(env!("CARGO_BIN_EXE_synod")),
        &["up", "--data-dir", dir, "--port-offset", "7"],
    );
    assert!(!ok && err.contains("a cluster with --port-offset 1000"), "{err}");
}

/// For example, the reader takes only the first lines, or the terminal is closed.
#[test]
fn up_survives_closed_stdout() {
    require_root("create a network namespace");
    let temp_dir = tempfile::tempdir().unwrap();
    let dir = temp_dir.path();
    let mut process = Command::new("unshare")
        .args(["--net", "python3", "-c", IN_NAMESPACE, env!("CARGO_BIN_EXE_synod"), "up"])
        .args(["--data-dir", dir.to_str().unwrap()])
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .spawn()
        .expect("unshare and python3, as root");
    let mut line = String::new();
    let mut reader = BufReader::new(process.stdout.take().unwrap());
    reader.read_line(&mut line).unwrap();
    assert!(line.starts_with("3 nodes are up"), "{line}");
    drop(reader);
    let cluster = Up { process, log: dir.join("up.log"), dir: dir.to_owned() };
    let newest = std::fs::read_dir("/proc").expect("/proc").flatten().find_map(|p| {
        let line = std::fs::read_to_string(p.path().join("cmdline")).ok()?;
        let is_ours = line.contains("server\0") && line.contains(dir.join("n3").to_str()?);
        is_ours.then(|| p.file_name().to_string_lossy().into_owned())
    });
    assert!(output(Path::new("kill"), &["-9", &newest.unwrap()]).0);
    wait_until("the node to end", || cluster.nodes() == 2);
    // `up` checks its nodes every 300 ms, and must survive reporting the loss to a closed pipe.
    std::thread::sleep(Duration::from_secs(1));
    assert_eq!(cluster.nodes(), 2);
    cluster.run(&["put", "k", "v"]);
    cluster.end("HUP");
}

#[test]
fn up_exits_with_error_on_invalid_setting() {
    let temp_dir = tempfile::tempdir().unwrap();
    let mut cluster = Up::start(temp_dir.path(), &["--", "--election-ms", "10"], "three times");
    assert!(!cluster.process.wait().unwrap().success());
    assert!(cluster.log_text().contains("election-ms (10)"), "{}", cluster.log_text());
}

#[test]
fn demo_fault_is_diagnosed() {
    let dir = tempfile::tempdir().unwrap();
    let demo = Up::spawn(dir.path(), &["demo"], "Ctrl-C stops the demo");
    demo.run(&["demo", "break", "payment"]);
    synod_testkit::wait_for("a verdict on payment", Duration::from_secs(90), || {
        let report = demo.run(&["explain"]);
        let is_quoted = report.contains("failed: the connection pool is exhausted");
        if report.contains("at payment") && is_quoted { Ok(()) } else { Err(report) }
    });
    let query = "sum by (caller, service) (synod_service_requests_total)";
    let requests = demo.run(&["query", query, "--output", "json"]);
    let requests: serde_json::Value = serde_json::from_str(&requests).unwrap();
    let rows = requests["result"].as_array().unwrap_or_else(|| panic!("{requests}"));

    // The search for callers has a budget of CPU time, so a slow machine leaves some calls without one.
    let calls = rows.iter().filter_map(|row| {
        Some((row["metric"]["caller"].as_str()?, row["metric"]["service"].as_str()?))
    });
    let expected = [("shop", "catalog"), ("shop", "checkout"), ("checkout", "payment")];
    assert_eq!(BTreeSet::from_iter(calls), BTreeSet::from(expected), "{requests}");

    synod_testkit::wait_for("a visitor's failed request", Duration::from_secs(20), || {
        let log = demo.run(&["logs", "shop", "--access"]);
        if log.contains("500") && log.contains("/shop/") { Ok(()) } else { Err(log) }
    });

    demo.run(&["demo", "repair"]);
    demo.end("INT");
}
