//! Keeps ZooKeeper's tree out of etcd's API, whose callers have no identity that an ACL could name.
//!
//! **Invariants**
//! - No range, transaction, watch or lease shows a key under [`ZNODES`], or counts it. A range that
//!   spans those keys is read in two parts, so limits, sorting and paging work as if they did not exist.
//! - Only root can end a ZooKeeper session, which deletes its ephemeral znodes.
//!
//! Writes need no rule here, because the keys are reserved.

use crate::error;
use crate::handler::EtcdApi;
use bytes::Bytes;
use synod_kv_coordination::prefix_range;
use synod_kv_coordination::txn::single_key;
use synod_kv_runtime::HostView;
use synod_kv_services::access::{is_root, permit_txn};
use synod_kv_state::{
    KeyRange, KeyValue, Op, OpResult, PublishedState, RangeRequest, RangeResult, SortOrder,
    SortTarget, TxnRequest, TxnResult, ZNODES, znode_key, znode_session_key,
};
use tonic::Status;

/// The first key after those of the tree.
const ZNODES_END: &[u8] = b"synod/znode0";

pub(crate) fn is_hidden(key: &[u8]) -> bool {
    key.starts_with(ZNODES.as_bytes())
}

fn reaches_tree(range: &KeyRange) -> bool {
    // Every request asks this, so rule out the common ranges without allocating.
    match &range.end[..] {
        [] => is_hidden(&range.key),
        end if end != b"\0" && end <= ZNODES.as_bytes() => false,
        _ => range.key[..] < *ZNODES_END && range.overlaps(&prefix_range(ZNODES.as_bytes())),
    }
}

fn exists(published: &PublishedState<HostView>, key: Bytes) -> Result<bool, Status> {
    let found = published.page(&single_key(key), 1, usize::MAX);
    Ok(!found.map_err(error::to_status)?.is_empty())
}

/// Returns whether a read of `range` could find znodes, at any revision. The root znode is never deleted.
pub(crate) fn must_split(
    published: &PublishedState<HostView>,
    range: &KeyRange,
) -> Result<bool, Status> {
    Ok(reaches_tree(range) && exists(published, znode_key(b"/"))?)
}

/// Returns the reads of the keys before and after the tree, for a range that reaches it.
pub(crate) fn split(request: &RangeRequest) -> [RangeRequest; 2] {
    let KeyRange { key, end } = &request.range;

    // No key is named like the prefix itself. Reading it still checks the revision.
    let nothing = || single_key(ZNODES);
    let before = match key[..] < *ZNODES.as_bytes() {
        true => KeyRange { key: key.clone(), end: ZNODES.into() },
        false => nothing(),
    };
    let after = match end[..] == *b"\0" || end[..] > *ZNODES_END {
        true => KeyRange { key: Bytes::from_static(ZNODES_END), end: end.clone() },
        false => nothing(),
    };

    let keys_only = request.keys_only && request.target != SortTarget::Value;
    [before, after].map(|range| RangeRequest { range, keys_only, ..request.clone() })
}

/// Combines the results of the reads from [`split`].
pub(crate) fn merge(request: &RangeRequest, [mut all, after]: [RangeResult; 2]) -> RangeResult {
    all.kvs.extend(after.kvs);
    all.count += after.count;
    all.more |= after.more;

    let ascending = |a: &KeyValue, b: &KeyValue| match request.target {
        SortTarget::Key => a.key.cmp(&b.key),
        SortTarget::Version => a.version.cmp(&b.version),
        SortTarget::Create => a.create_revision.cmp(&b.create_revision),
        SortTarget::Mod => a.mod_revision.cmp(&b.mod_revision),
        SortTarget::Value => a.value.cmp(&b.value),
    };
    match request.order {
        SortOrder::Descend => all.kvs.sort_by(|a, b| ascending(b, a)),
        SortOrder::None | SortOrder::Ascend => all.kvs.sort_by(ascending),
    }

    if let Ok(limit @ 1..) = usize::try_from(request.limit) {
        all.more |= all.kvs.len() > limit;
        all.kvs.truncate(limit);
    }
    if request.keys_only {
        all.kvs.iter_mut().for_each(|kv| kv.value.clear());
    }
    all
}

/// Reads a range without the tree. It blocks.
pub(crate) fn read(
    published: &PublishedState<HostView>,
    request: &RangeRequest,
) -> Result<RangeResult, Status> {
    let read = |request: &RangeRequest| {
        published.range(request).map_err(error::to_status)?.map_err(error::to_status)
    };
    if !must_split(published, &request.range)? {
        return read(request);
    }

    let [before, after] = split(request);
    Ok(merge(request, [read(&before)?, read(&after)?]))
}

fn operations(txn: &TxnRequest) -> impl Iterator<Item = &Op> {
    txn.success.iter().chain(&txn.failure)
}

fn compares_tree(txn: &TxnRequest) -> bool {
    txn.compare.iter().any(|compare| reaches_tree(&compare.range))
        || operations(txn).any(|op| matches!(op, Op::Txn(inner) if compares_tree(inner)))
}

fn reads_tree(txn: &TxnRequest) -> bool {
    operations(txn).any(|op| match op {
        Op::Range(request) => reaches_tree(&request.range),
        Op::Txn(inner) => reads_tree(inner),
        Op::Put(_) | Op::Delete(_) => false,
    })
}

/// Replaces each read that reaches the tree with a nested transaction of its two parts.
pub(crate) fn split_txn(txn: &TxnRequest) -> TxnRequest {
    let split_op = |op: &Op| match op {
        Op::Range(request) if reaches_tree(&request.range) => {
            let success = split(request).map(Op::Range).into();
            Op::Txn(TxnRequest { success, ..TxnRequest::default() })
        }
        Op::Txn(inner) => Op::Txn(split_txn(inner)),
        other => other.clone(),
    };

    TxnRequest {
        compare: txn.compare.clone(),
        success: txn.success.iter().map(split_op).collect(),
        failure: txn.failure.iter().map(split_op).collect(),
    }
}

/// Turns the result of [`split_txn`] into that of `original`.
pub(crate) fn merge_txn(original: &TxnRequest, result: TxnResult) -> TxnResult {
    let merge_op = |(op, response): (&Op, OpResult)| match (op, response) {
        (Op::Range(request), OpResult::Txn(parts)) => {
            let mut parts = parts.responses.into_iter();
            let mut next = || match parts.next() {
                Some(OpResult::Range(found)) => found,
                _ => RangeResult::default(),
            };
            OpResult::Range(merge(request, [next(), next()]))
        }
        (Op::Txn(inner), OpResult::Txn(nested)) => OpResult::Txn(merge_txn(inner, nested)),
        (_, response) => response,
    };

    let TxnResult { succeeded, responses } = result;
    let branch = if succeeded { &original.success } else { &original.failure };
    TxnResult { succeeded, responses: branch.iter().zip(responses).map(merge_op).collect() }
}

impl EtcdApi {
    /// Returns whether a transaction needs [`split_txn`]. Refuses one that compares znodes, because its
    /// outcome would disclose them.
    pub(crate) async fn txn_reads_znodes(&self, txn: &TxnRequest) -> Result<bool, Status> {
        let compares = compares_tree(txn);
        if !compares && !reads_tree(txn) {
            return Ok(false);
        }

        // Boxed, so that this rare step does not enlarge the future of every transaction.
        Box::pin(self.read_barrier(false)).await?;
        permit_txn(&self.users(), txn).map_err(error::to_status)?;

        let has_tree = exists(&self.handle().published(), znode_key(b"/"))?;
        if has_tree && compares {
            return Err(Status::invalid_argument(format!(
                "synod: the keys under {ZNODES} hold znodes, which only ZooKeeper's API can compare: \
                 use a narrower range; nothing was done"
            )));
        }
        Ok(has_tree)
    }

    /// Refuses to end the lease of a ZooKeeper session, except for root.
    pub(crate) async fn protect_zookeeper_session(&self, lease: i64) -> Result<(), Status> {
        // The session may just have been opened through another member.
        if !self.has_lease(lease) {
            self.read_barrier(false).await?;
        }

        if exists(&self.handle().published(), znode_session_key(lease))? && !is_root(&self.users())
        {
            return Err(Status::permission_denied(
                "synod: the lease is a ZooKeeper session, which only its client or the role root can end",
            ));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(key: &'static str, end: &'static str) -> RangeRequest {
        let range = KeyRange { key: key.into(), end: end.into() };
        RangeRequest { range, ..RangeRequest::default() }
    }

    fn found(keys: &[&'static str]) -> RangeResult {
        let pair = |key: &&'static str| KeyValue { key: (*key).into(), ..KeyValue::default() };
        RangeResult { kvs: keys.iter().map(pair).collect(), more: false, count: keys.len() as i64 }
    }

    #[test]
    fn parts_cover_the_range_except_for_the_tree() {
        for (key, end, before, after) in [
            ("\0", "\0", ("\0", ZNODES), ("synod/znode0", "\0")),
            ("synod/", "synod0", ("synod/", ZNODES), ("synod/znode0", "synod0")),
            ("a", "synod/znode/n/x", ("a", ZNODES), (ZNODES, "")),
            ("synod/znode/n/x", "t", (ZNODES, ""), ("synod/znode0", "t")),
            (ZNODES, "synod/znode0", (ZNODES, ""), (ZNODES, "")),
            ("synod/znode/a/x", "", (ZNODES, ""), (ZNODES, "")),
        ] {
            let whole = request(key, end);
            assert!(reaches_tree(&whole.range), "{whole:?}");
            assert_eq!(split(&whole), [before, after].map(|(key, end)| request(key, end)));
        }

        for (key, end) in [("a", ""), ("a", ZNODES), ("synod/znode0", "\0"), ("t", "a")] {
            assert!(!reaches_tree(&request(key, end).range), "{key} {end}");
        }
    }

    #[test]
    fn merged_page_has_the_order_and_limit_of_the_request() {
        let parts = || [found(&["a", "b"]), found(&["x", "y"])];
        let page = RangeRequest { limit: 3, ..request("\0", "\0") };
        let cut = |keys: &[&'static str]| RangeResult { more: true, count: 4, ..found(keys) };
        assert_eq!(merge(&page, parts()), cut(&["a", "b", "x"]));

        let backwards = RangeRequest { order: SortOrder::Descend, ..page };
        assert_eq!(merge(&backwards, parts()), cut(&["y", "x", "b"]));
        assert_eq!(merge(&request("\0", "\0"), parts()), found(&["a", "b", "x", "y"]));
    }
}
