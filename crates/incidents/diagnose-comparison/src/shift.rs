//! Compares a counter during an incident with the same counter before it. Counters are exact and
//! reach back further than events do, so they tell what is new.

use crate::work::ratio;
use crate::{HISTORY_MS, LEAD_MS, RISE_FACTOR};
use std::ops::Range;
use synod_diagnose::ONSET_ERROR_MS;

/// The increases of a counter, or of several that count alike things.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct Counter {
    /// The time of its first sample above zero.
    pub first_ms: Option<u64>,
    pub increases: Vec<(u64, f64)>,
}

impl Counter {
    pub fn merge(&mut self, other: Counter) {
        self.first_ms = self.first_ms.into_iter().chain(other.first_ms).min();
        self.increases.extend(other.increases);
    }

    pub fn sum(&self, times_ms: &Range<u64>) -> f64 {
        let within = self.increases.iter().filter(|(at_ms, _)| times_ms.contains(at_ms));
        within.fold(0.0, |sum, (_, amount)| sum + amount)
    }
}

/// A counter before and during an incident.
#[derive(Clone, Copy, PartialEq, Debug, Default)]
pub struct Shift {
    /// The rates in calm times, throughout the incident, and in its last minute; per second.
    pub usual: f64,
    pub during: f64,
    pub now: f64,
    /// The increase since shortly before the incident, and the time at which that began.
    pub count: f64,
    pub since_ms: Option<u64>,
    pub is_new: bool,
}

impl Shift {
    /// Returns how many times as fast it has grown as in calm times.
    pub fn factor(&self) -> f64 {
        match self.is_new {
            _ if self.count == 0.0 => 0.0,
            true => f64::INFINITY,
            false => self.during.max(self.now) / self.usual,
        }
    }

    pub fn has_risen(&self) -> bool {
        self.factor() > RISE_FACTOR
    }
}

/// The times that are compared.
#[derive(Clone, Debug)]
pub struct Periods {
    calm_ms: Range<u64>,
    /// The harm, and the time before it in which its cause may lie.
    harm_ms: Range<u64>,
    present_ms: Range<u64>,
    /// The earlier incidents, which were not calm. They are in order, and do not overlap.
    earlier_ms: Vec<Range<u64>>,
}

impl Periods {
    pub fn new(since_ms: u64, now_ms: u64, mut earlier_ms: Vec<Range<u64>>) -> Periods {
        earlier_ms.sort_by_key(|period| period.start);
        earlier_ms.dedup_by(|next, kept| {
            let overlaps = next.start <= kept.end;
            kept.end = if overlaps { kept.end.max(next.end) } else { kept.end };
            overlaps
        });

        let since_ms = since_ms.max(now_ms.saturating_sub(HISTORY_MS));
        let onset_ms = since_ms.saturating_sub(ONSET_ERROR_MS);

        Periods {
            calm_ms: onset_ms.saturating_sub(HISTORY_MS)..onset_ms,
            harm_ms: since_ms.saturating_sub(LEAD_MS)..now_ms + 1,
            present_ms: onset_ms.max(now_ms.saturating_sub(LEAD_MS))..now_ms + 1,
            earlier_ms,
        }
    }

    pub fn start_ms(&self) -> u64 {
        self.calm_ms.start
    }

    /// Shortens the calm time to that in which any of these counters existed.
    pub fn covered_by<'a>(&self, counters: impl IntoIterator<Item = &'a Counter>) -> Periods {
        let first_ms = counters.into_iter().filter_map(|counter| counter.first_ms).min();
        let start_ms = first_ms.unwrap_or(u64::MAX).clamp(self.calm_ms.start, self.calm_ms.end);
        Periods { calm_ms: start_ms..self.calm_ms.end, ..self.clone() }
    }

    /// Returns whether anything is known from before the incident. If not, everything is new.
    pub fn has_past(&self) -> bool {
        self.calm_ms.start < self.harm_ms.start
    }

    pub fn compare(&self, counter: &Counter) -> Shift {
        let seconds =
            |times_ms: &Range<u64>| times_ms.end.saturating_sub(times_ms.start) as f64 / 1e3;
        let rate = |times_ms: &Range<u64>| ratio(counter.sum(times_ms), seconds(times_ms));

        let Range { start, end } = self.calm_ms;
        let earlier =
            || self.earlier_ms.iter().map(|period| period.start.max(start)..period.end.min(end));
        let calm_count =
            earlier().fold(counter.sum(&self.calm_ms), |rest, period| rest - counter.sum(&period));
        let calm_seconds =
            earlier().fold(seconds(&self.calm_ms), |rest, period| rest - seconds(&period));
        let times_ms = counter.increases.iter().map(|(at_ms, _)| *at_ms);

        Shift {
            usual: ratio(calm_count.max(0.0), calm_seconds),
            during: rate(&(self.calm_ms.end..self.harm_ms.end)),
            now: rate(&self.present_ms),
            count: counter.sum(&self.harm_ms),
            since_ms: times_ms.filter(|at_ms| self.harm_ms.contains(at_ms)).min(),
            is_new: counter.first_ms.is_none_or(|first_ms| first_ms >= self.harm_ms.start),
        }
    }
}
