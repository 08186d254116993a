//! Validates a transaction by etcd's rules before it is proposed.
//!
//! **Invariant**: validation is a pure function of the request.

use crate::command::TXN_DEPTH_MAX;
use crate::types::*;
use std::collections::BTreeSet;

/// The reason a transaction is invalid.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum InvalidTxn {
    /// A list is too long. Nested transactions get the remainder of the limit.
    TooManyOps,
    /// A key is put twice in one branch, or put within a delete's range.
    DuplicateKey,
    EmptyKey,
    /// The key of a put exceeds [`KEY_BYTES_MAX`].
    KeyTooLong,
    /// A value is given together with `ignore_value`.
    ValueProvided,
    /// A lease is given together with `ignore_lease`.
    LeaseProvided,
    /// An unknown sort option, detected by the protocol decoder.
    InvalidSortOption,
}

pub fn check_put(req: &PutRequest) -> Result<(), InvalidTxn> {
    if req.key.is_empty() {
        Err(InvalidTxn::EmptyKey)
    } else if req.key.len() > KEY_BYTES_MAX {
        Err(InvalidTxn::KeyTooLong)
    } else if req.ignore_value && !req.value.is_empty() {
        Err(InvalidTxn::ValueProvided)
    } else if req.ignore_lease && req.lease != 0 {
        Err(InvalidTxn::LeaseProvided)
    } else {
        Ok(())
    }
}

/// Checks a transaction; `max_ops` is the longest list allowed (etcd: 128).
pub fn check_txn(txn: &TxnRequest, max_ops: usize) -> Result<(), InvalidTxn> {
    check_lists(txn, max_ops, 0)?;
    check_branch(&txn.success)?;
    check_branch(&txn.failure)?;
    Ok(())
}

fn check_lists(txn: &TxnRequest, max_ops: usize, depth: usize) -> Result<(), InvalidTxn> {
    let longest = txn.compare.len().max(txn.success.len()).max(txn.failure.len());
    if longest > max_ops || depth > TXN_DEPTH_MAX {
        return Err(InvalidTxn::TooManyOps);
    }
    if txn.compare.iter().any(|compare| compare.range.key.is_empty()) {
        return Err(InvalidTxn::EmptyKey);
    }
    for op in txn.success.iter().chain(&txn.failure) {
        match op {
            Op::Range(req) if req.range.key.is_empty() => return Err(InvalidTxn::EmptyKey),
            Op::Delete(req) if req.range.key.is_empty() => return Err(InvalidTxn::EmptyKey),
            Op::Range(_) | Op::Delete(_) => {}
            Op::Put(req) => check_put(req)?,
            Op::Txn(nested) => check_lists(nested, max_ops - longest, depth + 1)?,
        }
    }
    Ok(())
}

/// The keys that a branch writes.
#[derive(Default)]
struct WrittenKeys<'a> {
    puts: BTreeSet<&'a [u8]>,
    deletes: Vec<&'a KeyRange>,
}

impl<'a> WrittenKeys<'a> {
    fn put(&mut self, key: &'a [u8]) -> Result<(), InvalidTxn> {
        let deleted = self.deletes.iter().any(|range| overlaps(range, key));
        if deleted || !self.puts.insert(key) { Err(InvalidTxn::DuplicateKey) } else { Ok(()) }
    }
}

/// Returns whether a put of `key` collides with a delete. As in etcd, a range end of `\0` ("all
/// keys from here") is compared literally and never collides, so clients can clear and refill a
/// range in one transaction.
fn overlaps(range: &KeyRange, key: &[u8]) -> bool {
    if range.end.is_empty() {
        range.key == key
    } else {
        key >= &range.key[..] && key < &range.end[..]
    }
}

/// Collects a branch's writes in etcd's order: deletes, nested transactions (both branches of
/// each), then puts.
fn check_branch(ops: &[Op]) -> Result<WrittenKeys<'_>, InvalidTxn> {
    let mut touched = WrittenKeys::default();
    for op in ops {
        if let Op::Delete(req) = op {
            touched.deletes.push(&req.range);
        }
    }
    for op in ops {
        let Op::Txn(nested) = op else { continue };
        let success = check_branch(&nested.success)?;
        let failure = check_branch(&nested.failure)?;
        for key in &success.puts {
            touched.put(key)?;
        }
        // Only one of the two branches will run, so they may put the same key.
        for key in failure.puts.difference(&success.puts) {
            touched.put(key)?;
        }
        touched.deletes.extend(success.deletes);
        touched.deletes.extend(failure.deletes);
    }
    for op in ops {
        if let Op::Put(req) = op {
            touched.put(&req.key)?;
        }
    }
    Ok(touched)
}
