//! Streams with the `hasleader` header outlast an election, but not a lost quorum.

use crate::common::{Node, start_three_nodes, until};
use std::time::Duration;
use synod_api_proto::etcdserverpb::{self as pb, kv_client::KvClient, watch_client::WatchClient};
use synod_testkit::scaled;
use tokio_stream::StreamExt;
use tonic::{Request, Status, Streaming};

async fn watch(node: &Node) -> Result<Streaming<pb::WatchResponse>, Status> {
    let create = pb::WatchCreateRequest { key: "k".into(), ..Default::default() };
    let request_union = Some(pb::watch_request::RequestUnion::CreateRequest(create));
    let requests = tokio_stream::once(pb::WatchRequest { request_union });
    let mut request = Request::new(requests.chain(tokio_stream::pending()));
    request.metadata_mut().insert("hasleader", "true".parse().unwrap());
    let mut stream = WatchClient::new(node.channel().await).watch(request).await?.into_inner();
    assert!(next(&mut stream).await?.created);
    Ok(stream)
}

async fn next(stream: &mut Streaming<pb::WatchResponse>) -> Result<pb::WatchResponse, Status> {
    let message = tokio::time::timeout(scaled(Duration::from_secs(30)), stream.message()).await;
    message.expect("no timeout").map(|message| message.expect("the stream is open"))
}

#[tokio::test(flavor = "multi_thread")]
async fn watch_survives_election_but_not_quorum_loss() {
    let (_plans, mut nodes) = start_three_nodes().await;
    until("a leader", || async { nodes.iter().any(|node| node.handle.is_leader()) }).await;
    let leader = nodes.iter().position(|node| node.handle.is_leader()).unwrap_or_default();
    let leader = nodes.remove(leader);
    let other = nodes.remove(0);
    let node = nodes.remove(0);
    let mut old = watch(&node).await.unwrap();

    drop(leader);
    until("a write", || async {
        let put = pb::PutRequest { key: "k".into(), ..Default::default() };
        KvClient::new(node.channel().await).put(put).await.is_ok()
    })
    .await;
    assert!(!next(&mut old).await.expect("the watch goes on").events.is_empty());

    drop(other);
    until("no leader", || async { node.handle.leader().is_none() }).await;
    let mut new = watch(&node).await.expect("an election may still succeed");
    for stream in [&mut old, &mut new] {
        let end = loop {
            if let Err(status) = next(stream).await {
                break status;
            }
        };
        assert_eq!(end.message(), "etcdserver: no leader");
    }
    let refused = watch(&node).await.expect_err("the leader is lost");
    assert_eq!(refused.message(), "etcdserver: no leader");
}
