//! Finds the queues in which new work waits for minutes. No request shows that harm.

use super::{Harm, HarmKind};
use crate::reader::Reader;
use crate::service_signals::SERVICE;
use std::collections::BTreeSet;
use synod_diagnose::{Evidence, EvidenceKind};
use synod_diagnose_comparison::{HISTORY_MS, SHARE_MIN};
use synod_diagnose_ranker::{CallGraph, HOLD_MS_MAX};
use synod_formats::format_age;
use synod_promql::Sample;
use synod_resources::QUEUES;

/// A shorter queue is no backlog.
const ITEMS_MIN: f64 = 100.0;
/// A queue must be watched for this long to know how fast it shrinks, ms.
const WATCHED_MS_MIN: i64 = 20_000;
/// A backlog harms if it would not be gone within this time, ms.
const WAIT_MS_MAX: f64 = 300_000.0;

/// Returns the first sample of the backlog that is going on, unless the queue has been about as long
/// within the earlier samples, or has always been shrinking fast enough.
fn start(samples: &[Sample]) -> Option<&Sample> {
    let first =
        samples.iter().rposition(|sample| sample.value < ITEMS_MIN).map_or(0, |index| index + 1);
    let (earlier, backlog) = samples.split_at(first);
    let start = backlog.first()?;

    // Each sample is judged, so that a backlog that has harmed does so until it is gone.
    let usual_peak = earlier.iter().map(|sample| sample.value).fold(0.0, f64::max);
    let mut peak = start;
    for sample in backlog {
        if sample.value > peak.value {
            peak = sample;
        }

        // A batch takes some seconds to arrive, and is judged from its peak.
        let watched_ms = sample.timestamp_ms - peak.timestamp_ms;
        let keeps_growing =
            watched_ms == 0 && sample.timestamp_ms - start.timestamp_ms >= 2 * WATCHED_MS_MIN;
        let has_lasted = watched_ms >= WATCHED_MS_MIN || keeps_growing;
        let is_slow = (peak.value - sample.value) * WAIT_MS_MAX <= sample.value * watched_ms as f64;
        if has_lasted && is_slow && SHARE_MIN * sample.value > usual_peak {
            return Some(start);
        }
    }
    None
}

/// Returns a harm for each backlog. The harm is that of the worker. Traces name it, and otherwise it
/// is the service that calls the broker and is called by nobody.
pub(super) fn find(reader: &Reader<'_>, graph: &CallGraph<'_>) -> Vec<Harm> {
    let long = QUEUES.into_iter().flat_map(|metric| {
        let long = reader.query(&format!("{metric} >= {ITEMS_MIN}"));
        long.into_iter().map(move |(labels, items)| (metric, labels, items))
    });
    let workers = |broker: &str| {
        let callers = graph.callers(broker).into_iter();
        BTreeSet::from_iter(callers.filter(|name| graph.callers(name).is_empty()))
    };

    let mut found = Vec::new();
    for (metric, labels, items) in long {
        let [broker, database, queue] = [SERVICE, "database", "queue"].map(|name| labels.get(name));
        let labels = [(SERVICE, broker), ("database", database), ("queue", queue)];

        // The window is longer than a day, so that it has the last run of a nightly batch.
        let from_ms = reader.now_ms.saturating_sub(HOLD_MS_MAX + HISTORY_MS);
        let series = reader.select(metric, &labels, from_ms);
        let mut samples = Vec::from_iter(series.into_iter().flat_map(|series| series.samples));
        samples.retain(|sample| sample.value.is_finite());
        samples.sort_by_key(|sample| sample.timestamp_ms);
        let Some(start) = start(&samples) else { continue };

        let mut workers = workers(broker);
        let worker = workers.pop_first().filter(|_| workers.is_empty() && metric == QUEUES[0]);
        let service = worker.unwrap_or(broker);
        let since_ms = start.timestamp_ms as u64;
        let age = format_age(reader.now_ms.saturating_sub(since_ms));

        let rest = format!(
            "has a backlog of {items} items, and had {} when that began {age} ago",
            start.value
        );
        let fact = Evidence::quoting(EvidenceKind::Behaviour, "a queue", broker, queue, &rest);
        let description = format!("new work for {service} waits behind {items} items");

        let mut harm = Harm::new(HarmKind::Backlog, service, since_ms, description);
        harm.facts.push(fact.pointing_to(service).since(since_ms).with_label("a backlog"));
        found.push(harm);
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;
    use synod_promql::{Labels, Matcher, NAME, Series, SeriesSource, all_match};

    /// The lengths of a queue, 10 s apart.
    struct Lengths<'a>(&'a [u32]);

    impl SeriesSource for Lengths<'_> {
        fn select(&self, matchers: &[Matcher], from: i64, to: i64) -> Result<Vec<Series>, String> {
            let all = self.0.iter().zip((0..).step_by(10_000));
            let all =
                all.map(|(items, timestamp_ms)| Sample { timestamp_ms, value: f64::from(*items) });
            let samples = all.filter(|sample| (from..=to).contains(&sample.timestamp_ms));

            let labels = Labels::new([(NAME, QUEUES[0]), (SERVICE, "redis"), ("queue", "celery")]);
            let is_selected = all_match(matchers, &labels);
            Ok(Vec::from_iter(is_selected.then(|| Series::new(labels, samples.collect()))))
        }
    }

    #[test]
    fn queue_harms_if_it_is_unusually_long_and_shrinks_slowly() {
        let graph = CallGraph::new([("nginx", "web"), ("web", "redis"), ("worker", "redis")]);

        for (case, lengths, is_harm) in [
            ("starved", &[900, 890, 880][..], true),
            ("falling behind", &[0, 110, 130, 150, 170, 190], true),
            ("nearly through", &[900, 890, 880, 500, 120], true),
            ("just arrived", &[0, 900, 890], false),
            ("a quick batch", &[0, 900, 700, 500, 300], false),
            ("a usual batch", &[800, 0, 900, 890, 880], false),
            ("gone", &[900, 890, 880, 50], false),
        ] {
            let source = Lengths(lengths);
            let reader = Reader::new(&source, 10_000 * (lengths.len() as u64 - 1));

            let harmed = Vec::from_iter(find(&reader, &graph).into_iter().map(|harm| harm.service));
            assert_eq!(harmed, Vec::from_iter(is_harm.then_some("worker")), "{case}");
        }
    }
}
