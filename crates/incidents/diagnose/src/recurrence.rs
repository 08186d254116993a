//! Recognises service incidents that have happened before.

use crate::verdict::ServiceVerdict;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use synod_formats::format_age;

/// The key prefix of notes, which are stored as `SERVICE/SINCE_MS`.
pub const INCIDENT_NOTES: &str = "synod/incident-note/";
/// Maximum notes per service, and maximum size of each, bytes.
pub const NOTES_MAX: usize = 20;
/// See [`NOTES_MAX`].
pub const NOTE_BYTES_MAX: usize = 1_000;
/// Minimum cosine similarity at which two incidents count as similar.
const SIMILARITY_MIN: f64 = 0.8;
/// Tolerance for start times, since nodes notice an incident at slightly different times, ms.
const SAME_INCIDENT_MS: u64 = 30_000;
/// Maximum incidents that a node remembers without a note.
const REMEMBERED_MAX: usize = 200;

/// The strength and direction of an incident's strongest deviations, by service and signal.
pub type Fingerprint = BTreeMap<String, i32>;

/// A past incident that later ones are compared with.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct KnownIncident {
    /// The service at which it most likely began.
    pub origin: String,
    /// Its start; Unix time, ms.
    pub since_ms: u64,
    /// Its deviations.
    pub fingerprint: Fingerprint,
    /// The IDs of the errors that its verdict quoted.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub errors: BTreeSet<String>,
    /// An operator's note about it; empty if there is none.
    pub note: String,
}

impl KnownIncident {
    /// Describes the incident of a verdict.
    pub fn new(verdict: &ServiceVerdict, note: &str) -> KnownIncident {
        let origin = verdict.origin.clone();
        let fingerprint = verdict.fingerprint.clone();
        let errors = verdict.errors.iter().map(|error| error.id.clone()).collect();
        KnownIncident { origin, since_ms: verdict.since_ms, fingerprint, errors, note: note.into() }
    }

    fn is_same(&self, verdict: &ServiceVerdict) -> bool {
        self.origin == verdict.origin && self.since_ms.abs_diff(verdict.since_ms) < SAME_INCIDENT_MS
    }

    fn precedes(&self, verdict: &ServiceVerdict) -> bool {
        let has_other_errors = !self.errors.is_empty()
            && verdict.errors.first().is_some_and(|first| !self.errors.contains(&first.id));
        self.origin == verdict.origin
            && !has_other_errors
            && self.since_ms.saturating_add(SAME_INCIDENT_MS) <= verdict.since_ms
            && similarity(&self.fingerprint, &verdict.fingerprint) >= SIMILARITY_MIN
    }
}

fn dot(a: &Fingerprint, b: &Fingerprint) -> f64 {
    a.iter().filter_map(|(name, x)| Some(f64::from(*x) * f64::from(*b.get(name)?))).sum()
}

fn similarity(a: &Fingerprint, b: &Fingerprint) -> f64 {
    dot(a, b) / (dot(a, a) * dot(b, b)).sqrt().max(1.0)
}

/// The incidents that one node has seen, oldest first.
#[derive(Default)]
pub struct IncidentMemory(Vec<KnownIncident>);

impl IncidentMemory {
    /// Remembers a verdict, and adds its note and its precedent to it. Of several precedents, one
    /// with a note is preferred, and then the latest.
    pub fn recognise(&mut self, verdict: &mut ServiceVerdict, notes: &[KnownIncident]) {
        let own_note = notes.iter().rfind(|known| known.is_same(verdict));
        verdict.note = own_note.map(|known| known.note.clone()).unwrap_or_default();
        let similar = notes.iter().chain(&self.0).filter(|known| known.precedes(verdict));
        let precedent =
            similar.max_by_key(|known| (!known.note.is_empty(), known.since_ms)).cloned();
        verdict.precedent = precedent;
        let strength = |fingerprint: &Fingerprint| dot(fingerprint, fingerprint);
        match self.0.iter_mut().find(|known| known.is_same(verdict)) {
            Some(known) => {
                // Deviations fade towards an incident's end.
                if strength(&known.fingerprint) < strength(&verdict.fingerprint) {
                    known.fingerprint.clone_from(&verdict.fingerprint);
                }
                known.errors.extend(verdict.errors.first().map(|error| error.id.clone()));
            }
            None => self.0.push(KnownIncident::new(verdict, "")),
        }
        if self.0.len() > REMEMBERED_MAX {
            self.0.remove(0);
        }
    }
}

/// Returns the lines of evidence about a verdict's note and precedent.
pub(crate) fn evidence(verdict: &ServiceVerdict) -> Vec<String> {
    let mut lines = Vec::new();
    if !verdict.note.is_empty() {
        lines.push(format!("note: {}", verdict.note));
    }
    if let Some(KnownIncident { since_ms, note, .. }) = &verdict.precedent {
        let earlier = format_age(verdict.since_ms.saturating_sub(*since_ms));
        let note = if note.is_empty() { String::new() } else { format!(", with the note: {note}") };
        lines.push(format!("a similar incident began {earlier} earlier{note}"));
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    fn verdict(minute: u64, signals: &[(&str, i32)]) -> ServiceVerdict {
        ServiceVerdict {
            origin: "db".into(),
            since_ms: minute * 60_000,
            fingerprint: signals.iter().map(|(name, x)| ((*name).to_owned(), *x)).collect(),
            ..ServiceVerdict::default()
        }
    }

    #[test]
    fn only_a_similar_earlier_incident_is_a_precedent() {
        let mut memory = IncidentMemory::default();
        let mut lines = |mut verdict: ServiceVerdict, notes: &[KnownIncident]| {
            memory.recognise(&mut verdict, notes);
            evidence(&verdict)
        };
        let slow = |minute| verdict(minute, &[("latency", 500), ("CPU", 400)]);
        assert!(lines(slow(0), &[]).is_empty());
        assert!(lines(slow(0), &[]).is_empty(), "an incident is not its own precedent");
        assert!(lines(verdict(5, &[("latency", 500), ("CPU", -400)]), &[]).is_empty());
        assert_eq!(lines(slow(10), &[]), ["a similar incident began 10 min earlier"]);
        let notes = [KnownIncident::new(&slow(0), "add an index")];
        assert_eq!(lines(slow(0), &notes), ["note: add an index"]);
        let repeated = verdict(180, &[("latency", 400), ("CPU", 450), ("threads", 100)]);
        let expected = "a similar incident began 3 h earlier, with the note: add an index";
        assert_eq!(lines(repeated, &notes), [expected]);
    }

    #[test]
    fn incident_with_another_error_is_not_similar() {
        let mut memory = IncidentMemory::default();
        let precedents = [(1, "a"), (10, "b"), (20, "a")].map(|(minute, id)| {
            let errors = vec![crate::QuotedError { id: id.into(), ..Default::default() }];
            let mut verdict = ServiceVerdict { errors, ..verdict(minute, &[("5xx", 600)]) };
            memory.recognise(&mut verdict, &[]);
            verdict.precedent.map(|known| known.since_ms / 60_000)
        });
        assert_eq!(precedents, [None, None, Some(1)]);
    }
}
