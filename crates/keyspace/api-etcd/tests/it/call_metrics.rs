//! Metrics record the end of a call or watch when its client disconnects.

use crate::common;

use common::{Node, Plan, free, until};
use std::time::Duration;
use synod_api_proto::etcdserverpb as pb;
use synod_api_proto::etcdserverpb::kv_client::KvClient;
use synod_api_proto::etcdserverpb::watch_client::WatchClient;
use synod_kv_runtime::ClusterState;
use tokio_stream::wrappers::ReceiverStream;

/// Returns the value of a series on the metrics page.
async fn series(node: &Node, name: &str) -> Option<f64> {
    let page = node.http("GET", "/metrics", "").await.1;
    page.lines().find_map(|l| l.strip_prefix(name)?.strip_prefix(' ')?.parse().ok())
}

#[tokio::test(flavor = "multi_thread")]
async fn watch_is_counted_while_it_is_open() {
    let plan = Plan::single_node();
    let node = plan.start().await;
    node.ready().await;
    let create = pb::WatchCreateRequest { key: "a".into(), ..Default::default() };
    let create = pb::watch_request::RequestUnion::CreateRequest(create);
    let (tx, rx) = tokio::sync::mpsc::channel(2);
    for _ in 0..2 {
        let request = pb::WatchRequest { request_union: Some(create.clone()) };
        tx.send(request).await.expect("the request stream is open");
    }
    let mut client = WatchClient::new(node.channel().await);
    let mut watch = client.watch(ReceiverStream::new(rx)).await.unwrap().into_inner();
    for _ in 0..2 {
        watch.message().await.unwrap();
    }
    until("two watches that have caught up", || async {
        series(&node, "etcd_debugging_mvcc_watcher_total").await == Some(2.0)
            && series(&node, "etcd_debugging_mvcc_slow_watcher_total").await == Some(0.0)
    })
    .await;
    let put = pb::PutRequest { key: "a".into(), ..Default::default() };
    KvClient::new(node.channel().await).put(put).await.unwrap();
    watch.message().await.unwrap();
    drop((watch, tx));
    until("no watch and nothing pending", || async {
        series(&node, "etcd_debugging_mvcc_watcher_total").await == Some(0.0)
            && series(&node, "etcd_debugging_mvcc_pending_events_total").await == Some(0.0)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn abandoned_call_is_counted_as_canceled() {
    let at = free();
    let other_at = free();
    let other = |name: &str, at| vec![(name.to_owned(), format!("http://{at}"))];
    let plan = Plan::new("n1", at, other("n2", other_at), ClusterState::New);
    let other_plan = Plan::new("n2", other_at, other("n1", at), ClusterState::New);
    let (node, other) = tokio::join!(plan.start(), other_plan.start());
    node.ready().await;
    // Without the other member there is no quorum.
    other.handle.stop();
    other.handle.stopped().await.unwrap();
    let mut client = KvClient::new(node.channel().await);
    let put = pb::PutRequest { key: "k".into(), ..Default::default() };
    let mut put = tonic::Request::new(put);
    let traced = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";
    put.metadata_mut().insert("traceparent", traced.parse().unwrap());
    let started = tokio::time::Instant::now();
    let waited = tokio::time::timeout(Duration::from_millis(200), client.put(put)).await;
    waited.expect_err("the call fails");
    let labels = "grpc_method=\"Put\",grpc_service=\"etcdserverpb.KV\",grpc_type=\"unary\"";
    let canceled = format!("grpc_server_handled_total{{grpc_code=\"Canceled\",{labels}}}");
    until("the call to be canceled", || async { series(&node, &canceled).await == Some(1.0) })
        .await;
    // The call was also slow, and is logged with the client's trace ID.
    assert_eq!(series(&node, "synod_slow_requests_total").await, Some(1.0));
    let (_, events) = node.http("GET", "/synod/events", "").await;
    let logged = events.lines().find(|l| l.contains("slow request")).unwrap();
    // A stall lengthens the call, so only the measured time bounds the logged duration.
    let plausible = (0..=started.elapsed().as_secs())
        .any(|seconds| logged.contains(&format!("/etcdserverpb.KV/Put took {seconds}.")));
    assert!(plausible && logged.contains("(Canceled)"), "{logged}");
    assert!(logged.ends_with("trace_id=4bf92f3577b34da6a3ce929d0e0e4736"), "{logged}");
}
