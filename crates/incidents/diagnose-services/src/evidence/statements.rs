//! Finds the database statements that have begun to fail, or to take more of their caller's time.

use super::{databases, error_codes};
use crate::SHOWN_MAX;
use crate::case::Case;
use crate::round::Scene;
use crate::service_signals::{CALLER, REQUEST_SECONDS, REQUESTS, SERVICE};
use crate::statements::{STATEMENT_CALLS, STATEMENT_ERRORS, STATEMENT_SECONDS};
use std::collections::BTreeSet;
use synod_diagnose::{Evidence, EvidenceKind};
use synod_diagnose_comparison::{PIECES_MIN, RISE_FACTOR, Shift, ratio};
use synod_diagnose_ranker::{Unit, surprise};

/// A statement is a cause from this share of its caller's extra time on. What waits behind it takes the rest.
const CAUSE_SHARE: f64 = 0.05;

/// One shape that a caller sends to a database.
struct Statement<'a> {
    caller: &'a str,
    database: &'a str,
    shape: &'a str,
    calls: Shift,
    seconds: Shift,
    /// The caller's requests.
    requests: Shift,
}

fn format_count(value: f64) -> String {
    Unit::Number("").format(value)
}

impl Statement<'_> {
    fn fact(&self, change: &str, factor: f64, label: &str) -> Evidence {
        let caller = self.caller;
        Evidence::new(EvidenceKind::Behaviour, caller, format!("a statement of {caller} ("))
            .with_quote(self.shape, format!(") {change}"))
            .pointing_to(self.database)
            .with_surprise(surprise(factor))
            .with_label(label)
    }

    /// Returns its caller's requests as a multiple of the usual ones.
    fn traffic(&self) -> f64 {
        let is_known = self.requests.usual > 0.0 && self.requests.now > 0.0;
        if is_known { self.requests.now / self.requests.usual } else { 1.0 }
    }

    fn failure(&self, code: &str, errors: Shift) -> Option<Evidence> {
        let factor = errors.factor() / ratio(self.calls.now, self.calls.usual).max(1.0);
        if factor <= RISE_FACTOR || errors.count < PIECES_MIN || errors.now == 0.0 {
            return None;
        }

        let new = if errors.is_new { ", new" } else { "" };
        let reason =
            error_codes::meaning(code).map_or(String::new(), |text| format!(", because {text}"));
        let change =
            format!("fails in {} with {code} ({} times{new}){reason}", self.database, errors.count);
        Some(self.fact(&change, factor, "a failing statement"))
    }

    /// Describes how it has become more expensive.
    fn slowdown(&self) -> Option<Evidence> {
        let Statement { database, calls, seconds, requests, .. } = *self;
        let [usual_mean, mean] = [ratio(seconds.usual, calls.usual), ratio(seconds.now, calls.now)];
        let [usual_time, time] = [usual_mean, mean].map(|mean| Unit::Seconds.format(mean));

        let (unit, usual_rate, rate) = match requests.usual > 0.0 && requests.now > 0.0 {
            true => ("request", calls.usual / requests.usual, calls.now / requests.now),
            false => ("second", calls.usual, calls.now),
        };
        let times = format!("{} times per {unit}", format_count(rate));

        if calls.is_new {
            let change = format!("is new: it is sent to {database} {times}, and takes {time}");
            let fact = self.fact(&change, f64::INFINITY, "a new statement");
            Some(Evidence { since_ms: calls.since_ms, ..fact })
        } else if mean > RISE_FACTOR * usual_mean && usual_mean > 0.0 {
            let change = format!("takes {time} in {database}, usually {usual_time}");
            Some(self.fact(&change, mean / usual_mean, "a slow statement"))
        } else {
            let change =
                format!("is sent to {database} {times}, usually {}", format_count(usual_rate));
            let is_frequent = rate > (RISE_FACTOR * usual_rate).max(usual_rate + 1.0);
            is_frequent.then(|| self.fact(&change, rate / usual_rate, "a frequent statement"))
        }
    }
}

/// Returns the facts about a caller's statements, each with the seconds per second that it costs.
fn of_caller(case: &Case, scene: &Scene<'_>, caller: &str) -> Vec<(f64, Evidence)> {
    let reader = scene.reader;
    let periods = &case.periods;
    let from_ms = periods.start_ms();
    let sent = [(CALLER, caller)];
    let [calls, seconds] = [STATEMENT_CALLS, STATEMENT_SECONDS]
        .map(|metric| reader.counters(metric, &sent, [SERVICE, "statement"], from_ms));

    // Without earlier statements of the caller, every statement would be new.
    let periods = periods.covered_by(calls.values());
    if !periods.has_past() {
        return Vec::new();
    }

    let errors = reader.counters(STATEMENT_ERRORS, &sent, [SERVICE, "statement", "code"], from_ms);
    let [requests, served] = [REQUESTS, REQUEST_SECONDS]
        .map(|metric| periods.compare(&reader.total(metric, &[(SERVICE, caller)], from_ms)));

    let mut found = Vec::new();
    for (key @ [database, shape], counter) in &calls {
        let seconds = seconds.get(key).map(|counter| periods.compare(counter)).unwrap_or_default();
        let statement = Statement {
            caller,
            database,
            shape,
            calls: periods.compare(counter),
            seconds,
            requests,
        };

        let codes = errors.iter().filter(|(other, _)| other.starts_with(key));
        let mut failures = codes
            .filter_map(|([.., code], counter)| statement.failure(code, periods.compare(counter)));
        if let Some(failure) = failures.next() {
            found.push((f64::INFINITY, failure));
            continue;
        }

        // Whatever keeps one thread from its work can make any number of requests queue.
        let traffic = statement.traffic();
        let harm = Some(served.now - traffic * served.usual).filter(|extra| *extra > 0.0);
        let extra = seconds.now - traffic * seconds.usual;
        let is_large = extra >= CAUSE_SHARE * harm.unwrap_or(1.0).min(1.0);

        found.extend(statement.slowdown().filter(|_| extra > 0.0).map(|fact| match is_large {
            // Known statements that have become slow behind a new one are its victims.
            true if statement.calls.is_new => (f64::MAX, fact),
            true => (extra, fact),
            false => (extra, Evidence { kind: EvidenceKind::Context, ..fact.with_label("") }),
        }));
    }
    found
}

/// Returns the statements that the origin receives, and those that it or an affected service sends. Of
/// equally unusual ones, errors come first, and then what costs the most time.
pub(crate) fn find(case: &Case, scene: &Scene<'_>, origin: &str) -> Vec<Evidence> {
    let senders = case.affected.iter().map(String::as_str).chain([origin]);

    let mut found = Vec::new();
    for caller in BTreeSet::from_iter(senders.chain(scene.graph.callers(origin))) {
        let is_wanted = |fact: &Evidence| case.affects(caller) || fact.is_about(origin);
        found
            .extend(of_caller(case, scene, caller).into_iter().filter(|(_, fact)| is_wanted(fact)));
    }
    found.sort_by(|a, b| b.0.total_cmp(&a.0));

    let mut facts = Vec::from_iter(found.into_iter().map(|(_, fact)| fact));
    Evidence::rank(&mut facts, Some(origin), case.since_ms);

    let explain = |fact| match case.is_slow() {
        true => databases::with_full_scan(&scene.digests.databases, fact),
        false => fact,
    };
    facts.into_iter().take(SHOWN_MAX).map(explain).collect()
}
