//! End-to-end tests of the CLI.

use crate::common;
use crate::common::synod_binary;

use common::http::http;
use common::{Cluster, free_ports, output};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};
use synod_testkit::{Process, scaled, wait_until};

fn synod(args: &[&str]) -> (bool, String, String) {
    output(Path::new(synod_binary()), args)
}

/// Runs a client command against a cluster; panics if it fails.
fn run(cluster: &Cluster, args: &[&str]) -> String {
    let endpoints = cluster.endpoints();
    let mut all_args = args.to_vec();
    // Insert before `--`, which starts the child command.
    let position = all_args.iter().position(|a| *a == "--").unwrap_or(all_args.len());
    all_args.splice(position..position, ["--endpoints", endpoints.as_str()]);
    let (ok, out, err) = synod(&all_args);
    assert!(ok, "{args:?}: {out}{err}");
    out
}

#[test]
fn watch_fails_over_to_another_member() {
    let mut cluster = Cluster::start(3);
    let endpoints = cluster.endpoints();
    let args = ["watch", "k", "--prefix", "--events", "20", "--endpoints", &endpoints];
    let watch = Command::new(synod_binary())
        .args(args)
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()
        .unwrap();
    let watches = || http(&cluster.endpoint(0), "GET", "/metrics", "").1;
    while !watches().contains("etcd_debugging_mvcc_watcher_total 1") {
        std::thread::sleep(Duration::from_millis(20));
    }
    let all_endpoints = cluster.endpoints();
    let put = |n: usize| {
        let started = Instant::now();
        while !synod(&["put", &format!("k{n:02}"), "v", "--endpoints", &all_endpoints]).0 {
            assert!(started.elapsed() < scaled(Duration::from_secs(20)), "no put");
        }
    };
    (0..10).for_each(put);
    // The watch is connected to its first endpoint.
    cluster.kill(0);
    (10..20).for_each(put);
    let out = watch.wait_with_output().unwrap();
    let printed = String::from_utf8_lossy(&out.stdout).into_owned();
    let keys: Vec<_> =
        printed.lines().filter_map(|l| l.split(' ').nth(2)?.split('\t').next()).collect();
    let expected: Vec<_> = (0..20).map(|n| format!("k{n:02}")).collect();
    assert!(out.status.success() && keys == expected, "{printed}");
}

#[test]
fn basic_client_commands_work() {
    let cluster = Cluster::start(3);
    assert_eq!(run(&cluster, &["put", "greeting", "hello"]).split(' ').next(), Some("revision"));
    assert_eq!(run(&cluster, &["get", "greeting"]), "hello\n");
    let json = run(&cluster, &["get", "greeting", "--output", "json"]);
    let json: serde_json::Value = serde_json::from_str(&json).unwrap();
    assert_eq!((&json["key"], &json["value"]), (&"greeting".into(), &"hello".into()));
    // Binary values are distinguishable from text in JSON output.
    let post = |body| http(&cluster.endpoint(0), "POST", "/v3/kv/put", body);
    assert_eq!(post(r#"{"key":"AWJpbg==","value":"/wA="}"#).0, 200);
    let json = run(&cluster, &["get", "\u{1}bin", "--output", "json"]);
    let json: serde_json::Value = serde_json::from_str(&json).unwrap();
    let bytes = serde_json::json!({ "base64": "/wA=" });
    assert_eq!((&json["key"], &json["value"]), (&"\u{1}bin".into(), &bytes));
    let (ok, _, err) = synod(&["get", "nothing", "--endpoints", &cluster.endpoints()]);
    assert!(!ok && err.contains("key \"nothing\" not found"), "{err}");
    let txn = [
        "txn",
        "--if",
        "value(greeting)=hello",
        "--then",
        "put greeting bye now",
        "--else",
        "get greeting",
    ];
    assert_eq!(run(&cluster, &txn), "then\n");
    assert_eq!(run(&cluster, &txn), "else\ngreeting\tbye now\n");
    let watched = run(&cluster, &["watch", "greeting", "--from", "2", "--events", "2"]);
    assert!(watched.contains("put greeting\thello\n") && watched.contains("bye now"), "{watched}");
    let lease = run(&cluster, &["lease", "grant", "100"]);
    let id = lease.split_whitespace().next().unwrap().to_owned();
    run(&cluster, &["put", "leased", "x", "--lease", &id]);
    assert!(run(&cluster, &["lease", "show", &id]).contains("keys: leased"));
    run(&cluster, &["lease", "revoke", &id]);
    assert_eq!(run(&cluster, &["get", "leased", "--prefix"]), "");
    assert_eq!(run(&cluster, &["lock", "l", "--", "echo", "locked"]), "locked\n");
    assert_eq!(run(&cluster, &["elect", "e", "me", "--", "echo", "elected"]), "elected\n");
    assert_eq!(run(&cluster, &["del", "greeting"]), "1 deleted\n");
    assert_eq!(run(&cluster, &["member", "list"]).lines().count(), 3);
    let status = run(&cluster, &["status"]);
    assert!(status.contains("leader") && status.contains("follower"), "{status}");
    closed_stdout_is_quiet(&cluster);
    assert!(status.contains(" since "), "no reason for the last change of leader: {status}");
    let (ok, _, err) = synod(&["get", "x", "--endpoints", "127.0.0.1:1"]);
    assert!(!ok && err.contains("no endpoint answers"), "{err}");
}

/// `status` prints the problem first and exits non-zero. Other commands query the surviving nodes.
#[test]
fn status_reports_lost_quorum_first() {
    let mut cluster = Cluster::start(3);
    let endpoints = cluster.endpoints();
    let (ok, printed, err) = synod(&["status", "--endpoints", &endpoints]);
    assert!(
        ok && printed.lines().next().is_some_and(|l| l.contains("3 of 3 nodes answer")),
        "{printed}{err}"
    );
    cluster.kill(1);
    cluster.kill(2);
    let started = Instant::now();
    loop {
        let (ok, printed, err) = synod(&["status", "--endpoints", &endpoints]);
        let first = printed.lines().next().unwrap_or_default();
        if !ok && first.contains("The quorum is lost") && err.contains("writes are unavailable") {
            break;
        }
        assert!(started.elapsed() < scaled(Duration::from_secs(30)), "{printed}{err}");
    }
    let (ok, printed, err) =
        synod(&["endpoint", "health", "--timeout", "2", "--endpoints", &endpoints]);
    assert!(
        !ok && printed.lines().count() == 3 && err.contains("3 of 3 endpoints"),
        "{printed}{err}"
    );
}

/// `synod status | head -0` exits without writing to stderr.
fn closed_stdout_is_quiet(cluster: &Cluster) {
    let mut child = Command::new(synod_binary())
        .args(["status", "--endpoints", &cluster.endpoints()])
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("synod starts");
    drop(child.stdout.take());
    let output = child.wait_with_output().unwrap();
    assert_eq!(String::from_utf8_lossy(&output.stderr), "");
}

#[test]
fn snapshot_restore_never_rewinds_revision() {
    let mut cluster = Cluster::start(1);
    for i in 0..=20 {
        run_quiet(&cluster, &["put", &format!("k/{i}"), "v"]);
    }
    let file = cluster.dir().join("saved");
    let file = file.to_str().unwrap().to_owned();
    run(&cluster, &["snapshot", "save", &file]);
    let (ok, out, err) = synod(&["snapshot", "status", &file]);
    assert!(ok && out.contains("revision 22"), "{out}{err}");
    // This write is not in the snapshot.
    run_quiet(&cluster, &["put", "later", "v"]);
    let mut damaged = std::fs::read(&file).unwrap();
    damaged[100] ^= 1;
    let damaged_file = format!("{file}.bad");
    std::fs::write(&damaged_file, damaged).unwrap();
    let (ok, _, err) = synod(&["snapshot", "status", &damaged_file]);
    assert!(!ok && err.contains("SHA-256"), "{err}");

    cluster.kill(0);
    std::fs::remove_dir_all(&cluster.nodes[0].dir).unwrap();
    let dir = cluster.nodes[0].dir.to_str().unwrap().to_owned();
    let initial = format!("n0=http://127.0.0.1:{}", cluster.nodes[0].peer);
    let restore = [
        "snapshot",
        "restore",
        &file,
        "--data-dir",
        &dir,
        "--name",
        "n0",
        "--initial-cluster",
        &initial,
    ];
    let (ok, out, err) = synod(&restore);
    assert!(ok && out.contains("at revision 1000000022"), "{out}{err}");
    // The suggested command must start on the restored data, not bootstrap a new cluster.
    for word in ["--data-dir", &dir, "--name n0", "--initial-cluster", &initial] {
        assert!(out.contains(word), "no {word}: {out}");
    }
    let (ok, _, err) = synod(&restore);
    assert!(!ok && err.contains("already holds"), "{err}");
    cluster.spawn(0);
    cluster.wait_node(0);
    assert_eq!(run(&cluster, &["get", "k/", "--prefix", "--count"]), "21\n");
    assert_eq!(run(&cluster, &["get", "later", "--prefix"]), "");
    assert_eq!(run(&cluster, &["put", "next", "v"]), "revision 1000000023\n");
    let endpoint = cluster.endpoint(0);
    let (ok, _, err) = synod(&["watch", "k/0", "--from", "5", "--endpoints", &endpoint]);
    assert!(!ok && err.contains("compacted"), "{err}");
}

fn run_quiet(cluster: &Cluster, args: &[&str]) {
    run(cluster, args);
}

#[test]
fn journal_can_be_verified_and_dumped() {
    let mut cluster = Cluster::start(1);
    run(&cluster, &["put", "a", "b"]);
    cluster.kill(0);
    let dir = cluster.nodes[0].dir.to_str().unwrap().to_owned();
    let (ok, out, err) = synod(&["journal", "verify", &dir]);
    assert!(ok && out.contains("1 segments"), "{out}{err}");
    let (ok, out, _) = synod(&["journal", "dump", &dir]);
    assert!(ok && out.contains("batch 1"), "{out}");
    let (ok, _, err) = synod(&["journal", "verify", "/nowhere"]);
    assert!(!ok && err.contains("cannot read"), "{err}");
}

#[test]
fn etcd_subcommand_accepts_etcd_flags_and_environment() {
    let (ok, out, _) = synod(&["etcd", "--version"]);
    assert!(ok && out.starts_with("etcd Version: 3."), "{out}");
    let (ok, _, err) = synod(&["etcd", "--discovery", "http://127.0.0.1:1"]);
    assert!(!ok && err.contains("discovery services are not supported"), "{err}");
    let dir = tempfile::tempdir().unwrap();
    let ports = free_ports(2);
    let client = ports[0];
    let peer = ports[1];
    let mut child = Command::new(synod_binary())
        .args(["etcd", "--name", "one", "-max-wals=3"])
        .arg("--data-dir")
        .arg(dir.path().join("one"))
        .env("ETCD_LISTEN_CLIENT_URLS", format!("http://127.0.0.1:{client}"))
        .env("ETCD_ADVERTISE_CLIENT_URLS", format!("http://127.0.0.1:{client}"))
        .args([format!("--listen-peer-urls=http://127.0.0.1:{peer}")])
        .args([format!("--initial-advertise-peer-urls=http://127.0.0.1:{peer}")])
        .args([format!("--initial-cluster=one=http://127.0.0.1:{peer}")])
        .stdin(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let mut lines = std::io::BufRead::lines(std::io::BufReader::new(child.stderr.take().unwrap()));
    let started = Instant::now();
    let mut noted = false;
    loop {
        let line = lines.next().unwrap().unwrap();
        noted |= line
            .contains(r#""msg":"ignoring a flag that has no effect in Synod","flag":"max-wals""#);
        if line.contains("ready to serve client requests") {
            break;
        }
        assert!(started.elapsed() < scaled(Duration::from_secs(30)));
    }
    assert!(noted);
    // Once the ready line is logged, members can be added immediately.
    let endpoint = format!("127.0.0.1:{client}");
    let (ok, out, err) = synod(&["member", "add", "http://127.0.0.1:1", "--endpoints", &endpoint]);
    assert!(ok && err.contains("--initial-cluster-state existing"), "{out}{err}");
    let (ok, out, err) = synod(&["put", "a", "b", "--endpoints", &endpoint]);
    assert!(ok, "{out}{err}");
    child.kill().unwrap();
    child.wait().unwrap();
}

#[test]
fn startup_errors_are_actionable() {
    // The port is taken either way: by this listener or by another process.
    let _taken = std::net::TcpListener::bind("127.0.0.1:2379");
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path().to_str().unwrap();
    let (ok, _, err) = synod(&["up", "--data-dir", dir]);
    assert!(!ok && err.contains("port 2379") && err.contains("is not free"), "{err}");
    let (ok, _, err) = synod(&["server", "--election-ms", "10"]);
    assert!(!ok && err.contains("three times heartbeat-ms"), "{err}");
    let (ok, _, err) = synod(&["server", "--protocol", "viewstamped", "--data-dir", dir]);
    assert!(!ok && err.contains("raft, paxos or zab"), "{err}");
    let (ok, out, _) = synod(&["server", "--print-config", "--name", "x"]);
    assert!(ok && out.contains("data-dir = \"x.synod\""), "{out}");
}

/// Without a cluster, a command reports the endpoint and the error. An agent keeps retrying and
/// logs the error once.
#[test]
fn connection_errors_name_the_unreachable_endpoint() {
    let [port] = free_ports(1)[..] else { panic!("one port") };
    let away = format!("127.0.0.1:{port}");
    for args in
        [&["lock", "l"][..], &["elect", "e", "v"], &["session", "list"], &["file", "get", "f"]]
    {
        let (ok, _, err) = synod(&[args, &["--endpoints", &away]].concat());
        assert!(!ok && err.contains(&away) && err.contains("refused"), "{args:?}: {err}");
    }
    let register = ["service", "register", "s", "--instance", "i", "--endpoints", &away];
    let log = tempfile::NamedTempFile::new().unwrap();
    let mut agent = Command::new(synod_binary());
    agent.args(register).stdout(Stdio::null()).stderr(log.reopen().unwrap());
    let _agent = Process::spawn(&mut agent);
    let read = || std::fs::read_to_string(log.path()).unwrap();
    wait_until("the agent's report", || read().contains("cannot open a session"));
    // The agent retries meanwhile, and must not repeat the message.
    std::thread::sleep(Duration::from_secs(2));
    let reported = read();
    assert_eq!(reported.matches("cannot open a session").count(), 1, "{reported}");
    assert!(reported.contains(&away), "{reported}");
}

#[test]
fn config_check_works_without_a_server() {
    let dir = tempfile::tempdir().unwrap();
    let write = |name: &str, text: &str| {
        let path = dir.path().join(name);
        std::fs::write(&path, text).unwrap();
        path.display().to_string()
    };
    write(
        "rules.yml",
        "groups: [{name: g, rules: [{record: a, expr: up}, {record: b, expr: a}]}]\n",
    );
    write("wrong.yml", "groups: [{name: g, rules: [{record: a, expr: up(}]}]\n");
    let valid_config = write(
        "good.yml",
        "rule_files: [rules.yml, 'more/*.yml']\nscrape_configs:\n- job_name: a\n  \
         consul_sd_configs: [{server: 'a:1'}]\n- job_name: b\n  \
         static_configs: [{targets: ['b:1']}]\n",
    );
    let (ok, out, _) = synod(&["config", "check", &valid_config]);
    assert!(ok && out.contains("SUCCESS: 2 scrape jobs, 1 rule files"), "{out}");
    assert!(out.contains("rules.yml: 2 rules found"), "{out}");
    assert!(out.contains("WARNING: rule_files: no file matches"), "{out}");
    assert!(out.contains("no effect: scrape_configs[0] (a).consul_sd_configs"), "{out}");
    for (text, reason) in [
        ("scrape_configs:\n- job_name: a\n  nonsense: 1\n", ": line 3 column 3: "),
        (
            "scrape_configs:\n- job_name: a\n\n- job_name: b\n  scrape_timeout: 2m\n",
            ": line 5 column 3: scrape_configs[1] (b): scrape_timeout is longer than scrape_interval",
        ),
        (
            "remote_write:\n- url: http://a/\n  write_relabel_configs: [{action: sing}]\n",
            ": line 3 column 36: remote_write[0]: write_relabel_configs[0]: unknown action \"sing\"",
        ),
        ("rule_files: [wrong.yml]\n", "wrong.yml: 1:"),
        ("rule_files: [none.yml]\n", ": line 1 column 14: rule_files: "),
        (
            "scrape_configs: [{job_name: a, basic_auth: {username: u, password_file: none}}]\n",
            ": line 1 column 73: scrape_configs[0] (a): ",
        ),
    ] {
        let file = write("bad.yml", text);
        let (ok, out, err) = synod(&["config", "check", &valid_config, &file]);
        assert!(!ok && out.contains("FAILED:") && out.contains(reason), "{text}: {out}");
        assert!(err.contains("1 of 2 files cannot be used"), "{err}");
    }
}

/// If a member's advertised URL leads to a different member, that response must not be attributed
/// to it.
#[test]
fn dead_member_is_not_mistaken_for_another() {
    let mut cluster = Cluster::prepare(3, &[]);
    let urls: Vec<String> = (0..3).map(|i| format!("http://{}", cluster.endpoint(i))).collect();
    for (i, own) in urls.iter().enumerate() {
        cluster.spawn_with(i, &["--advertise-client-urls", &format!("{},{own}", urls[0])]);
    }
    cluster.wait_ready();
    cluster.kill(2);
    let (_, out, err) = synod(&["status", "--endpoints", &cluster.endpoint(0)]);
    let line = out.lines().find(|line| line.contains("  n2 "));
    assert!(line.is_some_and(|line| line.contains("does not answer")), "{out}{err}");
}

/// The connection closes just as it would on a server that requires TLS.
#[test]
fn node_crash_is_not_reported_as_tls_error() {
    let mut cluster = Cluster::start(1);
    cluster.signal(0, "-STOP");
    let mut get = common::shell::synod(&cluster.endpoints(), &["get", "x"]);
    let get = get.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().expect("synod runs");
    std::thread::sleep(Duration::from_secs(4));
    cluster.kill(0);
    let reported = get.wait_with_output().unwrap();
    let error = String::from_utf8_lossy(&reported.stderr);
    assert!(
        !reported.status.success() && error.contains("closed before the node responded"),
        "{error}"
    );
    assert!(!error.contains("TLS"), "{error}");
}
