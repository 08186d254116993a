//! Compares a service's spans during harm with those of calm times. It has no clock.

use std::collections::{BTreeMap, BTreeSet};
use synod_call_parser::{Dialect, shape};
use synod_diagnose::{Evidence, EvidenceKind};
use synod_diagnose_ranker::{Contrast, Work, contrast};
use synod_events::{Event, Span};
use synod_jobs::logs::template_of;

pub(super) const EXCEPTION: &str = "an exception";

/// A span is harmed if it takes this many times its usual time, and this much more.
const SLOWDOWN_MIN: f64 = 2.0;
const EXTRA_MS_MIN: f64 = 10.0;
/// A failure is routine unless it is this many times as frequent as in calm times.
const SURGE_MIN: f64 = 2.0;
/// Fewer spans have something in common by chance.
const SPANS_MIN: usize = 5;
/// An attribute is named if its share of the harm exceeds that of the other spans by this.
const CONTRAST_MIN: f64 = 0.7;
/// A sender can make a span its own ancestor.
const DEPTH_MAX: usize = 32;

/// A span, with what its children and its ancestors add.
struct Step {
    span: Span,
    weight: f64,
    /// The shape of its statement, or else its name.
    operation: String,
    /// The time that it did not spend in its children.
    own_ms: f64,
    /// Whether it has failed, and none of its children has.
    is_first_failure: bool,
    /// Its exception or the nearest ancestor's: without its data, and whole.
    exception: Option<(String, String)>,
    attributes: BTreeSet<String>,
}

fn steps(events: &[Event]) -> Vec<Step> {
    let spans = Vec::from_iter(events.iter().map(|event| (event, event.span())));
    let by_id = spans.iter().map(|(event, span)| ((&*event.trace_id, &*span.id), span));
    let by_id = BTreeMap::from_iter(by_id);

    let mut children = BTreeMap::<(&str, &str), (f64, bool)>::new();
    for (event, span) in &spans {
        let (ms, has_failed) = children.entry((&event.trace_id, &span.parent_id)).or_default();
        *ms += span.ms;
        *has_failed |= span.has_failed;
    }

    let step = |(event, span): &(&Event, Span)| {
        let trace = event.trace_id.as_str();
        let (children_ms, has_failed_child) =
            children.get(&(trace, span.id.as_str())).copied().unwrap_or_default();

        let parent = |span: &&Span| by_id.get(&(trace, span.parent_id.as_str())).copied();
        let lineage = || std::iter::successors(Some(span), parent).take(DEPTH_MAX);
        let exception = lineage().find_map(|span| span.exception.clone());

        // Only MySQL's rules take text in double quotes for a value.
        let is_postgres = span.attributes.iter().any(|it| it.ends_with("=postgresql"));
        let dialect = if is_postgres { Dialect::Postgres } else { Dialect::MySql };
        let operation = match &span.statement {
            Some(text) => shape(text.as_bytes(), dialect, false).to_string(),
            None => event.line.clone(),
        };

        Step {
            span: span.clone(),
            weight: event.weight.into(),
            operation,
            own_ms: (span.ms - children_ms).max(0.0),
            is_first_failure: span.has_failed && !has_failed_child,
            exception: exception.map(|text| (template_of(&text), text)),
            attributes: lineage().flat_map(|span| span.attributes.iter().cloned()).collect(),
        }
    };
    spans.iter().map(step).collect()
}

impl Step {
    fn exception_template(&self) -> Option<&str> {
        self.exception.as_ref().map(|(template, _)| template.as_str())
    }

    fn failure(&self) -> (&str, Option<&str>) {
        (&self.operation, self.exception_template())
    }
}

/// Returns each step's time beyond the median of its operation in calm times.
fn extra_ms(calm: &[Step], harmed: &[Step]) -> Vec<f64> {
    let mut usual = BTreeMap::<&str, Vec<f64>>::new();
    for step in calm {
        usual.entry(&step.operation).or_default().push(step.own_ms);
    }
    usual.values_mut().for_each(|times| times.sort_by(f64::total_cmp));

    let extra = |step: &Step| {
        let usual_ms = usual.get(&*step.operation).map_or(0.0, |times| times[times.len() / 2]);
        let is_slow = !calm.is_empty() && step.own_ms > SLOWDOWN_MIN * usual_ms + EXTRA_MS_MIN;
        if is_slow { step.own_ms - usual_ms } else { 0.0 }
    };
    harmed.iter().map(extra).collect()
}

/// Returns 1 for each step at which a failure began that is not routine, and otherwise 0.
fn new_failures(calm: &[Step], harmed: &[Step]) -> Vec<f64> {
    let [usual, present] = [calm, harmed].map(|steps| {
        let mut shares = BTreeMap::<_, f64>::new();
        for step in steps.iter().filter(|step| step.is_first_failure) {
            *shares.entry(step.failure()).or_default() += 1.0 / steps.len() as f64;
        }
        shares
    });

    let is_new = |step: &Step| {
        let usual = usual.get(&step.failure()).unwrap_or(&0.0);
        step.is_first_failure && present[&step.failure()] > SURGE_MIN * usual
    };
    harmed.iter().map(|step| f64::from(is_new(step))).collect()
}

fn percent(share: f64) -> String {
    format!("{:.0} %", share * 100.0)
}

/// Steps, each with its harm.
struct Comparison<'a> {
    service: &'a str,
    /// Such as `the failures`.
    harm: &'a str,
    steps: Vec<(&'a Step, f64)>,
}

impl<'a> Comparison<'a> {
    fn contrast(&self, values: impl Fn(&'a Step) -> Vec<&'a str>) -> Option<Contrast<'a>> {
        let work = |&(step, harm): &(&'a Step, f64)| Work {
            weight: step.weight,
            harm,
            values: values(step),
        };
        contrast(self.steps.iter().map(work))
    }

    /// Returns the newest harmed step with a property.
    fn example(&self, has: impl Fn(&Step) -> bool) -> Option<&'a Step> {
        self.steps.iter().rfind(|(step, harm)| *harm > 0.0 && has(step)).map(|(step, _)| *step)
    }

    fn fact(&self, kind: EvidenceKind, noun: &str, quote: &str, share: f64) -> Evidence {
        let rest = format!("accounts for {} of {} in its spans", percent(share), self.harm);
        let fact = Evidence::quoting(kind, noun, self.service, quote, &rest);
        fact.with_surprise(Evidence::NEW * share).with_label(noun)
    }

    fn exception(&self) -> Option<Evidence> {
        let found = self.contrast(|step| Vec::from_iter(step.exception_template()))?;
        let example = self.example(|step| step.exception_template() == Some(found.value))?;

        let (_, text) = example.exception.as_ref()?;
        Some(self.fact(EvidenceKind::Behaviour, EXCEPTION, text, found.of_harm))
    }

    /// Returns the operation that has most of the harm, and the fact that says so.
    fn operation(&self) -> Option<(&'a str, Evidence)> {
        let found = self.contrast(|step| vec![&step.operation])?;
        let span = &self.example(|step| step.operation == found.value)?.span;

        // The name of a request or of a call only says where the harm shows.
        let (kind, noun) = match (&span.statement, span.kind.as_str()) {
            (Some(_), _) => (EvidenceKind::Behaviour, "a statement"),
            (None, "internal") => (EvidenceKind::Behaviour, "an operation"),
            (None, _) => (EvidenceKind::Context, "an operation"),
        };
        Some((found.value, self.fact(kind, noun, found.value, found.of_harm)))
    }

    fn attribute(&self) -> Option<Evidence> {
        let unharmed = self.steps.iter().filter(|(_, harm)| *harm == 0.0).count();
        let found = self.contrast(|step| step.attributes.iter().map(String::as_str).collect())?;
        if unharmed.min(self.steps.len() - unharmed) < SPANS_MIN
            || found.of_harm - found.of_rest < CONTRAST_MIN
        {
            return None;
        }

        let mut fact =
            self.fact(EvidenceKind::Behaviour, "an attribute", found.value, found.of_harm);
        fact.rest += &format!(", but only {} of the others have it", percent(found.of_rest));
        Some(fact)
    }
}

/// Returns the exception, the operation and the attribute that account for most of the harm, as far as
/// any does. The spans are in the order of their times.
pub(super) fn facts(
    service: &str,
    is_slow: bool,
    calm: &[Event],
    harmed: &[Event],
) -> Vec<Evidence> {
    let calm = steps(calm);
    let harmed = steps(harmed);
    let (harm, amounts) = match is_slow {
        true => ("the extra time", extra_ms(&calm, &harmed)),
        false => ("the failures", new_failures(&calm, &harmed)),
    };

    let mut comparison = Comparison { service, harm, steps: harmed.iter().zip(amounts).collect() };
    let mut facts = Vec::from_iter(comparison.exception().filter(|_| !is_slow));

    // Among different operations, any attribute of the harmed one would stand out.
    if let Some((operation, fact)) = comparison.operation() {
        facts.push(fact);
        comparison.steps.retain(|(step, _)| step.operation == operation);
    }
    facts.extend(comparison.attribute());
    facts
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};
    use synod_events::Position;

    /// Returns 40 requests of four customers. `query` gives the fields of a customer's statement.
    fn requests(query: impl Fn(usize) -> Value) -> Vec<Event> {
        let request = |number: usize| {
            let customer = number % 4;
            let mut child = query(customer);
            let server = json!({
                "span_id": "a", "span_kind": "server", "customer": customer, "method": "GET",
                "ms": child["ms"].as_f64().unwrap() + 30.0, "status": child["status"],
                "http.response.status_code": if child["status"] == "error" { 500 } else { 200 },
            });
            child["span_id"] = "b".into();
            child["parent_span_id"] = "a".into();
            child["db.query.text"] = format!("SELECT * FROM carts WHERE id = {number}").into();

            [("GET /cart", server), ("SELECT", child)].map(|(name, fields)| Event {
                fields: fields.to_string(),
                trace_id: number.to_string(),
                ..Event::new(Default::default(), Position::default(), name)
            })
        };
        (0..40).flat_map(request).collect()
    }

    fn sentences(is_slow: bool, calm: &[Event], harmed: &[Event]) -> Vec<String> {
        facts("web", is_slow, calm, harmed).iter().map(Evidence::to_string).collect()
    }

    fn failing(customer: usize) -> Value {
        match customer {
            3 => {
                json!({"ms": 2, "status": "error", "exception.type": "Gone", "exception.message": "余 7\nmore"})
            }
            _ => json!({"ms": 2}),
        }
    }

    #[test]
    fn failures_lead_to_their_exception_statement_and_customer() {
        let expected = [
            "an exception of web (Gone: 余 7) accounts for 100 % of the failures in its spans",
            "a statement of web (SELECT * FROM carts WHERE id = ?) accounts for 100 % of the failures in its spans",
            "an attribute of web (customer=3) accounts for 100 % of the failures in its spans, but only 0 % of the others have it",
        ];
        assert_eq!(sentences(false, &requests(|_| json!({"ms": 2})), &requests(failing)), expected);
    }

    #[test]
    fn extra_time_goes_to_the_span_that_spends_it() {
        let calm = requests(|_| json!({"ms": 2}));
        let expected = [
            "a statement of web (SELECT * FROM carts WHERE id = ?) accounts for 100 % of the extra time in its spans",
        ];
        assert_eq!(sentences(true, &calm, &requests(|_| json!({"ms": 900}))), expected);
    }

    #[test]
    fn what_calm_times_have_too_is_no_cause() {
        assert_eq!(sentences(false, &requests(failing), &requests(failing)), [""; 0]);

        let slow = requests(|_| json!({"ms": 900}));
        assert_eq!(sentences(true, &slow, &slow), [""; 0]);
        assert_eq!(sentences(true, &[], &slow), [""; 0]);
    }
}
