//! One observation about a service, and the ranking of all observations.
//!
//! **Invariants**
//! - Text that a program or a visitor has chosen is never among [`Evidence::words`].
//! - An observation without an owner is shown to no team.
//! - The order of facts, and the choice of an origin among them, both follow from [`Evidence::weight`].

use crate::audience::HIDDEN_OUTPUT;
use serde::{Deserialize, Serialize};
use std::fmt;

/// Maximum characters of a name or a statement that is quoted.
const QUOTE_CHARS_MAX: usize = 160;
/// The start of an incident is an estimate, which may precede its cause by this much, ms.
pub const ONSET_ERROR_MS: u64 = 20_000;

/// The sort of an observation. It decides how much the observation can explain, but never who sees it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum EvidenceKind {
    /// Something that requests need does not run: a machine, a service or a process.
    Outage,
    Release,
    /// The work or the wait that takes most of the extra time.
    Explanation,
    /// Something that requests run into: a lock, a hard limit, a refusal, or a host that fails.
    Obstacle,
    /// A logged error.
    Error,
    /// A statement, a process, a client or a caller that behaves differently.
    Behaviour,
    /// A service that takes requests, answers none, and waits for no dependency.
    Hang,
    /// The statement that nothing which is measured accounts for the harm.
    Unexplained,
    /// A job, a command, a file or a setting that came just before the harm, which proves nothing.
    Change,
    /// A sign that the harm comes from another service.
    Trace,

    /// A deviation of a resource other than memory, or of a program's own metric.
    Measurement,
    Memory,
    /// A service's calls per request.
    Demand,
    /// The frequency of one log statement.
    LogRate,
    /// The frequency of all logged errors.
    ErrorRate,
    /// The connections that wait for a service.
    Waiting,
    Traffic,
    /// The harm, as one instance or one more service shows it.
    Symptom,

    /// A page that has become worse. The quote is its name.
    Page,
    /// Anything else that describes the harm, or only coincides with it.
    Context,

    /// Harm: requests get a 5xx status.
    Failures,
    /// Harm: requests get a 4xx status.
    Refusals,
    Slowness,
    MemoryKills,
    OtherHarm,

    BlindSpot,
    /// A remark that explains nothing, or a kind of a later release.
    #[default]
    #[serde(other)]
    Note,
}

impl EvidenceKind {
    /// Returns how much of the harm an observation can explain, from 0 to 1.
    fn relevance(self) -> f64 {
        use EvidenceKind::*;
        match self {
            Outage => 1.0,
            Release => 0.9,
            // What runs into an obstacle fails or waits, and is seen sooner than the obstacle is.
            Obstacle => 0.85,
            Explanation => 0.82,
            Error | Behaviour | Hang => 0.8,
            Unexplained => 0.6,
            Change | Trace => 0.55,
            Measurement | Memory | Demand | LogRate => 0.5,
            ErrorRate | Waiting | Traffic | Symptom | Page | Context => 0.25,
            Failures | Refusals | Slowness | MemoryKills | OtherHarm => 0.0,
            BlindSpot | Note => 0.0,
        }
    }

    /// Returns whether it says what clients suffer.
    pub fn is_harm(self) -> bool {
        use EvidenceKind::*;
        matches!(self, Failures | Refusals | Slowness | MemoryKills | OtherHarm)
    }

    /// Returns whether it is a deviation that the ranker has scored.
    pub fn is_deviation(self) -> bool {
        use EvidenceKind::*;
        matches!(
            self,
            Measurement | Memory | Demand | LogRate | ErrorRate | Waiting | Traffic | Symptom
        )
    }

    /// Returns whether it can explain the harm by itself.
    pub fn is_cause(self) -> bool {
        self.relevance() > EvidenceKind::Unexplained.relevance()
    }
}

/// One observation. Its sentence is `words`, `quote` and `rest` in a row. Without a sentence, it only
/// points to a subject or carries a remedy.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Evidence {
    pub kind: EvidenceKind,
    /// The service whose team may read it.
    pub owner: Option<String>,
    /// The service or `HOST:PORT` that it points to; empty if none.
    pub subject: String,
    /// The other services that it names. A team sees it only if it owns or calls them, and the subject.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub peers: Vec<String>,
    /// The time at which it began, if known; Unix time, ms.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub since_ms: Option<u64>,
    /// How unusual it is against calm times, in the ranker's points: from 0 to [`Evidence::NEW`].
    pub surprise: f64,
    /// Our own words, up to the quote.
    pub words: String,
    /// The text that a program or a visitor has chosen. It needs the permission to read the owner's job.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub quote: String,
    /// The end of the sentence. It may quote more, so it is hidden with the quote.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub rest: String,
    /// A few words of our own for a title, such as "a lock". They do not change from round to round.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub label: String,
    /// The action that repairs it, in our own words.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub remedy: String,
}

impl Evidence {
    /// The surprise of something that does not happen in calm times.
    pub const NEW: f64 = 7.0;

    /// Returns a new observation about a service, in our own words.
    pub fn new(kind: EvidenceKind, service: &str, words: impl Into<String>) -> Evidence {
        Evidence {
            kind,
            owner: Some(service.into()),
            subject: service.into(),
            surprise: Evidence::NEW,
            words: words.into(),
            ..Evidence::default()
        }
    }

    /// Returns a new observation that reads `NOUN of SERVICE (QUOTE) REST`.
    pub fn quoting(
        kind: EvidenceKind,
        noun: &str,
        service: &str,
        quote: &str,
        rest: &str,
    ) -> Evidence {
        let printable = quote.chars().filter(|c| !c.is_control() && *c != '`');
        let quote: String = printable.take(QUOTE_CHARS_MAX).collect();
        Evidence::new(kind, service, format!("{noun} of {service} ("))
            .with_quote(quote, format!(") {rest}"))
    }

    /// Continues the sentence with a quote, and with what follows it.
    pub fn with_quote(self, quote: impl Into<String>, rest: impl Into<String>) -> Evidence {
        Evidence { quote: quote.into(), rest: rest.into(), ..self }
    }

    pub fn pointing_to(self, subject: &str) -> Evidence {
        Evidence { subject: subject.into(), ..self }
    }

    pub fn naming(mut self, peer: &str) -> Evidence {
        self.peers.push(peer.into());
        self
    }

    pub fn since(self, since_ms: u64) -> Evidence {
        Evidence { since_ms: Some(since_ms), ..self }
    }

    pub fn with_surprise(self, points: f64) -> Evidence {
        // JSON has no number for NaN.
        let points = if points.is_nan() { 0.0 } else { points.clamp(0.0, Evidence::NEW) };
        Evidence { surprise: (points * 100.0).round() / 100.0, ..self }
    }

    pub fn with_label(self, label: impl Into<String>) -> Evidence {
        Evidence { label: label.into(), ..self }
    }

    pub fn with_remedy(self, remedy: impl Into<String>) -> Evidence {
        Evidence { remedy: remedy.into(), ..self }
    }

    /// Appends the sentence of an observation about the same application.
    pub fn followed_by(mut self, next: Evidence) -> Evidence {
        if self.has_quote() {
            self.rest += &format!("; {next}");
        } else {
            self.words += &format!("; {}", next.words);
            self.quote = next.quote;
            self.rest = next.rest;
        }

        self.peers.extend(next.owner.into_iter().chain(next.peers));
        self
    }

    pub fn is_owned_by(&self, service: &str) -> bool {
        self.owner.as_deref() == Some(service)
    }

    /// Returns whether a service is its owner or its subject.
    pub fn is_about(&self, service: &str) -> bool {
        self.is_owned_by(service) || self.subject == service
    }

    fn has_quote(&self) -> bool {
        !self.quote.is_empty() || !self.rest.is_empty()
    }

    pub(crate) fn has_sentence(&self) -> bool {
        !self.words.is_empty() || self.has_quote()
    }

    /// Ends the sentence where its quote begins.
    pub(crate) fn without_quote(self) -> Evidence {
        if !self.has_quote() {
            return self;
        }

        let words = format!("{} {HIDDEN_OUTPUT}", self.words.trim_end_matches([' ', '(']));
        Evidence { words: words.trim_start().into(), ..self.with_quote("", "") }
    }

    /// Returns how strongly it speaks for being the cause of harm that began at `onset_ms`.
    pub fn weight(&self, onset_ms: u64) -> f64 {
        let is_late = self.since_ms.is_some_and(|ms| ms > onset_ms.saturating_add(ONSET_ERROR_MS));

        // It is an effect of the harm, or somebody's repair.
        let relevance = match is_late {
            true => self.kind.relevance().min(EvidenceKind::Context.relevance()),
            false => self.kind.relevance(),
        };
        relevance * self.surprise
    }

    /// Sorts facts by their weight, and those of equal weight by their start. A fact that is not about the
    /// `origin` counts half.
    pub fn rank(facts: &mut [Evidence], origin: Option<&str>, onset_ms: u64) {
        let weight = |fact: &Evidence| match origin {
            Some(origin) if !fact.is_about(origin) => fact.weight(onset_ms) / 2.0,
            _ => fact.weight(onset_ms),
        };
        let start = |fact: &Evidence| fact.since_ms.unwrap_or(onset_ms);

        facts.sort_by(|a, b| weight(b).total_cmp(&weight(a)).then(start(a).cmp(&start(b))));
    }
}

impl fmt::Display for Evidence {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}{}", self.words, self.quote, self.rest)
    }
}

#[cfg(test)]
mod tests {
    use super::EvidenceKind::*;
    use super::*;

    #[test]
    fn facts_are_ranked_by_surprise_and_by_what_came_first() {
        let mut facts = [
            Evidence::new(Symptom, "db", "symptom"),
            Evidence::new(Error, "db", "error after a restart").since(200_000),
            Evidence::new(Error, "web", "error of a victim"),
            Evidence::new(Behaviour, "db", "rather common").with_surprise(5.0),
            Evidence::new(Behaviour, "db", "second").since(95_000),
            Evidence::new(Behaviour, "db", "first").since(90_000),
        ];

        Evidence::rank(&mut facts, Some("db"), 100_000);

        let expected = [
            "first",
            "second",
            "rather common",
            "error of a victim",
            "symptom",
            "error after a restart",
        ];
        assert_eq!(facts.map(|fact| fact.words), expected);
    }

    #[test]
    fn quote_stays_apart_when_sentences_are_joined() {
        let plain = Evidence::new(Context, "web", "web is busy");
        let quoting = Evidence::quoting(Change, "a command", "db", "`secret`\n", "ran");

        let joined = plain.clone().followed_by(quoting.clone());
        assert_eq!(joined.to_string(), "web is busy; a command of db (secret) ran");

        for joined in
            [joined, quoting.clone().followed_by(plain), quoting.clone().followed_by(quoting)]
        {
            assert!(!format!("{:?}", joined.without_quote()).contains("secret"));
        }
    }
}
