//! Splits a transaction into one part per cell.

use std::collections::BTreeMap;
use std::fmt;
use synod_kv_state::{CellDirectory, KeyRange, Op, OpResult, RangeLocation, TxnRequest};

/// The maximum number of cells in one transaction.
pub const CELLS_PER_TXN_MAX: usize = 8;

/// A transaction's parts, and the order in which to combine their results.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct TxnPlan {
    /// The part of each cell. There is at least one.
    pub parts: BTreeMap<u32, TxnRequest>,
    /// The cell of each operation in the success branch and in the failure branch.
    op_cells: [Vec<u32>; 2],
}

/// The reason why a transaction cannot be split.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum SplitError {
    /// A single range or nested transaction spans several cells.
    SpansCells(KeyRange, Vec<u32>),
    /// The transaction spans this many cells, which exceeds the limit.
    TooManyCells(usize),
    /// The transaction reads a past revision, but different cells' revisions are unrelated.
    PastRevision,
    /// The transaction reads or deletes a key that it wrote earlier.
    ReadsOwnWrites(KeyRange),
}

impl fmt::Display for SplitError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let text = |key: &[u8]| String::from_utf8_lossy(key).escape_debug().to_string();
        match self {
            SplitError::SpansCells(range, _) => write!(
                f,
                "the range from {} to {} spans several cells: use one range per cell",
                text(&range.key),
                text(&range.end)
            ),
            SplitError::TooManyCells(n) => {
                write!(f, "the transaction spans {n} cells; the limit is {CELLS_PER_TXN_MAX}")
            }
            SplitError::PastRevision => f.write_str(
                "the transaction reads an old revision: a cross-cell transaction can read only the current revision",
            ),
            SplitError::ReadsOwnWrites(range) => write!(
                f,
                "the transaction writes {} and then reads or deletes it: \
                 in a cross-cell transaction, all reads must come first",
                text(&range.key)
            ),
        }
    }
}

/// Splits a transaction by cell.
pub fn split(txn: &TxnRequest, cells: &CellDirectory) -> Result<TxnPlan, SplitError> {
    let cell_of = |range: &KeyRange| match cells.locate(range) {
        RangeLocation::Within(cell) => Ok(cell),
        RangeLocation::Spans(spanned) => Err(SplitError::SpansCells(range.clone(), spanned)),
    };
    let mut plan = TxnPlan { parts: BTreeMap::new(), op_cells: [Vec::new(), Vec::new()] };
    for compare in &txn.compare {
        let part = plan.parts.entry(cell_of(&compare.range)?).or_default();
        part.compare.push(compare.clone());
    }
    for (n, ops) in [&txn.success, &txn.failure].into_iter().enumerate() {
        for op in ops {
            let mut cell = None;
            for (range, _) in ranges(op) {
                let range_cell = cell_of(&range)?;
                if *cell.get_or_insert(range_cell) != range_cell {
                    return Err(SplitError::SpansCells(
                        range,
                        cell.into_iter().chain([range_cell]).collect(),
                    ));
                }
            }
            // An empty nested transaction has no keys, so assign it to the first cell.
            let cell = cell.unwrap_or(synod_kv_state::FIRST_CELL);
            plan.op_cells[n].push(cell);
            let part = plan.parts.entry(cell).or_default();
            let ops = if n == 0 { &mut part.success } else { &mut part.failure };
            ops.push(op.clone());
        }
    }
    if plan.parts.len() > CELLS_PER_TXN_MAX {
        return Err(SplitError::TooManyCells(plan.parts.len()));
    }
    if plan.parts.len() > 1 {
        check_reads(&txn.success)?;
        check_reads(&txn.failure)?;
    }
    Ok(plan)
}

/// Returns the ranges that an operation may access, and whether it writes each.
fn ranges(op: &Op) -> Vec<(KeyRange, bool)> {
    match op {
        Op::Range(req) => vec![(req.range.clone(), false)],
        Op::Put(req) => vec![(KeyRange { key: req.key.clone(), end: Default::default() }, true)],
        Op::Delete(req) => vec![(req.range.clone(), true)],
        Op::Txn(txn) => {
            let compared = txn.compare.iter().map(|c| (c.range.clone(), false));
            compared.chain(txn.success.iter().chain(&txn.failure).flat_map(ranges)).collect()
        }
    }
}

fn reads_past(op: &Op) -> bool {
    match op {
        Op::Range(req) => req.revision != 0,
        Op::Txn(txn) => txn.success.iter().chain(&txn.failure).any(reads_past),
        Op::Put(_) | Op::Delete(_) => false,
    }
}

/// Rejects reads of past revisions and of the transaction's own writes, because a cell computes its
/// results at prepare time, before any write.
fn check_reads(ops: &[Op]) -> Result<(), SplitError> {
    let mut written: Vec<KeyRange> = Vec::new();
    for op in ops {
        if reads_past(op) {
            return Err(SplitError::PastRevision);
        }
        let touched = ranges(op);
        if !matches!(op, Op::Put(_))
            && let Some((range, _)) =
                touched.iter().find(|(range, _)| written.iter().any(|w| w.overlaps(range)))
        {
            return Err(SplitError::ReadsOwnWrites(range.clone()));
        }
        written.extend(touched.into_iter().filter(|(_, writes)| *writes).map(|(range, _)| range));
    }
    Ok(())
}

impl TxnPlan {
    /// Returns the home cell, which records the decision.
    pub fn coordinator(&self) -> u32 {
        self.parts.keys().next().copied().unwrap_or(synod_kv_state::FIRST_CELL)
    }

    /// Combines the cells' results in request order.
    pub fn merge_results(
        &self,
        succeeded: bool,
        mut results: BTreeMap<u32, std::vec::IntoIter<OpResult>>,
    ) -> Option<Vec<OpResult>> {
        let op_cells = &self.op_cells[usize::from(!succeeded)];
        op_cells.iter().map(|cell| results.get_mut(cell)?.next()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use synod_kv_state::{
        CellInfo, CellsChange, Command, MemStore, PutRequest, RangeRequest, StateMachine,
    };

    fn cells() -> CellDirectory {
        let mut state = StateMachine::open(MemStore::new(), Default::default())
            .expect("the state machine opens");
        for (index, (name, prefix)) in [("a", "a/"), ("b", "b/")].into_iter().enumerate() {
            let new = CellInfo { name: name.into(), prefix: prefix.into(), ..CellInfo::default() };
            let change = Command::Cells(CellsChange::Add(new));
            state.apply(index as u64 + 1, 1, &change).expect("the change is applied").unwrap();
        }
        state.commit().unwrap();
        (**state.reader().published().cells()).clone()
    }

    fn put(key: &'static str) -> Op {
        Op::Put(PutRequest { key: key.into(), ..PutRequest::default() })
    }

    fn get(key: &'static str, end: &'static str, revision: i64) -> Op {
        let range = KeyRange { key: key.into(), end: end.into() };
        Op::Range(RangeRequest { range, revision, ..RangeRequest::default() })
    }

    #[test]
    fn operations_split_by_shard_and_responses_keep_order() {
        let txn = TxnRequest {
            success: vec![put("a/1"), put("x"), put("a/2"), put("b/1")],
            ..TxnRequest::default()
        };
        let plan = split(&txn, &cells()).expect("the transaction can be split");
        assert_eq!(plan.coordinator(), 1);
        let sizes: Vec<_> = plan.parts.iter().map(|(n, p)| (*n, p.success.len())).collect();
        assert_eq!(sizes, [(1, 1), (2, 2), (3, 1)]);
        let answer = |n| OpResult::Delete(n, Vec::new());
        let results =
            [(1, vec![answer(10)]), (2, vec![answer(20), answer(21)]), (3, vec![answer(30)])]
                .map(|(cell, all)| (cell, all.into_iter()));
        let joined = plan.merge_results(true, results.into()).expect("every cell has a result");
        assert_eq!(joined, [20, 10, 21, 30].map(answer));
        assert_eq!(plan.merge_results(true, BTreeMap::new()), None);
    }

    #[test]
    fn unsplittable_transaction_is_refused() {
        let refused = |ops: Vec<Op>| {
            let txn = TxnRequest { success: ops, ..TxnRequest::default() };
            split(&txn, &cells()).expect_err("split fails").to_string()
        };
        assert!(refused(vec![get("a", "c", 0)]).contains("several cells"));
        assert!(refused(vec![put("x"), get("a/1", "", 5)]).contains("old revision"));
        assert!(
            refused(vec![put("x"), put("a/1"), get("a/", "a0", 0)])
                .contains("reads must come first")
        );
        let single_cell_txn =
            TxnRequest { success: vec![put("x"), get("x", "", 0)], ..Default::default() };
        assert_eq!(split(&single_cell_txn, &cells()).unwrap().parts.len(), 1);
    }
}
