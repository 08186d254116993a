//! Adding, promoting and removing members.

use crate::common;

use common::{Node, Plan, free, until};
use std::time::Duration;
use synod_api_proto::etcdserverpb as pb;
use synod_api_proto::etcdserverpb::cluster_client::ClusterClient;
use synod_api_proto::etcdserverpb::kv_client::KvClient;
use synod_api_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use synod_kv_runtime::ClusterState;
use synod_testkit::scaled;
use tonic::transport::Channel;
use tonic::{Code, Status};

#[track_caller]
fn assert_refused<T: std::fmt::Debug>(result: Result<T, Status>, code: Code, text: &str) {
    let status = result.expect_err("a refusal");
    assert_eq!((status.code(), status.message()), (code, text));
}

fn add(url: &str, is_learner: bool) -> pb::MemberAddRequest {
    pb::MemberAddRequest { peer_ur_ls: vec![url.into()], is_learner }
}

/// Adds a learner and promotes it to voter.
async fn grow(one: &Plan, client: &ClusterClient<Channel>, name: &str) -> (Plan, Node) {
    let address = free();
    let added = client.clone().member_add(add(&format!("http://{address}"), true)).await;
    let id = added.unwrap().into_inner().member.unwrap().id;
    let (plan, node) = join_cluster(one, name, address).await;
    node.ready().await;
    assert_eq!(node.handle.id().0, id);
    until("the learner to be in sync", || {
        let mut client = client.clone();
        async move { client.member_promote(pb::MemberPromoteRequest { id }).await.is_ok() }
    })
    .await;
    (plan, node)
}

async fn join_cluster(seed_plan: &Plan, name: &str, address: std::net::SocketAddr) -> (Plan, Node) {
    let plan = Plan::new(name, address, seed_plan.first.clone(), ClusterState::Existing);
    let node = plan.start().await;
    (plan, node)
}

async fn put(channel: &Channel) -> Result<(), Status> {
    let request = pb::PutRequest { key: "k".into(), value: "v".into(), ..Default::default() };
    KvClient::new(channel.clone()).put(request).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_membership_changes_are_refused() {
    let plan = Plan::single_node();
    let node = plan.start().await;
    node.ready().await;
    let mut client = ClusterClient::new(node.channel().await);
    let list = client.member_list(pb::MemberListRequest { linearizable: true }).await;
    let list = list.unwrap().into_inner();
    assert_eq!((list.members.len(), list.members[0].id), (1, node.handle.id().0));
    assert_eq!(list.members[0].name, "n1");

    let exists = "etcdserver: Peer URLs already exists";
    assert_refused(
        client.member_add(add(&plan.url(), false)).await,
        Code::FailedPrecondition,
        exists,
    );
    for bad in ["", "ftp://a:1", "http://a", "http://:1", "http://a:70000"] {
        let text = "etcdserver: given member URLs are invalid";
        assert_refused(client.member_add(add(bad, false)).await, Code::InvalidArgument, text);
    }
    let unknown = "etcdserver: member not found";
    let unknown_member = pb::MemberRemoveRequest { id: 7 };
    assert_refused(client.member_remove(unknown_member).await, Code::NotFound, unknown);
    let unknown_member = pb::MemberPromoteRequest { id: 7 };
    assert_refused(client.member_promote(unknown_member).await, Code::NotFound, unknown);
    let promote_self = pb::MemberPromoteRequest { id: node.handle.id().0 };
    let text = "etcdserver: can only promote a learner member";
    assert_refused(client.member_promote(promote_self).await, Code::FailedPrecondition, text);
    let last = pb::MemberRemoveRequest { id: node.handle.id().0 };
    let text = "etcdserver: re-configuration failed due to not enough started members";
    assert_refused(client.member_remove(last).await, Code::FailedPrecondition, text);

    // The quorum would depend on a member that has not started, so a second voter is added as a
    // learner.
    let second =
        client.member_add(add("http://127.0.0.1:1", false)).await.expect("the member is added");
    let second = second.into_inner();
    let id = second.member.as_ref().unwrap().id;
    assert!(second.members.iter().any(|m| m.id == id && m.is_learner), "{second:?}");
    client.member_remove(pb::MemberRemoveRequest { id }).await.expect("the member is removed");
    // A learner that never starts.
    let added = client.member_add(add("http://127.0.0.1:1", true)).await.unwrap();
    let added = added.into_inner();
    let id = added.member.as_ref().unwrap().id;
    assert!(added.members.iter().any(|m| m.id == id && m.is_learner), "{added:?}");
    let text = "etcdserver: too many learner members in cluster";
    let second = client.member_add(add("http://127.0.0.1:2", true)).await;
    assert_refused(second, Code::FailedPrecondition, text);
    let text = "etcdserver: can only promote a learner member which is in sync with leader";
    let promoted = client.member_promote(pb::MemberPromoteRequest { id }).await;
    assert_refused(promoted, Code::FailedPrecondition, text);
    let update = |url: &str| pb::MemberUpdateRequest { id, peer_ur_ls: vec![url.into()] };
    assert_refused(
        client.member_update(update(&plan.url())).await,
        Code::FailedPrecondition,
        exists,
    );
    let updated = client.member_update(update("http://127.0.0.1:3")).await.unwrap();
    let urls = updated.into_inner().members.into_iter().find(|m| m.id == id).map(|m| m.peer_ur_ls);
    assert_eq!(urls, Some(vec!["http://127.0.0.1:3".to_owned()]));
    let left =
        client.member_remove(pb::MemberRemoveRequest { id }).await.expect("the member is removed");
    assert_eq!(left.into_inner().members.len(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn learner_refuses_most_calls_until_promoted() {
    let first_plan = Plan::single_node();
    let first = first_plan.start().await;
    first.ready().await;
    let mut client = ClusterClient::new(first.channel().await);
    let address = free();
    let added = client.member_add(add(&format!("http://{address}"), true)).await.unwrap();
    let id = added.into_inner().member.unwrap().id;
    let (_two, second) = join_cluster(&first_plan, "n2", address).await;
    second.ready().await;
    assert_eq!(second.handle.id().0, id);
    let channel = second.channel().await;
    let text = "etcdserver: rpc not supported for learner";
    assert_refused(put(&channel).await, Code::FailedPrecondition, text);
    let mut learner_client = ClusterClient::new(channel.clone());
    let list = learner_client.member_list(pb::MemberListRequest::default()).await;
    assert_refused(list, Code::FailedPrecondition, text);
    let range =
        |serializable| pb::RangeRequest { key: "k".into(), serializable, ..Default::default() };
    let mut kv = KvClient::new(channel.clone());
    assert_refused(kv.range(range(false)).await, Code::FailedPrecondition, text);
    kv.range(range(true)).await.unwrap();
    let status = MaintenanceClient::new(channel.clone()).status(pb::StatusRequest {}).await;
    assert!(status.unwrap().into_inner().is_learner);
    assert_eq!(second.http("GET", "/readyz/non_learner", "").await.0, 503);
    assert_eq!(second.http("POST", "/v3/cluster/member/list", "").await.0, 400);

    until("the learner to be in sync", || {
        let mut client = client.clone();
        async move { client.member_promote(pb::MemberPromoteRequest { id }).await.is_ok() }
    })
    .await;
    // The promotion is visible as soon as the call returns.
    let list = client.member_list(pb::MemberListRequest { linearizable: true }).await;
    assert!(list.unwrap().into_inner().members.iter().all(|m| !m.is_learner));
    until("the promoted member to write", || async { put(&channel).await.is_ok() }).await;
    assert_eq!(second.http("GET", "/readyz", "").await.0, 200);
}

/// The cluster grows to three members. The third is removed while it is down, and stops when it
/// restarts and its peers report the removal.
#[tokio::test(flavor = "multi_thread")]
async fn removed_member_stops() {
    let first_plan = Plan::single_node();
    let first = first_plan.start().await;
    first.ready().await;
    let channel = first.channel().await;
    let mut client = ClusterClient::new(channel.clone());
    let (_two, second) = grow(&first_plan, &client, "n2").await;
    // With two voters, a third can be added directly.
    let address = free();
    let add_request = add(&format!("http://{address}"), false);
    until("the third to be added", || {
        let mut client = client.clone();
        let add_request = add_request.clone();
        async move { client.member_add(add_request).await.is_ok() }
    })
    .await;
    let (three, third) = join_cluster(&first_plan, "n3", address).await;
    third.ready().await;
    let id = third.handle.id().0;
    third.handle.stop();
    third.handle.stopped().await.unwrap();
    drop(third);
    // Both must notice, since either may be the leader.
    until("its loss to be noticed", || async {
        let connections = [&first, &second].map(|node| node.handle.connected_peers());
        !connections.iter().flatten().any(|peer| peer.0 == id)
    })
    .await;
    // Two live voters would not be a quorum of four, so even a learner is refused.
    let learner = client.member_add(add("http://127.0.0.1:1", true)).await;
    assert_refused(learner, Code::Unavailable, "etcdserver: unhealthy cluster");
    client.member_remove(pb::MemberRemoveRequest { id }).await.expect("the member is removed");
    let restarted = three.start().await;
    let reason =
        tokio::time::timeout(scaled(Duration::from_secs(20)), restarted.handle.stopped()).await;
    let reason = reason.unwrap().expect_err("the member must stop");
    assert!(reason.contains("was removed from the cluster"), "{reason}");

    // A running member stops when it is removed, and the cluster continues.
    let id = second.handle.id().0;
    until("the second to be removed", || {
        let mut client = client.clone();
        async move { client.member_remove(pb::MemberRemoveRequest { id }).await.is_ok() }
    })
    .await;
    let reason =
        tokio::time::timeout(scaled(Duration::from_secs(20)), second.handle.stopped()).await;
    assert!(reason.unwrap().expect_err("the member must stop").contains("was removed"));
    put(&channel).await.expect("the first goes on alone");
}

/// Unreachable peers do not imply removal.
#[tokio::test(flavor = "multi_thread")]
async fn member_keeps_running_while_peers_are_down() {
    let first_plan = Plan::single_node();
    let first = first_plan.start().await;
    first.ready().await;
    let client = ClusterClient::new(first.channel().await);
    let (_two, second) = grow(&first_plan, &client, "n2").await;
    first.handle.stop();
    first.handle.stopped().await.unwrap();
    let stopped = tokio::time::timeout(Duration::from_secs(4), second.handle.stopped()).await;
    assert!(stopped.is_err(), "it stopped: {stopped:?}");
}
