//! The backup drill: a busy cluster is backed up, destroyed, and restored under other names.

mod drill;
mod identity;
mod operations;
mod target;
mod volumes;

use crate::common::shell::{foreground_command, text};
use crate::common::{Cluster, block_on, free_ports, synod_binary, zookeeper};
use crate::restore::{parts, upload_in_parts};
use crate::storage_client::{Reply, Storage, WITHIN};
use serde_json::Value;
use std::io::Write;
use std::path::Path;
use std::process::Stdio;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use synod_client::{Access, Change, Client};
use synod_s3::KeyPair;
use synod_testkit::{wait_for, wait_until};

const ROOT: (&str, &str) = ("SYNOD_USER", "root:secret");
/// Pairs of accounts in two cells. Each pair's sum is always 0.
const ACCOUNTS: [[&str; 2]; 2] = [["/bank/a", "/orders/a"], ["/bank/b", "/orders/b"]];
/// One client writes each number to the first key and then to the second.
const COUNTERS: [&str; 2] = ["/bank/counter", "/orders/counter"];

type Env<'a> = &'a [(&'a str, &'a str)];

fn synod_with_input(env: Env<'_>, args: &[&str], input: &str) -> Reply {
    let mut command = foreground_command(synod_binary());
    command.args(args).envs(env.iter().copied());
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().expect("synod runs");
    child.stdin.take().unwrap().write_all(input.as_bytes()).unwrap();
    let output = child.wait_with_output().expect("synod ends");
    match output.status.success() {
        true => Ok(text(&output.stdout)),
        false => Err(format!("{args:?}: {}", text(&output.stderr))),
    }
}

fn synod(env: Env<'_>, args: &[&str]) -> Reply {
    synod_with_input(env, args, "")
}

fn json(reply: Reply) -> Value {
    let output = reply.unwrap();
    serde_json::from_str(&output).unwrap_or_else(|e| panic!("{e}: {output}"))
}

/// A running cluster, with the S3 and ZooKeeper addresses of its first node.
struct Site {
    cluster: Cluster,
    endpoints: String,
    s3: String,
    zookeeper: String,
}

impl Site {
    fn start(mut cluster: Cluster) -> Site {
        let ports = free_ports(2 * cluster.nodes.len());
        let addresses: Vec<String> = ports.iter().map(|port| format!("127.0.0.1:{port}")).collect();
        for (i, own) in addresses.chunks(2).enumerate() {
            let s3 = format!("http://{}", own[0]);
            let zookeeper = format!("http://{}", own[1]);
            cluster
                .spawn_with(i, &["--listen-s3-urls", &s3, "--listen-zookeeper-urls", &zookeeper]);
        }
        // A restored cluster has users, and refuses the anonymous status call of `wait_ready`.
        for i in 0..cluster.nodes.len() {
            let lines = ["ready to serve objects", "ready to serve client requests"];
            let is_ready = || lines.iter().all(|line| cluster.log(i).contains(line));
            wait_for("the node", WITHIN, || is_ready().then_some(()).ok_or_else(|| cluster.log(i)));
        }
        let s3 = addresses[0].clone();
        let zookeeper = addresses[1].clone();
        Site { endpoints: cluster.endpoints(), cluster, s3, zookeeper }
    }

    fn run(&self, env: Env<'_>, args: &[&str]) -> Reply {
        synod(&[&[("SYNOD_ENDPOINTS", self.endpoints.as_str())], env].concat(), args)
    }

    fn key_pair(&self) -> KeyPair {
        serde_json::from_value(json(self.run(&[], &["object", "key", "-o", "json"]))).unwrap()
    }
}

async fn root_client(endpoints: &str) -> Client {
    let access = Access::default().with_user("root", "secret");
    Client::connect_as(endpoints.split(','), &access).await.unwrap()
}

fn number(value: Option<&[u8]>) -> i64 {
    value.map_or(0, |value| text(value).parse().unwrap())
}

/// Stops the writers, also when the test panics.
struct StopOnDrop<'a>(&'a AtomicBool);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Relaxed);
    }
}

async fn transfer(endpoints: &str, pair: [&str; 2], stop: &AtomicBool, done: &AtomicU64) {
    let client = root_client(endpoints).await;
    while !stop.load(Relaxed) {
        let moved = client.transact(&pair, |found| {
            let put = |(key, amount): (&str, i64)| {
                let balance = number(found.get(key).map(|entry| &entry.value[..])) + amount;
                Change::Put(key.to_owned(), balance.to_string().into(), 0)
            };
            pair.into_iter().zip([-1, 1]).map(put).collect()
        });
        done.fetch_add(u64::from(moved.await.is_ok()), Relaxed);
    }
}

async fn count(endpoints: &str, stop: &AtomicBool) {
    let client = root_client(endpoints).await;
    let mut next = 0_u64;
    while !stop.load(Relaxed) {
        next += 1;
        for key in COUNTERS {
            // A retry could be overtaken by the write that it repeats.
            if client.put(key, next.to_string(), 0).await.is_err() {
                return;
            }
        }
    }
}

/// Runs `work` while clients write to both cells, and overwrite and delete objects.
fn under_load<T>(site: &Site, storage: &Storage, work: impl FnOnce() -> T) -> T {
    let stop = AtomicBool::new(false);
    let done = [AtomicU64::new(0), AtomicU64::new(0)];
    let stop = &stop;
    let endpoints = site.endpoints.as_str();
    std::thread::scope(|scope| {
        let _stop = StopOnDrop(stop);
        for (pair, done) in ACCOUNTS.into_iter().zip(&done) {
            scope.spawn(move || block_on(transfer(endpoints, pair, stop, done)));
        }
        scope.spawn(move || block_on(count(endpoints, stop)));
        scope.spawn(move || {
            while !stop.load(Relaxed) {
                let _ = storage.put("/busy/overwritten", "busy");
                let _ = storage.put("/busy/deleted", "busy");
                let _ = storage.s3("DELETE", "/busy/deleted", &[], "");
            }
        });
        wait_until("transfers", || done.iter().all(|done| done.load(Relaxed) >= 3));
        work()
    })
}

/// Writes data of every kind, turns users on, and returns the listing of object versions.
fn fill(site: &Site, storage: &Storage) -> String {
    let commands: [&[&str]; 3] = [
        &["cell", "create", "orders", "--prefix", "/orders/"],
        &["put", "greeting", "hello"],
        &["file", "set", "password", "swordfish", "--secret"],
    ];
    for args in commands {
        site.run(&[], args).unwrap();
    }
    let mut session = zookeeper::Client::connect(&site.zookeeper, 0, &[0; 16]);
    assert_eq!(session.call(zookeeper::create(1, "/app", 0)).0, 0);
    for (path, body) in [("/docs", ""), ("/busy", ""), ("/busy/overwritten", "busy")] {
        storage.put(path, body).unwrap();
    }
    let versioning = "<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>";
    storage.s3("PUT", "/docs", &[("versioning", "")], versioning).unwrap();
    for (path, body) in [("/docs/a", "first"), ("/docs/a", "second"), ("/docs/empty", "")] {
        storage.put(path, body).unwrap();
    }
    upload_in_parts(storage, "/docs/large");
    storage.push("app", b"a layer").unwrap();
    for user in ["root", "ann"] {
        let env = [("SYNOD_ENDPOINTS", site.endpoints.as_str())];
        synod_with_input(&env, &["user", "add", user], "secret\n").unwrap();
    }
    site.run(&[], &["auth", "enable"]).unwrap();
    storage.s3("GET", "/docs", &[("versions", "")], "").unwrap()
}

fn restore(env: Env<'_>, from: &str, dir: &Path, name: &str, members: &str) -> Reply {
    let dir = dir.to_str().unwrap();
    let member = ["--data-dir", dir, "--name", name, "--initial-cluster", members];
    synod(env, &[&["backup", "restore", "--from", from], &member[..]].concat())
}

fn restored_site(env: Env<'_>, from: &str, nodes: usize, settings: &[&str]) -> Site {
    let mut cluster = Cluster::prepare(nodes, settings);
    for (i, node) in cluster.nodes.iter_mut().enumerate() {
        node.name = format!("t{i}");
    }
    let member = |i: usize| format!("t{i}={}", cluster.peer_url(i));
    let members = (0..nodes).map(member).collect::<Vec<_>>().join(",");
    for node in &cluster.nodes {
        restore(env, from, &node.dir, &node.name, &members).unwrap();
    }
    Site::start(cluster)
}

fn check(site: &Site, key_pair: &KeyPair, versions: &str) {
    let get = |key: &str| {
        let read = async || root_client(&site.endpoints).await.get(key).await;
        number(wait_for(key, WITHIN, || block_on(read())).as_deref())
    };
    for [from, to] in ACCOUNTS {
        let from = get(from);
        let to = get(to);
        assert!(to >= 3 && from == -to, "half a transfer: {from} and {to}");
    }
    let [first, second] = COUNTERS.map(get);
    assert!(first == second || first == second + 1, "two points in time: {first} and {second}");

    let refused = site.run(&[("SYNOD_USER", "ann:secret")], &["get", "greeting"]);
    assert!(refused.as_ref().is_err_and(|e| e.contains("permission denied")), "{refused:?}");
    assert!(site.run(&[ROOT], &["get", "greeting"]).unwrap().contains("hello"));
    assert!(site.run(&[ROOT], &["file", "get", "password"]).unwrap().contains("swordfish"));

    let storage = Storage::new(&site.s3, key_pair);
    let read = |path: &str| wait_for(path, WITHIN, || storage.get(path));
    assert_eq!([read("/docs/a"), read("/docs/empty")], ["second", ""]);
    assert_eq!(read("/busy/overwritten"), "busy");
    assert!(read("/docs/large") == parts().concat(), "the multipart object differs");
    assert_eq!(storage.s3("GET", "/docs", &[("versions", "")], "").as_deref(), Ok(versions));
    let older = versions.split("<VersionId>").nth(2).and_then(|rest| rest.split('<').next());
    let older = [("versionId", older.expect("two versions"))];
    assert_eq!(storage.s3("GET", "/docs/a", &older, "").as_deref(), Ok("first"));
    assert_eq!(storage.pull("app").as_deref(), Ok("a layer"));
    wait_for("a new object", WITHIN, || storage.put("/docs/new", "new"));
    wait_for("a clean scrub", WITHIN, || site.run(&[ROOT], &["object", "scrub"]));
    let quarantined = site.run(&[ROOT], &["object", "quarantine", "list", "-o", "json"]);
    assert_eq!(json(quarantined), serde_json::json!([]));

    site.run(&[ROOT], &["auth", "disable"]).expect("no users");
    let mut session = zookeeper::Client::connect(&site.zookeeper, 0, &[0; 16]);
    let znode = wait_for("the znode", WITHIN, || match session.call(zookeeper::get_data("/app")) {
        (0, mut answer) => Ok(answer.text()),
        (code, _) => Err(code),
    });
    assert_eq!(znode, "data");
}

#[test]
fn busy_cluster_is_restored_from_a_directory_and_from_s3() {
    let dir = tempfile::tempdir().unwrap();
    let [key, wrong_key, sealing_key, directory] = ["key", "wrong-key", "sealing-key", "backups"]
        .map(|name| dir.path().join(name).display().to_string());
    for file in [&key, &wrong_key, &sealing_key] {
        synod(&[], &["backup", "key", file]).unwrap();
    }
    let settings = ["--sealing-key-file", sealing_key.as_str(), "--bcrypt-cost", "4"];
    let offsite = Site::start(Cluster::prepare(1, &[]));
    let offsite_pair = offsite.key_pair();
    let offsite_url = format!("http://{}", offsite.s3);
    Storage::new(&offsite.s3, &offsite_pair).put("/offsite", "").unwrap();
    let env = [
        ("SYNOD_BACKUP_KEY_FILE", key.as_str()),
        ("AWS_ENDPOINT_URL_S3", offsite_url.as_str()),
        ("AWS_ACCESS_KEY_ID", offsite_pair.access_key.as_str()),
        ("AWS_SECRET_ACCESS_KEY", offsite_pair.secret_key.as_str()),
    ];
    let bucket = "s3://offsite/synod";

    let mut old = Site::start(Cluster::prepare(3, &settings));
    let key_pair = old.key_pair();
    let storage = Storage::new(&old.s3, &key_pair);
    let versions = fill(&old, &storage);
    let create = |site: &Site, user: (&str, &str), to: &str| {
        site.run(&[&env[..], &[user]].concat(), &["backup", "create", "--to", to, "-o", "json"])
    };
    let refused = create(&old, ("SYNOD_USER", "ann:secret"), &directory);
    assert!(refused.as_ref().is_err_and(|e| e.contains("root role")), "{refused:?}");
    assert!(!Path::new(&directory).exists());
    let [first, second, remote] = under_load(&old, &storage, || {
        [directory.as_str(), directory.as_str(), bucket].map(|to| {
            let mut created = json(create(&old, ROOT, to));
            let warnings = created.as_object_mut().unwrap().remove("warnings");
            assert_eq!(warnings, Some(serde_json::json!([])));
            created
        })
    });
    assert!(first["object_bytes"].as_u64() > Some(5 << 20) && first["sealed"] == true, "{first}");
    assert_eq!(second["cells"][1]["name"], "orders", "{second}");
    (0..3).for_each(|i| old.cluster.kill(i));
    drop(old);

    let list = |from: &str| {
        let lines = synod(&env, &["backup", "list", "--from", from, "-o", "json"]).unwrap();
        let mut backups = Vec::from_iter(lines.lines().map(|line| json(Ok(line.to_owned()))));
        let newest = backups.last_mut().unwrap().as_object_mut().unwrap();
        assert_eq!(newest.remove("restorable").unwrap()["complete"], true);
        backups
    };
    assert_eq!(list(&directory), [first, second]);
    let checked = json(synod(&env, &["backup", "check", "--from", bucket, "-o", "json"]));
    assert_eq!(checked, serde_json::json!({ "backup": remote, "intact": true, "damaged": [] }));
    assert_eq!(list(bucket), [remote]);
    let unused = dir.path().join("unused");
    let with_wrong_key = [("SYNOD_BACKUP_KEY_FILE", wrong_key.as_str())];
    let refused = restore(&with_wrong_key, &directory, &unused, "a", "a=http://127.0.0.1:1");
    assert!(refused.as_ref().is_err_and(|e| e.contains("wrong key")), "{refused:?}");
    assert!(!unused.exists());

    // With four members, each holds only some of the objects.
    for (from, nodes) in [(directory.as_str(), 3), (bucket, 4)] {
        eprintln!("restoring {nodes} nodes from {from}");
        check(&restored_site(&env, from, nodes, &settings), &key_pair, &versions);
    }
}
