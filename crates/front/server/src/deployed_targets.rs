//! Lists the instances of deployed services as candidates for scraping.

use std::collections::BTreeMap;
use synod_jobs::{Job, JobRecord};
use synod_jobs_relay::Announcement;
use synod_kv_coordination::txn::single_key;
use synod_kv_coordination::{InstanceRecord, JOB_RECORDS};
use synod_kv_runtime::MemberHandle;
use synod_kv_services::registry;
use synod_promql::Labels;

/// The environment variable that sets a service's metrics path, or opts out with `off`.
const METRICS_VARIABLE: &str = "SYNOD_METRICS";

/// Returns the labels of each instance, from this node's replica.
pub(crate) fn list(handle: &MemberHandle) -> Vec<Labels> {
    let published = handle.published();
    let path_of = |service: &str| {
        let key = single_key(format!("{JOB_RECORDS}{service}"));
        let stored = published.page(&key, 1, usize::MAX).ok()?.pop()?;
        let job = synod_facts::if_readable::<JobRecord>(&stored.value)?.job;
        Some((metrics_path(&job)?, job.application_name().to_owned()))
    };
    let mut paths = BTreeMap::new();
    let mut targets = Vec::new();
    let instances = registry::list_local(handle, "").unwrap_or_default();
    for instance in instances.into_iter().filter(|one| !one.record.is_starting_replica()) {
        let Some((path, application)) =
            paths.entry(instance.service.clone()).or_insert_with(|| path_of(&instance.service))
        else {
            continue;
        };
        let labels = Labels::new([
            ("__address__", instance.record.address.as_str()),
            ("__metrics_path__", path.as_str()),
            (synod_monitor::APPLICATION, application.as_str()),
            ("service", instance.service.as_str()),
            ("task", instance.instance.as_str()),
        ]);
        targets.push(with_relay(labels, &instance.record));
    }
    targets
}

/// Adds the label that makes the monitor scrape an instance through its relay, if it has one.
pub(crate) fn with_relay(labels: Labels, instance: &InstanceRecord) -> Labels {
    match Announcement::of(instance).filter(|relay| relay.tls.serves_balancers()) {
        Some(relay) => {
            labels.with(synod_monitor::RELAY, &format!("{}/{}", relay.nearest_address(), relay.id))
        }
        None => labels,
    }
}

/// Returns a job's metrics path: empty if it has to be probed, or `None` if the job is not scraped.
fn metrics_path(job: &Job) -> Option<String> {
    match job.env.get(METRICS_VARIABLE) {
        Some(path) => path.starts_with('/').then(|| path.clone()),
        // An isolated container without a published port registers its relay, which speaks no HTTP.
        None if job.tcp || job.extras.ports.first()?.name == synod_jobs::RELAY_PORT => None,
        None => Some(String::new()),
    }
}
