//! Removes the quotes of deleted events from what a node has recorded, and from what it finds next.

use serde_json::{Value, json};
use std::collections::VecDeque;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};
use synod_diagnose::{ClusterRecord, Incident, MonitorFindings, ReportedCause};
use synod_masking::Erasure;

/// Machines go on reporting an error for a while after its last line, and verdicts outlast that.
const ACTIVE_FOR: Duration = Duration::from_secs(3_600);
const ACTIVE_MAX: usize = 8;

/// The erasures that still apply to new findings, oldest first.
#[derive(Default)]
pub(crate) struct ActiveErasures(Mutex<VecDeque<(Instant, Arc<Erasure>)>>);

impl ActiveErasures {
    pub fn add(&self, erasure: Arc<Erasure>) {
        let mut active = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if active.len() >= ACTIVE_MAX {
            active.pop_front();
        }
        active.push_back((Instant::now(), erasure));
    }

    pub fn all(&self) -> Vec<Arc<Erasure>> {
        let mut active = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        active.retain(|(added, _)| added.elapsed() < ACTIVE_FOR);
        active.iter().map(|(_, erasure)| erasure.clone()).collect()
    }

    pub fn applied_to(&self, mut findings: MonitorFindings) -> MonitorFindings {
        for erasure in self.all() {
            findings.erase(&erasure);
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
