//! The cluster's version: when it rises, whom it refuses, and the ways back.

use super::{OLDER, PREVIOUS, release};
use crate::common::http::http;
use crate::common::shell::foreground_command;
use crate::common::synod_binary;
use crate::common::{Cluster, free_ports, output};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;
use synod_base::Version;
use synod_testkit::{Process, wait_until};

const DEPLOY: &[&str] =
    &["deploy", "web", "--no-port", "--cores", "0.1", "--command", "sleep", "600"];

/// Returns a command's output, or its error message.
fn synod(cluster: &Cluster, args: &[&str]) -> Result<String, String> {
    let endpoints = cluster.endpoints();
    let args = [&args[..1], &["--endpoints", &endpoints], &args[1..]].concat();
    let (is_success, stdout, stderr) = output(Path::new(synod_binary()), &args);
    if is_success { Ok(stdout) } else { Err(stderr) }
}

fn status(cluster: &Cluster, node: usize) -> Value {
    serde_json::from_str(&http(&cluster.endpoint(node), "GET", "/synod/upgrade", "").1).unwrap()
}

fn start_on(program: &Path) -> Cluster {
    let mut cluster = Cluster::prepare(3, &[]);
    cluster.program = Some(program.into());
    cluster.start_all();
    cluster
}

fn stop(cluster: &mut Cluster, node: usize) {
    cluster.signal(node, "-TERM");
    assert!(cluster.wait_end(node, Duration::from_secs(15)), "{}", cluster.log(node));
}

fn spawn(cluster: &mut Cluster, node: usize, program: &Path) {
    cluster.program = Some(program.into());
    cluster.spawn(node);
}

fn restart(cluster: &mut Cluster, node: usize, program: &Path) {
    stop(cluster, node);
    spawn(cluster, node, program);
    cluster.wait_node(node);
}

fn await_migrations(cluster: &Cluster) {
    for node in 0..cluster.nodes.len() {
        wait_until("the migrations", || status(cluster, node)["migrated"] == Version::CURRENT.0);
    }
}

fn start_worker(cluster: &Cluster, name: &str, program: &Path) -> Process {
    let listen = format!("127.0.0.1:{}", free_ports(1)[0]);
    let log = std::fs::File::create(cluster.dir().join(format!("{name}.log"))).unwrap();

    let mut command = foreground_command(program.to_str().unwrap());
    command.args(["worker", "--name", name, "--listen", &listen, "--data-dir"]);
    command.arg(cluster.dir().join(name)).env("SYNOD_ENDPOINTS", cluster.endpoints());
    Process::spawn(command.stderr(log))
}

fn has_offer(cluster: &Cluster, worker: &str) -> bool {
    synod(cluster, &["get", &format!("synod/job/offer/{worker}")])
        .is_ok_and(|offer| !offer.is_empty())
}

/// Returns the checksums of a member's journal, state and identity.
fn stored_files(dir: &Path) -> BTreeMap<PathBuf, u32> {
    let mut files = BTreeMap::new();
    let mut pending = Vec::from(["journal", "state", "member.json"].map(|name| dir.join(name)));
    while let Some(path) = pending.pop() {
        match std::fs::read_dir(&path) {
            Ok(entries) => pending.extend(entries.map(|entry| entry.unwrap().path())),
            Err(_) => {
                let checksum = synod_base::crc32c(&std::fs::read(&path).unwrap());
                files.insert(path, checksum);
            }
        }
    }
    files
}

/// Starts a program on a stopped node, which must exit with `refusal` and change nothing.
fn assert_refuses(cluster: &mut Cluster, node: usize, program: &Path, refusal: &str) {
    let before = stored_files(&cluster.nodes[node].dir);
    spawn(cluster, node, program);

    wait_until("the refusal", || cluster.log(node).contains(refusal));
    cluster.wait_end(node, Duration::from_secs(15));
    assert_eq!(stored_files(&cluster.nodes[node].dir), before);
}

#[test]
fn new_cluster_has_the_current_version_and_refuses_newer_data() {
    let current = Path::new(synod_binary());
    let mut cluster = start_on(current);
    await_migrations(&cluster);
    assert_eq!(cluster.status(0).unwrap().header.unwrap().revision, 1);

    let identity = cluster.nodes[0].dir.join("member.json");
    let read = || serde_json::from_slice::<Value>(&std::fs::read(&identity).unwrap()).unwrap();
    wait_until("the directory's mark", || read()["format"] == Version::CURRENT.0);
    stop(&mut cluster, 0);

    let mut newer = read();
    newer["format"] = json!(Version::CURRENT.0 + 1);
    std::fs::write(&identity, newer.to_string()).unwrap();
    assert_refuses(&mut cluster, 0, current, "Use a newer program");
}

#[test]
fn previous_version_may_return_until_the_last_node_is_upgraded() {
    let previous = &PathBuf::from(release(PREVIOUS));
    let current = Path::new(synod_binary());
    let mut cluster = start_on(previous);
    let worker = start_worker(&cluster, "w", previous);
    wait_until("the worker", || has_offer(&cluster, "w"));
    synod(&cluster, &["put", "synod/s3/_encryption", "mark"]).unwrap();

    // A member that is down holds the version back, as one that is not upgraded does.
    restart(&mut cluster, 0, current);
    restart(&mut cluster, 1, current);
    stop(&mut cluster, 2);
    let refusal = synod(&cluster, DEPLOY).unwrap_err();
    let absent = format!("start {}, or remove it", cluster.nodes[2].name);
    assert!(refusal.contains(&absent) && refusal.contains("upgrade w"), "{refusal}");

    spawn(&mut cluster, 2, current);
    cluster.wait_node(2);
    let summary = synod(&cluster, &["status"]).unwrap();
    assert!(summary.contains("An upgrade is not finished: upgrade w."), "{summary}");

    restart(&mut cluster, 0, previous);
    synod(&cluster, &["put", "kept", "yes"]).unwrap();
    restart(&mut cluster, 0, current);

    worker.signal("TERM");
    wait_until("the worker's end", || !has_offer(&cluster, "w"));
    drop(worker);
    await_migrations(&cluster);
    assert_eq!(synod(&cluster, &["get", "--prefix", "synod/s3/_encryption"]).unwrap(), "");

    // Now the previous version is refused, as a worker and as a member.
    let _old_worker = start_worker(&cluster, "late", previous);
    let is_reported = |node| cluster.log(node).contains("a worker is too old for the cluster");
    wait_until("the worker's refusal", || (0..3).any(is_reported));
    assert!(!has_offer(&cluster, "late"));

    let _worker = start_worker(&cluster, "w", current);
    wait_until("the upgraded worker", || has_offer(&cluster, "w"));
    synod(&cluster, DEPLOY).unwrap();

    let saver = status(&cluster, 0)["snapshot_member"].clone();
    let saver = cluster.nodes.iter().find(|node| saver == node.name).unwrap();
    let snapshot = cluster.dir().join("main.db");
    std::fs::copy(saver.dir.join("before-upgrade/main.db"), &snapshot).unwrap();
    stop(&mut cluster, 0);
    assert_refuses(&mut cluster, 0, previous, "use the version that wrote it");

    let mut restored = Cluster::prepare(1, &[]);
    let node = &restored.nodes[0];
    let members = format!("{}={}", node.name, restored.peer_url(0));
    let paths = [&snapshot, &node.dir].map(|path| path.to_str().unwrap());
    let restore = ["keyspace", "snapshot", "restore", paths[0], "--data-dir", paths[1]];
    let identity = ["--name", &node.name, "--initial-cluster", &members];
    let (is_restored, _, error) = output(previous, &[&restore[..], &identity].concat());
    assert!(is_restored, "{error}");

    restored.program = Some(previous.clone());
    restored.start_all();
    assert_eq!(synod(&restored, &["get", "kept"]).unwrap(), "yes\n");
    assert_eq!(synod(&restored, &["get", "synod/s3/_encryption"]).unwrap(), "mark\n");
}

#[test]
fn older_version_upgrades_only_with_all_nodes_stopped() {
    let older = &PathBuf::from(release(OLDER));
    let current = Path::new(synod_binary());
    let mut cluster = start_on(older);
    synod(&cluster, &["put", "kept", "yes"]).unwrap();

    stop(&mut cluster, 0);
    assert_refuses(&mut cluster, 0, current, "too old for a rolling upgrade");

    stop(&mut cluster, 1);
    stop(&mut cluster, 2);
    cluster.program = None;
    cluster.start_all();
    await_migrations(&cluster);
    assert_eq!(synod(&cluster, &["get", "kept"]).unwrap(), "yes\n");
}
