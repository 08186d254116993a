//! A new secure cluster requires authentication from the start, whatever the order and timing in
//! which its nodes start.

use crate::common::{free_ports, output, synod_binary};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};
use synod_base::Rng;
use synod_testkit::scaled;

const WAIT_TIMEOUT: Duration = Duration::from_secs(120);
/// The maximum delay between two starts, in milliseconds.
const PAUSE_MS: u64 = 2_500;

struct Nodes(Vec<Child>, tempfile::TempDir);

impl Drop for Nodes {
    fn drop(&mut self) {
        for child in &mut self.0 {
            let _ = child.kill();
            let _ = child.wait();
        }
        if std::thread::panicking() {
            for n in 0..3 {
                let log = std::fs::read_to_string(self.1.path().join(format!("n{n}.log")));
                eprintln!("n{n}: {}", log.unwrap_or_default());
            }
        }
    }
}

/// Sends an unauthenticated write, and returns the response, if any.
fn write_anonymously(dir: &Path, address: &str) -> Option<String> {
    let ca = dir.join("ca.pem");
    let url = format!("https://{address}/v3/kv/put");
    let curl_args =
        ["-sm", "5", "--cacert", ca.to_str()?, "-d", r#"{"key":"YQ==","value":"Yg=="}"#];
    let (done, printed, _) = output(Path::new("curl"), &[&curl_args[..], &[&url]].concat());
    done.then_some(printed)
}

/// Starts three nodes in random order, and probes all of them until each has rejected a write.
fn start_one(seed: u64) {
    let mut rng = Rng::new(seed);
    let mut nodes = Nodes(Vec::new(), tempfile::tempdir().unwrap());
    let dir = nodes.1.path().to_owned();
    let ports = free_ports(6);
    let synod = |args: &[&str]| {
        let mut command = Command::new(synod_binary());
        command.current_dir(&dir).args(args).stdin(Stdio::null());
        command
    };
    for setup_args in
        [&["cluster-file", "c.pem"][..], &["certificate", "root", "--cluster-file", "c.pem"]]
    {
        assert!(synod(setup_args).stderr(Stdio::null()).status().unwrap().success());
    }
    let peer = |n: usize| format!("https://127.0.0.1:{}", ports[n]);
    let initial = (0..3).map(|n| format!("n{n}={}", peer(n))).collect::<Vec<_>>().join(",");
    let refused = [const { AtomicBool::new(false) }; 3];
    let over = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let knocking: Vec<_> = (0..3)
            .map(|n| {
                let dir = &dir;
                let address = format!("127.0.0.1:{}", ports[n + 3]);
                let refused = &refused;
                let over = &over;
                scope.spawn(move || {
                    let started = Instant::now();
                    while !over.load(Ordering::Relaxed) {
                        if let Some(printed) = write_anonymously(dir, &address) {
                            over.fetch_or(
                                !printed.contains("user name is empty"),
                                Ordering::Relaxed,
                            );
                            assert!(
                                printed.contains("user name is empty"),
                                "seed {seed}, n{n}: {printed}"
                            );
                            refused[n].store(true, Ordering::Relaxed);
                        }
                        let all_refused =
                            refused.iter().all(|refused| refused.load(Ordering::Relaxed));
                        let timed_out = started.elapsed() > scaled(WAIT_TIMEOUT);
                        over.fetch_or(all_refused || timed_out, Ordering::Relaxed);
                        assert!(!timed_out, "seed {seed}: n{n} waits for the others");
                    }
                })
            })
            .collect();
        let mut order = vec![0, 1, 2];
        while !order.is_empty() {
            let n = order.remove(rng.below(order.len() as u64) as usize);
            let log = std::fs::File::create(dir.join(format!("n{n}.log"))).unwrap();
            let name = format!("n{n}");
            let client = format!("https://127.0.0.1:{}", ports[n + 3]);
            let child = synod(&["server", "--cluster-file", "c.pem", "--listen-http-urls", ""])
                .args(["--name", &name, "--initial-cluster", &initial, "--monitor", "false"])
                .args(["--listen-peer-urls", &peer(n), "--listen-client-urls", &client])
                .stderr(log)
                .spawn();
            nodes.0.push(child.unwrap());
            std::thread::sleep(Duration::from_millis(rng.below(PAUSE_MS)));
        }
        knocking.into_iter().for_each(|thread| thread.join().expect("the task does not panic"));
    });
    // The cluster works for an authenticated client.
    let endpoint = format!("127.0.0.1:{}", ports[3]);
    let put =
        synod(&["put", "a", "b", "--cluster-file", "c.pem", "--endpoints", &endpoint]).output();
    let put = put.expect("the process is running");
    assert!(put.status.success(), "seed {seed}: {}", String::from_utf8_lossy(&put.stderr));
}

/// `SYNOD_FOUNDINGS` sets the number of clusters. The concurrency is enough to keep a small machine
/// busy.
#[test]
fn secure_bootstrap_never_accepts_unauthenticated_writes() {
    let rounds = std::env::var("SYNOD_FOUNDINGS").map_or(8, |count| count.parse().unwrap());
    let next = AtomicU64::new(0);
    std::thread::scope(|scope| {
        for _ in 0..(rounds / 25).clamp(4, 12) {
            scope.spawn(|| {
                loop {
                    let seed = next.fetch_add(1, Ordering::Relaxed);
                    if seed >= rounds {
                        return;
                    }
                    start_one(seed);
                    eprintln!("cluster {seed} was closed from the start");
                }
            });
        }
    });
}

#[test]
fn replacing_the_cluster_file_without_pauses_restarts_no_service() {
    let dir = tempfile::tempdir().unwrap();
    let script =
        concat!(env!("CARGO_MANIFEST_DIR"), "/tests/cluster/common/replace_cluster_file.sh");
    let mut bash = Command::new("bash");
    bash.args([script, synod_binary()]).current_dir(dir.path());
    let status = bash.args(free_ports(7).iter().map(u16::to_string)).status();
    assert!(status.expect("bash runs").success());
}
