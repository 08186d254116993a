//! Counts a container's attempts by target and outcome, in a bounded number of rows.

use crate::call::OTHER;
use crate::{AttemptKind, Attempts};
use std::collections::BTreeMap;

/// Maximum targets of each kind. Those that work may take only the first number of rows, so that a
/// crawler leaves room for a failure.
const TARGETS_MAX: (usize, usize) = (16, 24);
const RETENTION_US: u64 = 3_600_000_000;
/// A look-up or a handshake that takes longer has the outcome `slow`.
const SLOW_US: u64 = 500_000;

#[derive(Default)]
struct Target {
    /// The count and the sum of the latencies.
    outcomes: BTreeMap<&'static str, (u64, u64)>,
    used_us: u64,
}

#[derive(Default)]
pub struct AttemptTable(BTreeMap<AttemptKind, BTreeMap<String, Target>>);

impl AttemptTable {
    /// Counts an attempt `weight` times.
    pub fn record(
        &mut self,
        (kind, target): (AttemptKind, &str),
        (outcome, latency_us): (&'static str, u64),
        weight: u64,
        now_us: u64,
    ) {
        let is_slow = outcome == "ok" && kind != AttemptKind::FastCgi && latency_us >= SLOW_US;
        let outcome = if is_slow { "slow" } else { outcome };
        let targets = self.0.entry(kind).or_default();
        let limit = if outcome == "ok" { TARGETS_MAX.0 } else { TARGETS_MAX.1 };
        let has_room = targets.len() < limit || targets.contains_key(target);
        let name = if has_room { target.to_owned() } else { OTHER.to_string() };
        let row = targets.entry(name).or_default();
        row.used_us = now_us;
        let (count, sum_us) = row.outcomes.entry(outcome).or_default();
        *count += weight;
        *sum_us = sum_us.saturating_add(latency_us.saturating_mul(weight));
    }

    /// Evicts the idle targets, and returns the rest.
    pub fn snapshot(&mut self, now_us: u64) -> Vec<Attempts> {
        let mut rows = Vec::new();
        for (&kind, targets) in &mut self.0 {
            targets.retain(|_, row| now_us.saturating_sub(row.used_us) < RETENTION_US);
            for (target, row) in &*targets {
                for (&outcome, &(count, sum_us)) in &row.outcomes {
                    let target = target.clone();
                    let outcome = outcome.to_owned();
                    rows.push(Attempts { kind, target, outcome, count, sum_us });
                }
            }
        }
        rows
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_targets_leave_room_for_one_that_is_slow() {
        let mut table = AttemptTable::default();
        (0..99)
            .for_each(|n| table.record((AttemptKind::Lookup, &format!("h{n}")), ("ok", 1), 1, 0));
        table.record((AttemptKind::Lookup, "pay"), ("ok", SLOW_US), 1, 1);
        assert_eq!(table.snapshot(1).len(), TARGETS_MAX.0 + 2);
        let rows = table.snapshot(RETENTION_US);
        assert_eq!((rows.len(), &*rows[0].target, &*rows[0].outcome), (1, "pay", "slow"));
    }
}
