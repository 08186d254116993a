//! Objects on three voters and six storage workers in three zones, with users.

use crate::common::shell::{fails_with, run, succeeds, synod, text, try_synod};
use crate::common::{Cluster, etcdctl, free_ports, output};
use serde_json::Value;
use std::fs::File;
use std::path::PathBuf;
use std::time::{Duration, Instant};
use synod_base::Rng;
use synod_s3::KeyPair;
use synod_s3_client::{S3Account, S3Client, S3Url};
use synod_testkit::{Process, scaled};

const ZONES: [&str; 3] = ["a", "b", "c"];
/// A worker's name starts with its zone.
const WORKERS: [&str; 6] = ["a1", "a2", "b1", "b2", "c1", "c2"];
const OBJECTS: usize = 8;
const ROOT: [&str; 2] = ["--user", "root:secret"];

struct Zones {
    cluster: Cluster,
    ports: Vec<u16>,
    workers: [Option<Process>; 6],
}

/// Returns the data of an object. Every other one is large enough for erasure coding.
fn content(number: usize) -> Vec<u8> {
    let mut rng = Rng::new(number as u64);
    (0..[1_000, 1_100_000][number % 2]).map(|_| rng.below(256) as u8).collect()
}

fn object(number: usize) -> S3Url {
    S3Url { bucket: "data".into(), key: number.to_string() }
}

/// Returns the zone of a worker, or of a member such as `n0`.
fn zone_of(node: &str) -> &str {
    node.strip_prefix('n').map_or(&node[..1], |index| ZONES[index.parse::<usize>().unwrap()])
}

impl Zones {
    fn start_member(&mut self, i: usize) {
        let url = format!("http://127.0.0.1:{}", self.ports[i]);
        let zone = format!("zone={}", ZONES[i]);
        let lost_after = scaled(Duration::from_secs(5)).as_secs().to_string();
        let mut flags =
            vec!["--listen-s3-urls", &url, "--job-attributes", &zone, "--bcrypt-cost", "4"];
        if self.cluster.program.is_none() {
            flags.extend(["--s3-lost-after-s", &lost_after]);
        }
        self.cluster.spawn_with(i, &flags);
    }

    fn start_worker(&mut self, i: usize) {
        let name = WORKERS[i];
        let dir = self.cluster.dir();
        let log = File::options().create(true).append(true).open(dir.join(format!("{name}.log")));
        let [jobs, storage] = [3, 9].map(|first| format!("127.0.0.1:{}", self.ports[first + i]));
        let zone = format!("zone={}", zone_of(name));
        let mut command = synod(&self.cluster.endpoints(), &["worker", "--name", name]);
        command.args(["--listen", &jobs, "--listen-storage", &storage, "--job-attributes", &zone]);
        command.args(["--user", "store:secret", "--data-dir"]).arg(dir.join(name));
        self.workers[i] = Some(Process::spawn(command.stderr(log.unwrap())));
    }

    fn as_root(&self, line: &str) -> String {
        succeeds(&self.cluster.endpoints(), line, &ROOT)
    }

    fn json(&self, line: &str) -> Value {
        let args: Vec<&str> = line.split(' ').chain(ROOT).chain(["--output", "json"]).collect();
        serde_json::from_slice(&run(&self.cluster.endpoints(), &args).stdout).unwrap_or_default()
    }

    /// Waits for a check to pass, and shows its last complaint and the logs if it never does.
    fn until(&self, description: &str, check: impl Fn() -> Result<(), String>) {
        let started = Instant::now();
        while let Err(error) = check() {
            if started.elapsed() > scaled(Duration::from_secs(60)) {
                let log = std::fs::read_to_string(self.cluster.dir().join("b1.log"));
                let status = try_synod(&self.cluster.endpoints(), "object status", &ROOT);
                let status = status.unwrap_or_else(|e| e);
                let log = log.unwrap_or_default();
                panic!(
                    "{description}: {error}\n{status}\n--- b1\n{log}\n--- n1\n{}",
                    self.cluster.log(1)
                );
            }
            std::thread::sleep(Duration::from_millis(500));
        }
        eprintln!("{description}: {:?}", started.elapsed());
    }

    /// Returns a client of the member in zone `b`.
    fn client(&self) -> S3Client {
        let variables = self.as_root("object key");
        let mut values = variables.split_whitespace().filter_map(|pair| pair.split_once('='));
        let mut next = || values.next().expect("two variables").1.to_owned();
        let account = S3Account {
            endpoint: format!("http://127.0.0.1:{}", self.ports[1]),
            region: "us-east-1".into(),
            credentials: KeyPair { access_key: next(), secret_key: next() },
            token: None,
            ca_bundle: None,
            cluster_ca: None,
        };
        S3Client::open(account).expect("the account is valid")
    }

    /// Has the holders verify every byte of an object, and returns their names if all are intact.
    fn holders(&self, number: usize) -> Result<Vec<String>, String> {
        let report = self.json(&format!("object explain data/{number}"));
        let copies = report["pieces"][0]["copies"].as_array().cloned().unwrap_or_default();
        if copies.len() != [3, 6][number % 2] || copies.iter().any(|copy| copy["state"] != "whole")
        {
            return Err(format!("object {number}: {report}"));
        }
        Ok(copies.iter().map(|copy| copy["node"].as_str().unwrap_or_default().into()).collect())
    }

    /// Checks that all objects have all their redundancy, spread evenly over these zones.
    fn check_spread(&self, zones: &[&str], avoided: &str) -> Result<(), String> {
        for number in 0..OBJECTS {
            let holders = self.holders(number)?;
            let max_per_zone = holders.len().div_ceil(zones.len());
            let is_fine = |node: &String| {
                let neighbors = holders.iter().filter(|other| zone_of(other) == zone_of(node));
                node != avoided
                    && zones.contains(&zone_of(node))
                    && neighbors.count() <= max_per_zone
            };
            if !holders.iter().all(is_fine) {
                return Err(format!("object {number} is on {holders:?}"));
            }
        }
        Ok(())
    }
}

fn read_all(client: &S3Client) {
    for number in 0..OBJECTS {
        let data = client.get(&object(number)).unwrap_or_else(|e| panic!("object {number}: {e}"));
        assert!(data == content(number), "object {number} has other bytes");
    }
}

/// Starts the members, the first of them with the `previous` release if there is one.
fn start_members(previous: Option<PathBuf>) -> Zones {
    let cluster = Cluster::prepare(3, &[]);
    let mut zones = Zones { cluster, ports: free_ports(15), workers: Default::default() };
    zones.cluster.program = previous;
    zones.start_member(0);
    zones.cluster.program = None;
    (1..3).for_each(|i| zones.start_member(i));
    zones.cluster.wait_ready();
    for line in [
        "user add root:secret",
        "user add store:secret",
        "role add store",
        "role grant-permission store readwrite synod/job/ --prefix",
        "role grant-permission store write synod/api/storage",
        "role grant-permission store read synod/s3/node/ --prefix",
        "user grant-role store store",
        "auth enable",
    ] {
        let endpoints = zones.cluster.endpoints();
        let words: Vec<&str> =
            ["--endpoints", &endpoints].into_iter().chain(line.split(' ')).collect();
        let (is_done, _, reason) = output(&etcdctl(), &words);
        assert!(is_done, "{line}: {reason}");
    }
    zones
}

fn create_bucket(client: &S3Client) {
    let bucket = S3Url { bucket: "data".into(), key: String::new() };
    client.put(&bucket, Vec::new()).expect("the bucket is created");
}

fn until_registered(zones: &Zones, count: usize) {
    zones.until("all storage nodes are registered", || {
        let status = zones.json("object status");
        let nodes = status.as_array().into_iter().flatten();
        let ready = nodes.filter(|node| node["zone"] != "" && node["status"].is_object());
        if ready.count() == count { Ok(()) } else { Err(status.to_string()) }
    });
}

#[test]
fn objects_survive_the_loss_of_a_zone_and_the_drain_of_a_worker() {
    let mut zones = start_members(None);
    until_registered(&zones, 3);
    let client = zones.client();
    let at = zones.cluster.endpoints();
    create_bucket(&client);
    let write = |number| client.put(&object(number), content(number)).unwrap();
    // The small objects are older than the workers, and reach them by rebalancing.
    (0..OBJECTS).step_by(2).for_each(write);
    (0..6).for_each(|i| zones.start_worker(i));
    until_registered(&zones, 9);
    (1..OBJECTS).step_by(2).for_each(write);
    zones.until("workers hold older objects", || {
        zones.check_spread(&ZONES, "")?;
        let small_holders: Result<Vec<_>, _> =
            (0..OBJECTS).step_by(2).map(|n| zones.holders(n)).collect();
        let has_moved = small_holders?.concat().iter().any(|node| WORKERS.contains(&node.as_str()));
        if has_moved { Ok(()) } else { Err("all are on the members".into()) }
    });
    zones.until("doctor finds every zone dispensable", || {
        let report = &zones.json("doctor")["zone_loss"];
        let is_harmless = |zone: &&Value| {
            let objects = &zone["objects"];
            zone["keeps_quorum"] == true
                && objects["unreadable"] == 0
                && objects["degraded"] == OBJECTS
        };
        let harmless = report["zones"].as_array().into_iter().flatten().filter(is_harmless);
        if harmless.count() == 3 { Ok(()) } else { Err(report.to_string()) }
    });
    let doctor = text(&run(&at, &["doctor", ROOT[0], ROOT[1]]).stdout);
    assert!(doctor.contains("If zone c is lost:\n  quorum    kept, with 2 of 3"), "{doctor}");

    zones.cluster.kill(0);
    (zones.workers[0], zones.workers[1]) = (None, None);
    zones.until("a quorum answers", || try_synod(&at, "put probe 1", &ROOT).map(drop));
    read_all(&client);
    zones.until("redundancy returns", || zones.check_spread(&ZONES[1..], ""));
    read_all(&client);
    // Three of six shards are now in each zone, which is one more than the code can spare.
    zones.until("doctor finds the large objects at risk", || {
        let report = &zones.json("doctor")["zone_loss"];
        let zone =
            report["zones"].as_array().into_iter().flatten().find(|entry| entry["zone"] == "b");
        let is_found = zone.is_some_and(|zone| zone["objects"]["unreadable"] == OBJECTS / 2);
        if is_found { Ok(()) } else { Err(report.to_string()) }
    });

    // The workers of the zone return with empty disks.
    zones.start_member(0);
    for (i, name) in WORKERS[..2].iter().enumerate() {
        std::fs::remove_dir_all(zones.cluster.dir().join(name)).expect("the disk is emptied");
        zones.start_worker(i);
    }
    zones.until("the spread returns", || zones.check_spread(&ZONES, ""));

    let holders = zones.holders(1).expect("the object is intact");
    let drained = WORKERS.iter().position(|name| holders.iter().any(|node| node == name));
    let drained = drained.expect("three members cannot hold six shards");
    let name = WORKERS[drained];
    fails_with(&at, &format!("object forget {name}"), &ROOT, "is running");
    fails_with(&at, "object drain n1", &ROOT, "Storage worker \"n1\" not found");
    fails_with(
        &at,
        &format!("object drain {name}"),
        &["--user", "store:secret"],
        "HTTP status 403",
    );
    zones.as_root(&format!("object drain {name} --detach"));
    zones.until("the worker is drained", || {
        // Redundancy is checked at every poll. A holder that is replaced meanwhile still has its file.
        (0..OBJECTS).for_each(|number| drop(zones.holders(number).expect("full redundancy")));
        let state = zones.json(&format!("object drain {name} --detach"));
        if state["held"] == 0 { Ok(()) } else { Err(state.to_string()) }
    });
    zones.workers[drained] = None;
    zones.check_spread(&ZONES, name).expect("the drained worker is not needed");
    assert_eq!(zones.as_root(&format!("object forget {name}")), format!("{name} is forgotten\n"));
    read_all(&client);
}

#[test]
fn workers_that_outlive_a_restore_regain_redundancy_and_list_newer_objects() {
    let mut zones = start_members(None);
    (0..6).for_each(|i| zones.start_worker(i));
    until_registered(&zones, 9);
    let client = zones.client();
    let dir = zones.cluster.dir().display().to_string();
    create_bucket(&client);
    (0..OBJECTS).for_each(|number| client.put(&object(number), content(number)).unwrap());
    let backup = |line: &str| {
        let mut command = std::process::Command::new(crate::common::synod_binary());
        command.arg("backup").args(line.split(' ')).current_dir(&dir);
        command.env("SYNOD_ENDPOINTS", zones.cluster.endpoints()).env("SYNOD_USER", ROOT[1]);
        let output = command.env("SYNOD_BACKUP_KEY_FILE", "key").output().unwrap();
        assert!(output.status.success(), "{line}: {output:?}");
    };
    backup("key key");
    backup("create --to backups");
    client.put(&object(OBJECTS + 1), content(OBJECTS + 1)).unwrap();
    let member = |i: usize| format!("n{i}={}", zones.cluster.peer_url(i));
    let members = (0..3).map(member).collect::<Vec<_>>().join(",");
    (0..3).for_each(|i| zones.cluster.signal(i, "-KILL"));
    for i in 0..3 {
        backup(&format!(
            "restore --from backups --name n{i} --data-dir restored{i} --initial-cluster {members}"
        ));
    }
    for i in 0..3 {
        zones.cluster.kill(i);
        zones.cluster.nodes[i].dir = zones.cluster.dir().join(format!("restored{i}"));
        zones.start_member(i);
    }
    until_registered(&zones, 9);
    zones.until("three replicas of each object, and no old shards", || {
        for number in 0..OBJECTS {
            let report = zones.json(&format!("object explain data/{number}"));
            let copies = report["pieces"][0]["copies"].as_array().cloned().unwrap_or_default();
            if copies.len() < 3 || copies.iter().any(|copy| copy["state"] != "whole") {
                return Err(report.to_string());
            }
        }
        Ok(())
    });
    read_all(&zones.client());
    zones.until("the newer object is listed", || {
        let list = zones.json("object quarantine list").to_string();
        if list.contains(&format!("\"{}\"", OBJECTS + 1)) { Ok(()) } else { Err(list) }
    });
}
