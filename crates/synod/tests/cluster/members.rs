//! Membership changes through etcdctl and the Rust client: a fourth process joins as a learner, is
//! promoted, and is removed.

use crate::common;

use common::load::{Load, check};
use common::shell::{self, run, synod, text};
use common::{Cluster, block_on, etcdctls, output, peers};
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};
use synod_api_proto::etcdserverpb as pb;
use synod_api_proto::synod::v1;
use synod_api_proto::synod::v1::lock_client::LockClient;
use synod_client::{Change, Client, SessionOptions};
use synod_testkit::{Process, require_peer, scaled};

fn ctl(program: &Path, endpoints: &str, args: &[&str]) -> (bool, String) {
    let mut all_args = vec!["--endpoints", endpoints];
    all_args.extend(args);
    let (ok, out, err) = output(program, &all_args);
    (ok, out + &err)
}

/// Retries a command until it succeeds, and returns its output.
fn until(program: &Path, endpoints: &str, args: &[&str]) -> String {
    let started = Instant::now();
    loop {
        let (ok, text) = ctl(program, endpoints, args);
        if ok {
            return text;
        }
        assert!(started.elapsed() < scaled(Duration::from_secs(30)), "{args:?}: {text}");
        std::thread::sleep(Duration::from_millis(100));
    }
}

/// Does a serializable read on one node, and returns the value and the response's revision.
fn local(cluster: &Cluster, i: usize, key: &str) -> Option<(Vec<u8>, i64)> {
    block_on(async {
        let key = key.to_owned().into();
        let get = pb::RangeRequest { key, serializable: true, ..Default::default() };
        let answer = cluster.kv(i).range(get).await.ok()?.into_inner();
        Some((answer.kvs.first()?.value.to_vec(), answer.header?.revision))
    })
}

#[test]
fn learner_joins_is_promoted_and_removed() {
    for program in &etcdctls() {
        let mut cluster = Cluster::start(3);
        let endpoints = cluster.endpoints();
        let load = Load::start(&cluster, Duration::from_millis(5));
        load.wait_writes(100);
        // Data that the new member has to catch up on.
        let (ok, text) = ctl(program, &endpoints, &["put", "before", "it came"]);
        assert!(ok, "{text}");
        let new = cluster.add_node();
        let url = format!("--peer-urls={}", cluster.peer_url(new));
        let name = cluster.nodes[new].name.clone();
        let (ok, added) = ctl(program, &endpoints, &["member", "add", &name, &url, "--learner"]);
        assert!(ok, "{added}");
        let id = added.split_whitespace().nth(1).unwrap().to_owned();
        cluster.spawn_joining(new);
        cluster.wait_node(new);
        // A learner has the data, but serves only serializable reads.
        let started = Instant::now();
        while local(&cluster, new, "before").is_none() {
            assert!(started.elapsed() < scaled(Duration::from_secs(20)), "the learner got no data");
            std::thread::sleep(Duration::from_millis(20));
        }
        let new_endpoint = cluster.endpoint(new);
        let (ok, text) = ctl(program, &new_endpoint, &["get", "before"]);
        assert!(!ok && text.contains("rpc not supported for learner"), "{text}");
        until(program, &endpoints, &["member", "promote", &id]);
        until(program, &new_endpoint, &["put", "through", "the new one"]);
        let (ok, text) = ctl(program, &new_endpoint, &["member", "list"]);
        assert!(ok && text.lines().count() == 4 && !text.contains("true"), "{text}");
        // Its vote counts: with one original member down, three of four form a quorum.
        let victim = (cluster.leader() + 1) % 3;
        cluster.kill(victim);
        load.wait_writes(100);
        cluster.spawn(victim);
        cluster.wait_node(victim);
        let (ok, text) = ctl(program, &endpoints, &["member", "remove", &id]);
        assert!(ok, "{text}");
        assert!(cluster.wait_end(new, Duration::from_secs(20)), "a removed member kept running");
        cluster.nodes.pop();
        load.wait_writes(100);
        let (ok, text) = ctl(program, &endpoints, &["member", "list"]);
        assert!(ok && text.lines().count() == 3, "{text}");
        let history = load.finish();
        check(&cluster, history);
    }
}

/// Clients skip a learner that is first in their endpoint list.
#[test]
fn learner_as_first_endpoint_does_not_block_clients() {
    let mut cluster = Cluster::start(3);
    let new = cluster.add_node();
    let url = cluster.peer_url(new);
    let added = run(&cluster.endpoints(), &["member", "add", &url, "--learner"]);
    assert!(added.status.success(), "{}", text(&added.stderr));
    cluster.spawn_joining(new);
    cluster.wait_node(new);
    let first = format!("{},{}", cluster.endpoint(new), cluster.endpoints());
    // A lock is released as soon as its command exits, without waiting for the session to expire.
    let mark = cluster.dir().join("ran");
    for args in [
        &["put", "k", "v"][..],
        &["get", "k"],
        &["txn", "--then", "put k w"],
        &["lock", "job", "--", "touch", mark.to_str().unwrap()],
        &["lock", "job", "--wait=5", "--", "true"],
    ] {
        let done = run(&first, args);
        assert!(done.status.success(), "{args:?}: {}", text(&done.stderr));
    }
    assert!(mark.exists());
    let registered = synod(&first, &["service", "register", "web", "--", "sleep", "60"]).spawn();
    let _registered = Process(registered.expect("synod runs"));
    shell::until("an instance", || text(&run(&first, &["service", "list"]).stdout).contains("web"));
    block_on(async {
        let client = Client::connect(first.split(',')).await.unwrap();
        let session = client.open_session(SessionOptions::named("s")).await.unwrap();
        // Each new client starts at the learner.
        let fresh = async || Client::connect(first.split(',')).await.unwrap();
        let put = Change::Put("once".into(), "1".into(), session.id());
        let written = fresh().await.write_if(Vec::new(), vec![put], None).await;
        assert!(written.unwrap().is_some());
        fresh().await.transact(&["once"], |_| Vec::new()).await.unwrap();
        // A lock that is no longer held would return a different code.
        let sequencer = "1:exclusive:1:job".to_owned();
        let release = v1::LockReleaseRequest { sequencer };
        let refused = LockClient::new(cluster.channel(new)).release(release).await;
        assert_eq!(refused.expect_err("a learner").code(), tonic::Code::Unavailable);
    });
}

#[test]
fn returning_member_votes_for_members_promoted_in_its_absence() {
    let program = &etcdctls()[0];
    let mut cluster = Cluster::start(3);
    let endpoints = format!("{},{}", cluster.endpoint(0), cluster.endpoint(1));
    until(program, &endpoints, &["put", "before", "they came"]);
    let joined = [cluster.add_node(), cluster.add_node()];
    for new in joined {
        let url = format!("--peer-urls={}", cluster.peer_url(new));
        let name = cluster.nodes[new].name.clone();
        // As in etcd, adding a member is refused until the existing ones are connected.
        let added = until(program, &endpoints, &["member", "add", &name, &url, "--learner"]);
        let id = added.split_whitespace().nth(1).unwrap().to_owned();
        cluster.spawn_joining(new);
        cluster.wait_node(new);
        if new == joined[1] {
            // Members cannot be added while one is down, but a learner can be promoted.
            cluster.kill(2);
        }
        until(program, &endpoints, &["member", "promote", &id]);
    }
    let started = Instant::now();
    while joined.iter().any(|&new| local(&cluster, new, "before").is_none()) {
        assert!(started.elapsed() < scaled(Duration::from_secs(20)), "the new ones got no data");
        std::thread::sleep(Duration::from_millis(20));
    }
    cluster.kill(0);
    cluster.kill(1);
    cluster.spawn(2);
    for i in [joined[0], joined[1], 2] {
        until(program, &cluster.endpoint(i), &["put", "after", "they came"]);
    }
}

#[test]
fn rust_etcd_client_works() {
    let program = peers().join("rust/debug/rust-client");
    require_peer(&program);
    let mut cluster = Cluster::start(3);
    let endpoints = cluster.endpoints();
    let new = cluster.add_node();
    let mut child = Command::new(program)
        .args([&endpoints, &cluster.peer_url(new)])
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let lines = BufReader::new(child.stdout.take().expect("the output is piped")).lines();
    let mut printed = Vec::new();
    for line in lines {
        let line = line.unwrap();
        if line == "added" {
            cluster.spawn_joining(new);
        }
        printed.push(line);
    }
    assert!(child.wait().unwrap().success() && printed == ["added", "done"], "{printed:?}");
}
