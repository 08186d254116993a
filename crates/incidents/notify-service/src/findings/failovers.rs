//! Reports what a failover has lost, and why one does not happen.

use super::{JOB_DELAY_MS, MISSING_DELAY_MS, Observation, about, symptom};
use std::collections::BTreeMap;
use synod_formats::format_timestamp;
use synod_jobs::model::volumes::standby::failover::PastFailover;
use synod_jobs::{Job, TaskState, volume_label};
use synod_jobs_rules::standby::status::standby_statuses;
use synod_notify::{Finding, Symptom};

/// How long a failover stays a finding.
const WINDOW_MS: u64 = 24 * 3_600_000;
/// How long the message about a failover waits for a healthy instance.
const HEALTH_WAIT_MS: u64 = 60_000;

impl Observation {
    fn is_healthy_on(&self, job: &Job, machine: &str) -> bool {
        (0..job.count).filter_map(|number| self.jobs.task(&job.name, number)).any(|task| {
            matches!(&task.state, TaskState::Running { node, .. } if node == machine)
                && task.healthy_ms.is_some()
                && task.health_error.is_empty()
        })
    }

    /// Returns one event for each service whose volumes have failed over.
    pub(super) fn past_failovers(&self) -> Vec<Symptom> {
        let mut findings: BTreeMap<String, Finding> = BTreeMap::new();
        for (volume, stored) in &self.jobs.volumes {
            let past = stored.record.last_failover.as_deref();
            let recent = past.filter(|past| self.now_ms.abs_diff(past.at_ms) < WINDOW_MS);
            let Some(PastFailover { from, to, at_ms, copied_ms, fenced_ms, orphan_ms }) = recent
            else {
                continue;
            };
            let Some(job) = self.jobs.jobs_with([volume]).first().copied() else { continue };
            let predicate = if self.is_healthy_on(job, &stored.record.node) {
                format!("has failed over from {from} to {to}")
            } else if self.now_ms.abs_diff(*at_ms) >= HEALTH_WAIT_MS {
                format!("is not healthy after its volumes were switched from {from} to {to}")
            } else {
                continue;
            };
            let key = format!("failover/{}/{at_ms}", job.name);
            let label = volume_label(volume);
            let [start, end] = [*copied_ms, fenced_ms.saturating_add(999)].map(format_timestamp);
            let finding = findings.entry(key.clone()).or_insert_with(|| Finding {
                key,
                details: vec![format!("what it wrote between {start} and {end} is lost")],
                remedy: format!(
                    "once {from} has returned, {} reads the old data, and {} deletes it",
                    synod_advice::volume_export_orphan(&label, orphan_ms),
                    synod_advice::volume_remove_orphan(&label, orphan_ms)
                ),
                part_of: self.machine_story(from),
                is_event: true,
                since_ms: *at_ms,
                ..about(job, "failover", &predicate)
            });
            finding
                .details
                .push(format!("{from} keeps those writes in the orphan {orphan_ms} of {label}"));
        }
        findings.into_values().map(|finding| symptom(finding, 0)).collect()
    }

    fn awaits_restore_of(&self, machine: &str) -> bool {
        let nodes = self.diagnosis.iter().flat_map(|diagnosis| &diagnosis.nodes);
        let mut signals = nodes.filter_map(|node| node.signals.as_ref());
        signals.any(|signals| signals.jobs.awaits_restore_of(machine))
    }

    /// Returns at most one symptom for each service.
    pub(super) fn blocked_failovers(&self) -> Vec<Symptom> {
        let mut symptoms = BTreeMap::new();
        for (key, status) in standby_statuses(&self.jobs, self.now_ms) {
            let Some(problem) = status.failover.and_then(|one| one.problem) else { continue };
            let Some(job) = self.jobs.jobs_with([&key]).first().copied() else { continue };
            let node = &self.jobs.volumes[&key].record.node;
            // The diagnosis reports an unfinished restore, in which nothing is meant to fail over.
            if self.awaits_restore_of(node) {
                continue;
            }
            let (kind, predicate, remedy, delay_ms) = if !self.jobs.offers.contains_key(node) {
                let remedy = "`synod explain` says how to bring it back, and what that loses";
                ("stranded", "does not fail over", remedy, JOB_DELAY_MS)
            } else if status.is_current {
                let remedy = "`synod volume list` shows each copy's age, and what holds it up";
                ("unprotected", "could not fail over", remedy, MISSING_DELAY_MS)
            } else {
                // An old standby has its own finding.
                continue;
            };
            let finding = Finding {
                key: format!("{kind}/{}", job.name),
                details: vec![format!("{} on {node}: {problem}", volume_label(&key))],
                machine: node.clone(),
                remedy: remedy.into(),
                ..about(job, "no failover", predicate)
            };
            symptoms.entry(&job.name).or_insert(symptom(finding, delay_ms));
        }
        symptoms.into_values().collect()
    }
}
