//! `synod snapshot` with both Synod's and etcd's snapshot files.

use crate::common;
use crate::common::synod_binary;

use common::{Cluster, Etcd, block_on, etcdctls, free_ports, output};
use serde_json::Value;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};
use synod_api_proto::etcdserverpb as pb;
use synod_api_proto::etcdserverpb::kv_client::KvClient;
use synod_testkit::scaled;
use tonic::transport::Channel;

fn synod(args: &[&str]) -> (bool, String, String) {
    output(Path::new(synod_binary()), args)
}

fn json(args: &[&str]) -> Value {
    let (ok, out, err) = synod(&[args, &["--output", "json"]].concat());
    assert!(ok, "{args:?}: {out}{err}");
    serde_json::from_str(&out).unwrap_or_else(|e| panic!("{e}: {out}"))
}

/// The JSON output of `save`, `status` and `restore` agrees, and matches the cluster's contents.
#[test]
fn snapshot_commands_print_consistent_json() {
    let cluster = Cluster::start(1);
    let endpoint = cluster.endpoint(0);
    let run = |args: &[&str]| {
        let (ok, _, err) = synod(&[args, &["--endpoints", &endpoint]].concat());
        assert!(ok, "{args:?}: {err}");
    };
    for i in 0..12 {
        run(&["put", &format!("k/{i}"), "v"]);
    }
    run(&["put", "k/3", "again"]);
    run(&["del", "k/7"]);
    let file = cluster.dir().join("saved").to_str().unwrap().to_owned();
    let saved = json(&["snapshot", "save", &file, "--endpoints", &endpoint]);
    assert_eq!((&saved["file"], &saved["revision"]), (&file.as_str().into(), &15.into()));
    let status = json(&["snapshot", "status", &file]);
    for (name, value) in status.as_object().unwrap() {
        assert_eq!(value, &saved[name], "{name}");
    }
    assert_eq!((&status["keys"], &status["compacted"]), (&11.into(), &0.into()), "{status}");
    let bytes = std::fs::read(&file).unwrap();
    assert_eq!(status["bytes"], bytes.len());
    let end: String = bytes[bytes.len() - 32..].iter().map(|b| format!("{b:02x}")).collect();
    assert_eq!(status["sha256"], end);
    let (ok, out, err) = synod(&["snapshot", "status", &file]);
    assert!(ok && out.contains("revision 15,") && out.contains("keys 11,"), "{out}{err}");
    assert!(out.contains(&end) && out.contains(&format!("bytes {},", bytes.len())), "{out}");

    let dir = cluster.dir().join("restored").to_str().unwrap().to_owned();
    let restored = json(&["snapshot", "restore", &file, "--data-dir", &dir]);
    let reported = (&restored["revision"], &restored["keys"], &restored["data_dir"]);
    assert_eq!(reported, (&1_000_000_015_i64.into(), &11.into(), &dir.as_str().into()));
    assert_eq!(restored["initial_cluster"], "default=http://127.0.0.1:2380");

    // With only a name, the restore uses the same defaults as `synod server`.
    let done = Command::new(synod_binary())
        .args(["snapshot", "restore", &file, "--name", "j", "--output", "json"])
        .current_dir(cluster.dir())
        .output()
        .expect("synod starts");
    assert!(done.status.success(), "{}", String::from_utf8_lossy(&done.stderr));
    let report: Value = serde_json::from_slice(&done.stdout).unwrap();
    let reported = (&report["data_dir"], &report["initial_cluster"]);
    assert_eq!(reported, (&"j.synod".into(), &"j=http://127.0.0.1:2380".into()));
    assert!(cluster.dir().join("j.synod").is_dir());
}

/// Runs PyPI's etcdctl and asserts that it succeeds.
pub fn ctl(address: &str, args: &[&str]) -> String {
    let (ok, out, err) = output(&etcdctls()[1], &[&["--endpoints", address], args].concat());
    assert!(ok, "{args:?}: {err}");
    out
}

/// Returns all key-value pairs with their revisions, versions and leases.
pub fn pairs(address: &str, user: &[&str]) -> Value {
    let get_args = ["get", "", "--prefix", "--write-out", "json"];
    let mut response: Value =
        serde_json::from_str(&ctl(address, &[user, &get_args].concat())).unwrap();
    response["header"].take();
    response
}

/// Fills an etcd with many pages of keys (some overwritten, some deleted), users and a lease.
/// Returns the lease id.
pub fn fill(channel: impl Future<Output = Channel>, address: &str) -> String {
    block_on(async {
        let channel = channel.await;
        for i in 0..3_000 {
            let key = format!("many/{i}").into();
            let put = pb::PutRequest { key, value: vec![b'x'; 200].into(), ..Default::default() };
            KvClient::new(channel.clone()).put(put).await.unwrap();
        }
    });
    // Any client can attach a key to a lease.
    let granted = json(&["lease", "grant", "600", "--endpoints", address]);
    let lease = granted["id"].as_str().unwrap();
    let (ok, _, err) = synod(&["put", "k/0", "v", "--lease", lease, "--endpoints", address]);
    assert!(ok, "{err}");
    for step in [
        "put k/1 first",
        "put k/1 second",
        "put k/2 third",
        "del k/2",
        "compaction 10",
        "user add root:root",
        "user add ann:ann",
        "role add app",
        "role grant-permission app read k/ --prefix",
        "user grant-role ann app",
    ] {
        ctl(address, &step.split(' ').collect::<Vec<_>>());
    }
    lease.to_owned()
}

/// A process that is killed on drop.
pub struct Process(pub Child);

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Restores an etcd file into a new node, and checks that it has etcd's state.
fn check_restored_state(file: &str, dir: &str, before: &Value, lease: &str) {
    let status = json(&["snapshot", "status", file]);
    assert_eq!(status["keys"], before["count"], "{status}");
    let ports = free_ports(2);
    let peer = format!("http://127.0.0.1:{}", ports[0]);
    let at = format!("127.0.0.1:{}", ports[1]);
    let restore_flags = ["--data-dir", dir, "--initial-cluster", &format!("default={peer}")];
    let restore = ["snapshot", "restore", file, "--bump-revision", "0"];
    assert_eq!(json(&[&restore[..], &restore_flags].concat())["revision"], status["revision"]);
    let node = Command::new(synod_binary())
        .args(["server", "--listen-http-urls", "", "--listen-peer-urls", &peer])
        .args(["--listen-client-urls", &format!("http://{at}")])
        .args(restore_flags)
        .stderr(Stdio::null())
        .spawn();
    let _node = Process(node.unwrap());
    let started = Instant::now();
    while !synod(&["get", "k/0", "--endpoints", &at]).0 {
        assert!(started.elapsed() < scaled(Duration::from_secs(30)), "it does not answer");
        std::thread::sleep(Duration::from_millis(100));
    }
    assert_eq!(pairs(&at, &[]), *before, "every revision and version is etcd's");
    assert!(ctl(&at, &["lease", "timetolive", lease, "--keys"]).contains("[k/0]"));
    ctl(&at, &["user", "grant-role", "root", "root"]);
    ctl(&at, &["auth", "enable"]);
    assert_eq!(pairs(&at, &["--user", "root:root"]), *before);
    let ann = ["--user", "ann:ann"];
    assert!(ctl(&at, &[&ann[..], &["get", "k/1"]].concat()).contains("second"));
    let (ok, _, err) = synod(&["put", "k/1", "x", "--endpoints", &at, "--user", "ann:ann"]);
    assert!(!ok && err.contains("permission denied"), "{err}");
}

/// Restores both from a snapshot and from a copy of the database file.
#[test]
fn etcd_snapshot_restores_revisions_leases_and_users() {
    let temp_dir = tempfile::tempdir().unwrap();
    let etcd = Etcd::start();
    let etcd_endpoint = format!("127.0.0.1:{}", etcd.client);
    let lease = fill(etcd.channel(), &etcd_endpoint);
    let path = |name: &str| temp_dir.path().join(name).to_str().unwrap().to_owned();
    let saved = path("etcd.db");
    let raw = path("db");
    let half = path("half.db");
    ctl(&etcd_endpoint, &["snapshot", "save", &saved]);
    // The file as it is in a data directory: without the hash that saving appends.
    let bytes = std::fs::read(&saved).unwrap();
    std::fs::write(&raw, &bytes[..bytes.len() - 32]).unwrap();
    std::fs::write(&half, &bytes[..bytes.len() / 2]).unwrap();
    let (ok, _, err) = synod(&["snapshot", "status", &half]);
    assert!(!ok && err.contains("half.db") && err.contains("damaged"), "{err}");
    let before = pairs(&etcd_endpoint, &[]);
    for (file, name) in [(&saved, "a"), (&raw, "b")] {
        check_restored_state(file, &path(name), &before, &lease);
    }
}

/// The reverse migration: a snapshot that etcdctl saves from Synod is in etcd's format.
#[test]
fn real_etcd_restores_snapshot_saved_from_synod() {
    let cluster = Cluster::start(1);
    let synod_endpoint = cluster.endpoint(0);
    let lease = fill(async { cluster.channel(0) }, &synod_endpoint);
    let file = cluster.dir().join("etcd.db").to_str().unwrap().to_owned();
    ctl(&synod_endpoint, &["snapshot", "save", &file]);
    let before = pairs(&synod_endpoint, &[]);
    // `snapshot status` scans the whole database.
    let reported = ctl(&synod_endpoint, &["snapshot", "status", &file, "--write-out", "json"]);
    let reported: Value = serde_json::from_str(&reported).unwrap();
    let current = ctl(&synod_endpoint, &["get", "k/0", "--write-out", "json"]);
    let current: Value = serde_json::from_str(&current).unwrap();
    assert_eq!(reported["revision"], current["header"]["revision"], "{reported}");
    let etcd = Etcd::start_from(Some(&file));
    let etcd_endpoint = format!("127.0.0.1:{}", etcd.client);
    block_on(etcd.channel());
    assert_eq!(pairs(&etcd_endpoint, &[]), before);
    assert!(ctl(&etcd_endpoint, &["lease", "timetolive", &lease, "--keys"]).contains("[k/0]"));
    // Uncompacted history is preserved too.
    let first = ctl(&etcd_endpoint, &["get", "many/0", "--rev", "11", "--print-value-only"]);
    assert_eq!(first.trim().len(), 200);
    ctl(&etcd_endpoint, &["put", "k/1", "third"]);
    ctl(&etcd_endpoint, &["user", "grant-role", "root", "root"]);
    ctl(&etcd_endpoint, &["auth", "enable"]);
    assert!(ctl(&etcd_endpoint, &["--user", "ann:ann", "get", "k/1"]).contains("third"));
}

/// `make-mirror` copies only keys, while both servers run.
#[test]
fn make_mirror_copies_keys_from_etcd() {
    let cluster = Cluster::start(1);
    let etcd = Etcd::start();
    block_on(etcd.channel());
    let etcd_endpoint = format!("127.0.0.1:{}", etcd.client);
    for i in 0..19 {
        let (ok, _, err) = synod(&["put", &format!("k/{i}"), "v", "--endpoints", &etcd_endpoint]);
        assert!(ok, "{err}");
    }
    for ctl in etcdctls() {
        let prefix = format!("from/{}/", ctl.display());
        let mut mirror = Command::new(&ctl)
            .env("ETCDCTL_API", "3")
            .args(["--endpoints", &etcd_endpoint, "make-mirror", "--prefix", "k/"])
            .args(["--dest-prefix", &prefix, &cluster.endpoint(0)])
            .stdout(Stdio::null())
            .spawn()
            .expect("etcdctl starts");
        let started = Instant::now();
        let count = ["get", "--prefix", &prefix, "--count", "--endpoints", &cluster.endpoint(0)];
        let mut reported = String::new();
        while reported != "19\n" && started.elapsed() < scaled(Duration::from_secs(30)) {
            std::thread::sleep(Duration::from_millis(100));
            reported = synod(&count).1;
        }
        mirror.kill().unwrap();
        mirror.wait().unwrap();
        assert_eq!(reported, "19\n");
        let key = format!("{prefix}0");
        let copied = json(&["get", &key, "--endpoints", &cluster.endpoint(0)]);
        assert!(copied["value"] == "v" && copied["lease"].is_null(), "{copied}");
    }
}

/// Each save uses its own temporary file until it is complete.
#[test]
fn concurrent_snapshot_saves_do_not_collide() {
    let cluster = Cluster::start(1);
    let temp_dir = cluster.dir().join("b");
    let endpoint = cluster.endpoint(0);
    std::fs::create_dir(&temp_dir).unwrap();
    let existing_file = temp_dir.join("etcd.part");
    std::fs::write(&existing_file, "mine").unwrap();
    std::thread::scope(|scope| {
        for name in ["etcd.host-a", "etcd.host-b"] {
            let file = temp_dir.join(name);
            let endpoint = &endpoint;
            scope.spawn(move || {
                let file = file.to_str().unwrap();
                let (ok, _, err) = synod(&["snapshot", "save", file, "--endpoints", endpoint]);
                assert!(ok, "{file}: {err}");
                assert!(synod(&["snapshot", "status", file]).0, "{file} is not whole");
            });
        }
    });
    assert_eq!(std::fs::read(&existing_file).unwrap(), b"mine");
    assert_eq!(
        std::fs::read_dir(&temp_dir).expect("the directory is readable").count(),
        3,
        "nothing else is left"
    );
}
