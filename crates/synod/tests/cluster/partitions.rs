//! Real clusters under load whose peer links are silently cut in one or both directions, delayed,
//! and healed.

use crate::common;

use common::load::{Load, check, put, read};
use common::peer_proxy::{Net, is_timeout};
use common::{Cluster, block_on};
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;
use std::time::{Duration, Instant};
use synod_api_proto::etcdserverpb as pb;
use synod_api_proto::v3lockpb;
use synod_base::Rng;
use synod_client::{Candidacy, Client, SessionOptions};
use synod_testkit::scaled;

/// Much longer than an election, and much shorter than a kernel TCP timeout.
const GAP_MAX: Duration = Duration::from_secs(10);
const PAUSE: Duration = Duration::from_millis(10);

/// Waits until the condition holds, and returns the elapsed time.
fn time_until(limit: Duration, description: &str, mut done: impl FnMut() -> bool) -> Duration {
    let started = Instant::now();
    while !done() {
        assert!(started.elapsed() < scaled(limit), "{description}: not within {limit:?}");
        std::thread::sleep(Duration::from_millis(10));
    }
    started.elapsed()
}

/// Whether a write through this node is acknowledged quickly.
fn writes(cluster: &Cluster, i: usize, value: u64) -> bool {
    block_on(async {
        let mut kv = cluster.kv(i);
        let done = tokio::time::timeout(Duration::from_millis(400), put(&mut kv, 99, value));
        done.await == Ok(Ok(()))
    })
}

/// Returns the index of the leader according to this node.
fn leader_by(cluster: &Cluster, i: usize) -> Option<usize> {
    let leader = cluster.status(i)?.leader;
    (0..cluster.nodes.len())
        .find(|n| cluster.status(*n).is_some_and(|s| s.header.unwrap().member_id == leader))
}

/// Injects a fault, and returns how long writes through these nodes were unavailable.
fn gap(cluster: &Cluster, through: &[usize], fault: impl Fn(&Net)) -> Duration {
    time_until(GAP_MAX, "a write", || writes(cluster, through[0], 1));
    fault(cluster.net());
    let started = Instant::now();
    // Messages in flight may still acknowledge a forwarded write. The outage ends when a new leader
    // serves all of these nodes.
    time_until(GAP_MAX, "writes go on", || through.iter().all(|i| writes(cluster, *i, 2)));
    started.elapsed()
}

/// Two nodes have no third to relay through, and the long election timeout keeps the leader.
#[test]
fn write_lost_with_a_connection_is_forwarded_again() {
    let timing = ["--heartbeat-ms", "100", "--election-ms", "3000", "--disk-stall-ms", "3000"];
    let cluster = Cluster::with_net_and(2, &timing);
    let leader = cluster.leader();
    let follower = 1 - leader;
    time_until(GAP_MAX, "a write", || writes(&cluster, follower, 1));
    cluster.net().cut(follower, leader);
    std::thread::scope(|scope| {
        let write = scope.spawn(|| block_on(async { put(&mut cluster.kv(follower), 1, 2).await }));
        std::thread::sleep(Duration::from_millis(500));
        cluster.net().heal();
        assert_eq!(write.join().unwrap(), Ok(()));
    });
}

#[test]
fn cluster_survives_silent_partition_of_leader() {
    let cluster = Cluster::with_net(3);
    let load = Load::start(&cluster, PAUSE);
    load.wait_writes(40);
    let old = cluster.leader();
    let others = [(old + 1) % 3, (old + 2) % 3];
    let gap = gap(&cluster, &others, |net| others.iter().for_each(|o| net.cut_both(old, *o)));
    println!("no writes for {} ms after the leader was cut off", gap.as_millis());
    load.wait_writes(40);
    let down = time_until(GAP_MAX, "the old leader stands down", || {
        cluster.status(old).is_some_and(|s| s.leader == 0)
    });
    println!("the old leader was down {} ms later", down.as_millis());
    // The old leader's data is stale, and only serializable reads return it.
    time_until(GAP_MAX, "a write", || writes(&cluster, others[0], 12_345));
    let fresh = block_on(async { read(&mut cluster.kv(others[1]), 99).await });
    assert_eq!(fresh, Ok(12_345));
    let read_key = |serializable| {
        block_on(async {
            let key = "f/99".into();
            let get = pb::RangeRequest { key, serializable, ..Default::default() };
            let mut kv = cluster.kv(old);
            let answer = tokio::time::timeout(Duration::from_secs(2), kv.range(get)).await;
            answer.ok().and_then(Result::ok).map(|a| a.into_inner().kvs[0].value.clone())
        })
    };
    let stale = read_key(true).expect("a serializable read needs no quorum");
    assert_ne!(stale, "12345", "the partition has a hole");
    assert_eq!(read_key(false), None, "a linearizable read without a quorum");
    cluster.net().heal();
    time_until(GAP_MAX, "the old leader follows", || writes(&cluster, old, 3));
    assert_eq!(leader_by(&cluster, old), leader_by(&cluster, others[0]));
    load.wait_writes(40);
    let history = load.finish();
    check(&cluster, history);
}

#[test]
fn leader_that_cannot_receive_is_replaced() {
    asymmetric(|net, leader, other| net.cut(other, leader));
}

#[test]
fn leader_that_cannot_send_is_replaced() {
    asymmetric(|net, leader, other| net.cut(leader, other));
}

fn asymmetric(cut: impl Fn(&Net, usize, usize)) {
    let cluster = Cluster::with_net(3);
    let load = Load::start(&cluster, PAUSE);
    load.wait_writes(40);
    let old = cluster.leader();
    let others = [(old + 1) % 3, (old + 2) % 3];
    let gap = gap(&cluster, &others, |net| others.iter().for_each(|o| cut(net, old, *o)));
    println!("no writes for {} ms", gap.as_millis());
    let new = time_until(GAP_MAX, "another leads", || {
        leader_by(&cluster, others[0]).is_some_and(|l| l != old)
    });
    println!("another leads {} ms later", new.as_millis());
    time_until(GAP_MAX, "the old leader stands down", || {
        cluster.status(old).is_some_and(|s| s.leader != s.header.unwrap().member_id)
    });
    // Leadership is stable: the half-connected node does not keep deposing the new leader.
    let term = cluster.status(others[0]).unwrap().raft_term;
    load.wait_writes(200);
    std::thread::sleep(Duration::from_millis(1_500));
    let new_term = cluster.status(others[0]).unwrap().raft_term;
    assert!(new_term <= term + 2, "terms {term} to {new_term} without another fault");
    cluster.net().heal();
    time_until(GAP_MAX, "everyone writes", || (0..3).all(|i| writes(&cluster, i, 3)));
    let history = load.finish();
    check(&cluster, history);
}

#[test]
fn partial_partition_keeps_leadership_stable() {
    let cluster = Cluster::with_net(3);
    let load = Load::start(&cluster, PAUSE);
    load.wait_writes(40);
    for third in 0..3 {
        let a = (third + 1) % 3;
        let b = (third + 2) % 3;
        let before = cluster.status(third).unwrap().raft_term;
        let gap = gap(&cluster, &[third], |net| net.cut_both(a, b));
        load.wait_writes(200);
        std::thread::sleep(Duration::from_millis(1_500));
        // A leader that reaches a majority stays. The node that cannot reach it does not depose it
        // by requesting votes.
        let status = cluster.status(third).unwrap();
        println!("no writes for {} ms; terms {before} to {}", gap.as_millis(), status.raft_term);
        assert!(status.leader != 0, "no leader: {status:?}");
        assert!(status.raft_term <= before + 2, "from term {before} to {}", status.raft_term);
        cluster.net().heal();
        time_until(GAP_MAX, "everyone writes", || (0..3).all(|i| writes(&cluster, i, 3)));
    }
    let history = load.finish();
    check(&cluster, history);
}

/// Only one node reaches a majority, and it lacks acknowledged writes (OmniPaxos calls this a
/// "constrained election"). Whichever node leads, the others reach it through that node.
#[test]
fn cluster_recovers_when_only_lagging_node_reaches_majority() {
    let cluster = Cluster::with_net(5);
    let load = Load::start(&cluster, PAUSE);
    load.wait_writes(40);
    let hub = (cluster.leader() + 1) % 5;
    let others: Vec<usize> = (0..5).filter(|i| *i != hub).collect();
    others.iter().for_each(|o| cluster.net().cut_both(hub, *o));
    load.wait_writes(200);
    time_until(GAP_MAX, "a write", || writes(&cluster, others[0], 7));
    let pairs = || others.iter().flat_map(|a| others.iter().map(move |b| (*a, *b)));
    let partition = |net: &Net| {
        pairs().filter(|(a, b)| a < b).for_each(|(a, b)| net.cut_both(a, b));
        others.iter().for_each(|o| net.heal_both(hub, *o));
    };
    partition(cluster.net());
    let elapsed = time_until(GAP_MAX, "everyone writes", || (0..5).all(|i| writes(&cluster, i, 8)));
    println!("all nodes write {} ms after the cuts", elapsed.as_millis());
    let leader = leader_by(&cluster, hub);
    load.wait_writes(100);
    assert!(leader.is_some() && leader_by(&cluster, hub) == leader, "leadership stays");
    cluster.net().heal();
    time_until(GAP_MAX, "everyone writes", || (0..5).all(|i| writes(&cluster, i, 9)));
    let history = load.finish();
    check(&cluster, history);
}

#[test]
fn random_cuts_and_delays_preserve_linearizability() {
    for seed in 1..=3 {
        random(seed);
    }
}

fn random(seed: u64) {
    let mut rng = Rng::new(seed);
    let cluster = Cluster::with_net(3);
    let load = Load::start(&cluster, PAUSE);
    load.wait_writes(40);
    for _ in 0..12 {
        for _ in 0..rng.between(1, 3) {
            let from = rng.below(3) as usize;
            let to = (from + rng.between(1, 2) as usize) % 3;
            match rng.below(4) {
                0 => cluster.net().delay(from, to, Duration::from_millis(rng.between(1, 120))),
                1 => cluster.net().cut_both(from, to),
                _ => cluster.net().cut(from, to),
            }
        }
        std::thread::sleep(Duration::from_millis(rng.between(50, 900)));
        if rng.one_in(2) {
            cluster.net().heal();
            std::thread::sleep(Duration::from_millis(rng.between(0, 400)));
        }
    }
    cluster.net().heal();
    let after = time_until(GAP_MAX, "everyone writes", || (0..3).all(|i| writes(&cluster, i, 3)));
    println!("seed {seed}: everyone writes {} ms after the last fault", after.as_millis());
    load.wait_writes(40);
    let history = load.finish();
    check(&cluster, history);
}

/// Tests the proxy itself with an echo server: a cut drops data, a delay holds it back, and a new
/// connection works after healing.
#[test]
fn test_proxy_cuts_delays_and_heals() {
    let port = common::free_ports(1)[0];
    let echo = TcpListener::bind(("127.0.0.1", port)).unwrap();
    let net = Net::in_front_of(&[echo.local_addr().unwrap().port()]);
    net.register_member(7, 1);
    net.register_member(8, 0);
    std::thread::spawn(move || {
        for mut stream in echo.incoming().flatten() {
            std::thread::spawn(move || {
                let mut copy = stream.try_clone().unwrap();
                let _ = std::io::copy(&mut stream, &mut copy);
            });
        }
    });
    let dial = || {
        let mut stream = TcpStream::connect(("127.0.0.1", net.ports[0])).unwrap();
        let json = br#"{"from":7}"#;
        stream.write_all(b"MAGIC...").unwrap();
        stream.write_all(&(json.len() as u32).to_le_bytes()).unwrap();
        stream.write_all(json).unwrap();
        stream.set_read_timeout(Some(Duration::from_millis(300))).expect("the timeout is set");
        stream
    };
    let mut answer = [0u8; 22];
    let mut stream = dial();
    stream.read_exact(&mut answer).expect("the first bytes are echoed");
    net.delay(1, 0, Duration::from_millis(100));
    let started = Instant::now();
    stream.write_all(b"late").unwrap();
    stream.read_exact(&mut answer[..4]).unwrap();
    assert!(started.elapsed() >= Duration::from_millis(100));
    net.cut(1, 0);
    stream.write_all(b"lost").expect("a write to a cut link succeeds");
    assert!(is_timeout(&stream.read(&mut answer).expect_err("read fails")));
    let mut second = dial();
    assert!(is_timeout(
        &second.read(&mut answer).expect_err("a new connection gets no reply either")
    ));
    net.heal();
    assert_eq!(stream.read(&mut answer).unwrap(), 0, "it lost bytes");
    dial().read_exact(&mut answer).unwrap();
    // Cut the other direction: requests arrive, but responses do not.
    net.cut(0, 1);
    assert!(is_timeout(&dial().read(&mut answer).expect_err("the return path is cut")));
}

/// A client waiting at a member that is partitioned from its peers, but not from clients, fails
/// over to another member. A client with no other endpoint gets an error instead of waiting
/// forever.
#[test]
fn waiters_fail_over_from_partitioned_member() {
    let cluster = Cluster::with_net(3);
    let leader = cluster.leader();
    let alone = (leader + 1) % 3;
    let other = (leader + 2) % 3;
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let connect = |at: &[usize]| {
        let endpoints: Vec<String> = at.iter().map(|i| cluster.endpoint(*i)).collect();
        runtime.block_on(Client::connect(endpoints)).unwrap()
    };
    let majority_client = connect(&[leader, other]);
    let isolated_client = connect(&[alone, leader, other]);
    let open = |client: &Client| {
        let options = SessionOptions { ttl: Duration::from_secs(4), ..Default::default() };
        Arc::new(runtime.block_on(client.open_session(options)).unwrap())
    };
    let first = open(&majority_client);
    let second = open(&isolated_client);
    let first_lock = runtime.block_on(first.lock("l")).unwrap();
    let standing = runtime.block_on(first.stand("e", Candidacy::default())).unwrap();
    let first_leadership = runtime.block_on(standing.campaign()).unwrap();

    let session = second.clone();
    let lock = runtime.spawn(async move { session.lock("l").await.map(|l| l.token()) });
    let session = second.clone();
    let leadership = runtime.spawn(async move {
        let candidate = session.stand("e", Candidacy::default()).await?;
        candidate.campaign().await.map(|l| l.token())
    });
    let mut written = isolated_client.follow("k");
    let (sender, events) = std::sync::mpsc::channel();
    let follows = runtime.spawn(async move {
        loop {
            match written.next().await {
                Ok(value) if value == "last" => return,
                Ok(_) => sender.send(()).unwrap(),
                Err(_) => tokio::time::sleep(Duration::from_millis(50)).await,
            }
        }
    });
    // Neither of these sends another request that would reveal the partition.
    let mut seen = connect(&[alone]).observe("e");
    let observes = runtime.spawn(async move { while seen.next().await.is_ok() {} });
    let channel = runtime.block_on(async { cluster.channel(alone) });
    let mut etcds = v3lockpb::lock_client::LockClient::new(channel);
    let request = v3lockpb::LockRequest { name: "l".into(), lease: 0 };
    let waiter = runtime.spawn(async move { etcds.lock(request).await.map(drop) });

    time_until(GAP_MAX, "all wait", || {
        let queue = runtime.block_on(majority_client.describe("l")).unwrap();
        let election_state = runtime.block_on(majority_client.observe("e").next()).unwrap();
        queue.waiters.len() == 2 && election_state.candidates.len() == 2
    });
    time_until(GAP_MAX, "the key is followed", || {
        runtime.block_on(majority_client.put("k", "first", 0)).unwrap();
        events.recv_timeout(Duration::from_millis(100)).is_ok()
    });
    [leader, other].iter().for_each(|i| cluster.net().cut_both(alone, *i));
    runtime.block_on(async {
        let limit = Duration::from_secs(60);
        first_lock.release().await.unwrap();
        first_leadership.resign().await.unwrap();
        standing.withdraw().await.unwrap();
        // Written while the watcher's member is partitioned.
        majority_client.put("k", "last", 0).await.unwrap();
        let done = async {
            lock.await.unwrap().expect("the lock is acquired");
            leadership.await.unwrap().unwrap();
            follows.await.unwrap();
            observes.await.unwrap();
            waiter.await.unwrap().expect_err("the call fails");
        };
        tokio::time::timeout(scaled(limit), done).await.expect("while the partition lasts");
    });
}
