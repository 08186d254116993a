//! Finds the services that keep logging an error which calm times lack. That is the only harm that a
//! worker shows.

use super::runs::Runs;
use super::{Harm, HarmKind};
use crate::messages::is_muted;
use crate::reader::Reader;
use crate::service_signals::{LOGGED_ERRORS, SERVICE, THREADS};
use crate::{EXAMINED_MAX, NEAR_MS};
use std::collections::{BTreeMap, BTreeSet};
use synod_diagnose::Aspect;
use synod_diagnose_comparison::{Counter, HISTORY_MS, RISE_FACTOR, RunTest, Step};
use synod_diagnose_ranker::{CallGraph, ROUND_MS};
use synod_jobs::logs::ErrorExample;

const TEST: RunTest = RunTest { slack: 0.0, ceiling: None };

/// Returns the occurrences of each of a service's errors, by its ID.
pub(crate) fn read(
    reader: &Reader<'_>,
    service: &str,
    examples: &[(bool, ErrorExample)],
    from_ms: u64,
) -> BTreeMap<[String; 1], Counter> {
    let mut counters = reader.counters(LOGGED_ERRORS, &[(SERVICE, service)], ["error"], from_ms);

    // An error is not new if it was routine under the ID without its cause.
    for (_, example) in examples.iter().filter(|(_, example)| example.service == service) {
        let outer = example.outer_id.clone().and_then(|id| counters.get(&[id]).cloned());
        if let Some((own, mut outer)) =
            counters.get_mut(std::array::from_ref(&example.id)).zip(outer)
        {
            outer.increases.retain(|(at_ms, _)| Some(*at_ms) < own.first_ms);
            own.merge(outer);
        }
    }
    counters
}

/// Returns a step for each round since `from_ms`.
fn steps(counter: &Counter, from_ms: u64, now_ms: u64) -> Vec<Step> {
    let rounds = now_ms.saturating_sub(from_ms) / ROUND_MS;
    let step = |age: u64| Step { at_ms: now_ms - (age + 1) * ROUND_MS, value: 0.0 };

    let mut steps = Vec::from_iter((0..rounds).map(step));
    for (at_ms, count) in &counter.increases {
        if let Some(step) = steps.get_mut((now_ms.saturating_sub(*at_ms) / ROUND_MS) as usize) {
            step.value += count;
        }
    }
    steps.reverse();
    steps
}

pub(super) fn find(
    reader: &Reader<'_>,
    runs: &mut Runs,
    graph: &CallGraph<'_>,
    examples: &[(bool, ErrorExample)],
) -> Vec<Harm> {
    let now_ms = reader.now_ms;
    let rising = format!("sum by ({SERVICE}) (increase({LOGGED_ERRORS}[{NEAR_MS}ms])) > 0");
    let rising = reader.query(&format!("topk({EXAMINED_MAX}, {rising})"));

    let mut harms = Vec::new();
    for service in BTreeSet::from_iter(rising.iter().map(|(labels, _)| labels.get(SERVICE))) {
        // A database logs its callers' mistakes, such as duplicate keys. If they matter, the callers log them too.
        if graph.callees(service).is_empty() && !graph.callers(service).is_empty() {
            continue;
        }

        let from_ms = now_ms.saturating_sub(HISTORY_MS);
        let running = reader.total(THREADS, &[(SERVICE, service)], from_ms);
        let Some(observed_ms) = running.first_ms else { continue };

        let mut own = Vec::new();
        for ([id], counter) in read(reader, service, examples, from_ms) {
            let is_this = |error: &ErrorExample| error.service == service && error.id == id;
            if examples.iter().any(|example| is_this(&example.1) && is_muted(example)) {
                continue;
            }

            let key = (service, Aspect::Work, id.as_str());
            let found = runs.find(key, TEST, &steps(&counter, observed_ms, now_ms));
            let Some(found) =
                found.filter(|one| one.is_known || RISE_FACTOR * one.run.density >= 1.0)
            else {
                continue;
            };
            runs.keep(key, found);

            let count = counter.sum(&(found.since_ms..u64::MAX));
            let words = format!(
                "some work of {service} probably fails: it has logged one error {count:.0} times"
            );
            let before = counter.sum(&(0..found.since_ms));
            let calm_ms = found.since_ms.saturating_sub(observed_ms).max(ROUND_MS);
            let usual = (before > 0.0).then_some(before * 1e3 / calm_ms as f64);

            let harm = Harm::new(HarmKind::Errors, service, found.since_ms, words);
            own.push(Harm { part: id, usual, ..harm });
        }
        harms.extend(own.into_iter().min_by_key(|harm| harm.since_ms));
    }
    harms
}
