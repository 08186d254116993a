//! Turns a container's calls into a bounded number of events.
//!
//! **Invariants**
//! - The weights of the events add up to the calls, for each callee and status.
//! - An event that nobody has fetched is dropped only for a newer one, and leaves a hole in the positions.

use crate::call::{Call, OTHER, Outcome, Text};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

/// The events of one period. Further calls lose their statements, and their latencies get coarse.
const PERIOD_EVENTS_MAX: usize = 200;
const WAITING_MAX: usize = 4_000;
/// Calls are alike if their latencies agree in this many leading bits, and so within a quarter.
const LATENCY_BITS: u32 = 3;
/// All calls that are faster than this are alike.
const LATENCY_US_MIN: u64 = 500;

/// Calls that are alike. Later releases must be able to read it.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
pub struct CallEvent {
    /// Its number among its container's events.
    pub position: u64,
    /// The end of the first of the calls; Unix time, ms.
    pub time_ms: u64,
    pub weight: u64,
    /// The job that was called, and its instance unless the calls have reached none.
    pub callee: String,
    pub instance: String,
    pub protocol: String,
    /// The status and the mean latency, unless such calls block by design.
    pub status: Option<u16>,
    pub latency_us: Option<u64>,
    pub statement: Option<String>,
    pub error: Option<String>,
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Likeness {
    /// The status, and the leading bits of the latency.
    outcome: Option<(u16, u64)>,
    statement: Option<Text>,
    error: Option<Text>,
    callee: Arc<(String, String)>,
    protocol: &'static str,
}

struct Totals {
    first_ms: u64,
    calls: u64,
    sum_us: u64,
}

fn leading_bits(latency_us: u64, bits: u32) -> u64 {
    let latency_us = latency_us.max(LATENCY_US_MIN);
    let dropped = latency_us.ilog2() + 1 - bits;
    latency_us >> dropped << dropped
}

#[derive(Default)]
pub struct CallEvents {
    period: BTreeMap<Likeness, Totals>,
    waiting: VecDeque<CallEvent>,
    next_position: u64,
}

impl CallEvents {
    /// Adds a call to a job and an instance `weight` times. `now_ms` is called only for a new event.
    pub fn add(
        &mut self,
        callee: &Arc<(String, String)>,
        call: &Call,
        weight: u64,
        now_ms: impl FnOnce() -> u64,
    ) {
        let timed = match call.outcome {
            Outcome::Timed { status, latency_us } => Some((status, latency_us)),
            Outcome::Untimed => None,
        };
        let outcome = |bits| timed.map(|(status, us)| (status, leading_bits(us, bits)));

        let mut likeness = Likeness {
            outcome: outcome(LATENCY_BITS),
            statement: call.statement.clone(),
            error: call.error.clone(),
            callee: callee.clone(),
            protocol: call.protocol,
        };
        if self.period.len() >= PERIOD_EVENTS_MAX && !self.period.contains_key(&likeness) {
            likeness.outcome = outcome(1);
            likeness.statement = likeness.statement.and(Some(OTHER));
            likeness.error = likeness.error.and(Some(OTHER));
        }

        let new = || Totals { first_ms: now_ms(), calls: 0, sum_us: 0 };
        let totals = self.period.entry(likeness).or_insert_with(new);
        totals.calls += weight;
        totals.sum_us += timed.map_or(0, |(_, latency_us)| latency_us.saturating_mul(weight));
    }

    /// Ends a period, and forgets the events before the position `fetched`. Returns those that wait.
    pub fn end_period(&mut self, fetched: u64) -> Vec<CallEvent> {
        let mut ended = Vec::from_iter(std::mem::take(&mut self.period));
        ended.sort_by_key(|(_, totals)| totals.first_ms);

        for (Likeness { outcome, statement, error, callee, protocol }, totals) in ended {
            self.waiting.push_back(CallEvent {
                position: self.next_position,
                time_ms: totals.first_ms,
                weight: totals.calls,
                callee: callee.0.clone(),
                instance: callee.1.clone(),
                protocol: protocol.to_owned(),
                status: outcome.map(|(status, _)| status),
                latency_us: outcome.and(totals.sum_us.checked_div(totals.calls)),
                statement: statement.map(|text| text.to_string()),
                error: error.map(|text| text.to_string()),
            });
            self.next_position += 1;
        }

        let first = fetched.max(self.next_position.saturating_sub(WAITING_MAX as u64));
        self.waiting.retain(|event| event.position >= first);
        self.waiting.iter().cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn add(events: &mut CallEvents, statement: &str, status: u16, latency_us: u64) {
        let outcome = Outcome::Timed { status, latency_us };
        let call =
            Call { protocol: "mysql", outcome, statement: Some(statement.into()), error: None };
        events.add(&Arc::new(("db".into(), "0@a".into())), &call, 2, || latency_us);
    }

    #[test]
    fn only_calls_that_are_alike_share_an_event() {
        let mut events = CallEvents::default();
        for (status, latency_us) in [(200, 9_000), (200, 10_000), (500, 9_100), (200, 900_000)] {
            add(&mut events, "SELECT ?", status, latency_us);
        }

        let found = events.end_period(0).into_iter();
        let found = found.map(|it| (it.position, it.weight, it.status.zip(it.latency_us).unwrap()));
        let expected = [(0, 4, (200, 9_500)), (1, 2, (500, 9_100)), (2, 2, (200, 900_000))];
        assert_eq!(Vec::from_iter(found), expected);

        assert_eq!(events.end_period(2).len(), 1);
    }

    #[test]
    fn a_flood_keeps_its_counts_in_few_events() {
        let mut events = CallEvents::default();
        for number in 0..50_000 {
            add(&mut events, &number.to_string(), if number % 10 == 0 { 500 } else { 200 }, number);
        }

        let found = events.end_period(0);
        let calls = |status| found.iter().filter(move |it| it.status == Some(status));
        assert_eq!(
            [500, 200].map(|status| calls(status).map(|it| it.weight).sum::<u64>()),
            [10_000, 90_000]
        );
        assert!(found.len() < 2 * PERIOD_EVENTS_MAX, "{}", found.len());
    }

    #[test]
    fn events_that_nobody_fetches_leave_a_hole() {
        let mut events = CallEvents::default();
        for period in 0..=WAITING_MAX / 100 {
            (0..100).for_each(|number| add(&mut events, &format!("{period} {number}"), 200, 1));
            events.end_period(0);
        }
        assert_eq!(events.end_period(0)[0].position, 100);
    }
}
