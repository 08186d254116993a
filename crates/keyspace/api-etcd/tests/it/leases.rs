//! Clients with many leases pipeline their renewals on one stream.

use crate::common::Plan;
use synod_api_proto::etcdserverpb as pb;
use synod_api_proto::etcdserverpb::lease_client::LeaseClient;
use synod_api_proto::synod::v1;
use synod_api_proto::synod::v1::session_client::SessionClient;
use tokio_stream::wrappers::ReceiverStream;

const LEASES: i64 = 500;
/// The limit on log entries for all renewals: far fewer than one each.
const ENTRIES: u64 = 100;

#[tokio::test(flavor = "multi_thread")]
async fn renewals_of_one_stream_share_their_commits() {
    let plan = Plan::single_node();
    let node = plan.start().await;
    node.ready().await;
    let mut client = LeaseClient::new(node.channel().await);
    for id in 1..=LEASES {
        client.lease_grant(pb::LeaseGrantRequest { id, ttl: 60 }).await.unwrap();
    }
    let before = node.handle.published().applied();
    let (tx, rx) = tokio::sync::mpsc::channel(LEASES as usize);
    for id in 1..=LEASES {
        tx.send(pb::LeaseKeepAliveRequest { id }).await.expect("the request stream is open");
    }
    let answers = client.lease_keep_alive(ReceiverStream::new(rx)).await.unwrap();
    let mut answers = answers.into_inner();
    for id in 1..=LEASES {
        let answer = answers.message().await.unwrap().unwrap();
        assert_eq!((answer.id, answer.ttl), (id, 60));
    }
    let entries = node.handle.published().applied() - before;
    assert!(entries < ENTRIES, "{entries} entries for {LEASES} renewals");
}

#[tokio::test(flavor = "multi_thread")]
async fn session_renewals_share_their_commits() {
    let plan = Plan::single_node();
    let node = plan.start().await;
    node.ready().await;
    let mut client = SessionClient::new(node.channel().await);
    let mut sessions = Vec::new();
    for _ in 0..LEASES / 5 {
        let open = v1::SessionOpenRequest { ttl_s: 60, ..Default::default() };
        sessions.push(client.open(open).await.unwrap().into_inner().session);
    }
    let before = node.handle.published().applied();
    let (tx, rx) = tokio::sync::mpsc::channel(sessions.len());
    for session in &sessions {
        tx.send(v1::SessionKeepAliveRequest { session: *session })
            .await
            .expect("the request stream is open");
    }
    let answers = client.keep_alive(ReceiverStream::new(rx)).await.unwrap();
    let mut answers = answers.into_inner();
    for session in sessions {
        let answer = answers.message().await.unwrap().unwrap();
        assert_eq!((answer.session, answer.ttl_s), (session, 60));
    }
    let entries = node.handle.published().applied() - before;
    assert!(entries < ENTRIES / 5, "{entries} entries for {} renewals", LEASES / 5);
}
