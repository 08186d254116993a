//! The two-phase commit coordinator, as a state machine over the cells' responses.

use crate::split::Plan;
use std::collections::BTreeMap;
use synod_mvcc::{Command, Error, Op, OpResult, Outcome, Part, PartOutcome, PartStep, TxnId};

/// A cell's response to a proposal.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Answered {
    /// The command was applied with this outcome.
    Done(Outcome),
    /// The cell refused the command, and nothing was changed.
    Refused(Error),
    /// The command was not committed and never will be.
    Lost,
    /// The command may or may not take effect.
    Unknown,
}

/// The result of a committed transaction.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Done {
    /// Whether all comparisons held.
    pub succeeded: bool,
    /// One for each operation of the branch taken.
    pub responses: Vec<OpResult>,
}

/// The reason why a transaction failed or its outcome is unknown.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Why {
    /// A cell refused its part.
    Refused(Error),
    /// Other transactions held the keys for too long.
    Locked,
    /// A cell did not respond in time; nothing was changed.
    TimedOut,
    /// Recovery presumed the coordinator dead and aborted the transaction; nothing was changed.
    /// Retry it.
    Overtaken,
    /// The transaction may or may not have committed, as with any write whose response is lost.
    Unknown,
}

/// The coordinator's next action.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Step {
    /// Propose each command in its cell concurrently, then call [`Driver::next`] with the responses
    /// in the same order.
    Propose(Vec<(u32, Command)>),
    /// Another transaction holds the keys. Wait briefly, then continue without responses.
    Wait,
    /// Respond to the client, then continue without responses to notify the prepared cells.
    Answer(Result<Done, Why>),
    /// The transaction is finished.
    End,
}

enum Stage {
    /// The cells that have yet to prepare, in reverse order.
    Prepare(Vec<u32>),
    Decide,
    /// The decision's response was lost, so query the home cell.
    Ask,
    Finish(Option<bool>),
    End,
}

/// The two-phase commit coordinator of one transaction.
pub struct Driver {
    id: TxnId,
    until: u64,
    plan: Plan,
    stage: Stage,
    /// The cells that may have prepared.
    promised: Vec<u32>,
    votes: bool,
    answers: BTreeMap<u32, [Vec<OpResult>; 2]>,
}

impl Driver {
    /// Creates the coordinator of a multi-cell transaction. `until` is the deadline for the
    /// decision, in milliseconds of the home cell's lease clock.
    pub fn new(id: TxnId, until: u64, plan: Plan) -> Driver {
        let (votes, answers) = (true, BTreeMap::new());
        let others = plan.parts.keys().copied().skip(1).collect();
        let stage = Stage::Prepare(others);
        Driver { id, until, plan, stage, promised: Vec::new(), votes, answers }
    }

    fn part(&self, cell: u32) -> Part {
        let txn = self.plan.parts.get(&cell).cloned().unwrap_or_default();
        Part { id: self.id, home: self.plan.home(), until: self.until, txn }
    }

    /// Returns the next step, given the responses to the previous one. `late` means that there is
    /// no time left to wait for locks.
    pub fn next(&mut self, answers: Vec<Answered>, late: bool) -> Step {
        let Some(answer) = answers.into_iter().next() else { return self.ask() };
        match &mut self.stage {
            Stage::Prepare(others) => {
                let cell = others.last().copied().unwrap_or_default();
                match answer {
                    Answered::Done(Outcome::Part(PartOutcome::Prepared { holds, answers })) => {
                        others.pop();
                        self.promised.push(cell);
                        self.votes &= holds;
                        self.answers.insert(cell, answers);
                        self.ask()
                    }
                    Answered::Refused(Error::Locked) if !late => Step::Wait,
                    Answered::Refused(Error::Locked) => self.abort(Why::Locked),
                    Answered::Refused(why) => self.abort(Why::Refused(why)),
                    Answered::Lost | Answered::Done(_) => self.abort(Why::TimedOut),
                    Answered::Unknown => {
                        // The prepare may still commit, so this cell must also receive the abort.
                        self.promised.push(cell);
                        self.abort(Why::TimedOut)
                    }
                }
            }
            Stage::Decide => match answer {
                Answered::Done(Outcome::Part(PartOutcome::Decided(Some(done), answers))) => {
                    self.commit(done, Some(answers))
                }
                Answered::Refused(Error::Locked) if !late => Step::Wait,
                Answered::Refused(Error::Locked) => self.abort(Why::Locked),
                Answered::Refused(why) => self.abort(Why::Refused(why)),
                Answered::Done(_) => self.abort(Why::Overtaken),
                Answered::Lost => self.abort(Why::TimedOut),
                Answered::Unknown => {
                    self.stage = Stage::Ask;
                    self.ask()
                }
            },
            Stage::Ask => match answer {
                Answered::Done(Outcome::Part(PartOutcome::Decided(Some(done), _))) => {
                    self.commit(done, None)
                }
                Answered::Done(Outcome::Part(PartOutcome::Decided(None, _))) => {
                    self.abort(Why::Overtaken)
                }
                // The other cells' leaders keep querying the home cell until they learn the
                // outcome.
                _ => self.end(Err(Why::Unknown)),
            },
            Stage::Finish(_) | Stage::End => {
                self.stage = Stage::End;
                Step::End
            }
        }
    }

    /// Returns the proposals for the current stage.
    fn ask(&mut self) -> Step {
        let home = self.plan.home();
        match &self.stage {
            Stage::Prepare(others) => match others.last() {
                Some(&cell) => {
                    let prepare = PartStep::Prepare(self.part(cell));
                    Step::Propose(vec![(cell, Command::Part(prepare))])
                }
                None => {
                    self.stage = Stage::Decide;
                    self.ask()
                }
            },
            Stage::Decide => {
                let (part, votes) = (self.part(home), self.votes);
                let others = self.promised.clone();
                let decide = PartStep::Decide { part, votes, others, clock: 0 };
                Step::Propose(vec![(home, Command::Part(decide))])
            }
            Stage::Ask => {
                let settle = PartStep::Settle { id: self.id, until: self.until, clock: 0 };
                Step::Propose(vec![(home, Command::Part(settle))])
            }
            Stage::Finish(_) if self.promised.is_empty() => Step::End,
            Stage::Finish(done) => {
                let finish = |cell: &u32| {
                    (*cell, Command::Part(PartStep::Finish { id: self.id, done: *done }))
                };
                Step::Propose(self.promised.iter().map(finish).collect())
            }
            Stage::End => Step::End,
        }
    }

    fn abort(&mut self, why: Why) -> Step {
        self.stage = Stage::Finish(None);
        Step::Answer(Err(why))
    }

    fn end(&mut self, answer: Result<Done, Why>) -> Step {
        self.stage = Stage::End;
        Step::Answer(answer)
    }

    /// Handles a commit decision. `own` holds the home cell's results, if known.
    fn commit(&mut self, succeeded: bool, own: Option<Vec<OpResult>>) -> Step {
        self.stage = Stage::Finish(Some(succeeded));
        let home = self.plan.home();
        let own = own.or_else(|| {
            let part = self.plan.parts.get(&home)?;
            plain(if succeeded { &part.success } else { &part.failure })
        });
        let mut answers: BTreeMap<_, _> = std::mem::take(&mut self.answers)
            .into_iter()
            .map(|(cell, [then, other])| (cell, if succeeded { then } else { other }.into_iter()))
            .collect();
        let known = own.is_some();
        answers.insert(home, own.unwrap_or_default().into_iter());
        let responses = self.plan.join(succeeded, answers).filter(|_| known);
        Step::Answer(responses.map(|responses| Done { succeeded, responses }).ok_or(Why::Unknown))
    }
}

/// Reconstructs the results if all operations are puts that return no data.
fn plain(ops: &[Op]) -> Option<Vec<OpResult>> {
    let answer = |op: &Op| match op {
        Op::Put(put) if !put.prev_kv => Some(OpResult::Put(None)),
        _ => None,
    };
    ops.iter().map(answer).collect()
}
