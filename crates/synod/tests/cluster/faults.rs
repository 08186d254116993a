//! Faults with real processes under load: every acknowledged write survives on every node, and the
//! client history is linearizable.

use crate::common;

use common::load::{Load, check};
use common::{Cluster, Mounted, block_on, flip_bits};
use std::time::{Duration, Instant};
use synod_api_proto::etcdserverpb as pb;
use synod_testkit::{scaled, wait_until};

/// Waits for three voters. A member that lost its data is promoted again once it has caught up.
fn wait_all_vote(cluster: &Cluster) {
    let started = Instant::now();
    loop {
        let members = block_on(async {
            let mut client = pb::cluster_client::ClusterClient::new(cluster.channel(0));
            let list = client.member_list(pb::MemberListRequest::default()).await;
            list.map(|l| l.into_inner().members).unwrap_or_default()
        });
        if members.len() == 3 && members.iter().all(|m| !m.is_learner) {
            return;
        }
        assert!(started.elapsed() < scaled(Duration::from_secs(30)), "{members:?}");
        std::thread::sleep(Duration::from_millis(100));
    }
}

#[test]
fn repeated_sigkill_loses_no_writes() {
    let mut cluster = Cluster::start(3);
    let load = Load::start(&cluster, Duration::from_millis(4));
    for round in 0..6 {
        load.wait_writes(40);
        let leader = cluster.leader();
        let victim = if round % 2 == 0 { leader } else { (leader + 1) % 3 };
        cluster.kill(victim);
        load.wait_writes(40);
        cluster.spawn(victim);
        cluster.wait_node(victim);
    }
    let history = load.finish();
    check(&cluster, history);
}

#[test]
fn killing_all_nodes_loses_no_writes() {
    let mut cluster = Cluster::start(3);
    let load = Load::start(&cluster, Duration::from_millis(4));
    for _ in 0..2 {
        load.wait_writes(60);
        (0..3).for_each(|i| cluster.kill(i));
        (0..3).for_each(|i| cluster.spawn(i));
        cluster.wait_ready();
    }
    load.wait_writes(30);
    let history = load.finish();
    check(&cluster, history);
}

#[test]
fn paused_leader_does_not_break_linearizability() {
    let cluster = Cluster::start(3);
    let load = Load::start(&cluster, Duration::from_millis(4));
    for _ in 0..2 {
        load.wait_writes(40);
        let leader = cluster.leader();
        cluster.signal(leader, "-STOP");
        std::thread::sleep(Duration::from_millis(1_500));
        cluster.signal(leader, "-CONT");
        load.wait_writes(40);
    }
    let history = load.finish();
    check(&cluster, history);
}

#[test]
fn paused_followers_catch_up_after_resuming() {
    let cluster = Cluster::start(3);
    let load = Load::start(&cluster, Duration::from_millis(4));
    load.wait_writes(40);
    // Pause one at a time: the other two form a quorum, and the leader does not change.
    for round in 1..=2 {
        let follower = (cluster.leader() + round) % 3;
        cluster.signal(follower, "-STOP");
        load.wait_writes(200);
        cluster.signal(follower, "-CONT");
        cluster.wait_node(follower);
    }
    // Pause both: no write is acknowledged without them.
    let leader = cluster.leader();
    let followers = [(leader + 1) % 3, (leader + 2) % 3];
    followers.iter().for_each(|f| cluster.signal(*f, "-STOP"));
    // Acknowledgements already in flight may still commit writes.
    std::thread::sleep(Duration::from_millis(300));
    let before = load.acknowledged();
    std::thread::sleep(Duration::from_millis(1_500));
    assert_eq!(load.acknowledged(), before, "writes without a quorum");
    followers.iter().for_each(|f| cluster.signal(*f, "-CONT"));
    load.wait_writes(40);
    let history = load.finish();
    check(&cluster, history);
}

#[test]
fn wiped_follower_rejoins_as_new_member() {
    let mut cluster = Cluster::start(3);
    let load = Load::start(&cluster, Duration::from_millis(4));
    load.wait_writes(40);
    let victim = (cluster.leader() + 1) % 3;
    cluster.kill(victim);
    std::fs::remove_dir_all(&cluster.nodes[victim].dir).unwrap();
    load.wait_writes(40);
    cluster.spawn(victim);
    cluster.wait_node(victim);
    wait_all_vote(&cluster);
    load.wait_writes(40);
    let history = load.finish();
    check(&cluster, history);
}

#[test]
fn corrupt_journal_is_reported_and_rebuilt() {
    let mut cluster = Cluster::start(3);
    let load = Load::start(&cluster, Duration::from_millis(2));
    load.wait_writes(200);
    let victim = (cluster.leader() + 1) % 3;
    cluster.kill(victim);
    flip_bits(&cluster.nodes[victim].dir);
    cluster.spawn(victim);
    assert!(cluster.wait_end(victim, Duration::from_secs(20)), "it started on a damaged journal");
    let log = cluster.nodes[victim].dir.with_extension("log");
    let log = std::fs::read_to_string(log).unwrap();
    assert!(log.contains(".seg is damaged at byte") && log.contains("--rebuild"), "{log}");
    cluster.spawn_with(victim, &["--rebuild"]);
    cluster.wait_node(victim);
    wait_all_vote(&cluster);
    load.wait_writes(40);
    let history = load.finish();
    check(&cluster, history);
}

/// Simulates file loss from file system damage after a crash. The lost data may include votes, so
/// the member must not vote without it.
#[test]
fn missing_journal_is_reported_and_rebuilt() {
    type Loss = fn(&std::path::Path);
    fn newest(dir: &std::path::Path) -> Option<std::path::PathBuf> {
        let entries = std::fs::read_dir(dir.join("journal")).unwrap().flatten();
        entries.map(|e| e.path()).filter(|p| p.extension().is_some_and(|e| e == "seg")).max()
    }
    let losses: [(&str, Loss); 4] = [
        ("the journal is missing", |dir| {
            std::fs::remove_dir_all(dir.join("journal")).unwrap();
        }),
        ("is damaged at byte 0", |dir| {
            std::fs::write(newest(dir).unwrap(), b"").unwrap();
        }),
        ("is missing", |dir| {
            std::fs::remove_file(newest(dir).unwrap()).unwrap();
        }),
        ("no member.json", |dir| {
            std::fs::remove_file(dir.join("member.json")).unwrap();
        }),
    ];
    let mut cluster = Cluster::start(3);
    let load = Load::start(&cluster, Duration::from_millis(2));
    for (word, lose) in losses {
        load.wait_writes(100);
        let victim = (cluster.leader() + 1) % 3;
        cluster.kill(victim);
        lose(&cluster.nodes[victim].dir);
        cluster.spawn(victim);
        assert!(cluster.wait_end(victim, Duration::from_secs(20)), "it started: {word}");
        let log = cluster.log(victim);
        assert!(log.contains(word) && log.contains("--rebuild"), "{word}: {log}");
        cluster.spawn_with(victim, &["--rebuild"]);
        cluster.wait_node(victim);
        wait_all_vote(&cluster);
    }
    let history = load.finish();
    check(&cluster, history);
}

#[test]
fn rebuild_keeps_intact_data_and_never_bootstraps_new_cluster() {
    let mut cluster = Cluster::start(3);
    let load = Load::start(&cluster, Duration::from_millis(2));
    load.wait_writes(200);
    drop(load.finish());
    for node in 0..3 {
        cluster.kill(node);
    }
    let is_quarantined =
        |cluster: &Cluster, node: usize| cluster.nodes[node].dir.join("damaged-1").exists();
    flip_bits(&cluster.nodes[0].dir);
    flip_bits(&cluster.nodes[1].dir);
    cluster.spawn_with(0, &["--rebuild"]);
    cluster.spawn_with(1, &["--rebuild"]);
    let wait_for_hint = |cluster: &Cluster, node| {
        let started = std::time::Instant::now();
        while !cluster.log(node).contains("restore a snapshot") {
            assert!(started.elapsed() < scaled(Duration::from_secs(30)), "{}", cluster.log(node));
            std::thread::sleep(Duration::from_millis(50));
        }
    };
    // The two are a majority, but remember that a cluster already existed.
    for node in [0, 1] {
        wait_for_hint(&cluster, node);
        assert!(is_quarantined(&cluster, node) && cluster.status(node).is_none());
    }
    // They still remember after a restart without `--rebuild`.
    cluster.kill(0);
    cluster.spawn(0);
    std::thread::sleep(Duration::from_secs(2));
    assert!(cluster.status(0).is_none() && cluster.status(1).is_none());
    // The third node has the data but no quorum. It keeps intact data despite `--rebuild`.
    cluster.spawn_with(2, &["--rebuild"]);
    wait_until("the check of its data", || cluster.log(2).contains("the data is intact"));
    assert!(!is_quarantined(&cluster, 2));
    assert_eq!(cluster.status(2).map_or(0, |s| s.leader), 0);
}

#[test]
fn node_outlives_a_full_disk_without_data_loss() {
    let mut cluster = Cluster::with_settings(3, &["--segment-bytes", "8388608"]);
    let load = Load::start(&cluster, Duration::from_millis(3));
    load.wait_writes(40);
    let leader = cluster.leader();
    let victim = (leader + 1) % 3;
    cluster.kill(victim);
    std::fs::remove_dir_all(&cluster.nodes[victim].dir).unwrap();
    let _mounted = Mounted::new(&cluster.nodes[victim].dir, "512m");
    cluster.spawn(victim);
    cluster.wait_node(victim);
    wait_all_vote(&cluster);
    // Fill the disk completely, then write more than one segment.
    let filler = cluster.nodes[victim].dir.join("filler");
    let mut file = std::fs::File::create(&filler).unwrap();
    while std::io::Write::write_all(&mut file, &[7u8; 1 << 16]).is_ok() {}
    drop(file);
    block_on(async {
        let mut kv = cluster.kv(leader);
        for i in 0..400 {
            let put = pb::PutRequest {
                key: format!("big/{}", i % 10).into(),
                value: vec![b'x'; 100 << 10].into(),
                ..Default::default()
            };
            // The leader may change meanwhile; the background load checks that writes continue.
            let _ = kv.put(put).await;
        }
    });
    wait_until("the failed write", || {
        cluster.log(victim).contains("this node waits for free space")
    });
    assert!(cluster.log(victim).contains("No space left"), "{}", cluster.log(victim));
    load.wait_writes(40);
    std::fs::remove_file(&filler).expect("free the disk");
    cluster.wait_node(victim);
    load.wait_writes(40);
    let history = load.finish();
    check(&cluster, history);
    // Kill the node before unmounting.
    cluster.kill(victim);
}
