//! Removes the quotes of deleted events from what a node has recorded, and from what it finds next.

use crate::changes;
use serde_json::{Value, json};
use std::collections::{BTreeMap, VecDeque};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use synod_diagnose::{ClusterRecord, Incident, MonitorFindings, ReportedCause};
use synod_masking::Erasure;

/// Machines go on reporting an error for a while after its last line, and verdicts outlast that.
const ACTIVE_MS: u64 = 3_600_000;
const ACTIVE_MAX: usize = 8;
const HASHES_FILE: &str = "erased.json";
const HASHES_MAX: usize = 200_000;
/// A verdict may shorten a quote, but not to less than this.
const HASHED_BYTES: usize = 100;

fn hash(service: &str, text: &str) -> u64 {
    synod_base::hash64(&[service.as_bytes(), &text.as_bytes()[..text.len().min(HASHED_BYTES)]])
}

/// Each value comes with the time at which it expires; Unix time, ms.
#[derive(Default)]
struct State {
    /// Oldest first.
    erasures: VecDeque<(Arc<Erasure>, u64)>,
    /// The hashes of their texts, and of those from before a restart. The texts must not reach the disk.
    hashes: BTreeMap<u64, u64>,
}

impl State {
    fn push(&mut self, erasure: Arc<Erasure>, until_ms: u64) {
        if self.erasures.len() >= ACTIVE_MAX {
            self.erasures.pop_front();
        }
        self.erasures.push_back((erasure, until_ms));
    }
}

/// The erasures that still apply to new findings.
pub(crate) struct ActiveErasures {
    file: PathBuf,
    state: Mutex<State>,
}

impl ActiveErasures {
    pub fn load(dir: &Path) -> ActiveErasures {
        let file = dir.join(HASHES_FILE);
        let hashes = changes::load(&file).unwrap_or_default();
        ActiveErasures { file, state: Mutex::new(State { hashes, ..State::default() }) }
    }

    fn state(&self, now_ms: u64) -> MutexGuard<'_, State> {
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        state.erasures.retain(|(_, until_ms)| *until_ms > now_ms);
        state
    }

    /// Blocks.
    pub fn add(&self, erasure: Arc<Erasure>, now_ms: u64) -> std::io::Result<()> {
        let mut state = self.state(now_ms);
        state.hashes.retain(|_, until_ms| *until_ms > now_ms);

        // A deletion sends its newest texts last, and only those can still be reported.
        if state.hashes.len() > HASHES_MAX {
            let newest_ms = state.hashes.values().copied().max();
            state.hashes.retain(|_, until_ms| Some(*until_ms) == newest_ms);
        }

        let until_ms = now_ms + ACTIVE_MS;
        state.hashes.extend(erasure.texts().map(|(service, text)| (hash(service, text), until_ms)));
        state.push(erasure, until_ms);

        self.file.parent().map_or(Ok(()), std::fs::create_dir_all)?;
        changes::store(&self.file, &state.hashes)
    }

    pub fn all(&self, now_ms: u64) -> Vec<Arc<Erasure>> {
        self.state(now_ms).erasures.iter().map(|(erasure, _)| erasure.clone()).collect()
    }

    pub fn applied_to(&self, mut findings: MonitorFindings, now_ms: u64) -> MonitorFindings {
        let mut state = self.state(now_ms);
        for (erasure, _) in &state.erasures {
            findings.erase(erasure);
        }

        // A text that only its hash remembers is known again as soon as it is quoted.
        let is_erased = |(service, text): &(&str, &str)| {
            state.hashes.get(&hash(service, text)).is_some_and(|until_ms| *until_ms > now_ms)
        };
        let quotes = findings.quotes().filter(is_erased);
        let quotes = Vec::from_iter(quotes.map(|(service, text)| (service.into(), text.into())));
        if !quotes.is_empty() {
            let erasure = Erasure::from_iter(&quotes);
            findings.erase(&erasure);
            state.push(Arc::new(erasure), now_ms + ACTIVE_MS);
        }
        findings
    }
}

/// Edits an incident of an earlier run, and keeps the fields that this version does not know.
pub(crate) fn erase_stored_incident(erasure: &Erasure, stored: &mut Value) {
    if let Ok(mut incident) = serde_json::from_value::<Incident<ReportedCause>>(stored.clone())
        && incident.erase(erasure)
        && let (Value::Object(fields), Value::Object(erased)) = (stored, json!(incident))
    {
        fields.extend(erased);
    }
}

/// Returns a record of the flight recorder without the quotes, or `None` if it has none.
pub(crate) fn erased_record(erasure: &Erasure, json: &[u8]) -> Option<Vec<u8>> {
    // Most records are of calm times, and parsing them all would take seconds.
    let text = str::from_utf8(json).ok()?;
    if !["\"quote\":", "\"message\":", "\"evidence\":"].iter().any(|key| text.contains(key)) {
        return None;
    }

    let mut record: ClusterRecord = serde_json::from_str(text).ok()?;
    record.findings.erase(erasure).then(|| json!(record).to_string().into_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;
    use synod_diagnose::{QuotedError, ServiceVerdict};

    #[test]
    fn an_erasure_outlasts_a_restart_without_storing_its_texts() {
        let dir = tempfile::tempdir().unwrap();
        let erasure = Erasure::from_iter(&[("web".to_owned(), "no card for ann".to_owned())]);
        ActiveErasures::load(dir.path()).add(Arc::new(erasure), 0).unwrap();
        assert!(!std::fs::read_to_string(dir.path().join(HASHES_FILE)).unwrap().contains("ann"));

        let messages_at = |now_ms| {
            let errors = ["no card for ann", "no card for bob"].map(|message| QuotedError {
                service: "web".into(),
                message: message.into(),
                ..QuotedError::default()
            });
            let verdict = ServiceVerdict { errors: errors.into(), ..ServiceVerdict::default() };
            let findings = MonitorFindings { verdicts: vec![verdict], ..Default::default() };

            let findings = ActiveErasures::load(dir.path()).applied_to(findings, now_ms);
            Vec::from_iter(findings.quotes().map(|(_, text)| text.to_owned()))
        };
        assert_eq!(messages_at(1), ["(deleted)", "no card for bob"]);
        assert_eq!(messages_at(ACTIVE_MS), ["no card for ann", "no card for bob"]);
    }
}
