//! Says whether a route spends its error budget too fast, by the windows of Google's SRE workbook.

use crate::intake::Intake;
use std::collections::BTreeMap;
use synod_api_records::availability::{Counts, Objective};
use synod_promql::Series;

const MINUTE_MS: u64 = 60_000;
pub const WINDOW_MS_MAX: u64 = 360 * MINUTE_MS;

/// Windows, each with the burn rate at which it spends 2 % and 5 % of the budget of 30 days.
const WINDOWS: [(u64, f64); 2] = [(60 * MINUTE_MS, 14.4), (WINDOW_MS_MAX, 6.0)];
/// This last part of a window must burn too, so that an alert ends soon after its cause.
const RECENT_PART: u64 = 12;
/// With little traffic, one failure is a high rate. Fewer bad requests than these wake nobody.
const BAD_MIN: u64 = 10;

/// The last hours of one route.
pub struct Burn {
    intake: Intake,
    /// By the start of each minute.
    minutes: BTreeMap<u64, Counts>,
}

impl Burn {
    /// Returns a burn for the samples from a time on.
    pub fn new(from_ms: u64) -> Burn {
        Burn { intake: Intake::after(from_ms), minutes: BTreeMap::new() }
    }

    pub fn read(&mut self, series: &[Series], now_ms: u64) {
        self.intake.read(series, &mut |at_ms, outcome, count| {
            self.minutes.entry(at_ms - at_ms % MINUTE_MS).or_default().add(outcome, count);
        });
        self.minutes = self.minutes.split_off(&now_ms.saturating_sub(WINDOW_MS_MAX + MINUTE_MS));
    }

    fn last(&self, window_ms: u64, now_ms: u64) -> Counts {
        let start_ms = now_ms.saturating_sub(window_ms);
        self.minutes.range(start_ms - start_ms % MINUTE_MS..=now_ms).map(|(_, counts)| counts).sum()
    }

    /// Returns the burn rate of the last hour.
    pub fn rate(&self, objective: Objective, now_ms: u64) -> f64 {
        objective.burn_rate(&self.last(WINDOWS[0].0, now_ms))
    }

    /// Returns the burn rate of the shortest window that calls for an alert.
    pub fn alarming_rate(&self, objective: Objective, now_ms: u64) -> Option<f64> {
        WINDOWS.into_iter().find_map(|(window_ms, rate_max)| {
            // With a large budget, even a complete outage burns slowly.
            let rate_max = rate_max.min(f64::midpoint(1.0, 1.0 / objective.budget));
            let [all, recent] =
                [window_ms, window_ms / RECENT_PART].map(|ms| self.last(ms, now_ms));

            let rate = objective.burn_rate(&all);
            let burns = rate > rate_max && objective.burn_rate(&recent) > rate_max;
            (burns && objective.bad(&all) >= BAD_MIN).then_some(rate)
        })
    }
}
