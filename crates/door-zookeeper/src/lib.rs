//! ZooKeeper's protocol on top of one member, so that ZooKeeper clients work unchanged.
//!
//! **How a request runs**: a connection parses requests in order ([`ask`]), proposes writes in
//! batches ([`synod_services::znode`]), reads from this member's published state, and responds in
//! the same order ([`answer`]). ACLs match the client's identities ([`auth`]). One dispatcher
//! delivers watch events to all connections ([`watches`]).
//!
//! **Invariants**
//! - A response at a revision is sent after all events up to that revision.
//! - An event is sent only if the znode's ACL and the user's current roles allow reading it.
//! - Unimplemented features are rejected, and each is logged once by name.
//! - The memory that one client can tie up is bounded ([`Limits`], [`budget`]).
//!
//! **Must not know**: consensus, journal, store.

mod answer;
mod ask;
mod auth;
mod budget;
mod connection;
mod follow;
pub mod jute;
mod lists;
mod metrics;
mod reads;
mod rights;
mod server;
mod troubles;
mod watches;
mod words;

pub use metrics::METRICS;
pub use server::{Limits, Server};
pub use troubles::{Trouble, Troubles};

/// Returns whether `message` parses as a client request.
pub fn is_request(message: bytes::Bytes) -> bool {
    ask::read(message).is_ok()
}
