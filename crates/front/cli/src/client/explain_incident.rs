//! Formats one incident of a diagnosis, in five lines or in full. Names and reasons are untrusted, so
//! they are escaped.

use super::explain::{format_change, format_date, labelled};
use std::collections::BTreeSet;
use synod_cli_base::{printable, scoped};
use synod_diagnose::{Cause, EvidenceKind, Incident, ReportedCause, TOP_FACTS};

fn block<'a>(label: &str, lines: impl IntoIterator<Item = &'a String>) -> String {
    labelled(label, 5, lines.into_iter().map(|line| printable(line)))
}

fn title(incident: &Incident<ReportedCause>) -> String {
    let since = incident.since_ms.map(|since| format!(", since {} UTC", format_date(since)));
    let certainty = incident.certainty.as_str();
    format!("{} ({certainty}{})", printable(&incident.summary), since.unwrap_or_default())
}

fn action(incident: &Incident<ReportedCause>) -> String {
    block("do", [&scoped(&incident.remedy)])
}

/// Formats all errors, evidence and changes.
pub(super) fn format_full(incident: &Incident<ReportedCause>) -> String {
    let errors = Vec::from_iter(incident.context.errors.iter().map(ToString::to_string));
    let changes = incident.context.all_changes().map(format_change);

    // A line begins with its time, so the set also sorts them.
    let changes = BTreeSet::from_iter(changes);

    // The likeliest cause comes first, whether it is an error or not.
    let mut facts = [block("error", &errors), block("why", &incident.evidence)];
    if incident.context.has_cause && incident.context.top_facts.first() == incident.evidence.first()
    {
        facts.reverse();
    }

    [
        title(incident) + "\n",
        block("harm", [&incident.impact]),
        facts.concat(),
        labelled("after", 5, changes.into_iter()),
        action(incident),
    ]
    .concat()
}

/// Formats the cause, the harm and the action, with three facts in all.
pub(super) fn format_brief(incident: &Incident<ReportedCause>) -> String {
    let is_ranked = incident.cause == ReportedCause::Known(Cause::ClientsSuffer);

    // Not every incident has ranked facts.
    let mut facts = incident.context.top_facts.clone();
    if facts.is_empty() {
        let error = incident.context.errors.first().map(ToString::to_string);
        facts.extend(error.into_iter().chain(incident.evidence.iter().cloned()));
    }

    // A verdict has its own fact about a release, and a first deployment precedes everything.
    let has_release = incident.context.facts.iter().any(|fact| fact.kind == EvidenceKind::Release);
    let change = incident.context.change.iter().filter(|change| {
        let is_first = is_ranked && change.is_new == Some(true);
        !has_release && !is_first
    });
    let change = change.map(format_change).next();
    facts.truncate(TOP_FACTS - change.iter().count());

    // The title of any other incident is its cause.
    let has_lead = is_ranked || incident.context.has_cause;
    let (lead, others) = facts.split_at(facts.len().min(usize::from(has_lead)));

    let beginning = match lead {
        [cause] if incident.context.has_cause => {
            let harm = format!("{}: {}", title(incident), printable(&incident.impact));
            format!("Suspected cause: {}\n  harm  {harm}\n", printable(cause))
        }
        _ => title(incident) + "\n" + &block("why", lead) + &block("harm", [&incident.impact]),
    };

    [
        beginning,
        block(if has_lead { "also" } else { "why" }, others),
        labelled("after", 5, change.into_iter()),
        action(incident),
    ]
    .concat()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    fn incident(fields: Value) -> Incident<ReportedCause> {
        let mut json = json!({
            "cause": "clients suffer", "node": "web", "what": "title", "certainty": "likely", "harm": "slow",
            "evidence": ["a", "b", "c", "d"], "remedy": "restart",
            "errors": [{"service": "web", "message": "KeyError", "count": 1}],
        });
        json.as_object_mut().unwrap().extend(fields.as_object().unwrap().clone());
        serde_json::from_value(json).unwrap()
    }

    #[test]
    fn verdict_has_five_lines_and_begins_with_its_cause() {
        let ranked = incident(json!({"top_facts": ["b", "a", "c"], "has_cause": true}));
        let expected = "Suspected cause: b\n  harm  title (likely): slow\n  also  a\n        c\n  do    restart\n";
        assert_eq!(format_brief(&ranked), expected);
    }

    #[test]
    fn fact_that_explains_nothing_by_itself_is_not_called_the_cause() {
        let ranked = incident(json!({"top_facts": ["b", "a", "c"]}));
        let expected =
            "title (likely)\n  why   b\n  harm  slow\n  also  a\n        c\n  do    restart\n";
        assert_eq!(format_brief(&ranked), expected);

        let full = format_full(&ranked);
        assert!(full.contains("  error web: KeyError") && full.contains("        d\n"), "{full}");
    }

    #[test]
    fn incident_without_ranked_facts_begins_with_its_error() {
        let brief = format_brief(&incident(json!({})));
        assert!(brief.contains("  why   web: KeyError (once)\n  harm"), "{brief}");
        assert_eq!(brief.lines().count(), 6);
    }

    #[test]
    fn suspect_change_takes_the_place_of_the_last_fact_unless_a_fact_has_it() {
        let change = json!({"at_ms": 0, "kind": "key", "thing": "k", "what": "A key was changed"});

        let brief = format_brief(&incident(json!({"change": change})));
        assert!(brief.contains("  also  a\n  after 1970"), "{brief}");

        let released = incident(json!({"change": change, "facts": [{"kind": "release"}]}));
        assert!(!format_brief(&released).contains("after"));
    }
}
