//! Three members: leadership moves on demand, and a leader may be removed.

use crate::common;

use common::{Node, start_three_nodes, until};
use std::time::Duration;
use synod_api_proto::etcdserverpb as pb;
use synod_api_proto::etcdserverpb::cluster_client::ClusterClient;
use synod_api_proto::etcdserverpb::kv_client::KvClient;
use synod_api_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use synod_testkit::scaled;
use tonic::Code;

async fn leader(nodes: &[Node]) -> usize {
    until("one leader", || async { nodes.iter().any(|n| n.handle.is_leader()) }).await;
    nodes.iter().position(|n| n.handle.is_leader()).unwrap()
}

async fn move_to(node: &Node, to: u64) -> Result<(), tonic::Status> {
    let mut client = MaintenanceClient::new(node.channel().await);
    client.move_leader(pb::MoveLeaderRequest { target_id: to }).await.map(drop)
}

/// Returns the value of a series on the metrics page.
async fn series(node: &Node, name: &str) -> Option<f64> {
    let page = node.http("GET", "/metrics", "").await.1;
    page.lines().find_map(|l| l.strip_prefix(name)?.strip_prefix(' ')?.parse().ok())
}

#[tokio::test(flavor = "multi_thread")]
async fn leadership_moves_to_requested_member() {
    let (_plans, nodes) = start_three_nodes().await;
    let leader_index = leader(&nodes).await;
    let from = &nodes[leader_index];
    let to = &nodes[(leader_index + 1) % 3];
    let target = to.handle.id().0;
    let refused = move_to(to, target).await.expect_err("only the leader can");
    assert_eq!(
        (refused.code(), refused.message()),
        (Code::FailedPrecondition, "etcdserver: not leader")
    );
    move_to(from, target).await.unwrap();
    until("the other to lead", || async { to.handle.is_leader() && !from.handle.is_leader() })
        .await;

    let third = &nodes[(leader_index + 2) % 3];
    until("the third to know", || async {
        let mut client = MaintenanceClient::new(third.channel().await);
        let status = client.status(pb::StatusRequest {}).await;
        status.is_ok_and(|s| s.into_inner().leader == target)
    })
    .await;
    // Peer round-trip times are measured, and no journal write is stalled.
    let peer = format!(
        "etcd_network_peer_round_trip_time_seconds_count{{To=\"{:x}\"}}",
        from.handle.id().0
    );
    until("a probe's echo", || async { series(to, &peer).await.is_some_and(|n| n > 0.0) }).await;
    let sum = peer.replace("_count", "_sum");
    assert!(series(to, &sum).await.is_some_and(|s| s > 0.0));
    let writing = series(to, "synod_journal_write_age_seconds").await;
    assert!(writing.is_some_and(|age| age < 5.0), "{writing:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn leader_can_be_removed() {
    let (_plans, nodes) = start_three_nodes().await;
    let leader_index = leader(&nodes).await;
    let gone = &nodes[leader_index];
    let left = &nodes[(leader_index + 1) % 3];
    let id = gone.handle.id().0;
    until("the leader to be removed", || async {
        let mut client = ClusterClient::new(left.channel().await);
        let listed = client.member_list(pb::MemberListRequest { linearizable: true }).await;
        if listed.is_ok_and(|l| l.into_inner().members.iter().all(|m| m.id != id)) {
            return true;
        }
        // Ignore the response and check the member list instead.
        let _ = client.member_remove(pb::MemberRemoveRequest { id }).await;
        false
    })
    .await;
    let end = tokio::time::timeout(scaled(Duration::from_secs(20)), gone.handle.stopped()).await;
    let reason = end.unwrap().expect_err("the member must stop");
    assert!(reason.contains("was removed"), "{reason}");
    until("the other two nodes to make progress", || async {
        let mut kv = KvClient::new(left.channel().await);
        let put = pb::PutRequest { key: "k".into(), ..Default::default() };
        kv.put(put).await.is_ok()
    })
    .await;
}
