//! The stored requests of one route to one service.

use crate::intake::Intake;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use synod_api_records::availability::{Counts, Objective, Period, RouteReport};
use synod_formats::{DAY_MS, format_timestamp};
use synod_promql::Series;

/// A month is kept for this long after its end, which is at least 13 months.
const RETENTION_MS: u64 = 397 * DAY_MS;
/// The days of the error budget. Only they are kept apart.
const BUDGET_DAYS: u64 = 30;

fn day_of(ms: u64) -> String {
    format_timestamp(ms)[.."2026-01-31".len()].into()
}

fn month_of(ms: u64) -> String {
    format_timestamp(ms)[.."2026-01".len()].into()
}

fn first_budget_day(now_ms: u64) -> String {
    day_of(now_ms.saturating_sub((BUDGET_DAYS - 1) * DAY_MS))
}

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Account {
    /// The time of its first request.
    began_ms: Option<u64>,
    days: BTreeMap<String, Counts>,
    months: BTreeMap<String, Counts>,
    intake: Intake,
}

impl Account {
    /// Adds the new requests in the route's series.
    pub fn read(&mut self, series: &[Series]) {
        // Formatting a date for each sample would take most of the time.
        let mut by_day = BTreeMap::<u64, Counts>::new();
        self.intake.read(series, &mut |at_ms, outcome, count| {
            self.began_ms = Some(self.began_ms.map_or(at_ms, |ms| ms.min(at_ms)));
            by_day.entry(at_ms - at_ms % DAY_MS).or_default().add(outcome, count);
        });

        for (ms, counts) in by_day {
            for (outcome, count) in counts.0 {
                self.days.entry(day_of(ms)).or_default().add(outcome, count);
                self.months.entry(month_of(ms)).or_default().add(outcome, count);
            }
        }
    }

    /// Drops the days and the months that are too old, each by a time that can be trusted for it.
    pub fn expire(&mut self, expiry_time_ms: impl Fn(u64) -> u64) {
        self.days = self.days.split_off(&first_budget_day(expiry_time_ms(BUDGET_DAYS * DAY_MS)));

        let oldest_ms = expiry_time_ms(RETENTION_MS).saturating_sub(RETENTION_MS);
        self.months = self.months.split_off(&month_of(oldest_ms));
    }

    pub fn is_empty(&self) -> bool {
        self.months.is_empty()
    }

    /// Returns its periods, in a report without names. If it began before `own_since_ms`, it was an earlier
    /// owner's, and only the periods that began later are shown.
    pub fn report(
        &self,
        objective: Option<Objective>,
        own_since_ms: u64,
        now_ms: u64,
    ) -> RouteReport {
        let is_inherited = self.began_ms.is_some_and(|ms| ms < own_since_ms);
        let periods = |all: &BTreeMap<String, Counts>, name_of: fn(u64) -> String| {
            let shared = is_inherited.then(|| name_of(own_since_ms));
            let own = all.iter().rev().filter(|(name, _)| Some(*name) > shared.as_ref());
            Vec::from_iter(own.map(|(name, counts)| Period::new(name, counts.clone(), objective)))
        };

        let mut days = periods(&self.days, day_of);
        let first_day = first_budget_day(now_ms);
        days.retain(|day| day.name >= first_day);

        RouteReport {
            last_30_days: Period::new("", days.iter().map(|day| &day.outcomes).sum(), objective),
            months: periods(&self.months, month_of),
            days,
            ..RouteReport::default()
        }
    }
}
