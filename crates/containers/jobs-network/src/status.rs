//! Tells an operator which path each node's calls take, and what is missing.

use crate::{Machine, Machines, NetworkRecord, NodeNetwork, Range};
use ipnet::Ipv4Net;
use serde::Serialize;
use std::fmt;

/// The state of the containers' network.
#[derive(Serialize, Clone, PartialEq, Eq, Debug)]
pub struct NetworkStatus {
    pub range: Range,
    pub nodes: Vec<MachineStatus>,
}

/// How a node's containers call those of other nodes.
#[derive(Serialize, Clone, Copy, PartialEq, Eq, Debug)]
#[serde(rename_all = "snake_case")]
pub enum Path {
    Kernel,
    Userspace,
    Relay,
    /// The node does not run.
    Down,
}

#[derive(Serialize, Clone, PartialEq, Eq, Debug)]
pub struct MachineStatus {
    pub node: String,
    pub path: Path,
    pub subnet: Option<Ipv4Net>,
    /// The `HOST:PORT` of its WireGuard.
    pub endpoint: Option<String>,
    pub containers: usize,
    pub problems: Vec<Problem>,
}

#[derive(Serialize, Clone, PartialEq, Eq, Debug)]
pub struct Problem {
    pub summary: String,
    pub remedy: String,
}

impl Path {
    pub const ALL: [Path; 4] = [Path::Kernel, Path::Userspace, Path::Relay, Path::Down];

    /// Returns the name used in JSON and in metrics.
    pub fn name(self) -> &'static str {
        ["kernel", "userspace", "relay", "down"][self as usize]
    }
}

impl fmt::Display for Path {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Path::Kernel => "WireGuard",
            Path::Userspace => "WireGuard in user space",
            Path::Relay => "relay",
            Path::Down => "(the node is down)",
        })
    }
}

fn endpoint(machine: &Machine<'_>) -> Option<String> {
    Some(machine.network?.tunnel.as_ref()?.endpoint.clone())
}

fn problems(record: &NetworkRecord, machines: &Machines<'_>, name: &str) -> Vec<Problem> {
    let mut found = Vec::new();
    let range = record.range;
    let mut add =
        |summary: String, remedy: &str| found.push(Problem { summary, remedy: remedy.into() });
    let Some(network) = machines[name].network else {
        let summary =
            format!("{name} has reported no network, so calls with its containers take the relay");
        add(summary, "start its worker, or remove the node");
        return found;
    };
    let NodeNetwork { routes, unreachable, error, .. } = network;

    if !error.is_empty() {
        let summary = format!("{name} cannot set up the containers' network: {error}");
        add(summary, "remove the cause; the node keeps trying");
    }
    if record.subnets.len() >= range.subnet_count() as usize && record.subnet(name).is_none() {
        let summary = format!("The containers' range {range} has no subnet left for {name}");
        add(summary, "choose a larger one with `synod admin network set-range`");
    }
    if let Some(route) = routes.iter().find(|route| range.overlaps(route)) {
        let summary =
            format!("The containers' range {range} overlaps {route}, to which {name} has a route");
        add(
            summary,
            "if containers need those addresses, choose another range with `synod admin network set-range`",
        );
    }
    if let Some(address) = network.blocked_uplink {
        add(
            format!(
                "The firewall of {name} blocks output to {address}, so its containers' calls to their own machine hang"
            ),
            "let output pass to the interfaces `synod*`, before the rule that blocks link-local addresses",
        );
    }
    for other in &network.loses_large_packets {
        add(
            format!(
                "Large packets are lost between {name} and {other}, so calls with long messages hang"
            ),
            "lower the MTU of both machines' interfaces to what the path between them carries, and restart their containers",
        );
    }
    for other in unreachable {
        let peer = machines.get(&**other).filter(|peer| peer.is_live);
        let Some(endpoint) = peer.and_then(endpoint) else { continue };
        let remedy = format!(
            "let UDP pass to {endpoint}, in the firewalls of the machines and of their provider"
        );
        add(
            format!("{name} cannot reach {other} by WireGuard, so their calls take the relay"),
            &remedy,
        );
    }
    found
}

impl NetworkStatus {
    pub fn new(record: &NetworkRecord, machines: &Machines<'_>) -> NetworkStatus {
        let status = |(name, machine): (&&str, &Machine<'_>)| {
            let tunnel = machine.network.and_then(|network| network.tunnel.as_ref());
            MachineStatus {
                node: (*name).to_owned(),
                path: match tunnel.filter(|_| record.joined.contains(*name)) {
                    _ if !machine.is_live => Path::Down,
                    Some(tunnel) if tunnel.is_userspace => Path::Userspace,
                    Some(_) => Path::Kernel,
                    None => Path::Relay,
                },
                subnet: record.subnet(name).map(|subnet| subnet.net()),
                endpoint: endpoint(machine),
                containers: machine.network.map_or(0, |network| network.containers.len()),
                problems: if machine.is_live { problems(record, machines, name) } else { vec![] },
            }
        };
        NetworkStatus { range: record.range, nodes: machines.iter().map(status).collect() }
    }

    pub fn problems(&self) -> impl Iterator<Item = &Problem> {
        self.nodes.iter().flat_map(|node| &node.problems)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::allocator::tests::{live, report};
    use crate::assign_subnets;

    #[test]
    fn status_names_what_keeps_the_cluster_on_the_relay() {
        let a = NodeNetwork { unreachable: ["b".into()].into(), ..report(&[]) };
        let b = report(&[]);
        let machines = live(&[("a", Some(&a)), ("b", Some(&b)), ("c", None)]);
        let status = NetworkStatus::new(&assign_subnets(None, &machines), &machines);
        assert!(status.nodes.iter().all(|node| node.path == Path::Relay));
        let [firewall, silent] = Vec::from_iter(status.problems())[..] else {
            panic!("{status:?}")
        };
        assert!(firewall.summary.starts_with("a cannot reach b by WireGuard"));
        assert!(firewall.remedy.starts_with("let UDP pass to m:2380"));
        assert!(silent.summary.starts_with("c has reported no network"));
    }

    #[test]
    fn status_names_the_faults_that_make_calls_hang() {
        let a = NodeNetwork {
            loses_large_packets: ["b".into()].into(),
            blocked_uplink: Some([169, 254, 213, 1].into()),
            ..report(&[])
        };
        let machines = live(&[("a", Some(&a))]);

        let status = NetworkStatus::new(&assign_subnets(None, &machines), &machines);
        let [output, size] = Vec::from_iter(status.problems())[..] else { panic!("{status:?}") };

        assert!(output.summary.starts_with("The firewall of a blocks output to 169.254.213.1"));
        assert!(size.summary.starts_with("Large packets are lost between a and b"));
    }
}
