//! Selects the errors and the log lines that began or surged with an incident.

use crate::case::Case;
use crate::detect::{self, HarmKind};
use crate::messages::{is_health_check, is_refusal, is_warning, repeats_status};
use crate::round::Scene;
use crate::service_signals::{LOG_LINES, SERVICE};
use std::cmp::Reverse;
use std::collections::BTreeSet;
use synod_diagnose::{Evidence, EvidenceKind, QuotedError, is_outside};
use synod_diagnose_comparison::{PIECES_MIN, SHARE_MIN, Shift};
use synod_diagnose_ranker::surprise;
use synod_jobs::logs::ErrorExample;

/// Maximum errors quoted of one service, and in one verdict.
const SERVICE_QUOTES_MAX: usize = 2;
const QUOTES_MAX: usize = 6;

pub(crate) struct Quote {
    pub error: QuotedError,
    fact: Evidence,
}

fn quotes_of(case: &Case, scene: &Scene<'_>, service: &str) -> Vec<Quote> {
    let examples = &scene.inputs.examples;
    let periods = &case.periods;
    let counters = detect::errors::read(scene.reader, service, examples, periods.start_ms());
    let periods = periods.covered_by(counters.values());

    let is_refusing = case.harms.iter().any(|harm| harm.kind == HarmKind::Refusals);
    let heeded = examples.iter().filter(|(is_ignored, error)| {
        let is_noise =
            is_health_check(&error.message) || !is_refusing && is_refusal(&error.message);
        error.service == service && !is_ignored && !is_noise
    });
    let shifts = heeded.filter_map(|(_, error)| {
        Some((error, periods.compare(counters.get(std::array::from_ref(&error.id))?)))
    });

    // No known call links a bystander to the incident, so only its new errors count.
    let counts = |shift: &Shift| shift.is_new || shift.now > 0.0 && case.related.contains(service);
    let mut risen = Vec::from_iter(shifts.filter(|(_, shift)| shift.has_risen() && counts(shift)));
    risen.sort_by_key(|(error, shift)| {
        Reverse((
            !repeats_status(&error.message),
            shift.now > 0.0,
            shift.is_new,
            shift.count as u64,
        ))
    });

    // Each instance has its own example of an error, and one exception may be raised in several places.
    let (mut ids, mut messages) = (BTreeSet::new(), BTreeSet::new());
    risen.retain(|(error, _)| ids.insert(&error.id) && messages.insert(&error.message));

    let goes_on = |(error, shift): &(&ErrorExample, Shift)| {
        shift.now > 0.0 && !repeats_status(&error.message)
    };
    let has_current = risen.iter().any(goes_on);
    let has_earlier =
        risen.iter().any(|entry| !goes_on(entry) && !repeats_status(&entry.0.message));

    let quotes = risen.iter().take(SERVICE_QUOTES_MAX).map(|entry @ (example, shift)| {
        let ErrorExample { service, id, message, location, .. } = (*example).clone();
        let count = shift.count as u64;
        let error = QuotedError { service, id, message, location, count, is_new: shift.is_new };

        let fact = Evidence { since_ms: shift.since_ms, ..error.evidence() }
            .with_surprise(surprise(shift.factor()));
        let fact = match goes_on(entry) {
            // The harm says as much.
            _ if repeats_status(&error.message) => fact.with_surprise(0.0).with_label(""),
            // A fault that has taken the place of a repaired one does not follow from the harm.
            true if has_earlier && !case.is_slow() => Evidence { since_ms: None, ..fact },
            false if has_current => Evidence { surprise: SHARE_MIN * fact.surprise, ..fact },
            _ => fact,
        };
        Quote { error, fact }
    });
    quotes.collect()
}

/// Returns the errors of the case's services and of their applications.
pub(crate) fn find(case: &Case, scene: &Scene<'_>) -> Vec<Quote> {
    let application = scene.application_of(case, case.entry());
    let is_near = |service: &&String| {
        case.related.contains(*service)
            || application.is_some() && scene.application(service) == application
    };

    let logging =
        BTreeSet::from_iter(scene.inputs.examples.iter().map(|(_, error)| &error.service));
    logging
        .into_iter()
        .filter(is_near)
        .flat_map(|service| quotes_of(case, scene, service))
        .collect()
}

/// Describes the log lines that the origin has begun to write, warnings first.
fn new_lines(case: &Case, scene: &Scene<'_>, origin: &str) -> Vec<Evidence> {
    let periods = &case.periods;
    let counters =
        scene.reader.counters(LOG_LINES, &[(SERVICE, origin)], ["template"], periods.start_ms());
    let periods = periods.covered_by(counters.values());

    let mut lines =
        Vec::from_iter(counters.iter().map(|([text], counter)| (text, periods.compare(counter))));
    lines.retain(|(text, shift)| {
        // Every line of a service that has just started is new, as is that of one which never logs.
        let signs = [periods.has_past(), is_warning(text), shift.count >= PIECES_MIN];
        let is_telling = signs.into_iter().filter(|sign| *sign).count() > 1;
        shift.is_new
            && shift.count > 0.0
            && is_telling
            && !text.starts_with('(')
            && !repeats_status(text)
    });
    lines.sort_by_key(|(text, shift)| Reverse((is_warning(text), shift.count as u64)));

    let describe = |(text, Shift { count, since_ms, .. }): (&String, Shift)| {
        let times = if count > 1.0 { format!("{count} times") } else { "once".into() };
        let (kind, label) = match is_warning(text) {
            true => (EvidenceKind::Behaviour, "a new warning"),
            false => (EvidenceKind::Context, ""),
        };

        let fact =
            Evidence::new(kind, origin, format!("a new log line of {origin} (")).with_label(label);
        Evidence { since_ms, ..fact.with_quote(text, format!(") has appeared {times}")) }
    };
    lines.into_iter().take(SERVICE_QUOTES_MAX).map(describe).collect()
}

/// Returns the errors to quote, those of the origin first, and all facts from the logs.
pub(crate) fn describe(
    case: &Case,
    scene: &Scene<'_>,
    origin: &str,
    mut quotes: Vec<Quote>,
) -> (Vec<QuotedError>, Vec<Evidence>) {
    quotes.sort_by_key(|Quote { error: QuotedError { service, .. }, .. }| {
        (service != origin, !case.affects(service), !case.related.contains(service))
    });
    quotes.truncate(QUOTES_MAX);

    let mut own = quotes.iter().map(|quote| &quote.error).filter(|error| error.service == origin);
    let is_mute = own.clone().next().is_none();
    let lines = match own.all(|error| repeats_status(&error.message)) {
        true => new_lines(case, scene, origin),
        false => Vec::new(),
    };

    // Only its callers' errors say how such an origin fails. Their timeouts say nothing new about a
    // service that is measured to be slow.
    let is_passed_on = is_mute
        && scene.graph.callees(origin).is_empty()
        && (!case.is_slow() || is_outside(origin));
    let callers = scene.graph.callers(origin);
    let (errors, facts): (_, Vec<_>) = quotes
        .into_iter()
        .map(|Quote { error, fact }| match is_passed_on && callers.contains(&&*error.service) {
            true => (error, fact.pointing_to(origin)),
            false => (error, fact),
        })
        .unzip();
    (errors, [facts, lines].concat())
}
