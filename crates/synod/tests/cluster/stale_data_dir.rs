//! Restores a stale copy of a member's data directory while the other members keep running.

use crate::common;
use crate::common::synod_binary;

use common::{Cluster, block_on, output};
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};
use synod_api_proto::etcdserverpb as pb;
use synod_testkit::{scaled, wait_until};

fn put(cluster: &Cluster, at: usize, key: &str) -> bool {
    block_on(async {
        let put =
            pb::PutRequest { key: key.to_owned().into(), value: "1".into(), ..Default::default() };
        let mut kv = cluster.kv(at);
        let answer = tokio::time::timeout(scaled(Duration::from_secs(10)), kv.put(put)).await;
        answer.is_ok_and(|answer| answer.is_ok())
    })
}

fn stop(cluster: &mut Cluster, node: usize) {
    cluster.signal(node, "-TERM");
    assert!(cluster.wait_end(node, Duration::from_secs(15)), "n{node} does not end");
}

fn copy(from: &Path, to: &Path) {
    let _ = std::fs::remove_dir_all(to);
    let done = Command::new("cp").arg("-a").arg(from).arg(to).status().unwrap();
    assert!(done.success());
}

fn doctor(cluster: &Cluster, at: usize) -> (bool, String) {
    let endpoint = cluster.endpoint(at);
    let synod = Path::new(synod_binary());
    let (ok, out, err) = output(synod, &["doctor", "--endpoints", &endpoint]);
    (ok, out + &err)
}

/// The member detects the rollback from its peers' state and rejoins under a new id, as after a
/// disk loss. The cluster can then tolerate another node failure.
fn an_old_copy_is_noticed(protocol: &str) {
    let mut cluster = Cluster::with_settings(3, &["--protocol", protocol]);
    let leader = cluster.leader();
    let old = (leader + 1) % 3;
    let other = (leader + 2) % 3;
    let before = cluster.status(old).unwrap().header.unwrap().member_id;
    assert!(put(&cluster, old, "first"));
    stop(&mut cluster, old);
    let data = cluster.nodes[old].dir.clone();
    let kept = cluster.dir().join("kept");
    copy(&data, &kept);
    cluster.spawn(old);
    cluster.wait_node(old);
    assert!(!cluster.log(old).contains("lost acknowledged"), "it lost no state");
    (0..20).for_each(|n| assert!(put(&cluster, old, &format!("k{n}"))));
    stop(&mut cluster, old);
    copy(&kept, &data);
    cluster.spawn(old);
    cluster.wait_node(old);
    assert!(
        cluster.log(old).contains("this member has lost acknowledged votes or log entries"),
        "{protocol}"
    );

    let started = Instant::now();
    loop {
        let status = cluster.status(old).unwrap();
        let is_new = status.header.as_ref().is_some_and(|header| header.member_id != before);
        assert!(is_new, "{protocol}: it takes part under its old id");
        if !status.is_learner {
            break;
        }
        assert!(started.elapsed() < scaled(Duration::from_secs(30)), "{protocol}: it gets no vote");
        std::thread::sleep(Duration::from_millis(50));
    }
    let (is_healthy, reported) = doctor(&cluster, leader);
    assert!(
        !is_healthy && reported.contains("older than the state that it acknowledged"),
        "{protocol}: {reported}"
    );
    // The joint configuration still needs two of the old voters, one of which is gone.
    wait_until("the end of the joint configuration", || {
        [leader, old].into_iter().all(|node| {
            let log = cluster.log(node);
            let last = log.lines().rfind(|line| line.contains("members_changed"));
            last.is_some_and(|line| !line.contains("outgoing") && !line.contains("learners"))
        })
    });
    // The rejoined member can form a quorum with just one other node.
    stop(&mut cluster, other);
    assert!(put(&cluster, old, "last"), "{protocol}: nothing is written with two of three");
    let key_count = block_on(async {
        let range =
            pb::RangeRequest { key: "k".into(), range_end: "l".into(), ..Default::default() };
        cluster.kv(old).range(range).await.unwrap().into_inner().count
    });
    assert_eq!(key_count, 20, "{protocol}");
}

#[test]
fn stale_data_directory_is_detected_with_raft() {
    an_old_copy_is_noticed("raft");
}

#[test]
fn stale_data_directory_is_detected_with_paxos() {
    an_old_copy_is_noticed("paxos");
}

#[test]
fn stale_data_directory_is_detected_with_zab() {
    an_old_copy_is_noticed("zab");
}
