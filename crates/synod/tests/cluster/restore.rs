//! Restore drills: every object that still has bytes on some disk is readable or recoverable, and cells return.

use crate::common::Cluster;
use crate::common::http::http;
use crate::common::shell::{foreground_command, text};
use crate::common::synod_binary;
use crate::storage_client::{Reply, Storage, WITHIN, digest};
use serde_json::Value;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Output;
use std::time::{Duration, SystemTime};
use synod_testkit::wait_for;

fn run(endpoints: &str, args: &[&str]) -> Output {
    let mut command = foreground_command(synod_binary());
    command.args(args).env("SYNOD_ENDPOINTS", endpoints).output().expect("synod runs")
}

fn synod(cluster: &Cluster, args: &[&str]) -> Reply {
    let output = run(&cluster.endpoints(), args);
    if output.status.success() { Ok(text(&output.stdout)) } else { Err(text(&output.stderr)) }
}

/// Returns a command's output with `--output json`, whether it succeeds or not.
fn json(cluster: &Cluster, args: &[&str]) -> Value {
    let output = run(&cluster.endpoints(), &[args, &["--output", "json"]].concat());
    serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{}", text(&output.stderr)))
}

pub(crate) fn save(cluster: &Cluster, name: &str, extra: &[&str]) -> String {
    let file = cluster.dir().join(name).display().to_string();
    synod(cluster, &[&["snapshot", "save", &file], extra].concat()).unwrap();
    file
}

/// Restores all nodes of a cluster that has not started, and returns the last restore's stderr.
pub(crate) fn restore(cluster: &Cluster, args: &[&str]) -> String {
    let member = |i: usize| format!("{}={}", cluster.nodes[i].name, cluster.peer_url(i));
    let members = (0..cluster.nodes.len()).map(member).collect::<Vec<_>>().join(",");
    let mut notes = String::new();
    for node in &cluster.nodes {
        let mut command = foreground_command(synod_binary());
        command.args(["snapshot", "restore"]).args(args).arg("--data-dir").arg(&node.dir);
        let output = command.args(["--name", &node.name, "--initial-cluster", &members]).output();
        let output = output.expect("synod runs");
        notes = text(&output.stderr);
        assert!(output.status.success(), "{notes}");
    }
    notes
}

/// The files of objects in a data directory, relative to it.
pub fn files(dir: &Path) -> BTreeSet<PathBuf> {
    let dirs = std::fs::read_dir(dir.join("objects")).unwrap().flatten();
    let dirs = dirs.filter(|temp_dir| temp_dir.file_name() != "unfinished");
    let files = dirs.flat_map(|temp_dir| std::fs::read_dir(temp_dir.path()).unwrap());
    files.flatten().map(|file| file.path().strip_prefix(dir).unwrap().to_owned()).collect()
}

/// Copies the objects of a data directory, and makes their files two days old.
fn copy_objects(from: &Path, to: &Path) {
    for file in files(from) {
        let copy = to.join(&file);
        std::fs::create_dir_all(copy.parent().unwrap()).unwrap();
        std::fs::copy(from.join(&file), &copy).unwrap();
        let written = SystemTime::now() - Duration::from_secs(2 * 86_400);
        std::fs::File::open(copy).and_then(|copy| copy.set_modified(written)).unwrap();
    }
}

/// A cluster's snapshot and the objects of its three disks, at one moment.
struct Backup {
    snapshot: String,
    disks: Vec<PathBuf>,
}

impl Backup {
    fn take(cluster: &Cluster, name: &str) -> Backup {
        wait_for("all copies", WITHIN, || {
            let listings: BTreeSet<_> = cluster.nodes.iter().map(|node| files(&node.dir)).collect();
            (listings.len() == 1).then_some(()).ok_or("the disks differ")
        });
        let disks: Vec<_> = (0..3).map(|i| cluster.dir().join(format!("{name}{i}"))).collect();
        cluster.nodes.iter().zip(&disks).for_each(|(node, disk)| copy_objects(&node.dir, disk));
        Backup { snapshot: save(cluster, name, &[]), disks }
    }
}

pub fn parts() -> [String; 2] {
    ["a".repeat(5 << 20), "the end".to_owned()]
}

/// Sends the last part first, as parallel uploads may.
pub fn upload_in_parts(storage: &Storage, path: &str) {
    let started = storage.s3("POST", path, &[("uploads", "")], "").unwrap();
    let id = started.split("UploadId>").nth(1).unwrap().trim_end_matches("</");
    for (number, part) in ["1", "2"].into_iter().zip(parts()).rev() {
        storage.s3("PUT", path, &[("uploadId", id), ("partNumber", number)], &part).unwrap();
    }
    let listed = storage.s3("GET", path, &[("uploadId", id)], "").unwrap();
    let tags = listed.split("<ETag>").skip(1).filter_map(|rest| rest.split("</ETag>").next());
    let part = |(n, tag)| format!("<Part><PartNumber>{n}</PartNumber><ETag>{tag}</ETag></Part>");
    let parts: String = (1..).zip(tags).map(part).collect();
    let body = format!("<CompleteMultipartUpload>{parts}</CompleteMultipartUpload>");
    storage.s3("POST", path, &[("uploadId", id)], &body).unwrap();
}

/// Runs a cluster, and backs it up before and after more is written.
fn history() -> (Cluster, Backup, Backup) {
    let mut cluster = Cluster::prepare(3, &[]);
    let storage = Storage::start(&mut cluster);
    for (path, body) in [("/docs", ""), ("/docs/old", "old"), ("/docs/changed", "first")] {
        storage.put(path, body).unwrap();
    }
    storage.push("old", b"old layer").unwrap();
    let early_backup = Backup::take(&cluster, "early");
    let later_writes =
        [("/docs/changed", "second"), ("/docs/junk", "x"), ("/more", ""), ("/more/new", "new")];
    for (path, body) in later_writes {
        storage.put(path, body).unwrap();
    }
    upload_in_parts(&storage, "/docs/large");
    storage.push("new", b"new layer").unwrap();
    let late_backup = Backup::take(&cluster, "late");
    (0..3).for_each(|i| cluster.kill(i));
    (cluster, early_backup, late_backup)
}

/// Restores a snapshot next to surviving disks in four ways, and runs the check on each cluster.
fn drill(snapshot: &str, disks: &[PathBuf], check: impl Fn(&Cluster, &Storage)) {
    for (prefix, nodes, surviving) in [("n", 3, 3), ("n", 3, 1), ("t", 3, 3), ("t", 1, 1)] {
        eprintln!("{nodes} nodes named {prefix}*, with {surviving} disks");
        let mut cluster = Cluster::prepare(nodes, &[]);
        for (i, node) in cluster.nodes.iter_mut().enumerate() {
            node.name = format!("{prefix}{i}");
        }
        let survivors = || cluster.nodes.iter().rev().zip(disks).take(surviving);
        survivors().for_each(|(node, disk)| copy_objects(disk, &node.dir));
        let surviving_files: Vec<_> =
            survivors().map(|(node, disk)| (node.dir.clone(), files(disk))).collect();
        restore(&cluster, &[snapshot]);
        let storage = Storage::start(&mut cluster);
        assert_eq!(wait_for("an old object", WITHIN, || storage.get("/docs/old")), "old");
        assert_eq!(wait_for("an old image", WITHIN, || storage.pull("old")), "old layer");
        // A scrub includes a round of garbage collection on every node.
        json(&cluster, &["object", "scrub"]);
        for (dir, before) in surviving_files {
            assert!(files(&dir).is_superset(&before), "the restore has deleted files");
        }
        check(&cluster, &storage);
    }
}

#[test]
fn objects_newer_than_snapshot_are_quarantined_and_recovered() {
    let (_folder, early, late) = history();
    drill(&early.snapshot, &late.disks, |cluster, storage| {
        let quarantine = |args: &[&str]| json(cluster, &[&["object", "quarantine"], args].concat());
        let count = |list: &Value| list.as_array().unwrap().len();
        // Three small objects, two parts, and an image's layer, configuration, manifest and tag.
        assert_eq!(count(&quarantine(&["list"])), 9);
        let metrics = http(&cluster.endpoint(cluster.nodes.len() - 1), "GET", "/metrics", "").1;
        assert!(metrics.contains("\nsynod_object_quarantined_files 9\n"));
        assert!(synod(cluster, &["object", "quarantine", "discard"]).is_err(), "nothing is named");
        assert_eq!(quarantine(&["discard", "docs/junk"])["blobs"], 1);

        let recovered = quarantine(&["recover", "--all"]);
        assert_eq!(recovered["failed"][0]["object"], "docs/changed", "{recovered}");
        assert_eq!(count(&recovered["failed"]), 1, "{recovered}");
        assert_eq!(storage.get("/more/new").as_deref(), Ok("new"));
        assert!(storage.get("/docs/large") == Ok(parts().concat()));
        assert_eq!(storage.pull("new").as_deref(), Ok("new layer"));
        assert_eq!(storage.get("/docs/changed").as_deref(), Ok("first"));
        assert_eq!(count(&quarantine(&["recover", "docs/changed", "--replace"])["recovered"]), 1);
        assert_eq!(storage.get("/docs/changed").as_deref(), Ok("second"));
        assert_eq!(count(&quarantine(&["list"])), 0);
        wait_for("all copies, and none quarantined", WITHIN, || {
            let nodes = json(cluster, &["object", "scrub"]);
            let is_whole = |node: &Value| {
                let status_field = |field: &str| node["status"][field].as_u64();
                [status_field("copies"), status_field("missing"), status_field("quarantined")]
                    == [Some(14), Some(0), Some(0)]
            };
            nodes.as_array().unwrap().iter().all(is_whole).then_some(()).ok_or(nodes)
        });
    });
}

#[test]
fn objects_missing_from_disks_are_reported_and_rewritable() {
    let (_folder, early, late) = history();
    drill(&late.snapshot, &early.disks, |cluster, storage| {
        assert!(storage.get("/more/new").is_err_and(|error| error.starts_with("500")));
        wait_for("a report of the loss", WITHIN, || {
            let status = run(&cluster.endpoints(), &["object", "status"]);
            let status = text(&[status.stdout, status.stderr].concat());
            let is_reported =
                status.contains("more/new cannot be read") && !status.contains("healthy");
            is_reported.then_some(()).ok_or(status)
        });
        storage.put("/more/new", "again").unwrap();
        assert_eq!(storage.get("/more/new").as_deref(), Ok("again"));
        assert!(storage.pull("new").is_err());
        // Some clients upload a layer without first checking whether it exists.
        let upload = format!("new/blobs/uploads/?digest={}", digest(b"new layer"));
        storage.registry("POST", &upload, b"new layer").unwrap();
        let layer = storage.registry("GET", &format!("new/blobs/{}", digest(b"new layer")), b"");
        assert_eq!(layer.as_deref(), Ok("new layer"));
        storage.push("new", b"new layer").unwrap();
        assert_eq!(storage.pull("new").as_deref(), Ok("new layer"));
    });
}

#[test]
fn cells_are_saved_without_a_quorum_and_restored() {
    let mut old = Cluster::start(3);
    for cell in ["gone", "orders", "events"] {
        let protocol = if cell == "orders" { "zab" } else { "raft" };
        let create =
            ["cell", "create", cell, "--prefix", &format!("/{cell}/"), "--protocol", protocol];
        synod(&old, &create).unwrap();
    }
    synod(&old, &["cell", "remove", "gone"]).unwrap();
    synod(&old, &["put", "/orders/1", "tea"]).unwrap();
    assert!(text(&run(&old.endpoint(0), &["get", "/orders/1"]).stdout).contains("tea"));
    (1..3).for_each(|i| old.kill(i));
    let main = save(&old, "main", &[]);
    let orders = save(&old, "orders", &["--cell", "orders"]);
    let misspelt = synod(&old, &["snapshot", "save", &orders, "--cell", "order"]);
    assert!(misspelt.is_err_and(|error| error.contains("cells: main, orders, events")));

    let mut new = Cluster::prepare(3, &[]);
    let notes = restore(&new, &[&main, "--cell", &format!("orders={orders}")]);
    assert!(notes.contains("cell events") && !notes.contains("cell orders"), "{notes}");
    new.start_all();
    assert!(
        wait_for("the cell's key", WITHIN, || synod(&new, &["get", "/orders/1"])).contains("tea")
    );
    for key in ["/events/1", "/orders/2"] {
        wait_for("a write", WITHIN, || synod(&new, &["put", key, "x"]));
    }
    let listed = synod(&new, &["cell", "list", "--output", "json"]).unwrap();
    let cell = |line: &str| {
        let cell: Value = serde_json::from_str(line).unwrap();
        assert!(cell["revision"].as_i64() >= Some(synod_kv_state::REVISION_BUMP), "{cell}");
        format!("{} {} {}", cell["number"], cell["name"], cell["protocol"]).replace('"', "")
    };
    let cells: Vec<String> = listed.lines().map(cell).collect();
    assert_eq!(cells, ["1 main raft", "3 orders zab", "4 events raft"]);
    let refused = synod(&new, &["cell", "remove", "events"]);
    assert!(refused.is_err_and(|error| error.contains("has keys")), "the write went to its cell");
}
