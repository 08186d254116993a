//! Networks, aliases and published ports.

use crate::findings::Section;
use crate::syntax::{PortEntry, boolean, port_range, scalar};
use crate::{Findings, Service};
use core::net::{IpAddr, Ipv4Addr};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use synod_jobs_records::spec::isolation::hosts_in;
use synod_jobs_records::{Isolation, NetworkMembership, Port, Resolver};

const DEFAULT_NETWORK: &str = "default";
/// Maximum number of published ports per service. A job has 16 ports, and the relay takes one.
const PORTS_MAX: usize = 15;
/// The option of a network that has the default address of published ports.
const PORT_ADDRESS_OPTION: &str = "com.docker.network.bridge.host_binding_ipv4";
/// The options of a network that restrict nothing. Traffic between machines is always encrypted.
const HARMLESS_OPTIONS: [&str; 5] = [
    "com.docker.network.bridge.default_bridge",
    "com.docker.network.bridge.name",
    "com.docker.network.container_iface_prefix",
    "com.docker.network.driver.mtu",
    "encrypted",
];
/// The options that are on anyway, and that restrict a network if they are off.
const OPEN_OPTIONS: [&str; 2] =
    ["com.docker.network.bridge.enable_icc", "com.docker.network.bridge.enable_ip_masquerade"];

/// An entry of the top-level `networks`.
#[derive(Default)]
pub(crate) struct Declared {
    /// The name under which other applications can join the network, if it is shared.
    shared_name: Option<String>,
    is_internal: bool,
    /// The address of its services' published ports that name none.
    port_address: Option<IpAddr>,
}

fn address(value: &Value) -> Result<IpAddr, String> {
    let text = scalar(value)?;
    text.parse().map_err(|_| format!("{text:?} is not an IP address"))
}

/// Reads a network's `driver_opts`, and returns the default address of published ports.
fn driver_options(mut options: Section, findings: &mut Findings) -> Option<IpAddr> {
    let port_address = options.parse(PORT_ADDRESS_OPTION, findings, address);
    for key in OPEN_OPTIONS {
        options.drop_usual(key, &["true", "1"]);
    }

    for key in options.keys() {
        if HARMLESS_OPTIONS.contains(&key) {
            findings.ignore(&options.path_of(key), "not supported");
        } else {
            let message = "not supported, and it may restrict access; to keep services apart, give them \
                           different networks, and to keep them off the internet, set `internal: true`";
            findings.refuse(&options.path_of(key), message);
        }
    }
    port_address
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
        let port_address = driver_options(network.section("driver_opts", findings), findings);
        if network.parse("enable_ipv4", findings, boolean) == Some(false) {
            let message = "not supported; containers reach each other only by IPv4";
            findings.refuse(&network.path_of("enable_ipv4"), message);
        }
        network.finish(&["attachable", "enable_ipv6", "ipam", "labels"], findings);

        let shared_name = name.or(legacy_name);
        networks.insert(key, Declared { shared_name, is_internal, port_address });
    }
    networks
}

/// Reads a service's `networks`, and how it resolves names. Returns the default address of its published
/// ports.
pub(crate) fn join(
    section: &mut Section,
    declared: &BTreeMap<String, Declared>,
    service: &mut Service,
    findings: &mut Findings,
) -> Option<IpAddr> {
    let mut joined = BTreeMap::new();
    for (key, mut network) in section.named_sections("networks", findings) {
        if !declared.contains_key(&key) {
            findings.refuse(&network.path, "not declared under `networks`");
        }
        joined.insert(key, network.strings("aliases", findings));

        for key in ["ipv4_address", "ipv6_address"] {
            for address in network.strings(key, findings).into_iter().filter(|it| !it.is_empty()) {
                let message =
                    format!("the service gets another address than {address}; call it by its name");
                findings.ignore(&network.path_of(key), message);
                service.fixed_addresses.push(address);
            }
        }

        let unsupported = [
            ("driver_opts", "set kernel parameters under the service's `sysctls`"),
            ("interface_name", "a container has one interface for all its networks"),
            ("link_local_ips", "call the service by its name"),
        ];
        network.refuse_unsupported(&unsupported, findings);
        network.finish(&["gw_priority", "mac_address", "priority"], findings);
    }
    if joined.is_empty() {
        joined.insert(DEFAULT_NETWORK.to_owned(), Vec::new());
    }
    let port_address = joined.keys().find_map(|key| declared.get(key)?.port_address);

    let isolation = service.isolation();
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

    read_resolver(section, isolation, findings);
    port_address
}

/// Reads `extra_hosts`, `dns`, `dns_search` and `dns_opt`.
fn read_resolver(service: &mut Section, isolation: &mut Isolation, findings: &mut Findings) {
    let path = service.path_of("dns");
    let mut words = |key: &str| {
        Vec::from_iter(service.strings(key, findings).into_iter().filter(|it| !it.is_empty()))
    };
    let (servers, search, options) = (words("dns"), words("dns_search"), words("dns_opt"));
    let servers =
        servers.into_iter().filter_map(|text| findings.check(&path, address(&text.into())));
    isolation.dns = Resolver { servers: servers.collect(), search, options };

    let path = service.path_of("extra_hosts");
    for line in service.strings("extra_hosts", findings) {
        let (host, address) = line.split_once(['=', ':']).unwrap_or((&line, ""));
        match address.trim_matches(['[', ']']).parse() {
            Ok(address) => isolation.extra_hosts.push((host.to_owned(), address)),
            Err(_) if address == "host-gateway" => isolation.machine_hosts.push(host.to_owned()),
            Err(_) => findings.refuse(&path, format!("{line:?}: expected HOST=ADDRESS")),
        }
    }
    isolation.extra_hosts.sort();
    isolation.machine_hosts.sort();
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

/// Refuses a call to a service's fixed address. It would leave the machine, and might reach a stranger.
pub(crate) fn check_fixed_addresses(services: &[Service], findings: &mut Findings) {
    if services.iter().all(|service| service.fixed_addresses.is_empty()) {
        return;
    }

    for caller in services {
        let settings = json!(caller.job).to_string().replace("\\n", " ");
        let is_named = |address: &&String| match address.contains(':') {
            true => settings.contains(*address),
            false => hosts_in(&settings).any(|word| word == *address),
        };

        for Service { name, fixed_addresses, .. } in services {
            for address in fixed_addresses.iter().filter(is_named) {
                let message = format!(
                    "it uses {address}, but fixed addresses are not supported: write {name} instead"
                );
                findings.refuse(&caller.path(), message);
            }
        }
    }
}

/// Reads a service's `ports` and `expose`.
pub(crate) fn publish(
    section: &mut Section,
    service: &mut Service,
    default_address: Option<IpAddr>,
    findings: &mut Findings,
) {
    // Every port is reachable within the application, whether or not it is listed.
    for entry in section.list("expose").iter().flat_map(scalar) {
        let port = PortEntry::from_short(&entry);
        if is_tcp(&port) {
            let first = port_range(&port.target).ok().map(|range| *range.start());
            service.routing.exposed.extend(first.filter(|number| *number > 0));
        }
    }
    let path = section.path_of("ports");
    let mut published_ports = Vec::new();
    for entry in section.list("ports") {
        let entry = match scalar(&entry) {
            Ok(text) => PortEntry::from_short(&text),
            Err(_) => long_syntax(Section::new(path.clone(), entry, findings), findings),
        };
        let ports = findings.check(&path, expand(&entry, default_address));
        published_ports.extend(ports.unwrap_or_default());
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
    /// Whether it is open on all IPv4 addresses, and not on IPv6 as well.
    is_ipv4_only: bool,
}

fn add_port(service: &mut Service, port: Published) -> Result<(), String> {
    let Published { number, target, is_udp, address, is_ipv4_only } = port;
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
    isolation.ipv4_only.extend((is_ipv4_only && !is_udp).then(|| name.clone()));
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

fn expand(entry: &PortEntry, default_address: Option<IpAddr>) -> Result<Vec<Published>, String> {
    let PortEntry { host_ip, published, target, protocol } = entry;
    let targets = port_range(target)?;
    let is_udp = protocol == "udp";
    if !is_tcp(entry) && !is_udp {
        return Err(format!("{target}: only TCP and UDP can be published"));
    }
    let address = match host_ip.as_str() {
        "" => default_address,
        text => Some(address(&text.into())?),
    };
    let is_ipv4_only = address == Some(Ipv4Addr::UNSPECIFIED.into());
    let address = address.filter(|_| !is_ipv4_only);
    let port = |number, target| Published { number, target, is_udp, address, is_ipv4_only };
    if matches!(published.as_str(), "" | "0") {
        return Ok(targets.map(|target| port(None, target)).collect());
    }
    let numbers = port_range(published)?;
    if numbers.len() != targets.len() {
        return Err(format!("{published}:{target}: the ranges must have the same length"));
    }
    Ok(numbers.zip(targets).map(|(number, target)| port(Some(number), target)).collect())
}
