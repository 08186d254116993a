//! Recovers prepared parts whose coordinator is gone. The cell's leader queries the home cell for
//! the decision.

use std::collections::BTreeMap;
use synod_kv_state::{
    Command, Outcome, PreparedTxns, TwoPhaseOutcome, TwoPhaseStep, TxnDecision, TxnId, TxnPart,
};

/// The time after which a prepared part counts as orphaned.
const ORPHAN_AFTER_MS: u64 = 500;

/// The time at which the cell's leader first saw each prepared part.
#[derive(Default, Debug)]
pub struct OrphanTracker(BTreeMap<TxnId, u64>);

impl OrphanTracker {
    /// Returns the parts that count as orphaned at `now`, in milliseconds of any monotonic clock.
    pub fn poll(&mut self, parts: &PreparedTxns, now: u64) -> Vec<TxnPart> {
        self.0.retain(|id, _| parts.prepared().contains_key(id));
        let mut due = Vec::new();
        for (id, part) in parts.prepared() {
            if now.saturating_sub(*self.0.entry(*id).or_insert(now)) >= ORPHAN_AFTER_MS {
                due.push((**part).clone());
            }
        }
        due
    }

    /// Resets the timers, after another member has been the leader.
    pub fn clear(&mut self) {
        self.0.clear();
    }
}

/// Returns the command that queries the part's home cell for the decision.
pub fn resolve_command(part: &TxnPart) -> Command {
    Command::TwoPhase(TwoPhaseStep::Resolve {
        id: part.id,
        deadline_ms: part.deadline_ms,
        clock: 0,
    })
}

/// Returns the command that finishes the part according to the home cell's response, or `None` if
/// the response holds no decision.
pub fn finish_command(part: &TxnPart, outcome: &Outcome) -> Option<Command> {
    let done = match outcome {
        Outcome::TwoPhase(TwoPhaseOutcome::DecisionLog(done, _)) => *done,
        // A commit is remembered until all its parts have finished. This part has not, so the
        // transaction aborted.
        Outcome::TwoPhase(TwoPhaseOutcome::Forgotten) => None,
        _ => return None,
    };
    Some(Command::TwoPhase(TwoPhaseStep::Finish { id: part.id, committed_branch: done }))
}

/// Returns a command that garbage-collects a cell's obsolete decisions, if any. `clock` is the
/// cell's lease clock. `is_done` tells whether another cell has finished its part of a transaction.
pub fn forget_command(
    decisions: &BTreeMap<TxnId, TxnDecision>,
    clock: u64,
    is_done: impl Fn(u32, TxnId) -> bool,
) -> Option<Command> {
    let is_obsolete = |(id, decision): &(&TxnId, &TxnDecision)| {
        clock > decision.keep_until_ms
            && decision.participants.iter().all(|cell| is_done(*cell, **id))
    };
    let ids: Vec<_> = decisions.iter().filter(is_obsolete).map(|(id, _)| *id).collect();
    (!ids.is_empty()).then_some(Command::TwoPhase(TwoPhaseStep::Forget { ids, clock: 0 }))
}
