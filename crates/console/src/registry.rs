//! Registered services and their health check history, read from this node's replica of the
//! keyspace.

use crate::signals::unix_ms;
use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::SystemTime;
use synod_diagnose::{Checked, Checks, Release, Service, Turn};
use synod_host::Handle;
use synod_services::registry;

#[derive(Clone)]
pub(crate) struct Registry {
    handle: Handle,
    checks: Arc<Mutex<Checks>>,
}

impl Registry {
    pub fn new(handle: Handle) -> Registry {
        Registry { handle, checks: Arc::default() }
    }

    /// See [`Checks::of`].
    pub fn turns(&self, service: &str) -> BTreeMap<String, VecDeque<Turn>> {
        self.checks.lock().unwrap_or_else(PoisonError::into_inner).of(service)
    }

    /// Returns the current state of all services.
    pub fn services(&self) -> Vec<Service> {
        // Hold the lock while reading, or an older state applied after a newer one would look like
        // a transition.
        let mut checks = self.checks.lock().unwrap_or_else(PoisonError::into_inner);
        let instances = registry::known_here(&self.handle, "").unwrap_or_default();
        let checked = instances.iter().map(|one| Checked {
            service: &one.service,
            instance: &one.instance,
            state: match one.record.healthy {
                _ if one.is_healthy() => "healthy",
                None if one.silent.is_none() => "not checked",
                _ => "failing",
            },
            why: one.silent.as_ref().unwrap_or(&one.record.why),
        });
        let now_ms = unix_ms(SystemTime::now());
        checks.look(now_ms, &checked.collect::<Vec<_>>());
        let mut all: Vec<Service> = Vec::new();
        for instance in instances {
            if all.last().is_none_or(|last| last.name != instance.service) {
                all.push(Service { name: instance.service.clone(), ..Service::default() });
            }
            let Some(service) = all.last_mut() else { continue };
            let healthy = u32::from(instance.is_healthy());
            service.instances += 1;
            service.healthy += healthy;
            if let Some(falls) = checks.flaps(now_ms, &instance.service, &instance.instance) {
                service.flapping.push((instance.instance.clone(), falls));
                service.flapping_healthy += healthy;
            }
            let is_new = |need: &&String| !service.needs.contains(need);
            let new: Vec<String> = instance.record.needs.iter().filter(is_new).cloned().collect();
            service.needs.extend(new);
            count_release(&mut service.releases, &instance.record.version, healthy);
            if healthy == 0 && service.why.is_empty() {
                service.why = instance.silent.unwrap_or(instance.record.why);
            }
        }
        all
    }
}

fn count_release(all: &mut Vec<Release>, version: &str, healthy: u32) {
    match all.iter_mut().find(|release| release.version == version) {
        Some(release) => {
            release.instances += 1;
            release.healthy += healthy;
        }
        None if version.is_empty() => {}
        None => all.push(Release { version: version.into(), instances: 1, healthy }),
    }
}
