//! Decides how an incident ends once its symptoms have ceased. It does no I/O.

use crate::findings::{CRASH_LOOP, Observation};
use crate::harms::MEASURED;
use serde_json::Value;
use synod_diagnose::{Cause, Criterion, Recovery};
use synod_jobs::{TaskState, volume_label};
use synod_notify::{Ending, Finding, IncidentRecord};

/// The causes that come from the health checks of registered instances.
const CHECKED: [Cause; 3] = [Cause::ServiceDown, Cause::BadVersion, Cause::CheckFlaps];
/// The causes that can leave a machine's instances broken after the disk has room again.
const FULL_DISK: [Cause; 3] = [Cause::DiskNearlyFull, Cause::VolumeDiskFull, Cause::WorkerDiskFull];
/// The causes whose symptoms come and go under a constant load, and how long they must stay away.
const LOAD: [Cause; 2] = [Cause::Overload, Cause::ShortOfCpu];
const CALM_MS: u64 = 480_000;

impl Observation {
    /// Returns how an incident ends if its symptoms stay away, or `None` while that is not known.
    pub(crate) fn ending(&self, incident: &IncidentRecord) -> Option<Ending> {
        // A service without an application has registered itself, and has never had a job.
        let is_wanted = |job: &str| match self.record(job) {
            Some(record) => !record.stopped && record.job.count > 0,
            None => incident.worst.application.is_empty(),
        };
        let (kind, name) = incident.harm.split_once('/').unwrap_or_default();
        let exists = match kind {
            "job" | "late" | "missing" | "standby" | "unprotected" | "stranded" | "unfinished" => {
                is_wanted(name)
            }
            "volume" => {
                is_wanted(&incident.worst.service)
                    && self.jobs.volumes.keys().any(|key| volume_label(key) == name)
            }
            "certificate" => self.certificates.iter().any(|(host, _)| host == name),
            "receiver" => self.receivers.iter().any(|one| one == name),
            "node" => {
                self.jobs.nodes.contains_key(name)
                    || self.diagnosis.as_ref()?.nodes.iter().any(|node| node.name == name)
            }
            _ => true,
        };

        let is_full_disk = FULL_DISK.into_iter().any(|cause| cause.as_str() == kind);
        let is_load = LOAD.into_iter().any(|cause| cause.as_str() == kind);
        let is_calm = incident.quiet_since_ms.is_some_and(|ms| self.now_ms >= ms + CALM_MS);
        match kind {
            _ if !exists => Some(Ending::Removed),
            _ if is_load && !is_calm => None,
            _ if is_full_disk && self.failing_instances().any(|(_, node)| node == name) => None,
            "job" | "missing" if self.failing_instances().any(|(job, _)| job == name) => None,
            "job" | "missing" => self.service_ending(incident, name),
            "alert" => self.alert_ending(&incident.worst),
            _ => Some(Ending::Recovered),
        }
    }

    /// Yields the job and the node of each running instance that fails its health check.
    fn failing_instances(&self) -> impl Iterator<Item = (&str, &str)> {
        self.jobs.tasks.iter().filter_map(|((job, _), task)| match &task.record.state {
            TaskState::Running { node, .. } if !task.record.health_error.is_empty() => {
                Some((job.as_str(), node.as_str()))
            }
            _ => None,
        })
    }

    /// An alert is also absent if its rule is gone, or has not been evaluated.
    fn alert_ending(
        &self,
        Finding { cause: name, seen_by, application, .. }: &Finding,
    ) -> Option<Ending> {
        let had_alert = |group: &&Value| {
            group["application"].as_str().is_none_or(|owner| owner == application)
                && (seen_by.is_empty() || seen_by.iter().any(|member| group["node"] == *member))
        };
        let groups = self.rule_groups.as_ref()?.iter().filter(had_alert);
        let rules = groups.filter_map(|group| group["rules"].as_array()).flatten();
        let own = Vec::from_iter(rules.filter(|rule| rule["name"] == *name));
        if own.is_empty() {
            return Some(Ending::Removed);
        }
        own.iter().all(|rule| rule["health"] == "ok").then_some(Ending::Recovered)
    }

    fn service_ending(&self, incident: &IncidentRecord, service: &str) -> Option<Ending> {
        let IncidentRecord { harm, harms, criteria, .. } = incident;
        let causes = harms.get(harm)?;
        let diagnosis = self.diagnosis.as_ref();
        let had = |cause: Cause| causes.contains(cause.as_str());
        let was_down = had(Cause::ServiceDown) || causes.contains(CRASH_LOOP);
        // An instance that is still starting has no symptom either.
        let needs_instance = was_down || harm.starts_with("missing/");
        match self.record(service) {
            Some(record) if needs_instance && self.fit_instances(&record.job) == 0 => return None,
            None if CHECKED.into_iter().any(had)
                && diagnosis?.registered.iter().all(|name| name != service) =>
            {
                return Some(Ending::Removed);
            }
            _ => {}
        }
        let Some(criteria) = criteria.get(harm) else {
            let is_unchecked = MEASURED.into_iter().any(had)
                || had(Cause::SiteFails) && diagnosis?.lacks_probe(service);
            return Some(if is_unchecked && !was_down {
                Ending::Unobserved
            } else {
                Ending::Recovered
            });
        };
        let measured = &diagnosis?.criteria;
        let is_met = |stored: &serde_json::Value| {
            let Ok(stored) = serde_json::from_value::<Criterion>(stored.clone()) else {
                return false;
            };
            measured.iter().any(|(criterion, state)| {
                criterion.service == service
                    && criterion.aspect == stored.aspect
                    && criterion.part == stored.part
                    && *state == Recovery::Observed
            })
        };
        criteria.values().all(is_met).then_some(Ending::Recovered)
    }
}
