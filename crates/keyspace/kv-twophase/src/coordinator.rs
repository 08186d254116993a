//! The two-phase commit coordinator, as a state machine over the cells' responses.

use crate::split::TxnPlan;
use std::collections::BTreeMap;
use synod_kv_state::{
    Command, Error, Op, OpResult, Outcome, TwoPhaseOutcome, TwoPhaseStep, TxnId, TxnPart,
};

/// A cell's response to a proposal.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ProposalResult {
    /// The command was applied with this outcome.
    Applied(Outcome),
    /// The cell refused the command, and nothing was changed.
    Rejected(Error),
    /// The command was not committed and never will be.
    Lost,
    /// The command may or may not take effect.
    Unknown,
}

/// The result of a committed transaction.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CommittedTxn {
    /// Whether all comparisons held.
    pub succeeded: bool,
    /// One for each operation of the branch taken.
    pub responses: Vec<OpResult>,
}

/// The reason why a transaction failed or its outcome is unknown.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum TxnFailure {
    /// A cell refused its part.
    Rejected(Error),
    /// Other transactions held the keys for too long.
    Locked,
    /// A cell did not respond in time; nothing was changed.
    TimedOut,
    /// Recovery presumed the coordinator dead and aborted the transaction; nothing was changed.
    /// Retry it.
    AbortedByRecovery,
    /// The transaction may or may not have committed, as with any write whose response is lost.
    Unknown,
}

/// The coordinator's next action.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum DriverStep {
    /// Propose each command in its cell concurrently, then call [`TwoPhaseDriver::next`] with the responses
    /// in the same order.
    Propose(Vec<(u32, Command)>),
    /// Another transaction holds the keys. Wait briefly, then continue without responses.
    Wait,
    /// Respond to the client, then continue without responses to notify the prepared cells.
    Respond(Result<CommittedTxn, TxnFailure>),
    /// The transaction is finished.
    End,
}

enum Stage {
    /// The cells that have yet to prepare, in reverse order.
    Prepare(Vec<u32>),
    Decide,
    /// The decision's response was lost, so query the home cell.
    QueryDecision,
    Finish(Option<bool>),
    End,
}

/// The two-phase commit coordinator of one transaction.
pub struct TwoPhaseDriver {
    id: TxnId,
    deadline_ms: u64,
    plan: TxnPlan,
    stage: Stage,
    /// The cells that may have prepared.
    prepared: Vec<u32>,
    others_hold: bool,
    results: BTreeMap<u32, [Vec<OpResult>; 2]>,
}

impl TwoPhaseDriver {
    /// Creates the coordinator of a multi-cell transaction. `deadline_ms` is the deadline for the
    /// decision, in milliseconds of the home cell's lease clock.
    pub fn new(id: TxnId, deadline_ms: u64, plan: TxnPlan) -> TwoPhaseDriver {
        let votes = true;
        let results = BTreeMap::new();
        let other_cells = plan.parts.keys().copied().skip(1).collect();
        let stage = Stage::Prepare(other_cells);
        TwoPhaseDriver {
            id,
            deadline_ms,
            plan,
            stage,
            prepared: Vec::new(),
            others_hold: votes,
            results,
        }
    }

    fn part(&self, cell: u32) -> TxnPart {
        let txn = self.plan.parts.get(&cell).cloned().unwrap_or_default();
        TxnPart {
            id: self.id,
            coordinator: self.plan.coordinator(),
            deadline_ms: self.deadline_ms,
            txn,
        }
    }

    /// Returns the next step, given the responses to the previous one. `lock_wait_expired` means
    /// that there is no time left to wait for locks.
    pub fn next(&mut self, results: Vec<ProposalResult>, lock_wait_expired: bool) -> DriverStep {
        let Some(response) = results.into_iter().next() else { return self.next_proposals() };
        match &mut self.stage {
            Stage::Prepare(others) => {
                let cell = others.last().copied().unwrap_or_default();
                match response {
                    ProposalResult::Applied(Outcome::TwoPhase(TwoPhaseOutcome::Prepared {
                        compares_hold: holds,
                        results,
                    })) => {
                        others.pop();
                        self.prepared.push(cell);
                        self.others_hold &= holds;
                        self.results.insert(cell, results);
                        self.next_proposals()
                    }
                    ProposalResult::Rejected(Error::Locked) if !lock_wait_expired => {
                        DriverStep::Wait
                    }
                    ProposalResult::Rejected(Error::Locked) => self.abort(TxnFailure::Locked),
                    ProposalResult::Rejected(reason) => self.abort(TxnFailure::Rejected(reason)),
                    ProposalResult::Lost | ProposalResult::Applied(_) => {
                        self.abort(TxnFailure::TimedOut)
                    }
                    ProposalResult::Unknown => {
                        // The prepare may still commit, so this cell must also receive the abort.
                        self.prepared.push(cell);
                        self.abort(TxnFailure::TimedOut)
                    }
                }
            }
            Stage::Decide => match response {
                ProposalResult::Applied(Outcome::TwoPhase(TwoPhaseOutcome::DecisionLog(
                    Some(done),
                    results,
                ))) => self.commit(done, Some(results)),
                ProposalResult::Rejected(Error::Locked) if !lock_wait_expired => DriverStep::Wait,
                ProposalResult::Rejected(Error::Locked) => self.abort(TxnFailure::Locked),
                ProposalResult::Rejected(reason) => self.abort(TxnFailure::Rejected(reason)),
                ProposalResult::Applied(_) => self.abort(TxnFailure::AbortedByRecovery),
                ProposalResult::Lost => self.abort(TxnFailure::TimedOut),
                ProposalResult::Unknown => {
                    self.stage = Stage::QueryDecision;
                    self.next_proposals()
                }
            },
            Stage::QueryDecision => match response {
                ProposalResult::Applied(Outcome::TwoPhase(TwoPhaseOutcome::DecisionLog(
                    Some(done),
                    _,
                ))) => self.commit(done, None),
                ProposalResult::Applied(Outcome::TwoPhase(TwoPhaseOutcome::DecisionLog(
                    None,
                    _,
                ))) => self.abort(TxnFailure::AbortedByRecovery),
                // The other cells' leaders keep querying the home cell until they learn the
                // outcome.
                _ => self.end(Err(TxnFailure::Unknown)),
            },
            Stage::Finish(_) | Stage::End => {
                self.stage = Stage::End;
                DriverStep::End
            }
        }
    }

    /// Returns the proposals for the current stage.
    fn next_proposals(&mut self) -> DriverStep {
        let coordinator = self.plan.coordinator();
        match &self.stage {
            Stage::Prepare(others) => match others.last() {
                Some(&cell) => {
                    let prepare = TwoPhaseStep::Prepare(self.part(cell));
                    DriverStep::Propose(vec![(cell, Command::TwoPhase(prepare))])
                }
                None => {
                    self.stage = Stage::Decide;
                    self.next_proposals()
                }
            },
            Stage::Decide => {
                let part = self.part(coordinator);
                let votes = self.others_hold;
                let other_cells = self.prepared.clone();
                let decide =
                    TwoPhaseStep::Decide { part, others_hold: votes, other_cells, clock: 0 };
                DriverStep::Propose(vec![(coordinator, Command::TwoPhase(decide))])
            }
            Stage::QueryDecision => {
                let resolve =
                    TwoPhaseStep::Resolve { id: self.id, deadline_ms: self.deadline_ms, clock: 0 };
                DriverStep::Propose(vec![(coordinator, Command::TwoPhase(resolve))])
            }
            Stage::Finish(_) if self.prepared.is_empty() => DriverStep::End,
            Stage::Finish(done) => {
                let finish = |cell: &u32| {
                    (
                        *cell,
                        Command::TwoPhase(TwoPhaseStep::Finish {
                            id: self.id,
                            committed_branch: *done,
                        }),
                    )
                };
                DriverStep::Propose(self.prepared.iter().map(finish).collect())
            }
            Stage::End => DriverStep::End,
        }
    }

    fn abort(&mut self, reason: TxnFailure) -> DriverStep {
        self.stage = Stage::Finish(None);
        DriverStep::Respond(Err(reason))
    }

    fn end(&mut self, response: Result<CommittedTxn, TxnFailure>) -> DriverStep {
        self.stage = Stage::End;
        DriverStep::Respond(response)
    }

    /// Handles a commit decision. `local_results` holds the home cell's results, if known.
    fn commit(&mut self, succeeded: bool, local_results: Option<Vec<OpResult>>) -> DriverStep {
        self.stage = Stage::Finish(Some(succeeded));
        let coordinator = self.plan.coordinator();
        let local_results = local_results.or_else(|| {
            let part = self.plan.parts.get(&coordinator)?;
            infer_put_results(if succeeded { &part.success } else { &part.failure })
        });
        let mut results: BTreeMap<_, _> = std::mem::take(&mut self.results)
            .into_iter()
            .map(|(cell, [success, other])| {
                (cell, if succeeded { success } else { other }.into_iter())
            })
            .collect();
        let has_results = local_results.is_some();
        results.insert(coordinator, local_results.unwrap_or_default().into_iter());
        let responses = self.plan.merge_results(succeeded, results).filter(|_| has_results);
        DriverStep::Respond(
            responses
                .map(|responses| CommittedTxn { succeeded, responses })
                .ok_or(TxnFailure::Unknown),
        )
    }
}

/// Reconstructs the results if all operations are puts that return no data.
fn infer_put_results(ops: &[Op]) -> Option<Vec<OpResult>> {
    let response = |op: &Op| match op {
        Op::Put(put) if !put.prev_kv => Some(OpResult::Put(None)),
        _ => None,
    };
    ops.iter().map(response).collect()
}
