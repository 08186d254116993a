//! ZooKeeper's protocol in front of one member, so that its clients work unchanged.
//!
//! **How a request runs**: a connection reads requests in order ([`ask`]), has writes agreed on
//! together ([`synod_services::znode`]), reads what this member has published, and answers in the
//! same order ([`answer`]). A client shows ids ([`auth`]), by which ACLs know it. One follower for all connections tells watches what has changed
//! ([`watches`]).
//!
//! **Invariants**
//! - An answer that shows a revision is sent after all events up to that revision.
//! - An event is sent only if the znode's ACL and the user's current roles allow reading it.
//! - What is not built is refused by name, and the log says so once.
//! - What one client can make the server hold is bounded ([`Limits`], [`budget`]).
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

/// Whether these bytes are a request that a client may send.
pub fn is_request(message: bytes::Bytes) -> bool {
    ask::read(message).is_ok()
}
