//! A member that needs a snapshot while clients write gets the rest from the sender's journal.

use crate::common::http::http;
use crate::common::{Cluster, block_on, shell};
use std::time::Duration;
use synod_api_proto::etcdserverpb as pb;
use synod_testkit::{wait_for, wait_until};

const VALUE_BYTES: usize = 128 << 10;
/// A node syncs its state after 32 MiB, and then keeps 16 MiB of log in memory.
const SNAPSHOT_MIB: usize = 44;
/// Enough for the log in memory to move past the snapshot, whenever the last sync was.
const BACKLOG_MIB: usize = 56;
/// A transfer has 2 MiB in flight, so this stretches it to longer than the writes take.
const DELAY: Duration = Duration::from_secs(2);
/// The delay must not look like a lost leader.
const SETTINGS: [&str; 6] =
    ["--heartbeat-ms", "200", "--election-ms", "3000", "--disk-stall-ms", "10000"];

/// Writes values that do not compress, and returns the last revision.
fn write(cluster: &Cluster, node: usize, prefix: &str, mib: usize) -> i64 {
    let mut rng = synod_base::Rng::new(1);
    let value: Vec<u8> = (0..VALUE_BYTES / 8).flat_map(|_| rng.next_u64().to_le_bytes()).collect();
    block_on(async {
        let mut kv = cluster.kv(node);
        let mut revision = 0;
        for n in 0..(mib << 20) / VALUE_BYTES {
            let key = format!("{prefix}/{n}").into();
            let put = pb::PutRequest { key, value: value.clone().into(), ..Default::default() };
            let answer = kv.put(put).await.unwrap().into_inner();
            revision = answer.header.unwrap().revision;
        }
        revision
    })
}

/// Returns the `first` or `last` index of a node's log in memory.
fn log_index(cluster: &Cluster, node: usize, end: &str) -> u64 {
    let page = http(&cluster.endpoint(node), "GET", "/metrics", "").1;
    let name = format!("synod_consensus_{end}_index ");
    page.lines().find_map(|line| line.strip_prefix(&name)?.parse().ok()).unwrap()
}

/// Waits until the entry after `index` has left the node's memory.
fn wait_for_compaction(cluster: &Cluster, node: usize, index: u64) {
    wait_for("the log to be compacted", Duration::from_secs(60), || {
        std::thread::sleep(Duration::from_millis(200));
        let first = log_index(cluster, node, "first");
        (first > index + 2).then_some(()).ok_or(format!("it begins at {first}"))
    });
}

#[test]
fn member_catches_up_from_one_snapshot_then_journal() {
    let mut cluster = Cluster::with_net_and(3, &SETTINGS);
    let leader = cluster.leader();
    let member = (leader + 1) % 3;
    cluster.kill(member);
    let absent_from = log_index(&cluster, leader, "last");
    write(&cluster, leader, "before", SNAPSHOT_MIB);
    wait_for_compaction(&cluster, leader, absent_from);

    // So that the transfer cannot end before the test has seen it.
    cluster.net().delay(leader, member, Duration::from_millis(100));
    cluster.spawn(member);
    wait_until("a transfer begins", || cluster.log(leader).contains("sending a snapshot"));
    // The third node too, or it would relay the snapshot around the slow link.
    for from in [leader, (leader + 2) % 3] {
        cluster.net().delay(from, member, DELAY);
    }
    let expected = format!(
        "{} is sending a snapshot to {}",
        cluster.nodes[leader].name, cluster.nodes[member].name
    );
    wait_until("explain shows the transfer", || {
        let output = shell::run(&cluster.endpoint(leader), &["explain"]);
        String::from_utf8_lossy(&output.stdout).contains(&expected)
    });

    let snapshot = log_index(&cluster, leader, "last");
    let revision = write(&cluster, leader, "during", BACKLOG_MIB);
    wait_for_compaction(&cluster, leader, snapshot);
    cluster.net().heal();
    wait_for("the member catches up", Duration::from_secs(60), || {
        let header = cluster.status(member).and_then(|status| status.header);
        let reached = header.map_or(0, |header| header.revision);
        (reached >= revision).then_some(()).ok_or(format!("at revision {reached} of {revision}"))
    });
    assert_eq!(cluster.log(member).matches("installed a snapshot from").count(), 1);
    let log = cluster.log(leader);
    assert!(log.contains("missed from the journal"), "{log}");
    assert!(!log.contains("needs another snapshot"), "{log}");
}
