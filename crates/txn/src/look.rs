//! Read-only transactions, which write no log entries. All cells are read twice. If both rounds
//! match, the results held in all cells simultaneously between the rounds.

use crate::driver::Done;
use crate::split::Plan;
use std::collections::BTreeMap;
use synod_base::planted;
use synod_mvcc::{Error, Op, OpResult, Published, StoreError, TxnRequest, TxnResult, View};

/// The result of reading one cell.
#[derive(Clone, PartialEq, Debug)]
pub struct Seen {
    holds: bool,
    /// The results of the success branch and of the failure branch.
    answers: [Vec<OpResult>; 2],
    revision: i64,
}

impl Seen {
    /// Reads one cell's part. The member must have applied everything committed before the read,
    /// and no transaction may hold the keys.
    pub fn look<V: View>(
        published: &Published<V>,
        part: &TxnRequest,
    ) -> Result<Result<Seen, Error>, StoreError> {
        let alone = |ops: &[Op]| TxnRequest { success: ops.to_vec(), ..TxnRequest::default() };
        let compare = TxnRequest { compare: part.compare.clone(), ..TxnRequest::default() };
        let mut results = Vec::new();
        for txn in [compare, alone(&part.success), alone(&part.failure)] {
            match published.read_txn(&txn)? {
                Ok(result) => results.push(result),
                Err(why) => return Ok(Err(why)),
            }
        }
        let mut results = results.into_iter();
        let mut next =
            || results.next().unwrap_or(TxnResult { succeeded: false, responses: vec![] });
        let holds = next().succeeded;
        let answers = [next().responses, next().responses];
        Ok(Ok(Seen { holds, answers, revision: published.revision() }))
    }

    /// Returns whether the data was unchanged throughout the time between this read and `next`.
    fn is_still(&self, next: &Seen, part: &TxnRequest) -> bool {
        let ops = part.success.iter().chain(&part.failure);
        let mut asked = ops.zip(self.answers.iter().flatten());
        // The revisions of existing keys reveal any change. An absent key, a range or a comparison
        // could have changed and changed back.
        let tells = part.compare.is_empty()
            && asked.all(|(op, answer)| match (op, answer) {
                (Op::Range(one), OpResult::Range(found)) => {
                    one.range.end.is_empty() && found.kvs.len() == 1
                }
                _ => false,
            });
        self.revision == next.revision || tells && self.answers == next.answers
    }
}

/// Returns whether the second round of reads confirms the first in every cell.
pub fn was_at_once(plan: &Plan, first: &BTreeMap<u32, Seen>, again: &BTreeMap<u32, Seen>) -> bool {
    planted("txn: no second look")
        || first.iter().all(|(cell, seen)| {
            let part = plan.parts.get(cell);
            part.zip(again.get(cell)).is_some_and(|(part, next)| seen.is_still(next, part))
        })
}

/// Combines a consistent set of reads into the transaction's result.
pub fn answer(plan: &Plan, seen: BTreeMap<u32, Seen>) -> Option<Done> {
    let succeeded = seen.values().all(|seen| seen.holds);
    let answers = seen.into_iter().map(|(cell, seen)| {
        let [then, other] = seen.answers;
        (cell, if succeeded { then } else { other }.into_iter())
    });
    let responses = plan.join(succeeded, answers.collect())?;
    Some(Done { succeeded, responses })
}
