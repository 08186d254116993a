//! Reads a service's requests by page and time.

use crate::reader::Reader;
use crate::service_signals::{REQUEST_SECONDS, REQUESTS, SERVICE};
use std::collections::BTreeMap;
use std::iter::Sum;
use synod_diagnose::Aspect;
use synod_diagnose_comparison::{Step, ratio};

/// The time that is read. A site that is too quiet for it has only its probes, ms.
pub(crate) const PERIOD_MS: u64 = 1_800_000;
/// The nodes report once in each step, ms.
const STEP_MS: u64 = 5_000;

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Counts {
    pub requests: f64,
    /// Those with a 5xx status, and with a 4xx status.
    pub failed: f64,
    pub refused: f64,
    /// Those whose clients have left. They count as refused, but were slow, and not wrong.
    pub abandoned: f64,
    /// Those that `seconds` includes. A slow query of a nightly report harms no client.
    pub timed: f64,
    pub seconds: f64,
}

/// The requests by the start of their step.
pub(crate) type Timeline = BTreeMap<u64, Counts>;

impl Counts {
    pub fn successes(&self) -> f64 {
        self.requests - self.failed - self.refused
    }

    /// Returns the amount of an aspect's harm, and the requests that it is spread over.
    pub fn parts(&self, aspect: Aspect) -> (f64, f64) {
        match aspect {
            Aspect::Latency => (self.seconds, self.timed),
            Aspect::Refusals => ((self.refused - self.abandoned).max(0.0), self.requests),
            _ => (self.failed, self.requests),
        }
    }

    /// Returns a share of the requests, or their mean time.
    pub fn level(&self, aspect: Aspect) -> f64 {
        let (amount, requests) = self.parts(aspect);
        ratio(amount, requests)
    }
}

impl<'a> Sum<&'a Counts> for Counts {
    fn sum<I: Iterator<Item = &'a Counts>>(all: I) -> Counts {
        all.fold(Counts::default(), |sum, more| Counts {
            requests: sum.requests + more.requests,
            failed: sum.failed + more.failed,
            refused: sum.refused + more.refused,
            abandoned: sum.abandoned + more.abandoned,
            timed: sum.timed + more.timed,
            seconds: sum.seconds + more.seconds,
        })
    }
}

pub(crate) fn sum(timeline: &Timeline, from_ms: u64, to_ms: u64) -> Counts {
    timeline.range(from_ms.min(to_ms)..to_ms).map(|(_, counts)| counts).sum()
}

pub(crate) fn steps(timeline: &Timeline, aspect: Aspect) -> Vec<Step> {
    let measured = timeline.iter().filter(|(_, counts)| counts.parts(aspect).1 > 0.0);
    measured.map(|(at_ms, counts)| Step { at_ms: *at_ms, value: counts.level(aspect) }).collect()
}

pub(crate) fn step_of(at_ms: u64) -> u64 {
    at_ms - at_ms % STEP_MS
}

/// Returns a service's requests to each page, and under an empty name all of them.
pub(crate) fn read(reader: &Reader<'_>, service: &str) -> BTreeMap<String, Timeline> {
    let none = Counts::default();
    let metrics = [
        (REQUESTS, Counts { requests: 1.0, ..none }),
        ("synod_service_requests_abandoned_total", Counts { abandoned: 1.0, ..none }),
        ("synod_service_request_seconds_count", Counts { timed: 1.0, ..none }),
        (REQUEST_SECONDS, Counts { seconds: 1.0, ..none }),
        ("synod_service_request_paths_total", Counts { requests: 1.0, timed: 1.0, ..none }),
        ("synod_service_request_path_seconds_total", Counts { seconds: 1.0, ..none }),
        ("synod_service_request_path_errors_total", none),
    ];

    let mut timelines = BTreeMap::from([(String::new(), Timeline::new())]);
    let from_ms = reader.now_ms.saturating_sub(PERIOD_MS);
    for (metric, unit) in metrics {
        let by = ["path", "code_class", "protocol"];
        for ([page, class, protocol], counter) in
            reader.counters(metric, &[(SERVICE, service)], by, from_ms)
        {
            // Like their time, a database's rejected queries are its callers' own matter.
            let is_web = f64::from(protocol.is_empty());
            let timeline = timelines.entry(page).or_default();

            for (at_ms, amount) in counter.increases {
                let counts = timeline.entry(step_of(at_ms)).or_default();
                counts.requests += amount * unit.requests;
                counts.abandoned += amount * unit.abandoned;
                counts.failed += amount * f64::from(class == "5xx");
                counts.refused += amount * f64::from(class == "4xx") * is_web;
                counts.timed += amount * unit.timed * is_web;
                counts.seconds += amount * unit.seconds * is_web;
            }
        }
    }
    timelines
}
