//! Counts the outcomes of a service's requests by route, for the routes' availability.
//!
//! **Invariant**: a series is never reset. Counters that begin anew have another label `since`.

use crate::admin::exposition::escape_label;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{PoisonError, RwLock};
use std::time::{Duration, Instant};
use synod_api_records::availability::{BOUNDS_MS, OUTCOMES, Outcome};
use synod_metrics::{Counter, Family, Format, MetricsPage, counter};

const FAMILY: &[Family] = &[counter(OUTCOMES, "Requests through a route, by failure or latency.")];
/// Maximum routes of all services together.
const ROUTES_MAX: usize = 500;
/// How long a route is reported after its last request.
const RETENTION: Duration = Duration::from_secs(6 * 3_600);

const LATER: usize = BOUNDS_MS.len();
const FAILED: usize = LATER + 1;

struct Tally {
    since_ms: u64,
    /// For each bound, then for later answers, and then for failures.
    counts: [Counter; FAILED + 1],
    /// The number of requests at the last report, and when it last changed.
    reported: (u64, Instant),
}

#[derive(Default)]
pub(crate) struct RouteOutcomes(RwLock<BTreeMap<String, Tally>>);

impl RouteOutcomes {
    /// Counts a request that was answered after some time, or has failed. `routes` counts the routes of
    /// all services.
    pub fn add(&self, route: &str, answered_us: Option<u64>, routes: &AtomicUsize) {
        let position = |us| BOUNDS_MS.partition_point(|ms| u64::from(*ms) * 1_000 < us);
        let index = answered_us.map_or(FAILED, position);

        if let Some(tally) = self.0.read().unwrap_or_else(PoisonError::into_inner).get(route) {
            return tally.counts[index].inc();
        }
        if routes.fetch_add(1, Relaxed) >= ROUTES_MAX {
            return;
        }

        let new = || Tally {
            since_ms: synod_clock::now_ms(),
            counts: Default::default(),
            reported: (0, Instant::now()),
        };
        let mut all = self.0.write().unwrap_or_else(PoisonError::into_inner);
        all.entry(route.into()).or_insert_with(new).counts[index].inc();
    }

    /// Drops the idle routes, adds the series of the others to `rows`, and returns their number.
    pub fn report(&self, service: &str, now: Instant, rows: &mut Vec<(String, u64)>) -> usize {
        let mut all = self.0.write().unwrap_or_else(PoisonError::into_inner);
        all.retain(|_, tally| {
            let total = tally.counts.iter().map(Counter::get).sum();
            if total != tally.reported.0 {
                tally.reported = (total, now);
            }
            now.saturating_duration_since(tally.reported.1) <= RETENTION
        });

        for (route, Tally { since_ms, counts, .. }) in &*all {
            let (service, route) = (escape_label(service), escape_label(route));
            let labels = format!(r#"service="{service}",route="{route}",since="{since_ms}""#);

            let outcomes =
                BOUNDS_MS.map(Outcome::Within).into_iter().chain([Outcome::Later, Outcome::Failed]);
            let seen =
                outcomes.zip(counts.iter().map(Counter::get)).filter(|(_, count)| *count > 0);
            rows.extend(
                seen.map(|(outcome, count)| (format!(r#"{labels},outcome="{outcome}""#), count)),
            );
        }
        all.len()
    }
}

pub(crate) fn render(rows: Vec<(String, u64)>) -> String {
    if rows.is_empty() {
        return String::new();
    }

    let mut page = MetricsPage::new(Format::Text);
    page.describe(FAMILY);
    page.samples(OUTCOMES, rows);
    page.into_text()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn request_counts_for_the_first_bound_that_it_meets_until_its_route_is_idle() {
        let (outcomes, routes) = (RouteOutcomes::default(), AtomicUsize::default());
        for answered_us in [Some(0), Some(5_000), Some(5_001), Some(u64::MAX), None] {
            outcomes.add("shop.example", answered_us, &routes);
        }

        let (now, mut rows) = (Instant::now(), Vec::new());
        assert_eq!(outcomes.report("web", now, &mut rows), 1);
        let counts =
            rows.iter().map(|(labels, count)| (labels.rsplit('"').nth(1).unwrap(), *count));
        assert_eq!(Vec::from_iter(counts), [("5ms", 2), ("10ms", 1), ("later", 1), ("failed", 1)]);

        assert_eq!(outcomes.report("web", now + 2 * RETENTION, &mut rows), 0);
    }
}
