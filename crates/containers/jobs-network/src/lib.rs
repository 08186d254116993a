//! Decides the addresses and the packet rules of the containers' network.
//!
//! A cluster has one private [`Range`]. Each node gets a [`Subnet`] of it, and leases an address from
//! that to each container. Each service name gets a virtual address from the top of the range.
//!
//! **Invariants**
//! - A packet passes between two containers only if the nodes of both know that they share a network.
//! - A name keeps its virtual address for as long as its network has a job.
//! - An address that a container has got for a name leads it only to that name's instances.
//! - A freed address goes to another application only after a quarantine.
//! - Calls take the new path only between nodes that have reached each other on it.
//!
//! **Where to look**
//! - `allocator.rs`, `leases.rs`: the addresses of nodes, names and containers.
//! - `policy.rs`: what a router lets pass. `ruleset.rs` writes that as rules of nftables.
//!
//! The shell is the module `network` of `synod-jobs-agent`.
//!
//! **Manual**: `docs/reference/network.md#the-containers-network`.
//!
//! **Must not know**: jobs, sockets, the kernel.

mod addresses;
mod allocator;
mod leases;
mod liveness;
mod policy;
mod records;
mod ruleset;
mod status;

pub use addresses::{CONTAINERS_MAX, RESERVED_NAMES, Range, Subnet, Uplink, outbound_ipv6};
pub use allocator::{Machine, Machines, assign_names, assign_subnets};
pub use ipnet::{IpNet, Ipv4Net};
pub use leases::{Lease, Leases};
pub use liveness::{Liveness, PROBE_INTERVAL_MS};
pub use policy::{Flow, FlowAction, FlowState, LocalContainer, Policy, Service};
pub use records::{
    ContainerAddress, NAMES_PREFIX, NameRecord, NetworkRecord, NodeNetwork, PREFIX, RECORD_KEY,
    Tunnel,
};
pub use ruleset::{CONTAINER_LINKS, MESH_LINK, PASS_MARK, RESET_MARK, UPLINK};
pub use status::{MachineStatus, NetworkStatus, Path, Problem};

/// The UDP port of WireGuard. Further nodes on one machine take the next ones.
pub const PORT: u16 = 2380;
/// The TCP port of a router that a balancer calls with a pass. Nothing listens there.
pub const PASS_PORT: u16 = 1;
