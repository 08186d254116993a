//! Networks, aliases and published ports.

use crate::findings::Section;
use crate::syntax::{PortEntry, boolean, port_range, scalar};
use crate::{Findings, Service};
use std::collections::{BTreeMap, BTreeSet};
use synod_jobs::{Isolation, Job, Port};

const DEFAULT_NETWORK: &str = "default";
/// Maximum number of published ports per service. A job has 16 ports, and the relay takes one.
const PORTS_MAX: usize = 15;

/// Reads the top-level `networks`, and returns their names.
pub(crate) fn declared(root: &mut Section, findings: &mut Findings) -> BTreeSet<String> {
    let mut all = BTreeSet::from([DEFAULT_NETWORK.to_owned()]);
    for (name, mut network) in root.named("networks", findings) {
        let driver = network.parse("driver", findings, scalar);
        if !matches!(driver.as_deref(), None | Some("bridge" | "overlay")) {
            findings.refuse(&network.path_of("driver"), "only bridge and overlay are supported");
        }
        for key in ["external", "internal"] {
            if network.take(key).is_some_and(|value| boolean(&value) != Ok(false)) {
                findings.refuse(&network.path_of(key), "not supported");
            }
        }
        network.finish(&["attachable", "enable_ipv6", "ipam", "labels", "name"], findings);
        all.insert(name);
    }
    all
}

/// Reads a service's `networks`. Returns their names, and adds the service's aliases to `names`.
pub(crate) fn join(
    service: &mut Section,
    declared: &BTreeSet<String>,
    names: &mut Vec<String>,
    findings: &mut Findings,
) -> BTreeSet<String> {
    let mut joined = BTreeSet::new();
    for (name, mut network) in service.named("networks", findings) {
        if !declared.contains(&name) {
            findings.refuse(&network.path, "not declared under `networks`");
        }
        names.extend(network.named("aliases", findings).into_iter().map(|(alias, _)| alias));
        network.finish(&["priority"], findings);
        joined.insert(name);
    }
    if joined.is_empty() {
        joined.insert(DEFAULT_NETWORK.to_owned());
    }
    joined
}

/// Refuses networks that keep two services apart, because an application has only one network.
pub(crate) fn check_separation(services: &[Service], findings: &mut Findings) {
    for (index, service) in services.iter().enumerate() {
        let is_apart = |other: &&Service| other.networks.is_disjoint(&service.networks);
        if let Some(other) = services[..index].iter().find(is_apart) {
            let message = format!(
                "it shares no network with {}, but all services of an application can reach \
                 each other; if that is acceptable, put them on one network",
                other.name
            );
            findings.refuse(&format!("{}.networks", service.path()), message);
        }
    }
}

/// Refuses a port that two services publish.
pub(crate) fn check_ports(services: &[Service], findings: &mut Findings) {
    let mut owners = BTreeMap::new();
    for service in services {
        for number in service.job.extras.ports.iter().filter_map(|port| port.number) {
            if let Some(owner) = owners.insert(number, &service.name) {
                let path = format!("{}.ports", service.path());
                findings.refuse(&path, format!("{owner} already publishes port {number}"));
            }
        }
    }
}

/// Reads a service's `ports` and `expose`.
pub(crate) fn publish(
    service: &mut Section,
    job: &mut Job,
    isolation: &mut Isolation,
    findings: &mut Findings,
) {
    // Every TCP port is reachable within the application, whether or not it is listed.
    for entry in service.list("expose").iter().flat_map(scalar) {
        if !is_tcp(&PortEntry::from_short(&entry)) {
            let message = format!("{entry}: services reach each other only by TCP");
            findings.ignore(&service.path_of("expose"), message);
        }
    }
    let path = service.path_of("ports");
    for entry in service.list("ports") {
        let entry = match scalar(&entry) {
            Ok(text) => PortEntry::from_short(&text),
            Err(_) => long_syntax(Section::new(path.clone(), entry, findings), findings),
        };
        let ports = findings.check(&path, expand(&entry)).unwrap_or_default();
        if entry.host_ip == "0.0.0.0" && !ports.is_empty() {
            let message = format!("{}: 0.0.0.0 also opens the port on IPv6", entry.target);
            findings.ignore(&path, message);
        }
        for (number, target) in ports {
            if job.extras.ports.len() == PORTS_MAX {
                findings.refuse(&path, format!("a service publishes at most {PORTS_MAX} ports"));
                return;
            }
            let mut name = format!("p{target}");
            if isolation.published.contains_key(&name) {
                name = format!("{name}-{}", job.extras.ports.len());
            }
            isolation.published.insert(name.clone(), target);
            job.extras.ports.push(Port { name, number });
        }
    }
}

fn is_tcp(entry: &PortEntry) -> bool {
    matches!(entry.protocol.as_str(), "" | "tcp")
}

fn long_syntax(mut entry: Section, findings: &mut Findings) -> PortEntry {
    let mut text = |key: &str| entry.parse(key, findings, scalar).unwrap_or_default();
    let parsed = PortEntry {
        host_ip: text("host_ip"),
        published: text("published"),
        target: text("target"),
        protocol: text("protocol"),
    };
    // These describe the port, or matter only to Docker Swarm.
    for key in ["name", "app_protocol", "mode"] {
        entry.take(key);
    }
    entry.finish(&[], findings);
    parsed
}

/// Returns pairs of a machine's port (`None` for any free one) and the container's port.
fn expand(entry: &PortEntry) -> Result<Vec<(Option<u16>, u16)>, String> {
    let PortEntry { host_ip, published, target, .. } = entry;
    let targets = port_range(target)?;
    if !is_tcp(entry) {
        return Err(format!("{target}: only TCP can be published"));
    }
    if !matches!(host_ip.as_str(), "" | "0.0.0.0") {
        return Err(format!(
            "{target}: a port cannot be limited to {host_ip}; other services reach it without \
             `ports`"
        ));
    }
    if matches!(published.as_str(), "" | "0") {
        return Ok(targets.map(|target| (None, target)).collect());
    }
    let numbers = port_range(published)?;
    if numbers.len() != targets.len() {
        return Err(format!("{published}:{target}: the ranges must have the same length"));
    }
    Ok(numbers.map(Some).zip(targets).collect())
}
