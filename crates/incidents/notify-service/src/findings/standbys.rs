//! Reports the volumes whose standby is old or missing.

use super::{JOB_DELAY_MS, MISSING_DELAY_MS, Observation, about, symptom};
use std::collections::BTreeMap;
use synod_jobs::volume_label;
use synod_jobs_rules::standby::status::standby_statuses;
use synod_notify::{Finding, Symptom};

/// How long a standby may be out of reach or impossible, as it is while its machine reboots.
const OBSTACLE_DELAY_MS: u64 = 180_000;

impl Observation {
    /// Returns at most one symptom for each service.
    pub(super) fn old_standbys(&self) -> Vec<Symptom> {
        let mut symptoms = BTreeMap::new();
        for (key, status) in standby_statuses(&self.jobs, self.now_ms) {
            // The loss of the volume's own node has its incident, which names the copy's age.
            if status.is_current
                || !self.jobs.offers.contains_key(&self.jobs.volumes[&key].record.node)
            {
                continue;
            }
            let Some(job) = self.jobs.jobs_with([&key]).first().copied() else { continue };
            let label = volume_label(&key);
            let (detail, delay_ms) = match (status.age_ms, &status.problem) {
                (Some(ms), _) => (
                    format!("the copy of {label} is {} min old", ms.div_ceil(60_000)),
                    JOB_DELAY_MS,
                ),
                (None, Some(_)) => {
                    (format!("{label} has no copy on another machine"), OBSTACLE_DELAY_MS)
                }
                (None, None) => {
                    (format!("the first copy of {label} is not complete"), MISSING_DELAY_MS)
                }
            };
            let finding = Finding {
                key: format!("standby/{}", job.name),
                details: [detail].into_iter().chain(status.problem).collect(),
                machine: status.node.unwrap_or_default(),
                remedy: "`synod volume list` shows each copy's age, and what holds it up".into(),
                ..about(job, "old standby", "has no recent standby")
            };
            symptoms.entry(&job.name).or_insert(symptom(finding, delay_ms));
        }
        symptoms.into_values().collect()
    }

    /// Returns whether a service's standby cannot be judged.
    pub(super) fn is_standby_unknown(&self, job: &str) -> bool {
        self.jobs.is_frozen(job) || self.jobs.describe_lost_volume(job).is_some()
    }
}
