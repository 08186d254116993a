//! Applies the two-phase commit steps of cross-cell transactions to one cell.
//!
//! **Invariant**: a prepared part can always commit. Its keys are locked, its leases are pinned,
//! and neither alarms nor compaction can block it.

use crate::decide::{branch, chosen};
use crate::parts::{
    DECIDED, Decision, PREPARED, PREPARED_MAX, Part, PartOutcome, PartStep, TxnId, record_key,
};
use crate::read::At;
use crate::state::State;
use crate::store::{Read, Space, Store, StoreError};
use crate::types::*;
use std::sync::Arc;
use synod_base::planted;

/// Wraps operations in an unconditional transaction.
fn alone(ops: Vec<Op>) -> TxnRequest {
    TxnRequest { success: ops, ..TxnRequest::default() }
}

/// Strips the reads, which were already answered in the prepare phase.
fn writes(ops: &[Op]) -> Vec<Op> {
    let keep = |op: &Op| match op {
        Op::Range(_) => None,
        Op::Txn(txn) => Some(Op::Txn(TxnRequest {
            compare: txn.compare.clone(),
            success: writes(&txn.success),
            failure: writes(&txn.failure),
        })),
        op => Some(op.clone()),
    };
    ops.iter().filter_map(keep).collect()
}

impl<S: Store> State<S> {
    pub(crate) fn apply_part(
        &mut self,
        step: &PartStep,
    ) -> Result<Result<Outcome, Error>, StoreError> {
        let done = match step {
            PartStep::Prepare(part) => self.prepare(part)?,
            PartStep::Decide { part, votes, others, clock } => {
                self.move_clock(*clock);
                self.decide_for_all(part, *votes, others)?
            }
            PartStep::Settle { id, until, clock } => {
                self.move_clock(*clock);
                Ok(self.settle(*id, *until))
            }
            PartStep::Finish { id, done } => Ok(self.finish_part(*id, *done)?),
            PartStep::Forget { ids, clock } => {
                self.move_clock(*clock);
                for id in ids {
                    if self.decided.get(id).is_some_and(|d| d.until < self.meta.lease_clock)
                        || planted("txn: a commit is forgotten early")
                    {
                        self.decided.remove(id);
                        self.writes.remove(Space::Meta, record_key(DECIDED, *id));
                    }
                }
                return Ok(Ok(Outcome::Done));
            }
        };
        Ok(done.map(Outcome::Part))
    }

    fn prepare(&mut self, part: &Part) -> Result<Result<PartOutcome, Error>, StoreError> {
        if self.parts.prepared().len() >= PREPARED_MAX {
            return Ok(Err(Error::TooManyParts));
        }
        // Reject a duplicate transaction ID, as well as a lock conflict.
        if self.parts.prepared().contains_key(&part.id) || self.parts.bars_txn(&part.txn) {
            return Ok(Err(Error::Locked));
        }
        let view = self.overlay();
        let (revision, compacted) = (self.meta.revision, self.meta.compacted);
        let at = At { view: &view, revision, compacted, tally: self.tallied.known() };
        let mut answers = [Vec::new(), Vec::new()];
        for (answers, succeeded) in answers.iter_mut().zip([true, false]) {
            let ops = alone(branch(&part.txn, succeeded).to_vec());
            let decided = at.decide(&ops)?;
            let mut all = Vec::new();
            chosen(&ops, &decided, &mut all);
            if let Err(refused) = self.check_ops(&all)? {
                return Ok(Err(refused));
            }
            *answers = foresee(&at, &ops.success)?;
        }
        let holds = at.decide(&part.txn)?.succeeded;
        let mut record = Vec::new();
        part.put(&mut record);
        self.writes.put(Space::Meta, record_key(PREPARED, part.id), record.into());
        Arc::make_mut(&mut self.parts).add(part.clone());
        Ok(Ok(PartOutcome::Prepared { holds, answers }))
    }

    fn decide_for_all(
        &mut self,
        part: &Part,
        votes: bool,
        others: &[u32],
    ) -> Result<Result<PartOutcome, Error>, StoreError> {
        if let Some(decision) = self.decided.get(&part.id) {
            return Ok(Ok(PartOutcome::Decided(decision.done, Vec::new())));
        }
        if self.meta.lease_clock > part.until && !planted("txn: decided after its time") {
            // Participants may have learned of an abort whose record is already gone.
            return Ok(Ok(PartOutcome::Decided(None, Vec::new())));
        }
        if self.parts.bars_txn(&part.txn) {
            return Ok(Err(Error::Locked));
        }
        let (revision, compacted) = (self.meta.revision, self.meta.compacted);
        let at = At { view: &self.overlay(), revision, compacted, tally: None };
        let succeeded = votes && at.decide(&part.txn)?.succeeded;
        let answers = match self.apply_txn(&alone(branch(&part.txn, succeeded).to_vec()))? {
            Ok(Outcome::Txn(result)) => result.responses,
            Ok(_) => Vec::new(),
            Err(refused) => return Ok(Err(refused)),
        };
        let done = Some(succeeded);
        self.keep(part.id, Decision { done, until: part.until, others: others.to_vec() });
        Ok(Ok(PartOutcome::Decided(done, answers)))
    }

    fn settle(&mut self, id: TxnId, until: u64) -> PartOutcome {
        if let Some(decision) = self.decided.get(&id) {
            return PartOutcome::Decided(decision.done, Vec::new());
        }
        if self.meta.lease_clock > until {
            return PartOutcome::Forgotten;
        }
        if planted("txn: an abort is not kept") {
            return PartOutcome::Decided(None, Vec::new());
        }
        self.keep(id, Decision { done: None, until, others: Vec::new() });
        PartOutcome::Decided(None, Vec::new())
    }

    fn keep(&mut self, id: TxnId, decision: Decision) {
        self.writes.put(Space::Meta, record_key(DECIDED, id), decision.encode());
        self.decided.insert(id, decision);
    }

    fn finish_part(&mut self, id: TxnId, done: Option<bool>) -> Result<PartOutcome, StoreError> {
        let Some(part) = Arc::make_mut(&mut self.parts).remove(id) else {
            return Ok(PartOutcome::Forgotten);
        };
        self.writes.remove(Space::Meta, record_key(PREPARED, id));
        if let Some(succeeded) = done {
            let ops = alone(writes(branch(&part.txn, succeeded)));
            if let Err(refused) = self.apply_txn(&ops)? {
                return Err(StoreError::corrupt(format!(
                    "what a transaction over several cells was promised cannot be done: {refused:?}"
                )));
            }
        }
        Ok(PartOutcome::Decided(done, Vec::new()))
    }
}

/// Predicts the results of `ops`, assuming no other writer and no read of an earlier operation's
/// write.
fn foresee<V: Read>(at: &At<'_, V>, ops: &[Op]) -> Result<Vec<OpResult>, StoreError> {
    let mut answers = Vec::with_capacity(ops.len());
    for op in ops {
        answers.push(match op {
            Op::Range(req) => OpResult::Range(at.range(req)?.unwrap_or_default()),
            Op::Put(req) if req.prev_kv => OpResult::Put(at.live(&req.key)?.map(|live| live.kv)),
            Op::Put(_) => OpResult::Put(None),
            Op::Delete(req) => {
                let lives = at.lives(&req.range)?;
                let count = lives.len() as i64;
                let prevs = lives.into_iter().filter(|_| req.prev_kv).map(|live| live.kv);
                OpResult::Delete(count, prevs.collect())
            }
            Op::Txn(nested) => {
                let succeeded = at.decide(nested)?.succeeded;
                let responses = foresee(at, branch(nested, succeeded))?;
                OpResult::Txn(TxnResult { succeeded, responses })
            }
        });
    }
    Ok(answers)
}
