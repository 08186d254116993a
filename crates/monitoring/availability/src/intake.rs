//! Finds the requests that are new in the samples of one route.
//!
//! It remembers the highest value of each counter, and not a time, because each node stamps a report by
//! its own clock.

use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use synod_api_records::availability::{Counts, Outcome};
use synod_formats::DAY_MS;
use synod_promql::Series;

/// How far back samples may be read. A counter is remembered for longer than that.
pub const CATCH_UP_MS: u64 = 15 * DAY_MS;
const MEMORY_MS: u64 = CATCH_UP_MS + DAY_MS;
const SOURCES_MAX: usize = 500;
/// The samples of one report have about the same time on all nodes.
const REPORT_MS: u64 = 2_000;

/// The counters that one balancer has begun at one time.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
struct Source {
    since_ms: u64,
    /// The time of its last request.
    used_ms: u64,
    totals: Counts,
}

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Intake {
    sources: BTreeMap<String, Source>,
    /// The past of an unknown source that began by this time may have been counted, or is not wanted.
    horizon_ms: u64,
}

impl Intake {
    /// Returns an intake that counts no request before a time.
    pub fn after(horizon_ms: u64) -> Intake {
        Intake { sources: BTreeMap::new(), horizon_ms }
    }

    /// Passes the new requests to `count`, each with the time of its report.
    pub fn read(&mut self, all: &[Series], count: &mut dyn FnMut(u64, Outcome, u64)) {
        let mut by_source = BTreeMap::<_, Vec<_>>::new();
        for Series { labels, samples, .. } in all {
            let Ok(since_ms) = labels.get("since").parse::<u64>() else { continue };
            let Ok(outcome) = labels.get("outcome").parse::<Outcome>() else { continue };

            let valid = samples.iter().filter(|sample| sample.value.is_finite());
            let points = valid.map(|one| (one.timestamp_ms as u64, outcome, one.value as u64));
            by_source.entry((since_ms, labels.get("balancer"))).or_default().extend(points);
        }

        let mut newest_ms = 0;
        for ((since_ms, balancer), points) in by_source {
            let Some(first_ms) = points.iter().map(|(at_ms, ..)| *at_ms).min() else { continue };
            newest_ms = newest_ms.max(first_ms);

            let name = format!("{balancer} {since_ms}");
            let has_past = !self.sources.contains_key(&name)
                && since_ms <= self.horizon_ms.max(first_ms.saturating_sub(MEMORY_MS));
            let new = || Source { since_ms, used_ms: first_ms, totals: Counts::default() };
            let source = self.sources.entry(name).or_insert_with(new);

            for (at_ms, outcome, value) in points {
                let total = source.totals.0.entry(outcome).or_default();
                let increase = value.saturating_sub(*total);
                *total += increase;

                if increase > 0 && !(has_past && at_ms < first_ms + REPORT_MS) {
                    source.used_ms = source.used_ms.max(at_ms);
                    count(at_ms, outcome, increase);
                }
            }
        }
        self.forget(newest_ms);
    }

    fn forget(&mut self, now_ms: u64) {
        let mut times_ms = Vec::from_iter(self.sources.values().map(|source| source.used_ms));
        times_ms.sort_unstable_by(|a, b| b.cmp(a));
        let oldest_ms = times_ms.get(SOURCES_MAX).copied().unwrap_or(0);
        let oldest_ms = oldest_ms.max(now_ms.saturating_sub(MEMORY_MS));

        for (_, source) in self.sources.extract_if(.., |_, source| source.used_ms <= oldest_ms) {
            self.horizon_ms = self.horizon_ms.max(source.since_ms);
        }
    }
}
