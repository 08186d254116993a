//! Recovers prepared parts whose coordinator is gone. The cell's leader queries the home cell for
//! the decision.

use std::collections::BTreeMap;
use synod_mvcc::{Command, Decision, Outcome, Part, PartOutcome, PartStep, Parts, TxnId};

/// The time after which a prepared part counts as orphaned.
const LEFT_ALONE_MS: u64 = 500;

/// The time at which the cell's leader first saw each prepared part.
#[derive(Default, Debug)]
pub struct Orphans(BTreeMap<TxnId, u64>);

impl Orphans {
    /// Returns the parts that count as orphaned at `now`, in milliseconds of any monotonic clock.
    pub fn look(&mut self, parts: &Parts, now: u64) -> Vec<Part> {
        self.0.retain(|id, _| parts.prepared().contains_key(id));
        let mut due = Vec::new();
        for (id, part) in parts.prepared() {
            if now.saturating_sub(*self.0.entry(*id).or_insert(now)) >= LEFT_ALONE_MS {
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
pub fn settle(part: &Part) -> Command {
    Command::Part(PartStep::Settle { id: part.id, until: part.until, clock: 0 })
}

/// Returns the command that finishes the part according to the home cell's response, or `None` if
/// the response holds no decision.
pub fn finished(part: &Part, answer: &Outcome) -> Option<Command> {
    let done = match answer {
        Outcome::Part(PartOutcome::Decided(done, _)) => *done,
        // A commit is remembered until all its parts have finished. This part has not, so the
        // transaction aborted.
        Outcome::Part(PartOutcome::Forgotten) => None,
        _ => return None,
    };
    Some(Command::Part(PartStep::Finish { id: part.id, done }))
}

/// Returns a command that garbage-collects a cell's obsolete decisions, if any. `clock` is the
/// cell's lease clock. `is_done` tells whether another cell has finished its part of a transaction.
pub fn needless(
    decided: &BTreeMap<TxnId, Decision>,
    clock: u64,
    is_done: impl Fn(u32, TxnId) -> bool,
) -> Option<Command> {
    let is_needless = |(id, decision): &(&TxnId, &Decision)| {
        clock > decision.until && decision.others.iter().all(|cell| is_done(*cell, **id))
    };
    let ids: Vec<_> = decided.iter().filter(is_needless).map(|(id, _)| *id).collect();
    (!ids.is_empty()).then_some(Command::Part(PartStep::Forget { ids, clock: 0 }))
}
