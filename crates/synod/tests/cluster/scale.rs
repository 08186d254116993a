//! Scale tests: many sessions and locks across a leader failure, and many idle connections.

use crate::common;
use crate::common::synod_binary;

use common::http::http;
use common::{Cluster, block_on};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use std::collections::BTreeSet;
use std::fs::Permissions;
use std::net::TcpStream;
use std::os::unix::fs::PermissionsExt;
use std::sync::Arc;
use std::time::{Duration, Instant};
use synod_api_proto::etcdserverpb as pb;
use synod_client::{Client, Error, Lock, LockOptions, Session, SessionOptions, Wait};
use synod_testkit::scaled;
use tokio::task::JoinSet;

const SESSIONS: usize = 1_000;
const LOCKS_EACH: usize = 10;
/// Unbounded concurrency would only measure queueing at the servers.
const CONCURRENCY: usize = 100;
const CLIENTS: usize = 12;

struct Holder {
    session: Session,
    locks: Vec<Lock>,
}

fn name(holder: usize, lock: usize) -> String {
    format!("lock-{holder}-{lock}")
}

async fn hold(client: Client, number: usize) -> Holder {
    let options = SessionOptions::named(&format!("holder-{number}"));
    let session = client.open_session(options).await.unwrap();
    let mut locks = Vec::new();
    for lock in 0..LOCKS_EACH {
        locks.push(session.lock(&name(number, lock)).await.unwrap());
    }
    Holder { session, locks }
}

/// Runs one task per number with bounded concurrency, and returns the results in any order.
async fn run_concurrently<T: Send + 'static, F: Future<Output = T> + Send + 'static>(
    count: usize,
    task: impl Fn(usize) -> F,
) -> Vec<T> {
    let mut set = JoinSet::new();
    let mut done = Vec::new();
    for number in 0..count {
        if set.len() >= CONCURRENCY {
            done.push(set.join_next().await.unwrap().unwrap());
        }
        set.spawn(task(number));
    }
    while let Some(result) = set.join_next().await {
        done.push(result.unwrap());
    }
    done
}

/// 1,000 sessions hold 10,000 locks when the leader is killed. Every session can soon make fenced
/// writes again, keeps its locks, and no other session can take one.
#[test]
fn ten_thousand_locks_survive_leader_crash() {
    let mut cluster = Cluster::start(3);
    let leader = cluster.leader();
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build().unwrap();
    let clients: Vec<Client> = runtime.block_on(async {
        let connect = |i: usize| {
            // Each client starts at a different member, and knows all of them.
            let turned: Vec<String> = (0..3).map(|k| cluster.endpoint((i + k) % 3)).collect();
            async move { Client::connect(turned).await.unwrap() }
        };
        let mut clients = Vec::new();
        for i in 0..CLIENTS {
            clients.push(connect(i).await);
        }
        clients
    });
    let client = |i: usize| clients[i % CLIENTS].clone();
    let started = Instant::now();
    let holders = runtime.block_on(run_concurrently(SESSIONS, |i| hold(client(i), i)));
    println!("{SESSIONS} sessions took {LOCKS_EACH} locks each in {:?}", started.elapsed());

    cluster.kill(leader);
    let killed = Instant::now();
    let sequencer = |i: usize| holders[i].locks[0].sequencer().clone();
    let wrote = runtime.block_on(run_concurrently(SESSIONS, |i| {
        let client = client(i);
        let sequencer = sequencer(i);
        async move {
            // Retry a write with an unknown outcome; it is idempotent.
            loop {
                match client.put_fenced("last-writer", format!("{i}"), &sequencer).await {
                    Ok(_) => return killed.elapsed(),
                    Err(Error::Unavailable(_)) => {
                        tokio::time::sleep(Duration::from_millis(20)).await
                    }
                    Err(e) => panic!("{sequencer}: {e}"),
                }
            }
        }
    }));
    let first = wrote.iter().min().unwrap();
    let last = wrote.iter().max().unwrap();
    println!("after the kill the first session wrote within {first:?}, the last within {last:?}");
    // The exact time is benchmarked with a release build. This limit is the point at which a
    // session would expire.
    assert!(*last < Duration::from_secs(10), "{last:?}");

    // No lock was lost or granted twice.
    assert!(holders.iter().all(|h| h.session.is_safe()));
    let tokens: BTreeSet<i64> = holders.iter().flat_map(|h| &h.locks).map(Lock::token).collect();
    assert_eq!(tokens.len(), SESSIONS * LOCKS_EACH);
    let sequencers: Vec<_> =
        holders.iter().flat_map(|h| &h.locks).map(|l| l.sequencer().clone()).collect();
    let validity = runtime.block_on(run_concurrently(sequencers.len(), |i| {
        let client = client(i);
        let sequencer = sequencers[i].clone();
        async move { client.is_good(&sequencer).await.unwrap() }
    }));
    assert!(
        validity.iter().all(|validity| *validity),
        "{} are lost",
        validity.iter().filter(|g| !**g).count()
    );
    // No other session can acquire any of the locks.
    let thieves = runtime.block_on(run_concurrently(CLIENTS, |i| {
        let client = client(i);
        async move { Arc::new(client.open_session(SessionOptions::named("thief")).await.unwrap()) }
    }));
    let started = Instant::now();
    let attempts = runtime.block_on(run_concurrently(SESSIONS, |holder| {
        let thief = thieves[holder % CLIENTS].clone();
        async move {
            for lock in 0..LOCKS_EACH {
                let no_wait = LockOptions { wait: Wait::Never, ..LockOptions::default() };
                let attempt =
                    thief.lock_with(&name(holder, lock), no_wait).await.map(|l| l.token());
                assert!(matches!(attempt, Err(Error::Held(_))), "{holder} {lock}: {attempt:?}");
            }
        }
    }));
    println!(
        "{} locks were asked for in vain in {:?}",
        attempts.len() * LOCKS_EACH,
        started.elapsed()
    );
    assert!(holders.iter().all(|h| h.session.is_safe()));
    // Dropping sessions and locks needs the runtime.
    runtime.block_on(async { drop((holders, thieves)) });
}

/// Idle clients must leave the node enough file descriptors for its log and state.
#[test]
fn idle_connections_do_not_exhaust_file_descriptors() {
    let limit = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit }).unwrap();
    // Small segments need a new file descriptor every few writes.
    let small_limits = ["--max-request-bytes", "262144", "--segment-bytes", "1048576"];
    let mut cluster = Cluster::prepare(1, &small_limits);
    let wrapper = cluster.dir().join("few");
    let script = format!("#!/bin/sh\nulimit -n 1024\nexec {} \"$@\"\n", synod_binary());
    std::fs::write(&wrapper, script).unwrap();
    std::fs::set_permissions(&wrapper, Permissions::from_mode(0o755)).unwrap();
    cluster.program = Some(wrapper);
    cluster.start_all();
    let put = pb::PutRequest {
        key: "a".into(),
        value: vec![b'v'; 128 << 10].into(),
        ..Default::default()
    };
    block_on(async {
        let mut kv = cluster.kv(0);
        kv.put(put.clone()).await.expect("the first client is served");
        let idle: Vec<TcpStream> =
            (0..1_100).filter_map(|_| TcpStream::connect(cluster.endpoint(0)).ok()).collect();
        assert!(idle.len() > 1_000, "{} connections", idle.len());
        for number in 0..80 {
            kv.put(put.clone()).await.unwrap_or_else(|e| panic!("put {number}: {e}"));
        }
    });
    let started = Instant::now();
    let refused = loop {
        let (_, page) = http(&cluster.endpoint(0), "GET", "/metrics", "");
        let name = "synod_client_connections_refused_total ";
        if let Some(count) = page.lines().find_map(|line| line.strip_prefix(name)) {
            break count.parse::<f64>().unwrap();
        }
        assert!(started.elapsed() < scaled(Duration::from_secs(20)), "no page of metrics: {page}");
    };
    assert!(refused > 0.0, "some connections were too many");
}
