//! Counts the calls of one client to one database by shape, in a bounded number of rows.
//!
//! The first shapes get a row at once. Later ones count as `(other)`, until they outweigh the
//! lightest row and replace it. Each replacement makes new series, so their rate is limited.

use crate::call::{Call, OTHER, Outcome};
use std::collections::BTreeMap;

/// Maximum shapes with a row of their own, and maximum error codes of a row.
pub const SHAPES_MAX: usize = 100;
const CODES_MAX: usize = 5;
/// Maximum shapes without a row that are weighed in one period.
const CANDIDATES_MAX: usize = 200;
const PERIOD_US: u64 = 10_000_000;
/// A table may replace [`SHAPES_MAX`] rows at once, and then one in this many periods.
const PERIODS_PER_REPLACEMENT: usize = 6;
/// A call weighs its latency plus this, so that frequent calls count as well as slow ones.
const CALL_WEIGHT_US: u64 = 1_000;
/// A shape must outweigh a row by this, so that a single quick call replaces none.
const MARGIN_US: u64 = 2 * CALL_WEIGHT_US;

/// The calls of one shape.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct StatementCounts {
    pub calls: u64,
    /// The sum of the latencies. Calls that block by design add nothing.
    pub sum_us: u64,
    /// The failed calls by error code.
    pub errors: BTreeMap<String, u64>,
}

impl StatementCounts {
    fn add(&mut self, count: u64, sum_us: u64, error: Option<&str>) {
        (self.calls, self.sum_us) = (self.calls + count, self.sum_us.saturating_add(sum_us));
        if let Some(code) = error {
            let has_room = self.errors.len() < CODES_MAX || self.errors.contains_key(code);
            let code = if has_room { code.to_owned() } else { OTHER.to_string() };
            *self.errors.entry(code).or_default() += count;
        }
    }
}

#[derive(Default)]
pub struct StatementTable {
    /// The counts of each shape, and a weight that loses a quarter in each period.
    rows: BTreeMap<String, (StatementCounts, u64)>,
    other: StatementCounts,
    /// The weights of the shapes without a row, in this period.
    candidates: BTreeMap<String, u64>,
    period_start_us: u64,
    /// The periods that it takes to earn back the replacements so far.
    debt: usize,
}

impl StatementTable {
    /// Counts a call `count` times, if it has a statement.
    pub fn record(&mut self, call: &Call, count: u64) {
        let Some(shape) = call.statement.as_deref() else { return };
        let sum_us = match call.outcome {
            Outcome::Timed { latency_us, .. } => latency_us.saturating_mul(count),
            Outcome::Untimed => 0,
        };
        let error = call.error.as_deref();
        let added = sum_us.saturating_add(count * CALL_WEIGHT_US);
        if let Some((counts, weight)) = self.rows.get_mut(shape) {
            counts.add(count, sum_us, error);
            *weight = weight.saturating_add(added);
        } else if shape == &*OTHER {
            self.other.add(count, sum_us, error);
        } else if self.rows.len() < SHAPES_MAX {
            self.rows.insert(shape.to_owned(), Default::default());
            self.record(call, count);
        } else {
            self.other.add(count, sum_us, error);
            if let Some(weight) = self.candidates.get_mut(shape) {
                *weight = weight.saturating_add(added);
            } else if self.candidates.len() < CANDIDATES_MAX {
                self.candidates.insert(shape.to_owned(), added);
            }
        }
    }

    /// Replaces light rows by heavier shapes, if a period has ended.
    pub fn tick(&mut self, now_us: u64) {
        if now_us.saturating_sub(self.period_start_us) < PERIOD_US {
            return;
        }
        (self.period_start_us, self.debt) = (now_us, self.debt.saturating_sub(1));
        self.rows.values_mut().for_each(|(_, weight)| *weight -= weight.div_ceil(4));
        let mut candidates = Vec::from_iter(std::mem::take(&mut self.candidates));
        candidates.sort_by_key(|(_, weight)| std::cmp::Reverse(*weight));
        for (shape, weight) in candidates {
            let lightest = self.rows.iter().min_by_key(|(_, row)| row.1);
            let is_lighter = |row: u64| row.saturating_add(MARGIN_US) < weight;
            let Some((lightest, _)) = lightest.filter(|(_, row)| is_lighter(row.1)) else { break };
            if self.debt + PERIODS_PER_REPLACEMENT > SHAPES_MAX * PERIODS_PER_REPLACEMENT {
                break;
            }
            self.debt += PERIODS_PER_REPLACEMENT;
            self.rows.remove(&lightest.clone());
            self.rows.insert(shape, (StatementCounts::default(), weight));
        }
    }

    /// Returns the shapes that have calls, including `(other)`.
    pub fn rows(&self) -> impl Iterator<Item = (&str, &StatementCounts)> {
        let rows = self.rows.iter().map(|(shape, (counts, _))| (&shape[..], counts));
        rows.chain([("(other)", &self.other)]).filter(|(_, counts)| counts.calls > 0)
    }
}
