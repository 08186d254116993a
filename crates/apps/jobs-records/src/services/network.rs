//! What the [containers' network](synod_jobs_network) needs to know of jobs and nodes.

use crate::{JobRecord, NodeRecord, NodeState};
use std::collections::{BTreeMap, BTreeSet};
use synod_jobs_network::{Machine, Machines};
use synod_jobs_placement::ISOLATION_ATTRIBUTE;

/// Names by the ID of their network.
pub type NetworkNames = BTreeMap<String, BTreeSet<String>>;

impl JobRecord {
    /// Returns the networks that the job's containers may be on, with its names there.
    pub fn network_names(&self) -> NetworkNames {
        let mut found = NetworkNames::new();
        let previous = self.rollout.previous.iter().map(|version| &version.job);
        for job in previous.chain([&self.job]).filter(|job| !job.has_host_network()) {
            let Some(isolation) = &job.isolation else { continue };
            for (network, aliases) in isolation.network_ids() {
                let names = found.entry(network).or_default();
                if job.is_service {
                    names.extend(job.instance_hosts().map(|(host, _)| host));
                    names.extend(isolation.names.iter().chain(aliases).cloned());
                }
            }
        }
        found
    }
}

impl NodeRecord {
    /// Returns whether the node ran when the record was written.
    pub fn is_live(&self) -> bool {
        !matches!(self.state, NodeState::Stopped | NodeState::Lost)
    }
}

/// Returns the nodes that can isolate containers. One whose record cannot be read may be among them.
pub fn machines<'a>(
    nodes: impl Iterator<Item = (&'a String, Option<&'a NodeRecord>)>,
) -> Machines<'a> {
    let mut machines = Machines::new();
    for (name, node) in nodes {
        if node.is_none_or(|node| node.attributes.contains_key(ISOLATION_ATTRIBUTE.0)) {
            let network = node.and_then(|node| node.network.as_ref());
            machines
                .insert(name, Machine { is_live: node.is_some_and(NodeRecord::is_live), network });
        }
    }
    machines
}
