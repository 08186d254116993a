//! The limits of etcd's API.

use super::{MEMORY, MIB, RequestResult, check, post};
use crate::common::{Cluster, block_on};
use synod_api_proto::etcdserverpb as pb;
use synod_api_proto::etcdserverpb::request_op::Request;
use synod_api_proto::etcdserverpb::watch_client::WatchClient;
use tokio_stream::StreamExt;

const REQUEST_BYTES: usize = 3 * MIB / 2;

fn put(key: &str, bytes: usize) -> Request {
    let key = key.to_owned().into();
    let value = vec![b'x'; bytes].into();
    Request::RequestPut(pb::PutRequest { key, value, ..Default::default() })
}

fn range(key: &str, end: &str) -> Request {
    Request::RequestRange(pb::RangeRequest {
        key: key.to_owned().into(),
        range_end: end.to_owned().into(),
        ..Default::default()
    })
}

fn txn(ops: Vec<Request>) -> pb::TxnRequest {
    let success = ops.into_iter().map(|op| pb::RequestOp { request: Some(op) }).collect();
    pb::TxnRequest { success, ..Default::default() }
}

/// Runs a transaction on a new connection.
fn run(node: &Cluster, ops: Vec<Request>) -> RequestResult {
    let count = ops.len();
    let response = block_on(async {
        let mut client = node.kv(0).max_decoding_message_size(usize::MAX);
        client.txn(txn(ops)).await.map_err(|status| status.message().to_owned())
    });
    assert_eq!(response?.into_inner().responses.len(), count);
    Ok(())
}

pub fn assert_serving(node: &Cluster) {
    assert_eq!(run(node, vec![put("other", 1), range("other", "")]), Ok(()));
}

pub fn requests(node: &Cluster) {
    assert_eq!(run(node, vec![put("big", MIB)]), Ok(()));
    let value = |bytes: usize| run(node, vec![put("large", bytes)]);
    let key = |bytes: usize| run(node, vec![put(&"k".repeat(bytes), 1)]);
    let operations = |count: usize| run(node, vec![range("other", ""); count]);
    let reads = |count: usize| run(node, vec![range("big", ""); count]);
    let spans = |count: usize| run(node, vec![range("\0", "\0"); count]);
    // With 63, every member would build a response of 4 GB from a value that is not stored yet.
    let read_back = |count: usize| {
        let mut ops = vec![put("new", MIB)];
        ops.extend(vec![Request::RequestTxn(txn(vec![range("new", ""); count])); count]);
        run(node, ops)
    };
    // In base64, "anNvbg==" is "json", "Ymln" is "big", and "eHh4" is "xxx".
    let json_value = |bytes: usize| {
        let body = format!(r#"{{"key":"anNvbg==","value":"{}"}}"#, "eHh4".repeat(bytes / 3));
        post(node, "/v3/kv/put", "", body.as_bytes())
    };
    let json_reads = |count: usize| {
        let ops = vec![r#"{"request_range":{"key":"Ymln"}}"#; count].join(",");
        post(node, "/v3/kv/txn", "", format!(r#"{{"success":[{ops}]}}"#).as_bytes())
    };
    let depth = |levels: usize| {
        run(
            node,
            vec![(0..levels).fold(put("deep", 1), |op, _| Request::RequestTxn(txn(vec![op])))],
        )
    };
    let large = "request is too large";
    let reads_too_much = "would read more than 64 MiB";
    let largest = REQUEST_BYTES - 1_024;
    check(
        node,
        &[
            ("request", largest, REQUEST_BYTES + 1, large, &value),
            ("key", 32_000, 32_001, "", &key),
            ("operations", 128, 129, "too many operations", &operations),
            // The node accepts 49, but the reply then exceeds this client's own recursion limit.
            ("depth", 48, 50, "recursion limit", &depth),
            ("reads", 63, 64, reads_too_much, &reads),
            ("spans", 2, 128, reads_too_much, &spans),
            ("reads of a new value", 7, 63, reads_too_much, &read_back),
            ("JSON request", largest, REQUEST_BYTES + 3, large, &json_value),
            ("JSON body", 3, 2 * REQUEST_BYTES, large, &json_value),
            ("JSON reads", 63, 64, reads_too_much, &json_reads),
        ],
    );
}

/// Fills one stream to each limit. Only the watch beyond it is cancelled.
pub fn watches(node: &Cluster) {
    for (count, key_bytes) in [(32, MIB), (100_000, 8)] {
        let requests = (0..=count).map(move |number: usize| {
            let key = format!("{number:08}") + &"w".repeat(key_bytes - 8);
            let create = pb::WatchCreateRequest { key: key.into(), ..Default::default() };
            let request_union = Some(pb::watch_request::RequestUnion::CreateRequest(create));
            pb::WatchRequest { request_union }
        });
        let requests: Vec<pb::WatchRequest> = requests.collect();
        block_on(async {
            let requests = tokio_stream::iter(requests).chain(tokio_stream::pending());
            let mut client = WatchClient::new(node.channel(0));
            let mut responses = client.watch(requests).await.unwrap().into_inner();
            for number in 0..=count {
                let response = responses.message().await.expect("no error").unwrap();
                let refused = response.cancel_reason.contains("100000 watches and 32 MiB");
                assert_eq!(refused, number == count, "watch {number} of {count}");
            }
        });
        assert_serving(node);
    }
}

/// Each pair counts three times, so the budget of 512 MiB admits about 170 values of 1 MiB.
pub fn large_ranges(node: &Cluster) {
    let key = |number: usize| format!("range/{number:03}");
    for number in 0..180 {
        assert_eq!(run(node, vec![put(&key(number), MIB)]), Ok(()));
    }
    let list = |count: usize| -> RequestResult {
        let (key, range_end) = (key(0).into(), key(count).into());
        let request = pb::RangeRequest { key, range_end, ..Default::default() };
        let response = block_on(async {
            let mut client = node.kv(0).max_decoding_message_size(usize::MAX);
            client.range(request).await.map_err(|status| status.message().to_owned())
        });
        assert_eq!(response?.into_inner().kvs.len(), count);
        Ok(())
    };
    let in_txn = |count: usize| run(node, vec![range(&key(0), &key(count))]);
    let delete = |count: usize| {
        let (key, range_end) = (key(0).into(), key(count).into());
        let request = pb::DeleteRangeRequest { key, range_end, prev_kv: true };
        run(node, vec![Request::RequestDeleteRange(request)])
    };
    check(
        node,
        &[
            ("range", 165, 180, MEMORY, &list),
            ("range in a transaction", 100, 180, MEMORY, &in_txn),
            ("deletion with prev_kv", 2, 180, MEMORY, &delete),
        ],
    );
}
