//! A verdict on an incident of services, and the sentences that are written from its facts.
//!
//! **Invariant**: no decision reads a verdict's sentences, and only a [`crate::Diagnosis`] is sent with
//! them. A recorded verdict may have only sentences, which are kept as they are, and belong to nobody.

use crate::evidence::{Evidence, EvidenceKind};
use crate::quotes::QuotedError;
use crate::recurrence::{self, Fingerprint, KnownIncident};
use serde::{Deserialize, Serialize, Serializer};
use std::collections::BTreeSet;

/// Maximum harms that a verdict describes.
const HARMS_MAX: usize = 6;
/// Maximum other candidates in a verdict.
pub const RUNNERS_UP_MAX: usize = 2;
/// The number of facts in the short form of an incident.
pub const TOP_FACTS: usize = 3;

/// An incident that affects the clients of one or more services.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ServiceVerdict {
    /// The service at which it most likely began.
    pub origin: String,
    /// Whether the origin is well ahead of the other candidates.
    pub is_probable: bool,
    /// Whether requests are slow, as opposed to any other harm.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_slow: bool,
    /// Whether they are slow, but take less than three times as long as usual.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_mild: bool,
    /// Whether the balancer refuses the requests, so that the service's logs say nothing.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_refusal: bool,
    /// Whether this is a team's part of a verdict whose origin is in another application.
    #[serde(skip)]
    pub has_foreign_origin: bool,
    /// A machine that ran the origin or a dependency of it, and has stopped reporting; or an empty string.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub lost_machine: String,
    /// The services whose clients are affected. The headline is about the first.
    #[serde(rename = "suffering")]
    pub affected: Vec<String>,
    /// The candidates for the origin and the affected services, in rank order.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub candidates: Vec<String>,
    /// The time at which the impact was first seen; Unix time, ms.
    pub since_ms: u64,
    /// The harm of the first affected service, in our own words.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub headline: String,
    /// All observations, in the order in which they were made.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub facts: Vec<Evidence>,
    /// The prefixes of the keys that the origin uses.
    pub key_prefixes: Vec<String>,
    /// The buckets that the origin uses.
    pub buckets: Vec<String>,
    /// Its strongest deviations, by which a recurrence is recognised.
    pub fingerprint: Fingerprint,
    /// An operator's note about this incident; empty if there is none.
    pub note: String,
    /// An earlier incident that resembles it.
    pub precedent: Option<KnownIncident>,
    /// The errors that services have logged since it began, those of the origin first.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub errors: Vec<QuotedError>,
    /// The jobs whose changes may matter: the candidates, what they call, and the origin's application.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub related: BTreeSet<String>,
    /// The sentences that it was read with. [`ServiceVerdict::sentences`] uses them only if it has no facts.
    #[serde(flatten, skip_serializing_if = "Sentences::is_empty")]
    pub given: Sentences,
}

/// The description of a verdict.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Sentences {
    /// The title: the harm, the origin and the cause.
    pub summary: String,
    /// The symptoms that clients see, with their baselines.
    #[serde(rename = "harm")]
    pub impact: String,
    /// The facts other than errors, in rank order.
    pub evidence: Vec<String>,
    /// The next candidates.
    pub runners_up: Vec<String>,
    /// The blind spots of the ranking.
    pub blind_spots: Vec<String>,
    /// The action that repairs the likeliest cause; empty if none is known.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub undo: String,
}

impl Sentences {
    fn is_empty(&self) -> bool {
        *self == Sentences::default()
    }
}

/// Serializes verdicts for users, who get the sentences beside the facts.
pub(crate) fn with_sentences<S: Serializer>(
    verdicts: &[ServiceVerdict],
    to: S,
) -> Result<S::Ok, S::Error> {
    let described =
        |verdict: &ServiceVerdict| ServiceVerdict { given: verdict.sentences(), ..verdict.clone() };
    to.collect_seq(verdicts.iter().map(described))
}

/// What tells an incident from another of the same service. Each part is empty if it is unknown.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Signature {
    /// The failing page, such as `GET /cart`. It needs the permission to read the job.
    pub page: String,
    /// The ID of the first error's group.
    pub error: String,
    /// The service or `HOST:PORT` at which it most likely began.
    pub origin: String,
    /// The label of its cause.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub cause: String,
}

impl Signature {
    pub fn is_empty(&self) -> bool {
        *self == Signature::default()
    }
}

impl ServiceVerdict {
    /// Returns whether a service is the origin or is affected.
    pub fn involves(&self, service: &str) -> bool {
        self.origin == service || self.harms(service)
    }

    pub fn harms(&self, service: &str) -> bool {
        self.affected.iter().any(|name| name == service)
    }

    /// Returns whether it has sentences, but none of the facts from which they are written.
    pub(crate) fn is_untyped(&self) -> bool {
        self.headline.is_empty() && self.facts.is_empty()
    }

    /// Returns whether a fact only counts the lines of a service whose errors are quoted.
    pub(crate) fn quotes_errors_behind(&self, fact: &Evidence) -> bool {
        matches!(fact.kind, EvidenceKind::LogRate | EvidenceKind::ErrorRate)
            && self.errors.iter().any(|error| fact.is_owned_by(&error.service))
    }

    fn harm_lines(&self) -> Vec<String> {
        let harms = self.facts.iter().filter(|fact| fact.kind.is_harm());
        let mut lines = Vec::from_iter(harms.map(Evidence::to_string));

        let mut seen = BTreeSet::new();
        lines.retain(|line| seen.insert(line.clone()));
        lines
    }

    fn ranked(&self) -> Vec<Evidence> {
        let mut facts = self.facts.clone();
        Evidence::rank(&mut facts, Some(&self.origin), self.since_ms);
        facts
    }

    /// Returns the facts that say more than the harm and the earlier ones do, in rank order.
    fn findings(&self) -> Vec<Evidence> {
        let mut seen = BTreeSet::from_iter(self.harm_lines());
        let mut facts = self.ranked();
        facts.retain(|fact| {
            let is_aside = fact.kind.is_deviation() && !fact.is_owned_by(&self.origin);
            fact.has_sentence()
                && fact.kind != EvidenceKind::BlindSpot
                && !is_aside
                && !self.quotes_errors_behind(fact)
                && seen.insert(fact.to_string())
        });

        // Doubt is no news beside a cause.
        if facts.first().is_some_and(|first| first.kind.is_cause()) {
            facts.retain(|fact| fact.kind != EvidenceKind::Unexplained);
        }

        if let [first, second, ..] = &facts[..] {
            let label = match (first.kind, second.kind) {
                // A release says what has changed, and the explanation how that harms.
                (EvidenceKind::Release, EvidenceKind::Explanation) => Some(&first.label),
                // An explanation without a quote says which resource is used, and not by what.
                (EvidenceKind::Explanation, EvidenceKind::Behaviour) if first.quote.is_empty() => {
                    Some(&second.label).filter(|_| second.is_about(&first.subject))
                }
                _ => None,
            };

            if let Some(label) = label.filter(|label| !label.is_empty()) {
                let both = first.clone().followed_by(second.clone()).with_label(label);
                facts.splice(..2, [both]);
            }
        }
        facts
    }

    /// Returns the strongest fact, if it can explain the harm by itself.
    pub(crate) fn cause(&self) -> Option<Evidence> {
        let first = self.findings().into_iter().next()?;
        (first.kind.is_cause() && self.may_explain(&first)).then_some(first)
    }

    /// Returns whether a fact is about the origin, is unusual, and did not follow the harm.
    fn may_explain(&self, fact: &Evidence) -> bool {
        let is_late = fact.weight(self.since_ms) < fact.weight(u64::MAX);
        fact.is_about(&self.origin) && fact.surprise > 0.0 && !is_late
    }

    /// Returns the lines for a short message, the likeliest cause first.
    pub(crate) fn top_facts(&self) -> Vec<String> {
        // A second slow statement says less than the first fact of another sort.
        let mut labels = BTreeSet::new();
        let (firsts, repeats): (Vec<_>, Vec<_>) = self.findings().into_iter().partition(|fact| {
            fact.label.is_empty()
                || fact.kind == EvidenceKind::Error
                || labels.insert(fact.label.clone())
        });
        firsts.iter().chain(&repeats).take(TOP_FACTS).map(Evidence::to_string).collect()
    }

    pub(crate) fn signature(&self) -> Signature {
        let facts = self.ranked();
        let harmed_page = facts.iter().find(|fact| fact.kind.is_harm() && !fact.quote.is_empty());
        let page = harmed_page.or(facts.iter().find(|fact| fact.kind == EvidenceKind::Page));

        Signature {
            page: page.map(|fact| fact.quote.clone()).unwrap_or_default(),
            error: self.errors.first().map(|error| error.id.clone()).unwrap_or_default(),
            origin: self.origin.clone(),
            cause: self.cause().map(|cause| cause.label).unwrap_or_default(),
        }
    }

    fn title(&self, cause: Option<&Evidence>) -> String {
        let ServiceVerdict { headline, origin, lost_machine, .. } = self;
        if self.is_refusal {
            return headline.clone();
        }
        if !lost_machine.is_empty() {
            return format!("{headline}. The problem may begin at the machine {lost_machine}");
        }

        let ending = match cause {
            _ if self.has_foreign_origin => ", or in another application".to_owned(),
            Some(cause) => format!(", with {}", cause.label),
            None => String::new(),
        };
        let verb = if self.is_probable { "probably begins" } else { "may begin" };
        format!("{headline}. The problem {verb} at {origin}{ending}")
    }

    fn describe_runners_up(&self, harms: &[String]) -> Vec<String> {
        let describe = |service: &String| {
            let mut deviations = self.facts.iter().filter(|fact| fact.kind.is_deviation());
            let strongest = deviations.find(|fact| fact.is_owned_by(service))?;

            let is_told =
                harms.contains(&strongest.to_string()) || self.quotes_errors_behind(strongest);
            Some(if is_told { service.clone() } else { format!("{service}: {strongest}") })
        };

        // All services that needed a lost machine are victims.
        let count = if self.lost_machine.is_empty() { RUNNERS_UP_MAX } else { 0 };
        let others = self.candidates.iter().filter(|name| **name != self.origin);
        others.take(count).filter_map(describe).collect()
    }

    /// Writes its sentences from the facts.
    pub fn sentences(&self) -> Sentences {
        if self.is_untyped() {
            return self.given.clone();
        }

        let findings = self.findings();
        let cause =
            findings.first().filter(|fact| !fact.label.is_empty() && self.may_explain(fact));
        let others = findings.iter().filter(|fact| fact.kind != EvidenceKind::Error);

        let mut harms = self.harm_lines();
        let runners_up = self.describe_runners_up(&harms);
        if harms.len() > HARMS_MAX {
            let more = harms.split_off(HARMS_MAX).len();
            harms.push(format!("and {more} more"));
        }

        let blind_spots = self.facts.iter().filter(|fact| {
            fact.kind == EvidenceKind::BlindSpot
                && (fact.subject.is_empty() || fact.subject == self.origin)
        });
        let mut remedies = self.ranked().into_iter().map(|fact| fact.remedy);

        Sentences {
            summary: self.title(cause),
            impact: harms.join("; "),
            evidence: others.map(Evidence::to_string).collect(),
            runners_up,
            blind_spots: blind_spots.map(Evidence::to_string).collect(),
            undo: remedies.find(|remedy| !remedy.is_empty()).unwrap_or_default(),
        }
    }

    /// Returns the summary, the impact, the strongest evidence and any note in one line.
    pub fn one_line(&self) -> String {
        let Sentences { summary, impact, evidence, .. } = self.sentences();
        let details = [impact].into_iter().chain(evidence.into_iter().take(1));
        let details: Vec<String> = details.chain(recurrence::evidence(self)).collect();
        format!("{summary}: {}", details.join("; "))
    }
}

#[cfg(test)]
mod tests {
    use super::EvidenceKind::*;
    use super::*;

    fn with_facts(facts: Vec<Evidence>) -> ServiceVerdict {
        ServiceVerdict {
            origin: "db".into(),
            candidates: vec!["db".into(), "web".into()],
            headline: "Requests to web fail".into(),
            since_ms: 100_000,
            facts,
            ..ServiceVerdict::default()
        }
    }

    #[test]
    fn strongest_fact_gives_the_title_and_the_action() {
        let verdict = with_facts(vec![
            Evidence::new(Failures, "web", "the 5xx share of ").with_quote("GET /cart", " at web"),
            Evidence::new(Measurement, "web", "web is busy"),
            Evidence::new(Change, "db", "a job ran").with_label("a job").with_remedy("stop it"),
            Evidence::new(Error, "db", "db: ").with_quote("no table", "").with_label("an error"),
            Evidence::new(Release, "db", "db was released")
                .with_label("a release")
                .with_remedy("undo"),
            Evidence::new(Context, "db", "db has a queue"),
        ]);

        assert_eq!(
            verdict.sentences().summary,
            "Requests to web fail. The problem may begin at db, with a release"
        );
        assert_eq!(verdict.sentences().undo, "undo");
        assert_eq!(verdict.top_facts(), ["db was released", "db: no table", "a job ran"]);
        assert_eq!(
            verdict.sentences().evidence,
            ["db was released", "a job ran", "db has a queue"]
        );
        assert_eq!(verdict.sentences().runners_up, ["web: web is busy"]);
        assert_eq!(verdict.signature().page, "GET /cart");
    }

    #[test]
    fn what_followed_the_harm_is_not_its_cause() {
        let refused = Evidence::new(Error, "db", "refused").with_label("an error").since(400_000);

        assert!(with_facts(vec![refused.clone()]).sentences().summary.ends_with("at db"));
        let verdict = with_facts(vec![refused, Evidence::new(Measurement, "db", "db is busy")]);
        assert_eq!(verdict.top_facts(), ["db is busy", "refused"]);
    }

    #[test]
    fn evidence_repeats_neither_the_harm_nor_the_count_of_quoted_errors() {
        let mut verdict = with_facts(vec![
            Evidence::new(Failures, "web", "web fails"),
            Evidence::new(Failures, "db", "db fails"),
            Evidence::new(Symptom, "web", "web fails"),
            Evidence::new(Symptom, "db", "db fails"),
            Evidence::new(ErrorRate, "db", "db logs errors"),
        ]);
        assert_eq!(verdict.sentences().evidence, ["db logs errors"]);
        assert_eq!(verdict.sentences().runners_up, ["web"]);

        verdict.errors.push(QuotedError { service: "db".into(), ..QuotedError::default() });
        assert!(verdict.sentences().evidence.is_empty());
    }

    #[test]
    fn top_facts_are_of_different_sorts() {
        let slow = |words| Evidence::new(Behaviour, "db", words).with_label("a slow statement");
        let verdict =
            with_facts(vec![slow("a"), slow("b"), slow("c"), Evidence::new(Change, "db", "a job")]);
        assert_eq!(verdict.top_facts(), ["a", "a job", "b"]);
    }
}
