//! Compares object storage with MinIO on one and four nodes, with all data on one disk and synced
//! before acknowledgement. Also measures listing a million objects, and the effect of large objects
//! on journal latency.

use super::servers::{
    ChildGuard, cpu_of, fetch_metrics, free_port, fresh_dir, spawn, status_kib, wait_until,
};
use super::{build, describe_machine, publish};
use crate::peers;
use serde_json::Value;
use std::collections::BTreeSet;
use std::fmt::Write;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

/// Credentials for both sides.
const CREDENTIALS: [(&str, &str); 2] =
    [("AWS_ACCESS_KEY_ID", "comparison"), ("AWS_SECRET_ACCESS_KEY", "of-two-stores")];
/// MinIO's default erasure coding on four nodes: data and parity shards.
const MINIO_ERASURE: &str = "2+2";
const SECONDS: &str = "5";
/// Name, operation, object size, clients and object count.
const LOADS: [(&str, &str, &str, &str, &str); 4] = [
    ("put 4 KiB", "put", "4096", "32", "2000"),
    ("get 4 KiB", "get", "4096", "32", "2000"),
    ("put 64 MiB", "put", "67108864", "4", "8"),
    ("get 64 MiB", "get", "67108864", "4", "8"),
];
const LISTED_OBJECTS: u64 = 1_000_000;
/// Small writes per second during the large uploads.
const WRITES_PER_SECOND: &str = "200";

/// The nodes of one side.
struct Store {
    /// The S3 endpoints, as `HOST::PORT`.
    endpoints: String,
    /// Synod's etcd client ports.
    clients: Vec<u16>,
    running: ChildGuard,
}

/// Returns distinct free ports.
fn ports(count: usize) -> Result<Vec<u16>, String> {
    let mut ports = BTreeSet::new();
    while ports.len() < count {
        ports.insert(free_port()?);
    }
    Ok(ports.into_iter().collect())
}

fn addresses(ports: &[u16]) -> String {
    ports.iter().map(|port| format!("127.0.0.1:{port}")).collect::<Vec<_>>().join(",")
}

impl Store {
    fn synod(program: &Path, dir: &Path, nodes: usize) -> Result<Store, String> {
        let all_ports = ports(3 * nodes)?;
        let (clients, others) = all_ports.split_at(nodes);
        let (peers, stores) = others.split_at(nodes);
        let members = peers.iter().enumerate();
        let cluster: Vec<String> =
            members.map(|(i, port)| format!("n{i}=http://127.0.0.1:{port}")).collect();
        let mut running = ChildGuard(Vec::new());
        for i in 0..nodes {
            let parts = if nodes == 4 { MINIO_ERASURE } else { "" };
            let args = [
                "server".to_owned(),
                "--listen-http-urls=".to_owned(),
                format!("--name=n{i}"),
                format!("--data-dir={}", dir.join(format!("n{i}")).display()),
                format!("--listen-client-urls=http://127.0.0.1:{}", clients[i]),
                format!("--advertise-client-urls=http://127.0.0.1:{}", clients[i]),
                format!("--listen-peer-urls=http://127.0.0.1:{}", peers[i]),
                format!("--initial-advertise-peer-urls=http://127.0.0.1:{}", peers[i]),
                format!("--initial-cluster={}", cluster.join(",")),
                format!("--listen-s3-urls=http://127.0.0.1:{}", stores[i]),
                format!("--s3-parts={parts}"),
            ];
            running.0.push(spawn(program, &args, &dir.join(format!("log{i}")))?);
        }
        let endpoints = addresses(clients);
        let run_synod = |args: &[&str]| {
            let out = Command::new(program).args(args).args(["--endpoints", &endpoints]).output();
            out.ok().filter(|out| out.status.success()).map(|out| out.stdout)
        };
        wait_until("Synod", || {
            let status = run_synod(&["object", "status", "--output", "json"]).unwrap_or_default();
            let status: Value = serde_json::from_slice(&status).unwrap_or_default();
            status.as_array().is_some_and(|status| status.len() == nodes)
        })?;
        let pair = format!(
            r#"{{"access_key":"{}","secret_key":"{}"}}"#,
            CREDENTIALS[0].1, CREDENTIALS[1].1
        );
        run_synod(&["put", "synod/s3/access", &pair]).ok_or("the key pair cannot be set")?;
        Ok(Store { endpoints: addresses(stores), clients: clients.to_vec(), running })
    }

    fn minio(program: &Path, dir: &Path, nodes: usize) -> Result<Store, String> {
        let ports = ports(nodes)?;
        let directory = |i: usize| dir.join(format!("m{i}")).display().to_string();
        let volumes: Vec<String> = match nodes {
            1 => vec![directory(0)],
            _ => (0..nodes)
                .map(|i| format!("http://127.0.0.1:{}{}", ports[i], directory(i)))
                .collect(),
        };
        let mut running = ChildGuard(Vec::new());
        for (i, port) in ports.iter().enumerate() {
            let log = dir.join(format!("minio{i}"));
            let log = std::fs::File::create(&log).map_err(|e| format!("{}: {e}", log.display()))?;
            let child = Command::new(program)
                .args(["server", "--quiet", "--address", &format!("127.0.0.1:{port}")])
                .args(&volumes)
                .env("MINIO_ROOT_USER", CREDENTIALS[0].1)
                .env("MINIO_ROOT_PASSWORD", CREDENTIALS[1].1)
                .env("MINIO_BROWSER", "off")
                .env("MINIO_UPDATE", "off")
                // In a container, MinIO would otherwise wait for its peers to have different
                // addresses.
                .env("_MINIO_SERVER_LOCAL", format!("127.0.0.1:{port}"))
                // Allows data on the root disk.
                .env("MINIO_CI_CD", "1")
                .stdin(Stdio::null())
                .stderr(log.try_clone().map_err(|e| e.to_string())?)
                .stdout(log)
                .spawn();
            running.0.push(child.map_err(|e| format!("{}: {e}", program.display()))?);
        }
        let url = format!("http://127.0.0.1:{}/minio/health/cluster", ports[0]);
        wait_until("MinIO", || {
            Command::new("curl").args(["-sf", &url]).status().is_ok_and(|status| status.success())
        })?;
        Ok(Store { endpoints: addresses(&ports), clients: Vec::new(), running })
    }

    fn cpu(&self) -> f64 {
        self.running.0.iter().map(|child| cpu_of(child.id())).sum()
    }

    /// Returns memory use in MiB, excluding mapped files.
    fn memory(&self) -> f64 {
        self.running.0.iter().map(|child| status_kib(child.id(), "RssAnon:")).sum::<f64>() / 1024.0
    }

    fn load(&self, synod: &Path, args: &[&str]) -> Result<Value, String> {
        let out = Command::new(synod)
            .args(["bench", "object"])
            .args(args)
            .args(["--output", "json", "--endpoints", &self.endpoints])
            .envs(CREDENTIALS)
            .output()
            .map_err(|e| e.to_string())?;
        let line: Option<Value> = serde_json::from_slice(&out.stdout).ok();
        let line = line.filter(|line| line["failed"] == 0);
        let printed = || [&out.stdout[..], &out.stderr].concat();
        line.ok_or_else(|| format!("{args:?}: {}", String::from_utf8_lossy(&printed())))
    }

    /// Returns the journal fsync histogram summed over all nodes, as (upper bound, cumulative
    /// count) pairs.
    fn fsync_histogram(&self) -> Vec<(f64, f64)> {
        let mut buckets: Vec<(f64, f64)> = Vec::new();
        for port in &self.clients {
            let page = fetch_metrics(*port);
            let counts = page.lines().filter_map(|line| {
                let rest =
                    line.strip_prefix("etcd_disk_wal_fsync_duration_seconds_bucket{le=\"")?;
                let (limit, count) = rest.split_once("\"} ")?;
                Some((limit.parse::<f64>().ok()?, count.parse::<f64>().ok()?))
            });
            for (at, (limit, count)) in counts.enumerate() {
                match buckets.get_mut(at) {
                    Some(sum) => sum.1 += count,
                    None => buckets.push((limit, count)),
                }
            }
        }
        buckets
    }
}

fn p99_ms(before: &[(f64, f64)], after: &[(f64, f64)]) -> f64 {
    let counts: Vec<(f64, f64)> =
        before.iter().zip(after).map(|(old, new)| (new.0, new.1 - old.1)).collect();
    let total = counts.last().map_or(0.0, |last| last.1);
    let found = counts.iter().find(|(_, count)| *count >= total * 0.99);
    found.map_or(f64::NAN, |(limit, _)| limit * 1e3)
}

/// `cargo xtask compare objects`.
pub fn objects(root: &Path) -> Result<(), String> {
    let synod = build(root)?;
    let minio = peers::minio(root)?;
    let mut text = format!(
        "Machine: {}.\n\n\
         - The peer is {}, with default settings. Both products keep all their data on one disk.\n\
         - On four nodes, MinIO stores an object as 2 data shards and 2 parity shards.\n\
         - Synod does the same (`--s3-parts {MINIO_ERASURE}`), except that it stores small objects as 3 \
         copies.\n\
         - A run lasts {SECONDS} s. Each product runs twice, in the order A B B A.\n\
         - Memory is the highest total of all nodes at the end of a run, excluding mapped files.\n\n\
         | nodes | workload | Synod ops/s | MinIO ops/s | ratio | p99 ms: Synod, MinIO | \
         server CPU ms per request: Synod, MinIO |\n\
         |---|---|---|---|---|---|---|\n",
        describe_machine(),
        peers::MINIO,
    );
    let mut memory = String::new();
    for nodes in [1, 4] {
        let dir = fresh_dir(root, "objects")?;
        let sides = [Store::synod(&synod, &dir, nodes)?, Store::minio(&minio, &dir, nodes)?];
        let mut peak_memory = [0.0_f64; 2];
        for (name, what, bytes, clients, keys) in LOADS {
            let mut seen = [[0.0; 3]; 2];
            let base_args = [what, "--bytes", bytes, "--clients", clients, "--keys", keys];
            for side in &sides {
                // Create the objects. Retry, because MinIO rejects some of its first writes.
                let fill = [&base_args[..], &["--seconds", "1"]].concat();
                wait_until(name, || side.load(&synod, &fill).is_ok())?;
            }
            for at in [0, 1, 1, 0] {
                let side = &sides[at];
                let before = sides[at].cpu();
                let run = [&base_args[..], &["--filled", "--seconds", SECONDS]].concat();
                let line = side.load(&synod, &run)?;
                let number = |name: &str| line[name].as_f64().unwrap_or(f64::NAN);
                let cpu = (side.cpu() - before) * 1e3 / number("ok");
                let found = [number("per_second"), number("p99_ms"), cpu];
                eprintln!("{nodes} {name} {}: {found:.2?}", ["Synod", "MinIO"][at]);
                seen[at].iter_mut().zip(found).for_each(|(sum, found)| *sum += found / 2.0);
                peak_memory[at] = peak_memory[at].max(side.memory());
            }
            let [own, peer] = seen;
            let _ = writeln!(
                text,
                "| {nodes} | {name} | {:.1} | {:.1} | **{:.2}** | {:.1}, {:.1} | {:.1}, {:.1} |",
                own[0],
                peer[0],
                own[0] / peer[0],
                own[1],
                peer[1],
                own[2],
                peer[2]
            );
        }
        let _ = writeln!(
            memory,
            "- Memory of the {nodes}-node cluster: Synod {:.0} MiB, MinIO {:.0} MiB, ratio {:.2}.",
            peak_memory[0],
            peak_memory[1],
            peak_memory[0] / peak_memory[1]
        );
    }
    let _ = write!(text, "\n{memory}{}{}", journal(root, &synod)?, listings(root, &synod)?);
    publish(root, "objects", &text)
}

/// Measures how large uploads affect small writes.
fn journal(root: &Path, synod: &Path) -> Result<String, String> {
    let store = Store::synod(synod, &fresh_dir(root, "objects")?, 3)?;
    let writes = || -> Result<(f64, f64), String> {
        let before = store.fsync_histogram();
        let out = Command::new(synod)
            .args([
                "bench",
                "put",
                "--rate",
                WRITES_PER_SECOND,
                "--clients",
                "8",
                "--seconds",
                "15",
            ])
            .args(["--output", "json", "--endpoints", &addresses(&store.clients)])
            .output()
            .map_err(|e| e.to_string())?;
        let line: Value = serde_json::from_slice(&out.stdout).map_err(|e| e.to_string())?;
        Ok((p99_ms(&before, &store.fsync_histogram()), line["p99_ms"].as_f64().unwrap_or(f64::NAN)))
    };
    let leaders = || {
        let seen = store.clients.iter().map(|port| {
            let page = fetch_metrics(*port);
            let name = "etcd_server_leader_changes_seen_total ";
            page.lines().find_map(|line| line.strip_prefix(name)?.parse::<f64>().ok())
        });
        seen.flatten().fold(0.0, f64::max)
    };
    let before = leaders();
    let idle = writes()?;
    let (_, _, bytes, clients, keys) = LOADS[2];
    let bulk_args = ["put", "--bytes", bytes, "--clients", clients, "--keys", keys];
    let bulk_args = [&bulk_args[..], &["--seconds", "20"]].concat();
    let (busy, objects) = std::thread::scope(|scope| {
        let bulk = scope.spawn(|| store.load(synod, &bulk_args));
        std::thread::sleep(Duration::from_secs(2));
        let busy = writes();
        let bulk = bulk.join().map_err(|_| "the load panicked")??;
        Ok::<_, String>((busy?, bulk["per_second"].as_f64().unwrap_or(f64::NAN)))
    })?;
    let elections = leaders() - before;
    drop(store);
    let dir = fresh_dir(root, "objects")?;
    let disk = [0.0, objects * 64.0].map(|mib| disk_p99_ms(&dir, mib).map_err(|e| e.to_string()));
    let [alone, beside] = disk;
    Ok(format!(
        "- To measure how uploads affect key writes, three nodes handle {WRITES_PER_SECOND} small writes per \
         second, first alone and then during uploads of 64 MiB objects.\n\
         - The p99 of journal syncs is at most {:.0} ms alone, and at most {:.0} ms during uploads.\n\
         - The p99 of the small writes is {:.1} ms alone, and {:.1} ms during uploads. There were \
         {elections:.0} elections.\n\
         - Without Synod, the p99 of a small synced write to this disk is {:.1} ms. It is {:.1} ms while \
         three threads write and sync as fast as the uploads did ({:.0} MiB/s each).\n",
        idle.0,
        busy.0,
        idle.1,
        busy.1,
        alone?,
        beside?,
        objects * 64.0,
    ))
}

/// Measures the p99 latency of small synced writes to a preallocated file. Meanwhile, three threads
/// each write `mib_per_second` and sync every 2 MiB.
fn disk_p99_ms(dir: &Path, mib_per_second: f64) -> std::io::Result<f64> {
    const DURATION: Duration = Duration::from_secs(8);
    let journal = File::create(dir.join("journal"))?;
    let piece = vec![7; 2 << 20];
    journal.write_all_at(&piece, 0).and_then(|()| journal.sync_all())?;
    let started = Instant::now();
    let bulk = |number: usize| {
        let file = File::create(dir.join(format!("bulk{number}")))?;
        for n in 0..(mib_per_second * DURATION.as_secs_f64() / 2.0) as u64 {
            let due = Duration::from_secs_f64(2.0 * n as f64 / mib_per_second);
            std::thread::sleep(due.saturating_sub(started.elapsed()));
            file.write_all_at(&piece, n * piece.len() as u64).and_then(|()| file.sync_data())?;
        }
        std::io::Result::Ok(())
    };
    std::thread::scope(|scope| {
        let bulk_threads = [0, 1, 2].map(|number| scope.spawn(move || bulk(number)));
        let mut took = Vec::new();
        while started.elapsed() < DURATION {
            let at = 512 * took.len() as u64;
            let now = Instant::now();
            journal.write_all_at(&piece[..512], at).and_then(|()| journal.sync_data())?;
            took.push(now.elapsed());
            std::thread::sleep(Duration::from_millis(5));
        }
        bulk_threads.into_iter().try_for_each(|other| other.join().unwrap_or(Ok(())))?;
        took.sort();
        Ok(took[took.len() * 99 / 100].as_secs_f64() * 1e3)
    })
}

/// Measures listing pages of a thousand objects out of a million.
fn listings(root: &Path, synod: &Path) -> Result<String, String> {
    let store = Store::synod(synod, &fresh_dir(root, "objects")?, 1)?;
    let keys = LISTED_OBJECTS.to_string();
    let fill = ["list", "--bytes", "0", "--keys", &keys, "--clients", "64", "--seconds", "1"];
    store.load(synod, &fill)?;
    let mut p99 = Vec::new();
    for (what, clients) in [("list", "1"), ("folders", "1"), ("list", "4"), ("folders", "4")] {
        let args = [what, "--filled", "--keys", &keys, "--clients", clients, "--seconds", SECONDS];
        p99.push(store.load(synod, &args)?["p99_ms"].as_f64().unwrap_or(f64::NAN));
    }
    Ok(format!(
        "- In a bucket of {LISTED_OBJECTS} objects, listing 1,000 has a p99 of {:.1} ms, or {:.1} ms with a \
         delimiter. With four concurrent clients, the figures are {:.1} and {:.1} ms.\n",
        p99[0], p99[1], p99[2], p99[3]
    ))
}
