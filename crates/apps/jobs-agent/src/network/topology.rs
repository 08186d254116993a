//! Derives a router's policy and its containers' names from the cluster's records.

use crate::mirrored::Records;
use crate::registration::instance_name;
use std::collections::{BTreeMap, BTreeSet};
use synod_jobs::model::services::names::Applications;
use synod_jobs::{NodeRecord, NodeState};
use synod_jobs_containers::{Endpoint, Member, ServiceName, Zone};
use synod_jobs_network::{
    ContainerAddress, NameRecord, NetworkRecord, NodeNetwork, Policy, Service, Subnet,
};
use synod_jobs_relay::Route;

/// What a node knows about the cluster.
pub(super) struct Topology<'a> {
    pub node: &'a str,
    pub record: &'a NetworkRecord,
    pub nodes: &'a Records<NodeRecord>,
}

impl<'a> Topology<'a> {
    /// Returns the other nodes that have a subnet, each with its report.
    pub fn others(&self) -> impl Iterator<Item = (&'a str, Subnet, &'a NodeNetwork)> {
        self.nodes.iter().filter(|(name, _)| *name != self.node).filter_map(|(name, node)| {
            Some((&**name, self.record.subnet(name)?, node.as_ref()?.network.as_ref()?))
        })
    }

    pub fn is_live(&self, node: &str) -> bool {
        self.nodes.get(node).and_then(Option::as_ref).is_some_and(NodeRecord::is_live)
    }

    fn is_lost(&self, node: &str) -> bool {
        let record = self.nodes.get(node).and_then(Option::as_ref);
        record.is_some_and(|record| record.state == NodeState::Lost)
    }

    pub fn has_joined(&self, node: &str) -> bool {
        self.record.joined.contains(node)
    }

    /// Returns the subnets to which the kernel carries calls.
    pub fn direct(&self, is_usable: impl Fn(Subnet) -> bool) -> BTreeSet<Subnet> {
        let reached = self.others().filter(|(name, subnet, _)| {
            self.has_joined(self.node) && self.has_joined(name) && is_usable(*subnet)
        });
        reached.map(|(_, subnet, _)| subnet).chain(self.record.subnet(self.node)).collect()
    }

    /// Returns the zones of the networks of this node's containers, which are `own`.
    pub fn zones(
        &self,
        own: &[ContainerAddress],
        names: &Records<NameRecord>,
        applications: &Applications,
        fenced_jobs: &BTreeSet<String>,
    ) -> BTreeMap<String, Zone> {
        let networks = own.iter().flat_map(|container| &container.networks);
        let mut zones = BTreeMap::from_iter(networks.map(|id| (id.clone(), Zone::default())));
        // A node speaks only for its own subnet.
        let remote = self.others().flat_map(|(node, subnet, report)| {
            let listed = report.containers.iter();
            listed.filter(move |one| Subnet::of(one.address) == subnet).map(move |one| (node, one))
        });
        // A fence drops packets while its machine still answers probes, so connections to it would hang.
        let remote =
            remote.filter(|(node, one)| !(self.is_lost(node) && fenced_jobs.contains(&one.job)));
        for (node, container) in own.iter().map(|one| (self.node, one)).chain(remote) {
            let ContainerAddress { address, job, task, hostname, networks, is_unloaded } =
                container;
            for network in networks {
                let Some(zone) = zones.get_mut(network) else { continue };
                let has_name = node == self.node || self.is_live(node);
                let job = job.clone();
                let hostname = has_name.then(|| hostname.clone());
                let instance = instance_name(*task, node);
                let is_unloaded = *is_unloaded;
                zone.members.insert(*address, Member { job, instance, hostname, is_unloaded });
            }
        }
        for (network, zone) in &mut zones {
            let indices = names.get(network).and_then(Option::as_ref);
            let named = |(name, endpoints): (&String, &Vec<Endpoint>)| {
                let address = self.record.range.virtual_address(*indices?.names.get(name)?)?;
                let endpoints = endpoints.clone();
                Some((name.clone(), ServiceName { address, endpoints, answer: None }))
            };
            zone.names =
                applications.get(network).into_iter().flatten().filter_map(named).collect();
        }
        zones
    }
}

/// Adds the members and the names of these zones to a policy.
pub(super) fn add_zones(
    policy: &mut Policy,
    zones: &BTreeMap<String, Zone>,
    direct: &BTreeSet<Subnet>,
) {
    for zone in zones.values() {
        policy.networks.push(zone.members.keys().copied().collect());
        for ServiceName { address, endpoints, .. } in zone.names.values() {
            let instances = Vec::from_iter(endpoints.iter().filter(|one| !one.address.is_empty()));
            let routed = instances.iter().filter_map(|one| one.container);
            let backends = Vec::from_iter(routed.filter(|to| direct.contains(&Subnet::of(*to))));
            let is_relayed = backends.len() < instances.len();
            let is_primary = instances.iter().any(|one| one.route == Route::Primary);
            policy.services.insert(*address, Service { backends, is_relayed, is_primary });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use synod_jobs::NodeOffer;
    use synod_jobs_network::Range;

    #[test]
    fn only_a_fenced_container_leaves_its_network_when_its_node_is_lost() {
        let mut record = NetworkRecord::new(Range::avoiding(&[]));
        record.subnets = [("a".to_owned(), 0), ("b".to_owned(), 1)].into();
        let container = |node: &str, index: u16, job: &str| ContainerAddress {
            address: record.subnet(node).unwrap().container(index),
            job: job.into(),
            task: 0,
            hostname: job.into(),
            networks: vec!["net".into()],
            is_unloaded: false,
        };
        let own = [container("a", 1, "web")];
        let fenced = BTreeSet::from(["db".to_owned()]);
        for (state, expected) in
            [(NodeState::Reloading, "web cache db"), (NodeState::Lost, "web cache")]
        {
            let containers = vec![container("b", 1, "cache"), container("b", 2, "db")];
            let network = Some(NodeNetwork { containers, ..NodeNetwork::default() });
            let b = NodeRecord { state, network, ..NodeRecord::new(&NodeOffer::default(), 1, 0) };
            let nodes = BTreeMap::from([("b".to_owned(), Some(b))]);
            let topology = Topology { node: "a", record: &record, nodes: &nodes };
            let zones = topology.zones(&own, &BTreeMap::new(), &Applications::new(), &fenced);
            let jobs = Vec::from_iter(zones["net"].members.values().map(|one| one.job.as_str()));
            assert_eq!(jobs.join(" "), expected);
        }
    }
}
