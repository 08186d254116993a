//! Lists the instances of deployed services as candidates for scraping.

use std::collections::BTreeMap;
use synod_diagnose_collector::history::with_reader;
use synod_jobs::model::releases::Archive;
use synod_jobs::{JobRecord, RELAY_PORT};
use synod_jobs_relay::{Announcement, TlsSupport};
use synod_kv_coordination::txn::single_key;
use synod_kv_coordination::{InstanceRecord, JOB_RECORDS};
use synod_kv_runtime::MemberHandle;
use synod_kv_services::registry;
use synod_promql::Labels;

/// The environment variable that sets a service's metrics path, or opts out with `off`.
const METRICS_VARIABLE: &str = "SYNOD_METRICS";

/// Where a service's instances may serve metrics.
struct Endpoint {
    application: String,
    /// Empty if it has to be probed.
    path: String,
    /// The port in the container, if the service publishes none.
    container_port: Option<u16>,
}

/// Returns the labels of each instance, from this node's replica.
pub(crate) fn list(handle: &MemberHandle) -> Vec<Labels> {
    let mut exposed = BTreeMap::new();
    let mut endpoints = BTreeMap::new();
    let mut targets = Vec::new();

    let instances = registry::list_local(handle, "").unwrap_or_default();
    for instance in instances.into_iter().filter(|one| !one.record.is_starting_replica()) {
        let find = || find_endpoint(handle, &instance.service, &mut exposed);
        let Some(endpoint) = endpoints.entry(instance.service.clone()).or_insert_with(find) else {
            continue;
        };

        let labels = Labels::new([
            ("__address__", instance.record.address.as_str()),
            ("__metrics_path__", endpoint.path.as_str()),
            (synod_monitor::APPLICATION, endpoint.application.as_str()),
            ("service", instance.service.as_str()),
            ("task", instance.instance.as_str()),
        ]);
        match endpoint.container_port {
            None => targets.push(with_relay(labels, &instance.record)),
            Some(port) => {
                let labels = labels.with(synod_monitor::CONTAINER_PORT, &port.to_string());
                let relay =
                    Announcement::of(&instance.record).filter(|it| it.tls != TlsSupport::None);
                targets.extend(relay.map(|relay| through(&labels, &relay)));
            }
        }
    }
    targets
}

/// Returns `None` if a service is not scraped. `exposed` caches the ports in each application's release.
fn find_endpoint(
    handle: &MemberHandle,
    service: &str,
    exposed: &mut BTreeMap<String, BTreeMap<String, u16>>,
) -> Option<Endpoint> {
    let key = single_key(format!("{JOB_RECORDS}{service}"));
    let stored = handle.published().page(&key, 1, usize::MAX).ok()?.pop()?;
    let job = synod_facts::if_readable::<JobRecord>(&stored.value)?.job;
    let application = job.application_name();

    // An isolated container without a published port registers its relay, which speaks no HTTP.
    let is_unpublished = job.extras.ports.first().is_some_and(|port| port.name == RELAY_PORT);
    let mut container_port = None;
    if is_unpublished {
        let read = || exposed_ports(handle, application);
        container_port =
            Some(*exposed.entry(application.into()).or_insert_with(read).get(service)?);
    }

    let path = match job.env.get(METRICS_VARIABLE) {
        Some(path) => path.starts_with('/').then(|| path.clone())?,
        // A database would log the probe as an error, or as an attack.
        None if is_unpublished => job.reachable_database().is_none().then(String::new)?,
        None if job.tcp || job.extras.ports.is_empty() => return None,
        None => String::new(),
    };
    Some(Endpoint { application: application.to_owned(), path, container_port })
}

/// Returns the ports from `expose`, by job. The monitor reports a release that cannot be read.
fn exposed_ports(handle: &MemberHandle, application: &str) -> BTreeMap<String, u16> {
    let release = with_reader(handle, |read| Archive { read, application }.settled());
    release.ok().flatten().map(|release| release.content.monitoring.ports).unwrap_or_default()
}

fn through(labels: &Labels, relay: &Announcement) -> Labels {
    labels.with(synod_monitor::RELAY, &format!("{}/{}", relay.nearest_address(), relay.id))
}

/// Adds the label that makes the monitor scrape an instance through its relay, if it has one.
pub(crate) fn with_relay(labels: Labels, instance: &InstanceRecord) -> Labels {
    match Announcement::of(instance).filter(|relay| relay.tls.serves_balancers()) {
        Some(relay) => through(&labels, &relay),
        None => labels,
    }
}
