//! Fair sharing between queues: usage, guarantees and limits.

use crate::{ClusterState, Resources};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// All of the cluster, in thousandths.
const WHOLE_CLUSTER: u32 = 1_000;
/// Billionths in a thousandth.
const NANOS_PER_MILLI: u64 = 1_000_000;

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
        QueueShare { weight: 1, min: 0, max: WHOLE_CLUSTER }
    }
}

impl QueueShare {
    /// Validates the settings. Errors are user-facing messages.
    pub fn validate(&self) -> Result<(), String> {
        if !(1..=WHOLE_CLUSTER).contains(&self.weight) {
            return Err(format!("weight {}: must be 1 to {WHOLE_CLUSTER}", self.weight));
        }
        if self.min > self.max || self.max > WHOLE_CLUSTER {
            let [min, max] = [self.min, self.max].map(|milli| f64::from(milli) / 10.0);
            return Err(format!(
                "min {min} % and max {max} %: min must not exceed max, and max must not exceed \
                 100 %"
            ));
        }
        Ok(())
    }
}

/// Each queue's usage during a scheduling round.
pub(crate) struct QueueUsage<'a> {
    /// The cluster's total capacity.
    capacity: Resources,
    usage: BTreeMap<&'a str, Resources>,
    settings: &'a BTreeMap<String, QueueShare>,
}

impl<'a> QueueUsage<'a> {
    pub fn new(state: &'a ClusterState, capacity: Resources) -> QueueUsage<'a> {
        let mut shares = QueueUsage { capacity, usage: BTreeMap::new(), settings: &state.queues };
        for (queue, amounts) in &state.settled.queues {
            shares.add(queue, amounts);
        }
        for running in &state.running {
            shares.add(&running.queue, &running.allocation.amounts);
        }
        shares
    }

    pub fn add(&mut self, queue: &'a str, amounts: &Resources) {
        let used = self.usage.entry(queue).or_default();
        *used = used.plus(amounts);
    }

    pub fn settings_of(&self, queue: &str) -> QueueShare {
        self.settings.get(queue).copied().unwrap_or_default()
    }

    /// Returns a queue's dominant share, in billionths of the cluster.
    pub fn share(&self, queue: &str) -> u64 {
        self.usage.get(queue).map_or(0, |used| used.dominant_share(&self.capacity))
    }

    /// Returns the sort key: queues below their guarantee come first, then by weighted share.
    pub fn sort_key(&self, queue: &str) -> (bool, u64) {
        let share = self.share(queue);
        let set = self.settings_of(queue);
        (share >= u64::from(set.min) * NANOS_PER_MILLI, share / u64::from(set.weight.max(1)))
    }

    fn share_with(&self, queue: &str, extra: &Resources) -> u64 {
        let used = self.usage.get(queue).copied().unwrap_or_default();
        used.plus(extra).dominant_share(&self.capacity)
    }

    /// Returns whether a queue stays within its limit after adding `extra`.
    pub fn is_within_limit(&self, queue: &str, extra: &Resources) -> bool {
        let max = self.settings_of(queue).max;
        max >= WHOLE_CLUSTER || self.share_with(queue, extra) <= u64::from(max) * NANOS_PER_MILLI
    }

    /// Returns whether `amounts` alone is within a queue's limit.
    pub fn could_ever_fit(&self, queue: &str, amounts: &Resources) -> bool {
        amounts.dominant_share(&self.capacity)
            <= u64::from(self.settings_of(queue).max) * NANOS_PER_MILLI
    }

    /// Returns whether a queue stays within its guarantee after adding `extra`.
    pub fn is_within_guarantee(&self, queue: &str, extra: &Resources) -> bool {
        let min = self.settings_of(queue).min;
        min > 0 && self.share_with(queue, extra) <= u64::from(min) * NANOS_PER_MILLI
    }

    /// Returns whether these amounts are borrowed: the queue still meets its guarantee without
    /// them.
    pub fn is_borrowed(&self, queue: &str, without: &Resources) -> bool {
        let min = self.settings_of(queue).min;
        let used = self.usage.get(queue).copied().unwrap_or_default();
        min == 0
            || used.minus(without).dominant_share(&self.capacity)
                >= u64::from(min) * NANOS_PER_MILLI
    }
}
