//! Conversions between protobuf messages and keyspace types. Byte strings are shared, not copied.

use crate::error;
use prost::Message;
use synod_api_proto::etcdserverpb as pb;
use synod_api_proto::mvccpb;
use synod_kv_services::ResponseMeta;
use synod_kv_services::sealing::Viewer;
use synod_kv_state::{
    Compare, CompareResult, CompareTarget, DeleteRequest, Event, KeyRange, KeyValue, Op, OpResult,
    PutRequest, RangeRequest, RangeResult, SortOrder, SortTarget, TxnRequest, TxnResult, check_txn,
};
use tonic::Status;

pub(crate) fn header(meta: ResponseMeta) -> pb::ResponseHeader {
    let ResponseMeta { cluster: cluster_id, member: member_id, revision, term: raft_term } = meta;
    pb::ResponseHeader { cluster_id, member_id, revision, raft_term }
}

pub(crate) fn range(r: pb::RangeRequest) -> Result<RangeRequest, Status> {
    use pb::range_request::{SortOrder as PbOrder, SortTarget as PbTarget};
    let order = match PbOrder::try_from(r.sort_order) {
        Ok(PbOrder::None) => SortOrder::None,
        Ok(PbOrder::Ascend) => SortOrder::Ascend,
        Ok(PbOrder::Descend) => SortOrder::Descend,
        Err(_) => return Err(error::bad_sort()),
    };
    let target = match PbTarget::try_from(r.sort_target) {
        Ok(PbTarget::Key) => SortTarget::Key,
        Ok(PbTarget::Version) => SortTarget::Version,
        Ok(PbTarget::Create) => SortTarget::Create,
        Ok(PbTarget::Mod) => SortTarget::Mod,
        Ok(PbTarget::Value) => SortTarget::Value,
        Err(_) => return Err(error::bad_sort()),
    };
    Ok(RangeRequest {
        range: KeyRange { key: r.key, end: r.range_end },
        limit: r.limit,
        revision: r.revision,
        order,
        target,
        keys_only: r.keys_only,
        count_only: r.count_only,
        min_mod_revision: r.min_mod_revision,
        max_mod_revision: r.max_mod_revision,
        min_create_revision: r.min_create_revision,
        max_create_revision: r.max_create_revision,
    })
}

pub(crate) fn put(r: pb::PutRequest) -> PutRequest {
    PutRequest {
        key: r.key,
        value: r.value,
        lease: r.lease,
        prev_kv: r.prev_kv,
        ignore_value: r.ignore_value,
        ignore_lease: r.ignore_lease,
    }
}

pub(crate) fn delete(r: pb::DeleteRangeRequest) -> DeleteRequest {
    DeleteRequest { range: KeyRange { key: r.key, end: r.range_end }, prev_kv: r.prev_kv }
}

fn txn(r: pb::TxnRequest) -> Result<TxnRequest, Status> {
    let ops = |list: Vec<pb::RequestOp>| list.into_iter().map(op).collect::<Result<Vec<_>, _>>();
    Ok(TxnRequest {
        compare: r.compare.into_iter().map(compare).collect::<Result<_, _>>()?,
        success: ops(r.success)?,
        failure: ops(r.failure)?,
    })
}

/// Converts and validates a transaction. `ops_max` limits the length of each list.
pub fn txn_request(r: pb::TxnRequest, ops_max: usize) -> Result<TxnRequest, Status> {
    let request = txn(r)?;
    check_txn(&request, ops_max).map_err(error::to_status)?;
    Ok(request)
}

fn op(op: pb::RequestOp) -> Result<Op, Status> {
    use pb::request_op::Request;
    match op.request {
        Some(Request::RequestRange(r)) => Ok(Op::Range(range(r)?)),
        Some(Request::RequestPut(r)) => Ok(Op::Put(put(r))),
        Some(Request::RequestDeleteRange(r)) => Ok(Op::Delete(delete(r))),
        Some(Request::RequestTxn(r)) => Ok(Op::Txn(txn(r)?)),
        None => Err(error::key_not_found()),
    }
}

fn compare(c: pb::Compare) -> Result<Compare, Status> {
    use pb::compare::{CompareResult as PbResult, CompareTarget as PbTarget, TargetUnion};
    let unknown =
        |field: &str| Status::invalid_argument(format!("etcdserver: unknown compare {field}"));
    let result = match PbResult::try_from(c.result) {
        Ok(PbResult::Equal) => CompareResult::Equal,
        Ok(PbResult::Greater) => CompareResult::Greater,
        Ok(PbResult::Less) => CompareResult::Less,
        Ok(PbResult::NotEqual) => CompareResult::NotEqual,
        Err(_) => return Err(unknown("result")),
    };
    // `target` decides the comparison; an operand of another type counts as absent.
    let number = |extract: fn(&TargetUnion) -> Option<i64>| {
        c.target_union.as_ref().and_then(extract).unwrap_or(0)
    };
    let target = match PbTarget::try_from(c.target) {
        Ok(PbTarget::Version) => CompareTarget::Version(number(|t| match t {
            TargetUnion::Version(v) => Some(*v),
            _ => None,
        })),
        Ok(PbTarget::Create) => CompareTarget::Create(number(|t| match t {
            TargetUnion::CreateRevision(v) => Some(*v),
            _ => None,
        })),
        Ok(PbTarget::Mod) => CompareTarget::Mod(number(|t| match t {
            TargetUnion::ModRevision(v) => Some(*v),
            _ => None,
        })),
        Ok(PbTarget::Lease) => CompareTarget::Lease(number(|t| match t {
            TargetUnion::Lease(v) => Some(*v),
            _ => None,
        })),
        Ok(PbTarget::Value) => CompareTarget::Value(match &c.target_union {
            Some(TargetUnion::Value(v)) => v.clone(),
            _ => bytes::Bytes::new(),
        }),
        Err(_) => return Err(unknown("target")),
    };
    Ok(Compare { range: KeyRange { key: c.key, end: c.range_end }, target, result })
}

/// Converts a pair for a client, omitting the value if it is one of Synod's secrets. Every pair
/// returned through etcd's API passes here, unless [`range_response`] is asked to show secrets.
pub(crate) fn key_value(mut kv: KeyValue) -> mvccpb::KeyValue {
    if synod_kv_coordination::is_secret(&kv.key) {
        kv.value.clear();
    }
    to_proto_unredacted(kv)
}

fn to_proto_unredacted(kv: KeyValue) -> mvccpb::KeyValue {
    mvccpb::KeyValue {
        key: kv.key,
        create_revision: kv.create_revision,
        mod_revision: kv.mod_revision,
        version: kv.version,
        value: kv.value,
        lease: kv.lease,
    }
}

pub(crate) fn event(e: &Event, with_prev_kv: bool) -> mvccpb::Event {
    let kind =
        if e.deleted { mvccpb::event::EventType::Delete } else { mvccpb::event::EventType::Put };
    mvccpb::Event {
        r#type: kind.into(),
        kv: Some(key_value(e.kv.clone())),
        prev_kv: e.prev.clone().filter(|_| with_prev_kv).map(key_value),
    }
}

/// Returns an encoded event as a viewer may see it.
pub(crate) fn shown_event(viewer: &Viewer, encoded: bytes::Bytes) -> bytes::Bytes {
    let concerns = |event: &mvccpb::Event| event.kv.iter().any(|kv| viewer.concerns(&kv.key));
    let Some(mut event) = mvccpb::Event::decode(encoded.clone()).ok().filter(concerns) else {
        return encoded;
    };

    for kv in event.kv.iter_mut().chain(&mut event.prev_kv) {
        let mut pair =
            KeyValue { key: kv.key.clone(), value: kv.value.clone(), ..KeyValue::default() };
        viewer.show(&mut pair);
        kv.value = pair.value;
    }
    event.encode_to_vec().into()
}

pub(crate) fn range_response(
    r: RangeResult,
    header: Option<pb::ResponseHeader>,
    shows_secrets: bool,
) -> pb::RangeResponse {
    let convert = if shows_secrets { to_proto_unredacted } else { key_value };
    pb::RangeResponse {
        header,
        kvs: r.kvs.into_iter().map(convert).collect(),
        more: r.more,
        count: r.count,
    }
}

pub(crate) fn txn_response(
    mut r: TxnResult,
    header: &pb::ResponseHeader,
    viewer: Option<Viewer>,
) -> pb::TxnResponse {
    if let Some(viewer) = viewer {
        viewer.show_results(&mut r.responses);
    }

    // As in etcd, inner headers carry only the revision. Until the first write, that is the
    // revision from before the transaction.
    let mut revision = header.revision - i64::from(has_writes(&r));
    pb::TxnResponse {
        header: Some(*header),
        ..nested_txn_response(r, &mut revision, header.revision)
    }
}

/// Returns whether a transaction wrote anything.
fn has_writes(r: &TxnResult) -> bool {
    r.responses.iter().any(|op| match op {
        OpResult::Range(_) => false,
        OpResult::Put(_) => true,
        OpResult::Delete(deleted, _) => *deleted > 0,
        OpResult::Txn(t) => has_writes(t),
    })
}

/// Converts one list of responses, advancing `revision` to `after` at the first write.
fn nested_txn_response(r: TxnResult, revision: &mut i64, after: i64) -> pb::TxnResponse {
    use pb::response_op::Response;
    let mut convert_op = |op| {
        if matches!(op, OpResult::Put(_)) || matches!(op, OpResult::Delete(n, _) if n > 0) {
            *revision = after;
        }
        let header = Some(pb::ResponseHeader { revision: *revision, ..Default::default() });
        let response = match op {
            OpResult::Range(r) => Response::ResponseRange(range_response(r, header, false)),
            OpResult::Put(prev) => {
                Response::ResponsePut(pb::PutResponse { header, prev_kv: prev.map(key_value) })
            }
            OpResult::Delete(deleted, prev) => {
                Response::ResponseDeleteRange(pb::DeleteRangeResponse {
                    header,
                    deleted,
                    prev_kvs: prev.into_iter().map(key_value).collect(),
                })
            }
            OpResult::Txn(t) => Response::ResponseTxn(nested_txn_response(t, revision, after)),
        };
        pb::ResponseOp { response: Some(response) }
    };
    pb::TxnResponse {
        header: Some(pb::ResponseHeader::default()),
        succeeded: r.succeeded,
        responses: r.responses.into_iter().map(&mut convert_op).collect(),
    }
}
