//! Streamed range requests.

use crate::common;

use common::Plan;
use synod_api_proto::etcdserverpb as pb;
use synod_api_proto::etcdserverpb::kv_client::KvClient;
use synod_api_proto::etcdserverpb::range_request::{SortOrder, SortTarget};

/// In every sort order, a streamed range matches the unary response.
#[tokio::test(flavor = "multi_thread")]
async fn streamed_range_is_sorted() {
    let plan = Plan::single_node();
    let node = plan.start().await;
    node.ready().await;
    let mut client = KvClient::new(node.channel().await);
    for (key, value) in [("b", "1"), ("a", "3"), ("c", "2"), ("a", "3")] {
        let request = pb::PutRequest { key: key.into(), value: value.into(), ..Default::default() };
        client.put(request).await.unwrap();
    }
    let targets = [
        SortTarget::Key,
        SortTarget::Version,
        SortTarget::Create,
        SortTarget::Mod,
        SortTarget::Value,
    ];
    for target in targets {
        for order in [SortOrder::None, SortOrder::Ascend, SortOrder::Descend] {
            let request = pb::RangeRequest {
                key: vec![0].into(),
                range_end: vec![0].into(),
                sort_target: target.into(),
                sort_order: order.into(),
                ..Default::default()
            };
            let unary_response = client.range(request.clone()).await.unwrap().into_inner();
            let mut pieces = client.range_stream(request).await.unwrap().into_inner();
            let mut streamed = Vec::new();
            while let Some(piece) = pieces.message().await.unwrap() {
                streamed.extend(piece.range_response.expect("a part of the range").kvs);
            }
            assert_eq!(streamed, unary_response.kvs, "{target:?} {order:?}");
            let values: Vec<&[u8]> = streamed.iter().map(|kv| &kv.value[..]).collect();
            if (target, order) == (SortTarget::Value, SortOrder::None) {
                assert_eq!(values, [b"1", b"2", b"3"]);
            }
        }
    }
}
