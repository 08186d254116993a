//! Registered services and their health check history, read from this node's replica of the
//! keyspace.

use crate::CollectorConfig;
use crate::sampler::unix_ms;
use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::SystemTime;
use synod_diagnose::{CheckHistory, CheckResult, HealthTransition, ReleaseSummary, ServiceSummary};
use synod_kv_runtime::MemberHandle;
use synod_kv_services::registry;

#[derive(Clone)]
pub(crate) struct ServiceView {
    handle: MemberHandle,
    check_output: fn(&MemberHandle, &str, &str) -> Option<String>,
    version_label: fn(&MemberHandle, &str, &str) -> Option<String>,
    checks: Arc<Mutex<CheckHistory>>,
}

impl ServiceView {
    pub fn new(handle: MemberHandle, config: &CollectorConfig) -> ServiceView {
        let CollectorConfig { check_output, version_label, .. } = *config;
        ServiceView { handle, check_output, version_label, checks: Arc::default() }
    }

    /// See [`CheckHistory::transitions`].
    pub fn transitions(&self, service: &str) -> BTreeMap<String, VecDeque<HealthTransition>> {
        self.checks.lock().unwrap_or_else(PoisonError::into_inner).transitions(service)
    }

    /// Returns the current state of all services.
    pub fn services(&self) -> Vec<ServiceSummary> {
        // Hold the lock while reading, or an older state applied after a newer one would look like
        // a transition.
        let mut checks = self.checks.lock().unwrap_or_else(PoisonError::into_inner);
        let mut instances = registry::list_local(&self.handle, "").unwrap_or_default();
        instances.retain(|listed| !listed.record.is_starting_replica());
        for failing in instances.iter_mut().filter(|listed| listed.record.healthy == Some(false)) {
            if let Some(output) =
                (self.check_output)(&self.handle, &failing.service, &failing.instance)
            {
                failing.record.why = output;
            }
        }
        let checked = instances.iter().map(|listed| CheckResult {
            service: &listed.service,
            instance: &listed.instance,
            state: match listed.record.healthy {
                _ if listed.is_healthy() => "healthy",
                None if listed.silent.is_none() => "not checked",
                _ => "failing",
            },
            message: listed.silent.as_ref().unwrap_or(&listed.record.why),
        });
        let now_ms = unix_ms(SystemTime::now());
        checks.observe(now_ms, &checked.collect::<Vec<_>>());
        let mut summaries: Vec<ServiceSummary> = Vec::new();
        for instance in instances {
            if summaries.last().is_none_or(|last| last.name != instance.service) {
                summaries.push(ServiceSummary {
                    name: instance.service.clone(),
                    ..ServiceSummary::default()
                });
            }
            let Some(service) = summaries.last_mut() else { continue };
            let healthy = u32::from(instance.is_healthy());
            service.instances += 1;
            service.healthy += healthy;
            if let Some(failures) = checks.flap_count(now_ms, &instance.service, &instance.instance)
            {
                service.flapping.push((instance.instance.clone(), failures));
                service.flapping_healthy += healthy;
            }
            let is_new = |need: &&String| !service.dependencies.contains(need);
            let new: Vec<String> = instance.record.needs.iter().filter(is_new).cloned().collect();
            service.dependencies.extend(new);
            count_release(&mut service.releases, &instance.record.version, healthy);
            if healthy == 0 && service.failure_message.is_empty() {
                service.failure_message = instance.silent.unwrap_or(instance.record.why);
            }
        }

        for service in &mut summaries {
            for release in &mut service.releases {
                release.label = (self.version_label)(&self.handle, &service.name, &release.version);
            }
        }
        summaries
    }
}

fn count_release(releases: &mut Vec<ReleaseSummary>, version: &str, healthy: u32) {
    match releases.iter_mut().find(|release| release.version == version) {
        Some(release) => {
            release.instances += 1;
            release.healthy += healthy;
        }
        None if version.is_empty() => {}
        None => releases.push(ReleaseSummary {
            version: version.into(),
            label: None,
            instances: 1,
            healthy,
        }),
    }
}
