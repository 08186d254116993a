//! Incident history, with start and end times.
//!
//! **Invariant**: a single observation is not an incident, so a starting node or a brief election
//! is not recorded.

use crate::diagnosis::{Diagnosis, Incident};
use serde::Serialize;
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};

/// Consecutive observations needed to confirm an incident.
const CONFIRMATIONS: u32 = 3;
/// Maximum resolved incidents retained.
const RESOLVED_MAX: usize = 200;

/// An incident with its start and end, Unix time, ms.
#[derive(Clone, PartialEq, Debug, Serialize)]
pub struct IncidentRecord {
    /// The incident as last observed.
    #[serde(flatten)]
    pub incident: Incident,
    /// The time it was first observed.
    pub from_ms: u64,
    /// The time it was resolved; `None` while it is ongoing.
    pub until_ms: Option<u64>,
}

struct OpenIncident {
    record: IncidentRecord,
    observations: u32,
}

/// An incident's identity: its cause's name and its location.
type Key = (&'static str, String);

fn key(incident: &Incident) -> Key {
    (incident.cause.as_str(), incident.node.clone())
}

/// Trims a newest-first list of incidents to the retention limit. Takes from each cause in turn, so
/// hundreds of failed services cannot displace the failure of their node.
pub fn trim_history<T>(records: Vec<T>, cause: impl Fn(&T) -> &str) -> Vec<T> {
    let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
    let mut rank_within_cause =
        |record| *counts.entry(cause(record)).and_modify(|count| *count += 1).or_default();
    let mut ranks: Vec<(usize, usize)> =
        records.iter().map(&mut rank_within_cause).zip(0..).collect();
    ranks.sort_unstable();
    let retained: BTreeSet<usize> =
        ranks.into_iter().take(RESOLVED_MAX).map(|(_, index)| index).collect();
    records
        .into_iter()
        .zip(0..)
        .filter(|(_, index)| retained.contains(index))
        .map(|(record, _)| record)
        .collect()
}

/// Ongoing and resolved incidents.
#[derive(Default)]
pub struct IncidentHistory {
    open: BTreeMap<Key, OpenIncident>,
    /// Most recently resolved first.
    resolved: Vec<IncidentRecord>,
}

impl IncidentHistory {
    /// Records a diagnosis. Returns the newly confirmed and the newly resolved incidents.
    pub fn observe(
        &mut self,
        at_ms: u64,
        diagnosis: &Diagnosis,
    ) -> (Vec<IncidentRecord>, Vec<IncidentRecord>) {
        let mut started = Vec::new();
        let mut before = std::mem::take(&mut self.open);
        for incident in &diagnosis.incidents {
            let Entry::Vacant(slot) = self.open.entry(key(incident)) else { continue };
            let previous = before.remove(slot.key());
            let (from_ms, seen) = previous.map_or((at_ms, 1), |previous| {
                (previous.record.from_ms, previous.observations.saturating_add(1))
            });
            let record = IncidentRecord { incident: incident.clone(), from_ms, until_ms: None };
            if seen == CONFIRMATIONS {
                started.push(record.clone());
            }
            slot.insert(OpenIncident { record, observations: seen });
        }
        let confirmed = before.into_values().filter(|open| open.observations >= CONFIRMATIONS);
        let ended: Vec<IncidentRecord> =
            confirmed.map(|open| IncidentRecord { until_ms: Some(at_ms), ..open.record }).collect();
        if !ended.is_empty() {
            let resolved = ended.iter().cloned().chain(self.resolved.drain(..)).collect();
            self.resolved = trim_history(resolved, |record| record.incident.cause.as_str());
        }
        (started, ended)
    }

    /// Returns all confirmed incidents, newest first.
    pub fn all(&self) -> Vec<IncidentRecord> {
        let open = self.open.values().filter(|open| open.observations >= CONFIRMATIONS);
        let mut records: Vec<IncidentRecord> =
            open.map(|open| open.record.clone()).chain(self.resolved.iter().cloned()).collect();
        records.sort_by_key(|record| std::cmp::Reverse(record.from_ms));
        records
    }

    /// Removes the quotes of deleted events.
    pub fn erase(&mut self, erasure: &synod_masking::Erasure) {
        let open = self.open.values_mut().map(|open| &mut open.record);
        for record in open.chain(&mut self.resolved) {
            record.incident.erase(erasure);
        }
    }

    /// Returns the time an ongoing incident was first observed.
    pub fn since(&self, incident: &Incident) -> Option<u64> {
        self.open.get(&key(incident)).map(|open| open.record.from_ms)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cause::Cause;
    use crate::diagnosis::{Certainty, analyze};

    fn diagnosis_for(nodes: &[&str]) -> Diagnosis {
        let incident = |node: &&str| Incident {
            cause: Cause::SlowDisk,
            node: (*node).into(),
            summary: String::new(),
            certainty: Certainty::Certain,
            impact: String::new(),
            evidence: Vec::new(),
            remedy: String::new(),
            since_ms: None,
            context: Default::default(),
        };
        let incidents = nodes.iter().map(incident).collect();
        Diagnosis { incidents, ..analyze(Vec::new(), &[]) }
    }

    #[test]
    fn persistent_incident_is_recorded_with_start_and_end() {
        let mut history = IncidentHistory::default();
        let mut observe = |at_ms, nodes: &[&str]| {
            let (started, ended) = history.observe(at_ms, &diagnosis_for(nodes));
            let names = |records: Vec<IncidentRecord>| {
                records.into_iter().map(|p| p.incident.node).collect::<Vec<_>>()
            };
            (names(started), names(ended))
        };
        let nothing = (Vec::new(), Vec::new());
        assert_eq!(observe(1, &["n1", "n2"]), nothing);
        assert_eq!(observe(2, &["n1"]), nothing);
        assert_eq!(observe(3, &["n1"]), (vec!["n1".into()], vec![]));
        assert_eq!(observe(4, &["n1"]), nothing);
        assert_eq!(observe(5, &[]), (vec![], vec!["n1".into()]));
        let records = history.all();
        assert_eq!((records.len(), records[0].from_ms, records[0].until_ms), (1, 1, Some(5)));
    }

    #[test]
    fn duplicate_incidents_in_one_diagnosis_count_once() {
        let mut history = IncidentHistory::default();
        let started =
            [1, 2, 3].map(|at_ms| history.observe(at_ms, &diagnosis_for(&["web", "web"])).0.len());
        assert_eq!(started, [0, 0, 1]);
    }

    #[test]
    fn flood_of_one_cause_does_not_evict_others() {
        let names: Vec<String> = (0..500).map(|i| format!("s{i}")).collect();
        let mut services = diagnosis_for(&names.iter().map(String::as_str).collect::<Vec<_>>());
        services.incidents.iter_mut().for_each(|incident| incident.cause = Cause::ServiceDown);
        let mut history = IncidentHistory::default();
        (0..3).for_each(|at_ms| drop(history.observe(at_ms, &diagnosis_for(&["n1"]))));
        (3..6).for_each(|at_ms| drop(history.observe(at_ms, &services)));
        assert_eq!(history.all().len(), 501, "an ongoing incident is never evicted");
        history.observe(6, &diagnosis_for(&[]));
        let records = history.all();
        assert_eq!(
            (records.len(), &records[RESOLVED_MAX - 1].incident.node[..]),
            (RESOLVED_MAX, "n1")
        );
    }
}
