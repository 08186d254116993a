//! Read-only transactions, which write no log entries. All cells are read twice. If both rounds
//! match, the results held in all cells simultaneously between the rounds.

use crate::coordinator::CommittedTxn;
use crate::split::TxnPlan;
use std::collections::BTreeMap;
use synod_base::is_planted;
use synod_kv_state::{
    Error, Op, OpResult, PublishedState, StoreError, StoreView, TxnRequest, TxnResult,
};

/// The result of reading one cell.
#[derive(Clone, PartialEq, Debug)]
pub struct CellRead {
    compares_hold: bool,
    /// The results of the success branch and of the failure branch.
    results: [Vec<OpResult>; 2],
    revision: i64,
}

impl CellRead {
    /// Reads one cell's part. The member must have applied everything committed before the read,
    /// and no transaction may hold the keys.
    pub fn read<V: StoreView>(
        published: &PublishedState<V>,
        part: &TxnRequest,
    ) -> Result<Result<CellRead, Error>, StoreError> {
        let unconditional =
            |ops: &[Op]| TxnRequest { success: ops.to_vec(), ..TxnRequest::default() };
        let compare = TxnRequest { compare: part.compare.clone(), ..TxnRequest::default() };
        let mut results = Vec::new();
        for txn in [compare, unconditional(&part.success), unconditional(&part.failure)] {
            match published.read_txn(&txn)? {
                Ok(result) => results.push(result),
                Err(reason) => return Ok(Err(reason)),
            }
        }
        let mut results = results.into_iter();
        let mut next =
            || results.next().unwrap_or(TxnResult { succeeded: false, responses: vec![] });
        let compares_hold = next().succeeded;
        let answers = [next().responses, next().responses];
        Ok(Ok(CellRead { compares_hold, results: answers, revision: published.revision() }))
    }

    /// Returns whether the data was unchanged throughout the time between this read and `next`.
    fn is_unchanged(&self, next: &CellRead, part: &TxnRequest) -> bool {
        let ops = part.success.iter().chain(&part.failure);
        let mut ops_with_results = ops.zip(self.results.iter().flatten());
        // The revisions of existing keys reveal any change. An absent key, a range or a comparison
        // could have changed and changed back.
        let is_conclusive = part.compare.is_empty()
            && ops_with_results.all(|(op, result)| match (op, result) {
                (Op::Range(request), OpResult::Range(found)) => {
                    request.range.end.is_empty() && found.kvs.len() == 1
                }
                _ => false,
            });
        self.revision == next.revision || is_conclusive && self.results == next.results
    }
}

/// Returns whether the second round of reads confirms the first in every cell.
pub fn is_consistent(
    plan: &TxnPlan,
    first: &BTreeMap<u32, CellRead>,
    second: &BTreeMap<u32, CellRead>,
) -> bool {
    is_planted("txn: reads are not validated")
        || first.iter().all(|(cell, read)| {
            let part = plan.parts.get(cell);
            part.zip(second.get(cell)).is_some_and(|(part, next)| read.is_unchanged(next, part))
        })
}

/// Combines a consistent set of reads into the transaction's result.
pub fn combine_reads(plan: &TxnPlan, reads: BTreeMap<u32, CellRead>) -> Option<CommittedTxn> {
    let succeeded = reads.values().all(|reads| reads.compares_hold);
    let results = reads.into_iter().map(|(cell, reads)| {
        let [success, other] = reads.results;
        (cell, if succeeded { success } else { other }.into_iter())
    });
    let responses = plan.merge_results(succeeded, results.collect())?;
    Some(CommittedTxn { succeeded, responses })
}
