//! Detects a scheduler that makes no progress, without its help: a write that is due is still due
//! much later, with the same conditions.

use crate::JobSnapshot;
use crate::model::scheduling::decide::decide;
use std::collections::BTreeMap;
use synod_client::Condition;

/// How long a write may be due before the scheduler counts as stalled, ms.
const STALLED_AFTER_MS: u64 = 30_000;

type Revisions = Vec<(String, i64)>;

/// The writes that were due at the last observation.
#[derive(Default)]
pub struct StallDetector {
    /// By its conditions: the job of each write, and since when it has been due.
    due: BTreeMap<Revisions, (Option<String>, u64)>,
}

impl StallDetector {
    /// Compares a snapshot of all keys with the previous ones.
    pub fn observe(&mut self, view: &JobSnapshot, now_ms: u64) {
        let mut earlier = std::mem::take(&mut self.due);
        for txn in decide(view, now_ms).iter().filter(|txn| !txn.changes.is_empty()) {
            let pair =
                |(Condition::Created(key, at) | Condition::Modified(key, at)): &Condition| {
                    (key.clone(), *at)
                };
            let conditions: Vec<_> = txn.conditions.iter().map(pair).collect();
            let entry = earlier.remove(&conditions).unwrap_or((txn.job(), now_ms));
            self.due.insert(conditions, entry);
        }
    }

    /// Returns whether time alone may reveal a stall.
    pub fn is_waiting(&self) -> bool {
        !self.due.is_empty()
    }

    /// Returns the job of the oldest overdue write, which may be none, and how long it has been due.
    pub fn stalled(&self, now_ms: u64) -> Option<(Option<&str>, u64)> {
        let (job, since_ms) = self.due.values().min_by_key(|(_, since_ms)| since_ms)?;
        let waited_ms = now_ms.saturating_sub(*since_ms);
        (waited_ms >= STALLED_AFTER_MS).then_some((job.as_deref(), waited_ms))
    }
}
