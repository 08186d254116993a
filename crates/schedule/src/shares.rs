//! Fair sharing between queues: usage, guarantees and limits.

use crate::{Amounts, State};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// All of the cluster, in thousandths.
const ALL: u32 = 1_000;
/// Billionths in a thousandth.
const IN_MILLI: u64 = 1_000_000;

/// A queue's share settings. Usage is measured by the queue's dominant resource.
#[derive(Serialize, Deserialize, Clone, Copy, PartialEq, Eq, Debug)]
#[serde(default)]
pub struct QueueShare {
    /// The relative weight: a queue with 2 gets twice as much as one with 1.
    pub weight: u32,
    /// The guaranteed share, in thousandths of the cluster. Usage above it is borrowed.
    pub min: u32,
    /// The hard limit, in thousandths of the cluster.
    pub max: u32,
}

impl Default for QueueShare {
    fn default() -> QueueShare {
        QueueShare { weight: 1, min: 0, max: ALL }
    }
}

impl QueueShare {
    /// Validates the settings. Errors are user-facing messages.
    pub fn check(&self) -> Result<(), String> {
        if !(1..=ALL).contains(&self.weight) {
            return Err(format!("weight {}: it is 1 to {ALL}", self.weight));
        }
        if self.min > self.max || self.max > ALL {
            let [min, max] = [self.min, self.max].map(|milli| f64::from(milli) / 10.0);
            return Err(format!("min {min} % and max {max} %: min is at most max, and that 100 %"));
        }
        Ok(())
    }
}

/// Each queue's usage during a scheduling round.
pub(crate) struct Shares<'a> {
    /// The cluster's total capacity.
    all: Amounts,
    has: BTreeMap<&'a str, Amounts>,
    settings: &'a BTreeMap<String, QueueShare>,
}

impl<'a> Shares<'a> {
    pub fn new(state: &'a State, all: Amounts) -> Shares<'a> {
        let mut shares = Shares { all, has: BTreeMap::new(), settings: &state.queues };
        for running in &state.running {
            shares.add(&running.queue, &running.holds.amounts);
        }
        shares
    }

    pub fn add(&mut self, queue: &'a str, amounts: &Amounts) {
        let has = self.has.entry(queue).or_default();
        *has = has.plus(amounts);
    }

    pub fn of(&self, queue: &str) -> QueueShare {
        self.settings.get(queue).copied().unwrap_or_default()
    }

    /// Returns a queue's dominant share, in billionths of the cluster.
    pub fn share(&self, queue: &str) -> u64 {
        self.has.get(queue).map_or(0, |has| has.dominant_share(&self.all))
    }

    /// Returns the sort key: queues below their guarantee come first, then by weighted share.
    pub fn order(&self, queue: &str) -> (bool, u64) {
        let (share, set) = (self.share(queue), self.of(queue));
        (share >= u64::from(set.min) * IN_MILLI, share / u64::from(set.weight.max(1)))
    }

    fn with(&self, queue: &str, more: &Amounts) -> u64 {
        let has = self.has.get(queue).copied().unwrap_or_default();
        has.plus(more).dominant_share(&self.all)
    }

    /// Returns whether a queue stays within its limit after adding `more`.
    pub fn may_have(&self, queue: &str, more: &Amounts) -> bool {
        let max = self.of(queue).max;
        max >= ALL || self.with(queue, more) <= u64::from(max) * IN_MILLI
    }

    /// Returns whether `amounts` alone is within a queue's limit.
    pub fn could_have(&self, queue: &str, amounts: &Amounts) -> bool {
        amounts.dominant_share(&self.all) <= u64::from(self.of(queue).max) * IN_MILLI
    }

    /// Returns whether a queue stays within its guarantee after adding `more`.
    pub fn is_owed(&self, queue: &str, more: &Amounts) -> bool {
        let min = self.of(queue).min;
        min > 0 && self.with(queue, more) <= u64::from(min) * IN_MILLI
    }

    /// Returns whether these amounts are borrowed: the queue still meets its guarantee without
    /// them.
    pub fn has_lent(&self, queue: &str, without: &Amounts) -> bool {
        let min = self.of(queue).min;
        let has = self.has.get(queue).copied().unwrap_or_default();
        min == 0 || has.minus(without).dominant_share(&self.all) >= u64::from(min) * IN_MILLI
    }
}
