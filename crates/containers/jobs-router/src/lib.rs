//! Routes the packets of a node's containers.
//!
//! Each node has a [`Router`]: a network namespace with a veth pair to each container, a WireGuard
//! interface to the other nodes, and one uplink to the machine. Its rules are out of reach of the
//! machine's firewall, and all of it disappears with the last process that holds it.
//!
//! **Invariants**
//! - A router forwards nothing before it has rules.
//! - The machine's own rules only let the uplink's traffic out. Losing them opens nothing.
//! - Packets do not depend on the agent. A later agent finds the router, and takes it over.
//!
//! **Where to look**
//! - `router.rs`: creates the router and its namespace, and applies the policy.
//! - `wireguard.rs`, `tunnel.rs`: WireGuard in the kernel, and in a process. `batches.rs` has the latter's I/O.
//! - `firewall.rs`: the way through the machine's firewall.
//!
//! **Must not know**: jobs, the cluster.

mod attachment;
mod batches;
mod bell;
mod conntrack;
mod firewall;
mod holder;
mod links;
mod machine;
mod namespace;
mod netlink;
mod probes;
mod programs;
mod router;
mod tunnel;
mod uplink;
mod wireguard;

pub use attachment::{Attachment, CONTAINER_LINK};
pub use bell::ring_agent;
pub use conntrack::{Conntrack, keep_half_closed};
pub use holder::run_holder;
pub use machine::{has_ipv6_route, routes};
pub use namespace::Namespace;
pub use probes::Echoes;
pub use programs::{nft, replace_file, search_path};
pub use router::Router;
pub use wireguard::Peer;
