//! The network's stored state. Later releases must be able to read it.

use crate::{Range, Subnet};
use core::net::Ipv4Addr;
use ipnet::Ipv4Net;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The prefix of the network's keys.
pub const PREFIX: &str = "synod/job/network/";
/// The key of the [`NetworkRecord`].
pub const RECORD_KEY: &str = "synod/job/network/range";
/// The prefix of the [`NameRecord`]s, which a network's ID follows.
pub const NAMES_PREFIX: &str = "synod/job/network/names/";

/// The cluster's range, and its division among the nodes. It exists from the first isolated job on.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
pub struct NetworkRecord {
    pub range: Range,
    /// The index of each node's subnet.
    #[serde(default)]
    pub subnets: BTreeMap<String, u32>,
    /// The nodes that have reached each other by WireGuard.
    #[serde(default)]
    pub joined: BTreeSet<String>,
    /// Where the search for a free index begins, so that freed ones are used last.
    #[serde(default)]
    pub(crate) next_subnet: u32,
    #[serde(default)]
    pub(crate) next_name: u32,
}

impl NetworkRecord {
    pub fn new(range: Range) -> NetworkRecord {
        let (subnets, joined) = Default::default();
        NetworkRecord { range, subnets, joined, next_subnet: 0, next_name: 0 }
    }

    pub fn with_range(self, range: Range) -> NetworkRecord {
        NetworkRecord { range, ..self }
    }

    pub fn subnet(&self, node: &str) -> Option<Subnet> {
        self.range.subnet(*self.subnets.get(node)?)
    }
}

/// The indices of the virtual addresses of one network's names.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug, Default)]
pub struct NameRecord {
    pub names: BTreeMap<String, u32>,
}

/// What a node reports about its part of the network. It outlives the node's session, as the
/// containers do.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug, Default)]
#[serde(default)]
pub struct NodeNetwork {
    /// The destinations of the machine's routes, which the range must not overlap.
    pub routes: Vec<Ipv4Net>,
    /// The subnet that the node uses, or has used last.
    pub subnet: Option<Subnet>,
    pub tunnel: Option<Tunnel>,
    pub containers: Vec<ContainerAddress>,
    /// The nodes that have answered its probes. Only a node that has not joined lists them.
    pub reached: BTreeSet<String>,
    /// The running nodes that do not answer its probes.
    pub unreachable: BTreeSet<String>,
    /// The nodes that answer its small probes, but not those of the full size.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub loses_large_packets: BTreeSet<String>,
    /// The router's address to which the machine's firewall lets no answer pass.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub blocked_uplink: Option<Ipv4Addr>,
    /// Why it cannot set up its router or its firewall, if it cannot.
    pub error: String,
}

/// A node's end of WireGuard.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
pub struct Tunnel {
    pub public_key: [u8; 32],
    /// Its `HOST:PORT`.
    pub endpoint: String,
    /// Whether the kernel lacks WireGuard, so that a process carries the packets.
    pub is_userspace: bool,
}

/// A container that has an address.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
pub struct ContainerAddress {
    pub address: Ipv4Addr,
    pub job: String,
    pub task: u32,
    pub hostname: String,
    /// The IDs of its networks.
    pub networks: Vec<String>,
    /// Whether its volumes wait for their data, so that no name may lead to it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_unloaded: bool,
}
