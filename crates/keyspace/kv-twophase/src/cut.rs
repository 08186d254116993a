//! Finds one point in time across cells, for backups.
//!
//! The caller samples all cells three times, with a read barrier between the samples. If only one
//! cell has moved from the first sample to the third, that cell's second sample and the other
//! cells' third samples were all current at one moment. A transaction that was in flight then is in
//! them as prepared parts and a decision, which recovery completes or aborts everywhere.
//!
//! Under load several cells move. The caller then locks them with [`freeze_txn`] while it samples.
//! The locks only help the check succeed: correctness does not depend on them.

use std::collections::BTreeMap;
use synod_kv_state::{
    Compare, CompareResult, CompareTarget, KeyRange, TxnDecision, TxnId, TxnRequest,
};

/// A cell's progress at the time of a sample.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct CellMark {
    pub revision: i64,
    /// The decisions that the cell retains.
    pub decisions: BTreeMap<TxnId, TxnDecision>,
}

impl CellMark {
    /// Returns whether, between this sample and `later`, the cell has changed only keys of cell
    /// `moving`. A transaction that only compares in its home cell commits without a new revision
    /// there.
    fn is_unchanged_until(&self, later: &CellMark, moving: u32) -> bool {
        let is_commit =
            |(_, decision): &(&TxnId, &TxnDecision)| decision.committed_branch.is_some();
        let none_forgotten =
            self.decisions.iter().filter(is_commit).all(|(id, _)| later.decisions.contains_key(id));
        let none_new = later.decisions.iter().filter(is_commit).all(|(id, decision)| {
            self.decisions.contains_key(id) || decision.participants == [moving]
        });
        self.revision == later.revision && none_forgotten && none_new
    }
}

/// Returns the cell whose second sample belongs to the cut, given each cell's first and third
/// sample. Returns `None` if more than one cell has moved.
pub fn moving_cell(marks: &BTreeMap<u32, (CellMark, CellMark)>) -> Option<u32> {
    marks.keys().copied().find(|moving| {
        marks.iter().all(|(cell, (first, third))| {
            cell == moving || first.is_unchanged_until(third, *moving)
        })
    })
}

/// Returns the ranges that cover all keys outside `excluded`.
fn complement(mut excluded: Vec<KeyRange>) -> Vec<KeyRange> {
    excluded.sort_by(|a, b| a.key.cmp(&b.key));
    // No key is empty, so this is the first one.
    let mut from = vec![0_u8];
    let mut gaps = Vec::new();
    for range in excluded {
        if from[..] < range.key[..] {
            gaps.push(KeyRange { key: from.clone().into(), end: range.key.clone() });
        }
        let end = match &range.end[..] {
            [] => [&range.key[..], &[0]].concat(),
            [0] => return gaps,
            end => end.to_vec(),
        };
        from = from.max(end);
    }
    gaps.push(KeyRange { key: from.into(), end: vec![0_u8].into() });
    gaps
}

/// Returns a transaction that, while it is prepared, holds read locks on all keys outside
/// `excluded`. It has no operations. Returns `None` if no key is left to lock.
pub fn freeze_txn(excluded: Vec<KeyRange>) -> Option<TxnRequest> {
    let gaps = complement(excluded);
    let false_compare = |range| Compare {
        range,
        target: CompareTarget::Mod(i64::MAX),
        result: CompareResult::Equal,
    };
    // Evaluation ends at this comparison of a single key, so the ranges are never scanned.
    let first = KeyRange { key: gaps.first()?.key.clone(), ..KeyRange::default() };
    let compare = std::iter::once(first).chain(gaps).map(false_compare).collect();
    Some(TxnRequest { compare, ..TxnRequest::default() })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn range(key: &'static str, end: &'static str) -> KeyRange {
        KeyRange { key: key.into(), end: end.into() }
    }

    fn mark(revision: i64, commits: &[(u128, &[u32])]) -> CellMark {
        let decision = |(id, participants): &(u128, &[u32])| {
            let participants = participants.to_vec();
            (
                TxnId(*id),
                TxnDecision { committed_branch: Some(true), keep_until_ms: 0, participants },
            )
        };
        CellMark { revision, decisions: commits.iter().map(decision).collect() }
    }

    #[test]
    fn freeze_covers_exactly_the_keys_that_are_not_excluded() {
        assert_eq!(complement(Vec::new()), [range("\0", "\0")]);
        let excluded = vec![range("m", ""), range("b", "f"), range("c", "d"), range("x", "\0")];
        assert_eq!(complement(excluded), [range("\0", "b"), range("f", "m"), range("m\0", "x")]);
        assert_eq!(freeze_txn(vec![range("\0", "\0")]), None);
        assert!(freeze_txn(Vec::new()).expect("keys are left").is_read_only());
    }

    #[test]
    fn cut_allows_one_moving_cell() {
        let check_cut = |first: (CellMark, CellMark), second: (i64, i64)| {
            let second = (mark(second.0, &[]), mark(second.1, &[]));
            moving_cell(&BTreeMap::from([(1, first), (2, second)]))
        };
        assert_eq!(check_cut((mark(1, &[]), mark(9, &[])), (5, 5)), Some(1));
        assert_eq!(check_cut((mark(1, &[]), mark(1, &[])), (5, 6)), Some(2));
        assert_eq!(check_cut((mark(1, &[]), mark(2, &[])), (5, 6)), None);
        // A commit that writes only in the moving cell cannot be torn. One with a third cell can.
        assert_eq!(check_cut((mark(1, &[]), mark(1, &[(7, &[2])])), (5, 6)), Some(2));
        assert_eq!(check_cut((mark(1, &[]), mark(1, &[(7, &[2, 3])])), (5, 6)), None);
        // The moving cell's sample may still need a decision that is now forgotten.
        assert_eq!(check_cut((mark(1, &[(7, &[2])]), mark(1, &[])), (5, 6)), None);
    }
}
