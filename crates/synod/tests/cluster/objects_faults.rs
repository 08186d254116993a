//! Five nodes keep their objects through kills, pauses, one corrupted disk and one wiped disk,
//! while clients overwrite, copy and delete, and a lifecycle rule expires objects. `SYNOD_OBJECTS`
//! sets the number of writes.

use crate::common::shell::{run, text, until};
use crate::common::{Cluster, free_ports};
use crate::objects::Aws;
use serde_json::Value;
use std::path::PathBuf;
use std::time::Duration;

const NODES: usize = 5;

/// Modifies objects through all nodes until the given number of writes is acknowledged. Prints each
/// key's possible values: an MD5, or `-` for absent. A failed request may still have taken effect,
/// even after later ones.
const CLIENTS: &str = "
import boto3, hashlib, os, random, sys, threading, time
from botocore.config import Config
config = Config(connect_timeout=1, read_timeout=20, retries={'total_max_attempts': 1})
nodes = [boto3.client('s3', endpoint_url=url, config=config) for url in sys.argv[2:]]
rule = {'Status': 'Enabled', 'Filter': {'Prefix': 'old/'}, 'Expiration': {'Date': '2020-01-01T00:00:00Z'}}
nodes[0].put_bucket_lifecycle_configuration(Bucket='busy', LifecycleConfiguration={'Rules': [rule]})
written, may = [], {}
def work(number):
    chance, sure = random.Random(number), []
    def change(key, new, call, **args):
        before = may.get(key, {'-'})
        try: getattr(chance.choice(nodes), call)(Bucket='busy', Key=key, **args)
        except Exception:
            may[key] = before | new
            time.sleep(0.1)
            return
        may[key] = new
        if new != {'-'}:
            written.append(key)
            sure.append(key)
    for n in range(10**9):
        if len(written) >= int(sys.argv[1]): return
        key, what = chance.choice(['old', 'new', 'new', 'new']) + f'/{number}-{n}', chance.random()
        if sure and what < 0.15:
            source = chance.choice(sure)
            change(key, may[source], 'copy_object', CopySource='busy/' + source)
        elif sure and what < 0.25:
            change(sure.pop(chance.randrange(len(sure))), {'-'}, 'delete_object')
        else:
            if sure and what < 0.35: key = sure.pop(chance.randrange(len(sure)))
            data = os.urandom(chance.choices([10, 70000, 1100000], [10, 5, 1])[0])
            change(key, {hashlib.md5(data).hexdigest()}, 'put_object', Body=data)
threads = [threading.Thread(target=work, args=(n,)) for n in range(8)]
for thread in threads: thread.start()
for thread in threads: thread.join()
for key, sums in may.items(): print(key, *sums)";

/// Waits until the lifecycle rule has expired its objects, then reads all other keys. The listing
/// must agree.
const READER: &str = "
import boto3, hashlib, sys, time
from concurrent.futures import ThreadPoolExecutor
s3, begun = boto3.client('s3', endpoint_url=sys.argv[1]), time.time()
while s3.list_objects_v2(Bucket='busy', Prefix='old/', MaxKeys=1)['KeyCount']:
    assert time.time() - begun < 600, 'the rule leaves objects'
    time.sleep(1)
pages = s3.get_paginator('list_objects_v2').paginate(Bucket='busy')
listed = {one['Key'] for page in pages for one in page.get('Contents', [])}
may = {key: sums for key, *sums in map(str.split, open(sys.argv[2])) if key.startswith('new/')}
assert listed <= set(may), listed - set(may)
def read(key):
    try: found = hashlib.md5(s3.get_object(Bucket='busy', Key=key)['Body'].read()).hexdigest()
    except s3.exceptions.NoSuchKey: found = '-'
    assert found in may[key] and (found != '-') == (key in listed), (key, found, may[key])
list(ThreadPoolExecutor(4).map(read, may))
print(len(listed))";

struct FiveNodes {
    cluster: Cluster,
    urls: Vec<String>,
}

impl FiveNodes {
    fn spawn(&mut self, i: usize) {
        self.cluster.spawn_with(i, &["--listen-s3-urls", &self.urls[i]]);
    }

    /// Kills a node, runs the callback on its data directory, and restarts it.
    fn restart(&mut self, i: usize, meanwhile: impl FnOnce(&PathBuf)) {
        self.cluster.kill(i);
        meanwhile(&self.cluster.nodes[i].dir);
        self.spawn(i);
        self.cluster.wait_node(i);
    }

    /// Restarts the leader while another node is paused.
    fn restart_leader(&mut self, round: usize) {
        let leader = self.cluster.leader();
        let other = (leader + 1 + round % (NODES - 1)) % NODES;
        self.cluster.signal(other, "-STOP");
        self.restart(leader, |_| std::thread::sleep(Duration::from_secs(2)));
        self.cluster.signal(other, "-CONT");
    }

    /// Whether all nodes respond and have all their replicas.
    fn is_fully_replicated(&self) -> bool {
        let reported = run(&self.cluster.endpoints(), &["object", "status", "--output", "json"]);
        let statuses: Vec<Value> = serde_json::from_slice(&reported.stdout).unwrap_or_default();
        statuses.len() == NODES && statuses.iter().all(|node| node["status"]["missing"] == 0)
    }

    /// The replica and shard files on the disk that will be corrupted.
    fn files(&self) -> Vec<PathBuf> {
        let dirs = std::fs::read_dir(self.cluster.nodes[0].dir.join("objects")).unwrap();
        let dirs = dirs.flatten().filter(|temp_dir| temp_dir.file_name() != "unfinished");
        let files = dirs.flat_map(|temp_dir| std::fs::read_dir(temp_dir.path()).unwrap());
        files.flatten().map(|file| file.path()).collect()
    }

    /// Corrupts one node's files, wipes another node, and returns the number of files. Recent
    /// writes may have only two replicas, so only fully replicated files are corrupted.
    fn lose_two_disks(&mut self) -> usize {
        let files = self.files();
        // A write records its missing replicas only when it finishes.
        std::thread::sleep(Duration::from_secs(6));
        until("all copies of these", || {
            let notes = ["get", "--prefix", "synod/s3/repair/", "--keys-only"];
            let notes = run(&self.cluster.endpoints(), &notes);
            let is_noted = |note: &str| {
                files
                    .iter()
                    .any(|file| note.rsplit('/').next().is_some_and(|blob| file.ends_with(blob)))
            };
            notes.status.success() && !text(&notes.stdout).lines().any(is_noted)
        });
        for file in &files {
            let Ok(mut bytes) = std::fs::read(file) else { continue };
            let offset = bytes.len() * 9 / 10;
            bytes[offset] ^= 1;
            std::fs::write(file, bytes).unwrap();
        }
        self.restart(1, |dir| std::fs::remove_dir_all(dir).expect("the directory is removed"));
        files.len()
    }
}

#[test]
fn acknowledged_objects_survive_losing_two_of_five_disks() {
    let count = std::env::var("SYNOD_OBJECTS").unwrap_or_else(|_| "2000".into());
    let urls = free_ports(NODES).iter().map(|port| format!("http://127.0.0.1:{port}")).collect();
    let mut five = FiveNodes { cluster: Cluster::prepare(NODES, &[]), urls };
    (0..NODES).for_each(|i| five.spawn(i));
    five.cluster.wait_ready();
    until("five nodes with objects", || five.is_fully_replicated());
    let aws = Aws::new(&five.cluster);
    let urls = five.urls.clone();
    aws.s3(&urls[0], &["mb", "s3://busy"]);
    let args: Vec<&str> =
        ["-c", CLIENTS, &count].into_iter().chain(urls.iter().map(|u| &**u)).collect();
    // Each node stores more than half of all objects, so this is reached early in the run.
    let min_files = count.parse::<usize>().unwrap() / 10;
    let mut rounds = 0;
    let mut damaged = 0;
    let allowed_states = std::thread::scope(|scope| {
        let clients = scope.spawn(|| aws.run("python", &args));
        while !clients.is_finished() {
            // A new leader evaluates lifecycle rules after 15 s.
            std::thread::sleep(Duration::from_secs(if rounds % 3 == 2 { 20 } else { 5 }));
            five.restart_leader(rounds);
            rounds += 1;
            if damaged == 0 && five.files().len() >= min_files {
                damaged = five.lose_two_disks();
            }
        }
        clients.join().unwrap()
    });
    assert!(damaged > 0, "the disk never had {min_files} files to be damaged");
    five.restart_leader(0);
    let list = five.cluster.dir().join("may");
    std::fs::write(&list, allowed_states).unwrap();
    let read = |i: usize| aws.run("python", &["-c", READER, &urls[i], list.to_str().unwrap()]);
    let contents = read(1);
    let scrub = run(&five.cluster.endpoints(), &["object", "scrub"]);
    assert!(scrub.status.success(), "{}{}", text(&scrub.stdout), text(&scrub.stderr));
    until("all copies", || five.is_fully_replicated());
    // Force reads from the two repaired nodes.
    [2, 3].into_iter().for_each(|i| five.cluster.kill(i));
    five.cluster.leader();
    assert_eq!(read(0), contents);
    eprintln!(
        "{count} writes, {rounds} kills and pauses, {damaged} damaged files; whole: {contents}"
    );
}
