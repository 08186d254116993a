//! Keeps the records of the routed hosts current at their DNS providers. It runs on the leader, and
//! `synod-public-dns` makes its decisions.
//!
//! **Why a crate**: it has the providers' protocols, which neither the client nor a balancer needs.
//!
//! **Invariants**
//! - An update follows from a read of the keyspace that a quorum has confirmed, and from a whole listing
//!   of the zone.
//! - A status shows only records that were read back from the provider.
//! - The rehearsal of a restore calls no provider.
//!
//! **Where to look**
//! - `writer.rs`: the leader's writer.
//! - `rfc2136.rs`, `cloudflare.rs`: the providers. A new one also needs arms in `provider.rs`, a `Provider`
//!   in `synod-public-dns`, and its flags in `client/dns/settings.rs` of `synod-cli`.
//!
//! **Must not know**: consensus, the node's settings.

mod attempt;
mod cloudflare;
mod inputs;
mod metrics;
mod provider;
mod rfc2136;
mod writer;

pub use metrics::{METRICS, write_metrics};
pub use writer::Writer;

fn unix_s() -> u64 {
    synod_clock::now_ms() / 1_000
}

fn describe(error: impl std::fmt::Display) -> String {
    error.to_string()
}
