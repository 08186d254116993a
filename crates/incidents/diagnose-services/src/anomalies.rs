//! Lists what is unusual about the services that are in no incident.

use crate::activity::Activity;
use crate::digests::Digests;
use crate::evidence::{changes, processes, resources};
use crate::reader::Reader;
use crate::round::Scene;
use crate::service_signals::{ERROR_SIGNAL, LOGGED_ERRORS, SERVICE};
use crate::{EXAMINED_MAX, SHOWN_MAX, WINDOW};
use std::collections::{BTreeMap, BTreeSet};
use synod_diagnose::{Evidence, EvidenceKind, ServiceVerdict};
use synod_diagnose_comparison::LEAD_MS;

/// The errors in a minute that are worth listing.
const STEADY_ERRORS_MIN: f64 = 20.0;

/// Describes the services that log errors all the time. Those of a first release have no baseline, so
/// nothing else would mention them.
fn steady_errors(reader: &Reader<'_>) -> Vec<Evidence> {
    let [minute, now] = [&format!("{LEAD_MS}ms"), WINDOW]
        .map(|window| format!("sum by ({SERVICE}) (increase({LOGGED_ERRORS}[{window}]))"));

    let rows = reader.query(&format!("{minute} >= {STEADY_ERRORS_MIN} and {now} > 0"));
    let facts = rows.iter().map(|(labels, count)| {
        let service = labels.get(SERVICE);
        let words = format!("{ERROR_SIGNAL} of {service} is {count:.0} a minute");
        Evidence::new(EvidenceKind::ErrorRate, service, words).with_surprise(0.0)
    });
    facts.collect()
}

/// Returns the anomalies that neither the detection nor the ranker has.
pub(crate) fn find(reader: &Reader<'_>, digests: &Digests, activity: &Activity) -> Vec<Evidence> {
    let services = BTreeSet::from_iter(digests.tasks.iter().map(|task| &task.job));
    let inside = services.into_iter().flat_map(|service| {
        let stopped = processes::stopped(digests, service, u64::MAX);
        let queue = processes::accept_queue(digests, service);
        stopped.into_iter().chain(queue).chain(resources::greedy(digests, activity, service))
    });
    inside.chain(steady_errors(reader)).collect()
}

/// Returns the first few anomalies of each service that is neither stopped nor part of a verdict.
/// One with a start is followed by the change before it.
pub(crate) fn list(
    all: Vec<Evidence>,
    verdicts: &[ServiceVerdict],
    scene: &Scene<'_>,
) -> Vec<Evidence> {
    let mut by_service = BTreeMap::<String, Vec<Evidence>>::new();
    for fact in all {
        let own = by_service.entry(fact.subject.clone()).or_default();
        let is_repeated =
            fact.kind == EvidenceKind::ErrorRate && own.iter().any(|other| other.kind == fact.kind);
        if !is_repeated && own.len() < SHOWN_MAX {
            own.push(fact);
        }
    }

    by_service.retain(|service, _| {
        let is_told = verdicts.iter().any(|verdict| verdict.candidates.contains(service));
        !is_told && scene.jobs.get(service).is_none_or(|job| !job.is_stopped)
    });

    let describe = |fact: Evidence| match fact
        .since_ms
        .and_then(|at_ms| changes::latest(scene, &fact.subject, at_ms))
    {
        Some(change) => fact.followed_by(change),
        None => fact,
    };
    by_service.into_values().take(EXAMINED_MAX).flatten().map(describe).collect()
}
