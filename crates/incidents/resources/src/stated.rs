//! The limits that the jobs state, and that no series has.

use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use synod_jobs::JobSnapshot;
use synod_jobs_rules::volumes::databases::connection_limit;
use synod_jobs_rules::volumes::status::volume_usages;

/// The limits in one service's spec.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct StatedLimits {
    pub cores: Option<f64>,
    /// A database with several instances has none, because its callers do not say which one they use.
    pub connections: Option<f64>,
    /// The sizes of its volumes. A volume that several services mount belongs to the first.
    pub volumes: BTreeMap<String, f64>,
}

/// Returns the limits of all services, by name.
pub fn stated_limits(jobs: &JobSnapshot) -> BTreeMap<String, StatedLimits> {
    let mut all = BTreeMap::<String, StatedLimits>::new();
    for job in jobs.jobs.values().map(|stored| &stored.record.job).filter(|job| job.is_service) {
        let millicores = job.isolation.as_ref().and_then(|one| one.container.cpus_milli);
        let connections = connection_limit(job).filter(|_| job.count == 1);

        let limits = StatedLimits {
            cores: millicores.map(|millicores| millicores as f64 / 1e3),
            connections: connections.map(|count| count as f64),
            volumes: BTreeMap::new(),
        };
        all.insert(job.name.clone(), limits);
    }

    for usage in volume_usages(jobs) {
        if let Some((service, limit)) = usage.services.first().zip(usage.limit) {
            all.entry(service.clone()).or_default().volumes.insert(usage.volume, limit as f64);
        }
    }
    all
}
