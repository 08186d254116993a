//! Decides which records the public DNS has for the routed hosts.
//!
//! **Why a crate**: the leader, the balancers and the commands share its records.
//!
//! **Where to look**
//! - `roster.rs`: which machines are in the DNS.
//! - `plan.rs`: which records change.
//!
//! **Manual**: `docs/reference/network.md#public-dns`.
//!
//! **Must not know**: a provider's protocol, how the cluster is reached.

pub mod keys;
mod names;
mod plan;
mod records;
mod roster;
mod schedule;

pub use names::{host_of_route, is_name, is_public, zone_of};
pub use plan::{Data, Options, Plan, Record, Update, Wanted, plan};
pub use records::{
    Addresses, ChallengeAnswer, HostState, HostStatus, MachineState, MachineStatus, Presence,
    Provider, Zone, ZoneStatus,
};
pub use roster::Roster;
pub use schedule::Schedule;
