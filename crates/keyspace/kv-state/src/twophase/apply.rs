//! Applies the two-phase commit steps of cross-cell transactions to one cell.
//!
//! **Invariant**: a prepared part can always commit. Its keys are locked, its leases are pinned,
//! and neither alarms nor compaction can block it.

use crate::kv::compare::{branch, collect_chosen_ops};
use crate::kv::read::ReadContext;
use crate::state::StateMachine;
use crate::storage::interface::{Space, Store, StoreError, StoreRead};
use crate::twophase::prepared::{
    DECISION_PREFIX, PREPARED_MAX, PREPARED_PREFIX, TwoPhaseOutcome, TwoPhaseStep, TxnDecision,
    TxnId, TxnPart, record_key,
};
use crate::types::*;
use std::sync::Arc;
use synod_base::is_planted;

/// Wraps operations in an unconditional transaction.
fn unconditional_txn(ops: Vec<Op>) -> TxnRequest {
    TxnRequest { success: ops, ..TxnRequest::default() }
}

/// Strips the reads, which were already answered in the prepare phase.
fn without_reads(ops: &[Op]) -> Vec<Op> {
    let keep = |op: &Op| match op {
        Op::Range(_) => None,
        Op::Txn(txn) => Some(Op::Txn(TxnRequest {
            compare: txn.compare.clone(),
            success: without_reads(&txn.success),
            failure: without_reads(&txn.failure),
        })),
        op => Some(op.clone()),
    };
    ops.iter().filter_map(keep).collect()
}

impl<S: Store> StateMachine<S> {
    pub(crate) fn apply_two_phase_step(
        &mut self,
        step: &TwoPhaseStep,
    ) -> Result<Result<Outcome, Error>, StoreError> {
        let outcome = match step {
            TwoPhaseStep::Prepare(part) => self.prepare(part)?,
            TwoPhaseStep::Decide { part, others_hold: votes, other_cells: others, clock } => {
                self.advance_lease_clock(*clock);
                self.decide_as_coordinator(part, *votes, others)?
            }
            TwoPhaseStep::Resolve { id, deadline_ms: until, clock } => {
                self.advance_lease_clock(*clock);
                Ok(self.resolve_or_abort(*id, *until))
            }
            TwoPhaseStep::Finish { id, committed_branch: done } => {
                Ok(self.finish_part(*id, *done)?)
            }
            TwoPhaseStep::Forget { ids, clock } => {
                self.advance_lease_clock(*clock);
                for id in ids {
                    if self
                        .decisions
                        .get(id)
                        .is_some_and(|d| d.keep_until_ms < self.meta.lease_clock)
                        || is_planted("txn: a commit is forgotten early")
                    {
                        self.decisions.remove(id);
                        self.writes.remove(Space::Meta, record_key(DECISION_PREFIX, *id));
                    }
                }
                return Ok(Ok(Outcome::Done));
            }
        };
        Ok(outcome.map(Outcome::TwoPhase))
    }

    fn prepare(&mut self, part: &TxnPart) -> Result<Result<TwoPhaseOutcome, Error>, StoreError> {
        if self.prepared_txns.prepared().len() >= PREPARED_MAX {
            return Ok(Err(Error::TooManyPrepared));
        }
        // Reject a duplicate transaction ID, as well as a lock conflict.
        if self.prepared_txns.prepared().contains_key(&part.id)
            || self.prepared_txns.blocks_txn(&part.txn)
        {
            return Ok(Err(Error::Locked));
        }
        let view = self.overlay();
        let revision = self.meta.revision;
        let compacted = self.meta.compacted;
        let context =
            ReadContext { view: &view, revision, compacted, key_counts: self.key_counts.index() };
        let mut results = [Vec::new(), Vec::new()];
        for (results, succeeded) in results.iter_mut().zip([true, false]) {
            let ops = unconditional_txn(branch(&part.txn, succeeded).to_vec());
            let choice = context.evaluate(&ops)?;
            let mut chosen_ops = Vec::new();
            collect_chosen_ops(&ops, &choice, &mut chosen_ops);
            if let Err(error) = self.check_ops(&chosen_ops)? {
                return Ok(Err(error));
            }
            *results = predict_results(&context, &ops.success)?;
        }
        let compares_hold = context.evaluate(&part.txn)?.succeeded;
        let mut record = Vec::new();
        part.put(&mut record);
        self.writes.put(Space::Meta, record_key(PREPARED_PREFIX, part.id), record.into());
        Arc::make_mut(&mut self.prepared_txns).add(part.clone());
        Ok(Ok(TwoPhaseOutcome::Prepared { compares_hold, results }))
    }

    fn decide_as_coordinator(
        &mut self,
        part: &TxnPart,
        others_hold: bool,
        others: &[u32],
    ) -> Result<Result<TwoPhaseOutcome, Error>, StoreError> {
        if let Some(decision) = self.decisions.get(&part.id) {
            return Ok(Ok(TwoPhaseOutcome::DecisionLog(decision.committed_branch, Vec::new())));
        }
        if self.meta.lease_clock > part.deadline_ms
            && !is_planted("txn: decided after its deadline")
        {
            // Participants may have learned of an abort whose record is already gone.
            return Ok(Ok(TwoPhaseOutcome::DecisionLog(None, Vec::new())));
        }
        if self.prepared_txns.blocks_txn(&part.txn) {
            return Ok(Err(Error::Locked));
        }
        let revision = self.meta.revision;
        let compacted = self.meta.compacted;
        let context = ReadContext { view: &self.overlay(), revision, compacted, key_counts: None };
        let succeeded = others_hold && context.evaluate(&part.txn)?.succeeded;
        let results =
            match self.apply_txn(&unconditional_txn(branch(&part.txn, succeeded).to_vec()))? {
                Ok(Outcome::Txn(result)) => result.responses,
                Ok(_) => Vec::new(),
                Err(error) => return Ok(Err(error)),
            };
        let committed_branch = Some(succeeded);
        self.record_decision(
            part.id,
            TxnDecision {
                committed_branch,
                keep_until_ms: part.deadline_ms,
                participants: others.to_vec(),
            },
        );
        Ok(Ok(TwoPhaseOutcome::DecisionLog(committed_branch, results)))
    }

    fn resolve_or_abort(&mut self, id: TxnId, keep_until_ms: u64) -> TwoPhaseOutcome {
        if let Some(decision) = self.decisions.get(&id) {
            return TwoPhaseOutcome::DecisionLog(decision.committed_branch, Vec::new());
        }
        if self.meta.lease_clock > keep_until_ms {
            return TwoPhaseOutcome::Forgotten;
        }
        if is_planted("txn: an abort is not kept") {
            return TwoPhaseOutcome::DecisionLog(None, Vec::new());
        }
        self.record_decision(
            id,
            TxnDecision { committed_branch: None, keep_until_ms, participants: Vec::new() },
        );
        TwoPhaseOutcome::DecisionLog(None, Vec::new())
    }

    fn record_decision(&mut self, id: TxnId, decision: TxnDecision) {
        self.writes.put(Space::Meta, record_key(DECISION_PREFIX, id), decision.encode());
        self.decisions.insert(id, decision);
    }

    fn finish_part(
        &mut self,
        id: TxnId,
        committed_branch: Option<bool>,
    ) -> Result<TwoPhaseOutcome, StoreError> {
        let Some(part) = Arc::make_mut(&mut self.prepared_txns).remove(id) else {
            return Ok(TwoPhaseOutcome::Forgotten);
        };
        self.writes.remove(Space::Meta, record_key(PREPARED_PREFIX, id));
        if let Some(succeeded) = committed_branch {
            let ops = unconditional_txn(without_reads(branch(&part.txn, succeeded)));
            if let Err(error) = self.apply_txn(&ops)? {
                return Err(StoreError::corrupt(format!(
                    "cannot apply a prepared cross-cell transaction: {error:?}"
                )));
            }
        }
        Ok(TwoPhaseOutcome::DecisionLog(committed_branch, Vec::new()))
    }
}

/// Predicts the results of `ops`, assuming no other writer and no read of an earlier operation's
/// write.
fn predict_results<V: StoreRead>(
    context: &ReadContext<'_, V>,
    ops: &[Op],
) -> Result<Vec<OpResult>, StoreError> {
    let mut results = Vec::with_capacity(ops.len());
    for op in ops {
        results.push(match op {
            Op::Range(req) => OpResult::Range(context.range(req)?.unwrap_or_default()),
            Op::Put(req) if req.prev_kv => {
                OpResult::Put(context.live(&req.key)?.map(|live| live.kv))
            }
            Op::Put(_) => OpResult::Put(None),
            Op::Delete(req) => {
                let live_records = context.live_pairs(&req.range)?;
                let count = live_records.len() as i64;
                let prevs = live_records.into_iter().filter(|_| req.prev_kv).map(|live| live.kv);
                OpResult::Delete(count, prevs.collect())
            }
            Op::Txn(nested) => {
                let succeeded = context.evaluate(nested)?.succeeded;
                let responses = predict_results(context, branch(nested, succeeded))?;
                OpResult::Txn(TxnResult { succeeded, responses })
            }
        });
    }
    Ok(results)
}
