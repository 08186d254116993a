//! Encrypted connections to the relay of an isolated container: how an instance announces its relay,
//! the keys, and both ends of the handshake.
//!
//! A connection is TLS 1.3 with raw public keys. Both ends derive both key pairs from a key that
//! they share, and accept no other. Another relay then sends a container port, as two bytes in
//! network order. The relay answers with one byte, and carries the programs' bytes from then on.
//! Different versions of Synod talk to each other, so none of this may change.
//!
//! **Why a crate**: balancers and monitors call relays, and must not depend on the container runtime.
//!
//! **Invariants**
//! - No key of a TLS connection crosses the network, or follows from one that does.
//! - A balancer names no container port. Its key leads only to the ports that the job offers to
//!   balancers, and does not let it pose as the relay to a container.
//!
//! **Where to look**
//! - `endpoint.rs`: a relay's address.
//! - `keys.rs`: the keys.
//! - `connection.rs`: both ends of a connection.
//! - `shortcut.rs`: how a balancer asks for a connection that bypasses the relay.
//!
//! **Must not know**: containers, jobs, what a connection carries.

mod announcement;
mod connection;
mod endpoint;
mod keys;
mod pinned;
mod shortcut;

pub use announcement::{
    ADDRESS_TAG, Announcement, PROXY_PROTOCOL_TAG, REPLACED_TAG, ShownVisitors, TlsSupport,
};
pub use connection::{
    Accepted, Acceptor, BalancerDialer, ContainerDialer, Request, read_reply, read_visitor,
    send_reply, takes_shortcuts,
};
pub use endpoint::{Endpoint, Route, Services};
pub use keys::{RelayKeys, balancer_secret, derive_key};
pub use shortcut::{Order, Shortcut};
pub use synod_jobs_network::PASS_PORT;

/// The path at which nodes serve the [`balancer_secret`].
pub const BALANCER_SECRET_PATH: &str = "/synod/job/balancer-secret";
