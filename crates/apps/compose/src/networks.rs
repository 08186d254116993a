//! Networks, aliases and published ports.

use crate::findings::Section;
use crate::syntax::{PortEntry, boolean, port_range, scalar};
use crate::{Findings, Service};
use core::net::IpAddr;
use std::collections::BTreeMap;
use synod_jobs_records::{Isolation, NetworkMembership, Port};

const DEFAULT_NETWORK: &str = "default";
/// Maximum number of published ports per service. A job has 16 ports, and the relay takes one.
const PORTS_MAX: usize = 15;

/// An entry of the top-level `networks`.
#[derive(Default)]
pub(crate) struct Declared {
    /// The name under which other applications can join the network, if it is shared.
    shared_name: Option<String>,
    is_internal: bool,
}

/// Reads the top-level `networks`.
pub(crate) fn parse_declared(
    application: &str,
    root: &mut Section,
    findings: &mut Findings,
) -> BTreeMap<String, Declared> {
    let mut networks = BTreeMap::from([(DEFAULT_NETWORK.to_owned(), Declared::default())]);
    for (key, mut network) in root.named_sections("networks", findings) {
        let driver = network.parse("driver", findings, scalar);
        if !matches!(driver.as_deref(), None | Some("bridge" | "overlay")) {
            findings.refuse(&network.path_of("driver"), "only bridge and overlay are supported; to be on the machine's network, use `network_mode: host`");
        }
        let external = network.take("external").filter(|value| boolean(value) != Ok(false));
        // `docker compose config` spells out the default name, which does not make it shared.
        let name = network.parse("name", findings, scalar);
        let name =
            name.filter(|name| external.is_some() || *name != format!("{application}_{key}"));
        let legacy_name = external.map(|value| value["name"].as_str().unwrap_or(&key).to_owned());
        let is_internal = network.flag("internal", findings);
        network.finish(&["attachable", "driver_opts", "enable_ipv6", "ipam", "labels"], findings);
        networks.insert(key, Declared { shared_name: name.or(legacy_name), is_internal });
    }
    networks
}

/// Reads a service's `networks` and `extra_hosts`.
pub(crate) fn join(
    service: &mut Section,
    declared: &BTreeMap<String, Declared>,
    isolation: &mut Isolation,
    findings: &mut Findings,
) {
    let mut joined = BTreeMap::new();
    for (key, mut network) in service.named_sections("networks", findings) {
        if !declared.contains_key(&key) {
            findings.refuse(&network.path, "not declared under `networks`");
        }
        joined.insert(key, network.strings("aliases", findings));
        let addressing = ["gw_priority", "ipv4_address", "ipv6_address", "mac_address", "priority"];
        network.finish(&addressing, findings);
    }
    if joined.is_empty() {
        joined.insert(DEFAULT_NETWORK.to_owned(), Vec::new());
    }
    isolation.internal = joined.keys().all(|key| declared.get(key).is_some_and(|n| n.is_internal));
    for (key, mut aliases) in joined {
        aliases.retain(|alias| !isolation.names.contains(alias));
        let shared_name = declared.get(&key).and_then(|network| network.shared_name.clone());
        let shared = shared_name.is_some();
        isolation.networks.push(NetworkMembership {
            name: shared_name.unwrap_or(key),
            shared,
            aliases,
        });
    }
    let implicit =
        NetworkMembership { name: DEFAULT_NETWORK.into(), ..NetworkMembership::default() };
    if isolation.networks == [implicit] {
        isolation.networks.clear();
    }
    let path = service.path_of("extra_hosts");
    for line in service.strings("extra_hosts", findings) {
        let (host, address) = line.split_once(['=', ':']).unwrap_or((&line, ""));
        match address.trim_matches(['[', ']']).parse() {
            Ok(address) => isolation.extra_hosts.push((host.to_owned(), address)),
            Err(_) if address == "host-gateway" => {
                findings.ignore(&path, format!("{host}: host-gateway is not supported"));
            }
            Err(_) => findings.refuse(&path, format!("{line:?}: expected HOST=ADDRESS")),
        }
    }
    isolation.extra_hosts.sort();
}

/// Adds to each service the aliases that other services' `links` use for it.
pub(crate) fn add_link_aliases(services: &mut [Service]) {
    let links: Vec<_> = services.iter().flat_map(|service| service.link_aliases.clone()).collect();
    for (name, alias) in links {
        let linked =
            services.iter_mut().find(|linked| linked.name == name && linked.job.is_service);
        if let Some(isolation) = linked.map(Service::isolation)
            && !isolation.names.contains(&alias)
        {
            isolation.names.push(alias);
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
pub(crate) fn publish(section: &mut Section, service: &mut Service, findings: &mut Findings) {
    // Every TCP port is reachable within the application, whether or not it is listed.
    for entry in section.list("expose").iter().flat_map(scalar) {
        let port = PortEntry::from_short(&entry);
        if is_tcp(&port) {
            let first = port_range(&port.target).ok().map(|range| *range.start());
            service.routing.exposed.extend(first.filter(|number| *number > 0));
        } else {
            let message = format!("{entry}: services reach each other only by TCP");
            findings.ignore(&section.path_of("expose"), message);
        }
    }
    let path = section.path_of("ports");
    let mut published_ports = Vec::new();
    for entry in section.list("ports") {
        let entry = match scalar(&entry) {
            Ok(text) => PortEntry::from_short(&text),
            Err(_) => long_syntax(Section::new(path.clone(), entry, findings), findings),
        };
        let ports = findings.check(&path, expand(&entry)).unwrap_or_default();
        if entry.host_ip == "0.0.0.0" && is_tcp(&entry) && !ports.is_empty() {
            let message = format!(
                "{}: a port published on 0.0.0.0 is also reachable over IPv6",
                entry.target
            );
            findings.ignore(&path, message);
        }
        published_ports.extend(ports);
    }
    // The balancer serves the first port, so it should be one that other machines reach by TCP.
    published_ports.sort_by_key(|port| (port.is_udp, port.address.is_some()));
    for port in published_ports {
        if findings.check(&path, add_port(service, port)).is_none() {
            return;
        }
    }
}

/// A published host port.
struct Published {
    /// The host port, or `None` for any free port.
    number: Option<u16>,
    target: u16,
    is_udp: bool,
    address: Option<IpAddr>,
}

fn add_port(service: &mut Service, port: Published) -> Result<(), String> {
    let Published { number, target, is_udp, address } = port;
    let ports = &mut service.job.extras.ports;
    let isolation = service.job.isolation.get_or_insert_default();
    // One port of the job serves both protocols.
    let existing = ports.iter().find(|port| number.is_some() && port.number == number);
    let name = match existing.map(|port| port.name.clone()) {
        Some(name) if isolation.addresses.get(&name) == address.as_ref() => name,
        Some(_) => {
            return Err(format!("{target}: the same port cannot be published on two addresses"));
        }
        None if ports.len() == PORTS_MAX => {
            return Err(format!("a service can publish at most {PORTS_MAX} ports"));
        }
        None => {
            let mut name = format!("p{target}");
            if ports.iter().any(|port| port.name == name) {
                name = format!("{name}-{}", ports.len());
            }
            ports.push(Port { name: name.clone(), number });
            name
        }
    };
    isolation.addresses.extend(address.map(|address| (name.clone(), address)));
    let targets = if is_udp { &mut isolation.published_udp } else { &mut isolation.published };
    match targets.insert(name, target) {
        Some(other) if other != target => {
            Err(format!("the same published port maps to both {other} and {target}"))
        }
        _ => Ok(()),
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

fn expand(entry: &PortEntry) -> Result<Vec<Published>, String> {
    let PortEntry { host_ip, published, target, protocol } = entry;
    let targets = port_range(target)?;
    let is_udp = protocol == "udp";
    if !is_tcp(entry) && !is_udp {
        return Err(format!("{target}: only TCP and UDP can be published"));
    }
    let address = match host_ip.as_str() {
        "" | "0.0.0.0" => None,
        text => Some(text.parse().map_err(|_| format!("{text:?} is not an IP address"))?),
    };
    let port = |number: Option<u16>, target: u16| Published { number, target, is_udp, address };
    if matches!(published.as_str(), "" | "0") {
        return Ok(targets.map(|target| port(None, target)).collect());
    }
    let numbers = port_range(published)?;
    if numbers.len() != targets.len() {
        return Err(format!("{published}:{target}: the ranges must have the same length"));
    }
    Ok(numbers.zip(targets).map(|(number, target)| port(Some(number), target)).collect())
}
