//! Helpers for building the conditions and operations of small transactions.

use bytes::Bytes;
use synod_kv_state::{
    Compare, CompareResult, CompareTarget, DeleteRequest, KeyRange, Op, PutRequest, TxnRequest,
};

/// Returns the range of a single key.
pub fn single_key(key: impl Into<Bytes>) -> KeyRange {
    KeyRange { key: key.into(), end: Bytes::new() }
}

/// Returns the half-open range `from..to`.
pub fn between(from: impl Into<Bytes>, to: impl Into<Bytes>) -> KeyRange {
    KeyRange { key: from.into(), end: to.into() }
}

/// Requires a key's field to equal `target`. A revision or version of 0 means that the key is
/// absent.
pub fn compare_eq(key: impl Into<Bytes>, target: CompareTarget) -> Compare {
    Compare { range: single_key(key), target, result: CompareResult::Equal }
}

/// Requires a key to have this modification revision, or to be absent for 0.
pub fn mod_revision_eq(key: impl Into<Bytes>, revision: i64) -> Compare {
    compare_eq(key, CompareTarget::Mod(revision))
}

/// Requires a key to exist.
pub fn key_exists(key: impl Into<Bytes>) -> Compare {
    Compare {
        range: single_key(key),
        target: CompareTarget::Create(0),
        result: CompareResult::Greater,
    }
}

/// Requires a range to be empty.
pub fn range_is_empty(range: KeyRange) -> Compare {
    Compare { range, target: CompareTarget::Create(1), result: CompareResult::Less }
}

/// Requires that no key of a range was written after `revision`. Deleted keys do not count.
pub fn unwritten_since(range: KeyRange, revision: i64) -> Compare {
    Compare { range, target: CompareTarget::Mod(revision + 1), result: CompareResult::Less }
}

/// Writes a key attached to `lease`, or to no lease for 0.
pub fn put(key: impl Into<Bytes>, value: impl Into<Bytes>, lease: i64) -> Op {
    let key = key.into();
    let value = value.into();
    Op::Put(PutRequest { key, value, lease, ..PutRequest::default() })
}

/// Deletes all keys of a range.
pub fn delete(range: KeyRange) -> Op {
    Op::Delete(DeleteRequest { range, prev_kv: false })
}

/// Builds a transaction that runs `success` if all conditions hold, and otherwise does nothing.
pub fn change_if(compare: Vec<Compare>, success: Vec<Op>) -> TxnRequest {
    TxnRequest { compare, success, failure: Vec::new() }
}
