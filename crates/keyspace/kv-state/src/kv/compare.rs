//! Evaluates transaction conditions and serves read-only transactions.
//!
//! **Invariants**
//! - As in etcd, all conditions, including nested ones, are evaluated against the state before the
//!   transaction's first write.
//! - A read-only transaction is served from one published state, like any read, without a log
//!   entry.

use crate::kv::read::ReadContext;
use crate::reader::PublishedState;
use crate::storage::interface::{Space, StoreError, StoreRead, StoreView};
use crate::storage::records::{LiveRecord, bounds};
use crate::types::*;
use std::cmp::Ordering;

/// The evaluated conditions of a transaction and of those nested in its chosen branch.
pub(crate) struct BranchChoice {
    pub succeeded: bool,
    /// One for each nested transaction of the branch, in order.
    pub nested: Vec<BranchChoice>,
}

impl<V: StoreRead> ReadContext<'_, V> {
    /// Evaluates the conditions before anything is written.
    pub(crate) fn evaluate(&self, txn: &TxnRequest) -> Result<BranchChoice, StoreError> {
        let mut succeeded = true;
        for compare in &txn.compare {
            if !self.compare_holds(compare)? {
                succeeded = false;
                break;
            }
        }
        let mut nested = Vec::new();
        for op in branch(txn, succeeded) {
            if let Op::Txn(txn) = op {
                nested.push(self.evaluate(txn)?);
            }
        }
        Ok(BranchChoice { succeeded, nested })
    }

    /// Returns the live pairs in a range.
    pub(crate) fn live_pairs(&self, range: &KeyRange) -> Result<Vec<LiveRecord>, StoreError> {
        self.scan_live(range).collect()
    }

    /// Iterates in key order over the live pairs in a range.
    pub(crate) fn scan_live(
        &self,
        range: &KeyRange,
    ) -> Box<dyn Iterator<Item = Result<LiveRecord, StoreError>> + '_> {
        match bounds(range) {
            None => Box::new(self.live(&range.key).transpose().into_iter()),
            Some((from, to)) => {
                let scan = self.view.scan(Space::Latest, from, to, false);
                Box::new(scan.map(|item| item.and_then(|(k, v)| LiveRecord::decode(k, v))))
            }
        }
    }

    /// Evaluates a comparison, stopping at the first pair that fails it.
    fn compare_holds(&self, compare: &Compare) -> Result<bool, StoreError> {
        let mut is_empty = true;
        let Some((from, to)) = bounds(&compare.range) else {
            return Ok(match self.live(&compare.range.key)? {
                Some(live) => satisfies(compare, &live.kv),
                None => satisfied_by_missing_key(compare),
            });
        };
        for item in self.view.scan(Space::Latest, from, to, false) {
            let (key, record) = item?;
            is_empty = false;
            if !satisfies(compare, &LiveRecord::decode(key, record)?.kv) {
                return Ok(false);
            }
        }
        Ok(!is_empty || satisfied_by_missing_key(compare))
    }

    /// Checks that the revisions of the ranges in `ops` are readable.
    pub(crate) fn check_ranges(&self, ops: &[&Op]) -> Result<(), Error> {
        for op in ops {
            let Op::Range(req) = op else { continue };
            // Unlike a standalone read, a read in a transaction takes a negative revision
            // literally, so it counts as compacted.
            let negative = req.revision < 0 && (self.compacted > 0 || req.revision < -1);
            if negative {
                return Err(Error::Compacted);
            }
            self.check_revision(req.revision)?;
        }
        Ok(())
    }
}

impl TxnRequest {
    /// Returns whether both branches contain only ranges.
    pub fn is_read_only(&self) -> bool {
        self.success.iter().chain(&self.failure).all(|op| matches!(op, Op::Range(_)))
    }
}

impl<V: StoreView> PublishedState<V> {
    /// Executes a [read-only](TxnRequest::is_read_only) transaction.
    pub fn read_txn(&self, txn: &TxnRequest) -> Result<Result<TxnResult, Error>, StoreError> {
        // The caller may have a stale cell directory.
        if self.cells().txn_touches_delegated(txn) {
            return Ok(Err(Error::WrongCell));
        }
        let context = self.read_context();
        let choice = context.evaluate(txn)?;
        let mut ops = Vec::new();
        collect_chosen_ops(txn, &choice, &mut ops);
        if let Err(e) = context.check_ranges(&ops) {
            return Ok(Err(e));
        }
        let mut responses = Vec::with_capacity(ops.len());
        for op in ops {
            if let Op::Range(req) = op {
                responses.push(OpResult::Range(context.range(req)?.unwrap_or_default()));
            }
        }
        Ok(Ok(TxnResult { succeeded: choice.succeeded, responses }))
    }
}

pub(crate) fn branch(txn: &TxnRequest, succeeded: bool) -> &[Op] {
    if succeeded { &txn.success } else { &txn.failure }
}

/// Collects the operations of the chosen branches, flattening nested transactions.
pub(crate) fn collect_chosen_ops<'a>(
    txn: &'a TxnRequest,
    choice: &BranchChoice,
    ops: &mut Vec<&'a Op>,
) {
    let mut nested = choice.nested.iter();
    for op in branch(txn, choice.succeeded) {
        match op {
            Op::Txn(txn) => {
                if let Some(choice) = nested.next() {
                    collect_chosen_ops(txn, choice, ops);
                }
            }
            other => ops.push(other),
        }
    }
}

/// Evaluates a comparison for a missing key: value comparisons fail, and all other fields are 0.
fn satisfied_by_missing_key(compare: &Compare) -> bool {
    match compare.target {
        CompareTarget::Value(_) => false,
        _ => satisfies(compare, &KeyValue::default()),
    }
}

/// Evaluates a comparison for an existing key.
pub(crate) fn satisfies(compare: &Compare, kv: &KeyValue) -> bool {
    let order = match &compare.target {
        CompareTarget::Version(v) => kv.version.cmp(v),
        CompareTarget::Create(r) => kv.create_revision.cmp(r),
        CompareTarget::Mod(r) => kv.mod_revision.cmp(r),
        CompareTarget::Value(v) => kv.value.cmp(v),
        CompareTarget::Lease(l) => kv.lease.cmp(l),
    };
    match compare.result {
        CompareResult::Equal => order == Ordering::Equal,
        CompareResult::Greater => order == Ordering::Greater,
        CompareResult::Less => order == Ordering::Less,
        CompareResult::NotEqual => order != Ordering::Equal,
    }
}
