//! Heartbeat-based failure detection, between nodes and for service agents.

use crate::common;
use crate::common::synod_binary;

use common::{Cluster, block_on, output};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};
use synod_api_proto::etcdserverpb as pb;
use synod_api_proto::etcdserverpb::lease_client::LeaseClient;
use synod_client::{Client, InstanceRecord, ServiceMode};
use synod_testkit::scaled;

fn synod(endpoints: &str, args: &[&str]) -> (bool, String, String) {
    let all_args = [args, &["--endpoints", endpoints]].concat();
    output(Path::new(synod_binary()), &all_args)
}

/// Waits until the condition holds, and returns the elapsed time.
fn time_until(limit: Duration, description: &str, mut done: impl FnMut() -> bool) -> Duration {
    let started = Instant::now();
    while !done() {
        assert!(started.elapsed() < scaled(limit), "{description}: not within {limit:?}");
        std::thread::sleep(Duration::from_millis(20));
    }
    started.elapsed()
}

fn get(endpoints: &str, path: &str) -> String {
    let url = format!("http://{endpoints}{path}");
    let (_, page, _) = output(Path::new("curl"), &["-s", "--max-time", "5", &url]);
    page
}

/// Reads one node's per-peer metric about another node.
fn peer_metric(cluster: &Cluster, observer: usize, peer: usize, name: &str) -> f64 {
    let member = cluster.status(peer).map_or(0, |s| s.header.unwrap().member_id);
    let page = get(&cluster.endpoint(observer), "/metrics");
    let prefix = format!("{name}{{peer=\"{member:x}\"");
    let line = page.lines().find(|l| l.starts_with(&prefix));
    let value = line.and_then(|l| l.rsplit(' ').next());
    value.and_then(|v| v.parse().ok()).unwrap_or_else(|| panic!("no {prefix} on {page}"))
}

fn suspects(cluster: &Cluster, observer: usize, peer: usize) -> bool {
    peer_metric(cluster, observer, peer, "synod_peer_suspected") == 1.0
}

const PAIRS: [(usize, usize); 6] = [(0, 1), (1, 0), (0, 2), (2, 0), (1, 2), (2, 1)];

#[test]
fn partitioned_nodes_suspect_each_other() {
    let cluster = Cluster::with_net(3);
    let limit = Duration::from_secs(20);
    time_until(limit, "all hear all", || {
        PAIRS.iter().all(|(by, of)| !suspects(&cluster, *by, *of))
    });
    // Let the detectors learn the heartbeat interval.
    std::thread::sleep(Duration::from_secs(3));
    cluster.net().cut_both(0, 1);
    let mutual_suspicion = || suspects(&cluster, 0, 1) && suspects(&cluster, 1, 0);
    let after = time_until(limit, "they suspect each other", mutual_suspicion);
    println!("suspected {after:?} after the cut");
    assert!(peer_metric(&cluster, 0, 1, "synod_peer_phi") >= 8.0);
    for (by, of) in [(2, 0), (2, 1), (0, 2), (1, 2)] {
        assert!(
            !suspects(&cluster, by, of),
            "{by} suspects {of}, although it receives its heartbeats"
        );
    }
    let endpoint = cluster.endpoint(0);
    let (ok, status, _) = synod(&endpoint, &["status"]);
    assert!(ok && status.contains(" suspects "), "{status}");
    let (_, json, _) = synod(&endpoint, &["status", "--output", "json"]);
    assert!(json.contains("\"suspected\":true") && json.contains("\"usual_ms\""), "{json}");
    let events = get(&endpoint, "/synod/events");
    let reason =
        events.lines().find(|l| l.contains(" suspects ")).unwrap_or_else(|| panic!("{events}"));
    assert!(reason.contains("silent for") && reason.contains("phi"), "{reason}");

    cluster.net().heal();
    time_until(limit, "they hear each other", || {
        PAIRS.iter().all(|(by, of)| !suspects(&cluster, *by, *of))
    });
    let events = get(&endpoint, "/synod/events");
    assert!(events.contains(" again after "), "{events}");
    let (_, status, _) = synod(&endpoint, &["status"]);
    assert!(!status.contains(" suspects "), "{status}");
}

#[test]
fn resumed_node_does_not_suspect_its_peers() {
    let cluster = Cluster::start(3);
    let paused = (cluster.leader() + 1) % 3;
    let other = (paused + 1) % 3;
    let third = (paused + 2) % 3;
    let limit = Duration::from_secs(20);
    time_until(limit, "all hear all", || {
        PAIRS.iter().all(|(by, of)| !suspects(&cluster, *by, *of))
    });
    std::thread::sleep(Duration::from_secs(3));
    let member = cluster.status(paused).unwrap().header.unwrap().member_id;
    let suspicions = |of| peer_metric(&cluster, paused, of, "synod_peer_suspicions_total");
    let before = (suspicions(other), suspicions(third));
    cluster.signal(paused, "-STOP");
    time_until(limit, "it is suspected", || {
        let page = get(&cluster.endpoint(other), "/metrics");
        let line = format!("synod_peer_suspected{{peer=\"{member:x}\"");
        page.lines().any(|l| l.starts_with(&line) && l.ends_with(" 1"))
    });
    std::thread::sleep(Duration::from_secs(1));
    cluster.signal(paused, "-CONT");
    time_until(limit, "it is heard again", || !suspects(&cluster, other, paused));
    assert_eq!(
        (suspicions(other), suspicions(third)),
        before,
        "it suspected its peers because of its own pause"
    );
}

/// An agent whose session TTL is much longer than its heartbeat interval.
struct Agent(Child);

impl Agent {
    fn start(endpoints: &str, instance: &str, mode: &str) -> Agent {
        let args = ["service", "register", "web", "--instance", instance, "--mode", mode];
        let child = Command::new(synod_binary())
            .args(args)
            .args(["--ttl", "30", "--endpoints", endpoints])
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn();
        Agent(child.unwrap())
    }

    fn signal(&self, name: &str) {
        let sent = Command::new("kill").args([name, &self.0.id().to_string()]).status();
        assert!(sent.is_ok_and(|s| s.success()));
    }
}

impl Drop for Agent {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Returns the numbers of active, healthy and registered instances.
fn counts(endpoints: &str) -> (u64, u64, u64) {
    let (_, json, reported) = synod(endpoints, &["service", "health", "web", "--output", "json"]);
    let line = json.lines().last().unwrap_or_default();
    let value: serde_json::Value =
        serde_json::from_str(line).unwrap_or_else(|e| panic!("{json} {reported}: {e}"));
    let count = |name: &str| value[name].as_u64().unwrap();
    (count("active"), count("healthy"), count("instances"))
}

/// In active/active mode, an instance whose agent is silent is deactivated long before its session
/// expires, and returns when heartbeats resume.
#[test]
fn silent_instance_is_deactivated_and_recovers() {
    let cluster = Cluster::start(3);
    let endpoints = cluster.endpoints();
    let agents: Vec<Agent> =
        ["a", "b", "c"].iter().map(|i| Agent::start(&endpoints, i, "active/active")).collect();
    let limit = Duration::from_secs(20);
    time_until(limit, "all are active", || counts(&endpoints) == (3, 3, 3));
    std::thread::sleep(Duration::from_secs(3));
    agents[1].signal("-STOP");
    let after =
        time_until(Duration::from_secs(10), "it is taken out", || counts(&endpoints) == (2, 2, 3));
    println!("taken out {after:?} after its agent stood still; its session lives 30 s");
    let (_, list, _) = synod(&endpoints, &["service", "list", "web"]);
    let line = list.lines().find(|l| l.contains(" b ")).unwrap_or_else(|| panic!("{list}"));
    assert!(
        line.contains("passive") && line.contains("silent: no heartbeat from its agent"),
        "{line}"
    );
    let (ok, _, reason) = synod(&endpoints, &["service", "failover", "web"]);
    assert!(!ok && reason.contains("active/active"), "{reason}");
    agents[1].signal("-CONT");
    time_until(limit, "it is back", || counts(&endpoints) == (3, 3, 3));
    // A new leader also detects recovery, and clears the old leader's suspicion.
    agents[2].signal("-STOP");
    time_until(Duration::from_secs(10), "it is taken out", || counts(&endpoints) == (2, 2, 3));
    let mut cluster = cluster;
    let leader = cluster.leader();
    cluster.kill(leader);
    agents[2].signal("-CONT");
    time_until(limit, "it is back under a new leader", || counts(&endpoints) == (3, 3, 3));
}

/// In active/passive mode, a silent active instance stays active until its session expires. A
/// silent passive instance is not a valid failover target.
#[test]
fn silence_does_not_demote_active_passive_instance() {
    let cluster = Cluster::start(3);
    let endpoints = cluster.endpoints();
    let limit = Duration::from_secs(20);
    let first = Agent::start(&endpoints, "a", "active/passive");
    time_until(limit, "it is active", || counts(&endpoints) == (1, 1, 1));
    let second = Agent::start(&endpoints, "b", "active/passive");
    time_until(limit, "both are healthy", || counts(&endpoints) == (1, 2, 2));
    std::thread::sleep(Duration::from_secs(3));
    second.signal("-STOP");
    time_until(limit, "the passive one is silent", || counts(&endpoints) == (1, 1, 2));
    let (ok, _, reason) = synod(&endpoints, &["service", "failover", "web", "--to", "b"]);
    assert!(!ok && reason.contains("no healthy instance b"), "{reason}");
    second.signal("-CONT");
    time_until(limit, "it is heard", || counts(&endpoints) == (1, 2, 2));
    first.signal("-STOP");
    time_until(limit, "the active one is silent", || counts(&endpoints) == (1, 1, 2));
    let (_, list, _) = synod(&endpoints, &["service", "list", "web"]);
    let active: Vec<&str> = list.lines().filter(|l| l.contains(" active ")).collect();
    let [line] = active[..] else { panic!("{list}") };
    assert!(line.contains(" a ") && line.contains("silent: "), "{line}");
    first.signal("-CONT");
    time_until(limit, "it is heard", || counts(&endpoints) == (1, 2, 2));
}

/// A custom agent with a 60-second session renews immediately, as etcd's clients do, and then after
/// a third of the TTL.
#[test]
fn infrequent_renewals_within_ttl_are_not_suspected() {
    let mut cluster = Cluster::start(3);
    let endpoints = cluster.endpoints();
    let renew = || {
        block_on(async {
            let mut leases = LeaseClient::new(cluster.channel(0));
            let grant = pb::LeaseGrantRequest { ttl: 60, id: 77 };
            let _ = leases.lease_grant(grant).await;
            let requests = tokio_stream::iter([pb::LeaseKeepAliveRequest { id: 77 }]);
            let answers = leases.lease_keep_alive(requests).await.unwrap();
            let reported = answers.into_inner().message().await.unwrap().unwrap();
            assert_eq!(reported.ttl, 60);
        });
    };
    renew();
    block_on(async {
        let client = Client::connect(endpoints.split(',')).await.unwrap();
        let record = InstanceRecord {
            address: "127.0.0.1:1".into(),
            mode: ServiceMode::ActiveActive,
            healthy: Some(true),
            why: String::new(),
            active: true,
            token: 0,
            since_ms: 0,
            weight: None,
            version: String::new(),
            tags: Vec::new(),
            needs: Vec::new(),
        };
        client.register("web", "own", 77, &record).await.unwrap();
    });
    std::thread::sleep(Duration::from_millis(600));
    renew();
    std::thread::sleep(Duration::from_millis(100));
    renew();
    let is_healthy = || {
        let started = Instant::now();
        while started.elapsed() < Duration::from_secs(4) {
            let (_, list, reason) = synod(&endpoints, &["service", "list", "web"]);
            assert!(list.contains("own") && !list.contains("silent"), "{list} {reason}");
            std::thread::sleep(Duration::from_millis(200));
        }
    };
    is_healthy();
    let leader = cluster.leader();
    cluster.kill(leader);
    time_until(Duration::from_secs(20), "a new leader", || {
        synod(&endpoints, &["get", "x"]).2.contains("key \"x\" not found")
    });
    is_healthy();
}
