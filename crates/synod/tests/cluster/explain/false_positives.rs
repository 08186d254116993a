//! Planned operations raise no incidents.

use super::{run_json, stop};
use crate::common::Cluster;
use crate::common::load::Load;
use crate::common::shell::until;
use std::net::TcpListener;
use std::time::Duration;

/// Longer than the minimum duration of an incident.
const OBSERVATION_TIME: Duration = Duration::from_secs(5);

/// Waits until each node sees all nodes and a leader, and none warns about its previous shutdown.
fn settle(cluster: &Cluster) {
    cluster.wait_ready();
    for i in 0..3 {
        until("the cluster to be healthy", || {
            let found = run_json(&cluster.endpoint(i), &["doctor"]);
            let summary = found["summary"].to_string();
            let is_healthy =
                summary.contains("3 of 3 nodes answer") && !summary.contains("no node leads");
            is_healthy && !found["warnings"].to_string().contains("unexpected exit")
        });
    }
}

#[test]
fn graceful_restarts_raise_no_incident() {
    let mut cluster = Cluster::start(3);
    settle(&cluster);
    // Pending client requests keep a node from exiting immediately.
    let load = Load::start(&cluster, Duration::from_millis(50));
    for i in 0..3 {
        stop(&mut cluster, i);
        std::thread::sleep(OBSERVATION_TIME);
        cluster.spawn(i);
        settle(&cluster);
    }
    (0..2).for_each(|i| stop(&mut cluster, i));
    std::thread::sleep(OBSERVATION_TIME);
    stop(&mut cluster, 2);
    cluster.spawn(0);
    std::thread::sleep(OBSERVATION_TIME);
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
        let incidents: Vec<&str> = log.lines().filter(is_verdict).collect();
        assert!(incidents.is_empty(), "n{i}: {incidents:#?}");
    }
}

/// Nodes learn that a member has restarted by polling it. They cannot poll this one, and only
/// receive its messages.
#[test]
fn member_with_wrong_client_url_is_not_reported_stopped() {
    let mut cluster = Cluster::start(3);
    settle(&cluster);
    let moved = (cluster.leader() + 1) % 3;
    let endpoint = cluster.endpoint((moved + 1) % 3);
    let found = || run_json(&endpoint, &["doctor"]);
    stop(&mut cluster, moved);
    until("its exit reason", || found()["warnings"].to_string().contains("was stopped"));
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    cluster.spawn_with(moved, &["--advertise-client-urls", &url]);
    until("its exit reason to be cleared", || {
        let found = found();
        let node = &found["nodes"][moved];
        node["url"] == url && node["signals"].is_null() && node["ended"].is_null()
    });
    let found = found();
    let printed = format!("{} {}", found["incidents"], found["warnings"]);
    assert!(
        !printed.contains("told to stop")
            && !printed.contains("was stopped")
            && !printed.contains("is not running"),
        "{printed}"
    );
}
