//! ZooKeeper's protocol on top of one member, so that ZooKeeper clients work unchanged.
//!
//! **How a request runs**: a connection parses requests in order (`request`), proposes writes in
//! batches ([`synod_kv_services::znode`]), reads from this member's published state, and responds in
//! the same order (`response`). ACLs match the client's identities (`auth`, `sasl`). One dispatcher
//! delivers watch events to all connections (`watches`).
//!
//! **Invariants**
//! - A response at a revision is sent after all events up to that revision.
//! - An event is sent only if the znode's ACL and the user's current roles allow reading it.
//! - Unimplemented features are rejected, and each is logged once by name.
//! - The memory that one client can tie up is bounded ([`Limits`], `budget`).
//!
//! **Where to look**
//! - `connection.rs`: one client's session, requests and events.
//! - `request.rs`, `response.rs`, `jute.rs`: the wire protocol.
//! - `auth.rs`, `sasl.rs`: identities and ACLs.
//! - `four_letter.rs`: `ruok`, `mntr` and the other four-letter commands.
//! - `watches.rs`: the table of watches. `child_cache.rs` caches the lists of children.
//!
//! **Must not know**: consensus, journal, store.

mod auth;
mod budget;
mod child_cache;
mod connection;
mod dispatcher;
mod four_letter;
pub mod jute;
mod login;
mod metrics;
mod permissions;
mod problems;
mod reads;
mod request;
mod response;
mod sasl;
mod server;
mod traffic;
mod watches;

pub use metrics::METRICS;
pub use problems::{ClientProblem, ProblemLog};
pub use sasl::{JaasError, SaslUsers};
pub use server::{Limits, SaslConfig, Server};

/// Returns whether `message` parses as a client request.
pub fn is_request(message: bytes::Bytes) -> bool {
    request::parse(message).is_ok()
}
