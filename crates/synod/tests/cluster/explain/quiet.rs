//! What people do on purpose gets no verdict.

use super::{stop, told};
use crate::common::Cluster;
use crate::common::load::Load;
use crate::common::shell::until;
use std::time::Duration;

/// Longer than an incident needs to count.
const A_WHILE: Duration = Duration::from_secs(5);

/// Until each node sees all and a leader, and none doubts how it ended before.
fn settle(cluster: &Cluster) {
    cluster.wait_ready();
    for i in 0..3 {
        until("all to be well", || {
            let found = told(&cluster.endpoint(i), &["doctor"]);
            let summary = found["summary"].to_string();
            let is_well =
                summary.contains("3 of 3 nodes answer") && !summary.contains("no node leads");
            is_well && !found["warnings"].to_string().contains("ended before")
        });
    }
}

#[test]
fn restarts_in_order_are_no_incident() {
    let mut cluster = Cluster::start(3);
    settle(&cluster);
    // Clients that wait keep a node from ending at once.
    let load = Load::start(&cluster, Duration::from_millis(50));
    for i in 0..3 {
        stop(&mut cluster, i);
        std::thread::sleep(A_WHILE);
        cluster.spawn(i);
        settle(&cluster);
    }
    (0..2).for_each(|i| stop(&mut cluster, i));
    std::thread::sleep(A_WHILE);
    stop(&mut cluster, 2);
    cluster.spawn(0);
    std::thread::sleep(A_WHILE);
    (1..3).for_each(|i| cluster.spawn(i));
    settle(&cluster);
    drop(load.finish());
    // The machine that runs this test may really be too busy.
    let is_verdict = |line: &&str| {
        line.contains("an incident began")
            && !line.contains("overload")
            && !line.contains("short of CPU")
    };
    for i in 0..3 {
        let log = cluster.log(i);
        let began: Vec<&str> = log.lines().filter(is_verdict).collect();
        assert!(began.is_empty(), "n{i}: {began:#?}");
    }
}
