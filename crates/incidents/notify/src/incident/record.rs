//! The stored form of an incident, and its retention.

use crate::text::{head, tail, whole_remedy};
use crate::{Ending, Finding};
use serde::{Deserialize, Serialize};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use synod_masking::Erasure;

/// How long an incident is kept after its end.
pub const RETENTION_DAYS: u64 = 90;
/// Maximum incidents that are kept after their end.
const PAST_MAX: usize = 1_000;
/// The limits on a stored finding: its lines of details, and the bytes of each text.
const DETAILS_MAX: usize = 12;
const LINE_BYTES_MAX: usize = 500;
const REMEDY_BYTES_MAX: usize = 2_000;
const OUTPUT_BYTES_MAX: usize = 2_000;

/// What must be observed for a harm to have recovered, by name. Only the diagnosis reads the values.
pub type Criteria = BTreeMap<String, serde_json::Value>;

#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
pub struct IncidentRecord {
    pub id: String,
    /// The key of the harm that identifies it, such as `job/shop-web`.
    pub harm: String,
    /// That harm and its companions, each with the causes under which it has shown.
    pub harms: BTreeMap<String, BTreeSet<String>>,
    /// The companions that have ended before it.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub former_harms: BTreeSet<String>,
    /// Its start and its end; Unix time, ms.
    pub since_ms: u64,
    pub until_ms: Option<u64>,
    /// When it became an incident; Unix time, ms. It is 0 if the record does not say.
    #[serde(default)]
    pub opened_ms: u64,
    /// Whether it stays open only because the source of its symptoms cannot be read.
    #[serde(default)]
    pub is_unknown: bool,
    /// The criteria of each harm that has any, while it is open.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub criteria: BTreeMap<String, Criteria>,
    /// The time of its last symptom, if no recovery has followed; Unix time, ms.
    pub quiet_since_ms: Option<u64>,
    /// `None` while it is open, and if the record does not say.
    pub ending: Option<Ending>,
    /// Its worst state before anyone intervened, with the explanation that receivers have last heard, and
    /// the latest guess at the origin until then.
    pub worst: Finding,
    /// The same, as its application's team may see it.
    pub team_view: Option<Finding>,
    /// The [`crate::Symptom::weight`] of that state.
    pub weight: u32,
}

impl Finding {
    /// Removes the quotes of deleted events, and returns whether it had any.
    pub fn erase(&mut self, erasure: &Erasure) -> bool {
        let Finding { service, origin, title, details, output, .. } = self;
        erasure.apply_all(&[service, origin], details.iter_mut().chain([title]))
            | erasure.apply_to_tail(&[service, origin], output)
    }

    /// Returns the finding within the limits of a record.
    pub(super) fn bounded(&self) -> Finding {
        let line = |text: &String| head(text, LINE_BYTES_MAX);
        Finding {
            title: line(&self.title),
            details: self.details.iter().take(DETAILS_MAX).map(line).collect(),
            output: tail(&self.output, OUTPUT_BYTES_MAX),
            remedy: whole_remedy(&self.remedy, REMEDY_BYTES_MAX),
            since_ms: 0,
            ..self.clone()
        }
    }
}

/// What retention needs to know about an incident that has ended.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PastIncident {
    pub id: String,
    pub application: String,
    pub until_ms: u64,
}

impl IncidentRecord {
    /// Removes the quotes of deleted events, and returns whether it had any.
    pub fn erase(&mut self, erasure: &Erasure) -> bool {
        self.worst.erase(erasure) | self.team_view.as_mut().is_some_and(|view| view.erase(erasure))
    }

    /// Returns `None` while the incident is open.
    pub fn as_past(&self) -> Option<PastIncident> {
        let id = self.id.clone();
        let application = self.worst.application.clone();
        Some(PastIncident { id, application, until_ms: self.until_ms? })
    }
}

/// Returns the incidents to delete. Beyond the limit, those are the oldest of the applications that
/// have the most, so that a noisy application cannot erase the history of the others.
pub fn expired(past: &[PastIncident], now_ms: u64) -> Vec<&PastIncident> {
    let oldest_ms = now_ms.saturating_sub(RETENTION_DAYS * 86_400_000);
    let (mut expired, mut kept): (Vec<_>, Vec<_>) =
        past.iter().partition(|one| one.until_ms < oldest_ms);
    if kept.len() > PAST_MAX {
        kept.sort_by_key(|one| Reverse(one.until_ms));
        let mut counts = BTreeMap::<&str, usize>::new();
        let mut ranked = Vec::new();
        for one in kept {
            let count = counts.entry(&one.application).or_default();
            *count += 1;
            ranked.push((*count, one));
        }
        ranked.sort_by_key(|(rank, _)| *rank);
        expired.extend(ranked.into_iter().skip(PAST_MAX).map(|(_, one)| one));
    }
    expired
}
