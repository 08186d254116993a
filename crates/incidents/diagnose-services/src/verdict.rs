//! Makes the verdict on a case: gathers the facts that may show its origin, chooses that, and gathers
//! the facts about it.

use crate::case::Case;
use crate::detect::HarmKind;
use crate::evidence::{
    attempts, capacity, changes, comparison, conditions, databases, errors, holds, processes,
    resources, statements,
};
use crate::messages::is_about_peer;
use crate::round::Scene;
use crate::service_signals::used_resources;
use crate::{EXAMINED_MAX, SHOWN_MAX, origin};
use std::collections::BTreeSet;
use synod_diagnose::{
    Evidence, EvidenceKind, Fingerprint, ONSET_ERROR_MS, RUNNERS_UP_MAX, ServiceVerdict, is_outside,
};
use synod_jobs::DEFAULT_APPLICATION;

/// Maximum facts that one source adds to a verdict.
const SOURCE_FACTS_MAX: usize = 8;

/// Returns the origin, then the ranker's next suspects, and then the other affected services.
fn candidates(case: &Case, scene: &Scene<'_>, origin: &str) -> Vec<String> {
    let suspects = scene.suspects.iter().map(|suspect| &suspect.service);
    let others = suspects.filter(|name| *name != origin && case.related.contains(*name));

    let mut seen = BTreeSet::new();
    let all = [origin]
        .into_iter()
        .chain(others.take(RUNNERS_UP_MAX).chain(&case.affected).map(String::as_str));
    all.filter(|name| seen.insert(*name)).map(String::from).collect()
}

/// Returns the affected services that no known call links to the origin.
fn unlinked<'c>(case: &'c Case, scene: &Scene<'_>, origin: &str) -> Option<&'c String> {
    let linked = scene.graph.linked(origin);
    case.affected.iter().find(|name| *name != origin && !linked.contains(name.as_str()))
}

/// Describes the machine that is lost, the callers that suffer, and what cannot be seen.
fn surroundings(case: &Case, scene: &Scene<'_>, origin: &str) -> Vec<Evidence> {
    let mut facts = Vec::from_iter(case.lost_machine.as_ref().map(|machine| {
        let words =
            format!("the machine {machine} stopped reporting around the time of this incident");
        Evidence::new(EvidenceKind::Outage, origin, words)
    }));

    let above = scene.graph.upstream(origin);
    let callers = case.affected.iter().filter(|name| above.contains(name.as_str()));
    facts.extend(callers.take(SHOWN_MAX).map(|caller| {
        let words = format!("{caller} depends on {origin}, and is affected");
        Evidence::new(EvidenceKind::Symptom, origin, words).naming(caller).with_surprise(1.0)
    }));

    let is_run = scene.activity.absent_ms(origin).is_some();
    let gaps = [
        (
            unlinked(case, scene, origin).is_some(),
            "whether the affected services call each other".into(),
        ),
        (is_outside(origin), format!("anything inside {origin}")),
        (!is_outside(origin) && !is_run, format!("the resources that {origin} uses")),
        (is_run && scene.usage(origin).is_none(), format!("how {origin} behaves when healthy")),
        (!case.kind().is_of_requests(), "how much work is delayed or lost".into()),
    ];
    let gaps = gaps.into_iter().filter(|(applies, _)| *applies);
    facts.extend(gaps.map(|(_, gap)| Evidence::new(EvidenceKind::BlindSpot, origin, gap)));
    facts
}

/// Returns whether independent signs agree: the origin is harmed itself, the ranker puts it first, and the
/// strongest of all facts is a cause within it.
fn is_probable(case: &Case, scene: &Scene<'_>, origin: &str, facts: &[Evidence]) -> bool {
    let mut facts = facts.to_vec();
    Evidence::rank(&mut facts, None, case.since_ms);

    let is_own_cause = |fact: &Evidence| {
        let is_passed_on = fact.kind == EvidenceKind::Error && is_about_peer(&fact.quote);
        let is_late = fact.weight(case.since_ms) < fact.weight(u64::MAX);

        // A hang is what remains when nothing else is seen.
        fact.kind.is_cause()
            && fact.kind != EvidenceKind::Hang
            && fact.is_owned_by(origin)
            && fact.subject == origin
            && !is_passed_on
            && !is_late
    };

    // The harm of the headline may be that of a second fault.
    let is_one_fault = case.harms[0].since_ms <= case.since_ms + ONSET_ERROR_MS;

    is_one_fault
        && case.affects(origin)
        && case.ranked.as_deref() == Some(origin)
        && case.lost_machine.is_none()
        && unlinked(case, scene, origin).is_none()
        && facts.first().is_some_and(is_own_cause)
}

fn fingerprint(scene: &Scene<'_>, candidates: &[String], headline: &str) -> Fingerprint {
    let suspects =
        candidates.iter().take(1 + RUNNERS_UP_MAX).filter_map(|name| scene.suspect(name));
    let deviations = Fingerprint::from_iter(suspects.flat_map(|one| one.fingerprint.clone()));
    if deviations.is_empty() { [(headline.to_owned(), 1)].into() } else { deviations }
}

/// Returns the jobs whose changes may matter.
fn related_jobs(case: &Case, scene: &Scene<'_>, origin: &str) -> BTreeSet<String> {
    // The jobs without an application have nothing to do with each other.
    let application =
        scene.application_of(case, origin).filter(|name| *name != DEFAULT_APPLICATION);
    let siblings = scene.jobs.iter().filter(|(_, job)| Some(&*job.application) == application);

    let siblings = siblings.map(|(name, _)| name).take(EXAMINED_MAX);
    case.related.iter().chain(siblings).cloned().chain([origin.into()]).collect()
}

pub(crate) fn make(case: &Case, scene: &Scene<'_>) -> ServiceVerdict {
    let of_each = |source: fn(&Case, &Scene<'_>, &str) -> Vec<Evidence>| {
        Vec::from_iter(case.related.iter().flat_map(|service| source(case, scene, service)))
    };

    // Of equally strong facts, the earlier source leads. What has run out causes the others.
    let obstacles =
        [resources::find, processes::find, databases::find, holds::find, attempts::find]
            .map(of_each);
    let quotes = errors::find(case, scene);
    let explanation = comparison::explain(case, scene, &quotes);

    let (origin, trail) = origin::choose(case, scene, (&quotes, &explanation), &obstacles.concat());
    let candidates = candidates(case, scene, &origin);
    let (errors, logged) = errors::describe(case, scene, &origin, quotes);

    let deviations = candidates.iter().map(|name| {
        // The harm says as much. Of a runner-up, a symptom is why it is one.
        let is_told = *name == origin
            && case.harms.iter().any(|harm| harm.service == origin && harm.kind.is_of_requests());
        let own = scene.deviations(name).iter().cloned();
        Vec::from_iter(own.filter(|fact| !is_told || fact.kind != EvidenceKind::Symptom))
    });
    let sources = [
        surroundings(case, scene, &origin),
        changes::find(case, scene, &origin),
        explanation.facts,
        logged,
        statements::find(case, scene, &origin),
        of_each(conditions::find),
        Vec::from_iter(trail),
    ];

    let mut facts = Vec::from_iter(case.harms.iter().flat_map(|harm| harm.facts.clone()));
    for mut found in obstacles.into_iter().chain(sources).chain(deviations) {
        Evidence::rank(&mut found, Some(&origin), case.since_ms);
        found.dedup();
        facts.extend(found.into_iter().take(SOURCE_FACTS_MAX));
    }
    facts.extend(capacity::examine(case, scene, &origin, &facts));

    let headline = case.kind().headline(case.entry());
    let [key_prefixes, buckets] = ["key", "bucket"].map(|resource| {
        let used = scene.reader.query(&used_resources(&origin, resource));
        Vec::from_iter(used.iter().map(|(labels, _)| labels.get("name").to_owned()))
    });

    ServiceVerdict {
        is_probable: is_probable(case, scene, &origin, &facts),
        is_slow: case.kind() == HarmKind::Slowness,
        is_mild: case.harms.iter().all(|harm| harm.is_mild),
        lost_machine: case.lost_machine.clone().unwrap_or_default(),
        affected: case.affected.clone(),
        since_ms: case.since_ms,
        fingerprint: fingerprint(scene, &candidates, &headline),
        related: related_jobs(case, scene, &origin),
        origin,
        candidates,
        headline,
        facts,
        errors,
        key_prefixes,
        buckets,
        ..ServiceVerdict::default()
    }
}
