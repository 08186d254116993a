//! A client for Synod's sessions, locks, elections, services and small files.
//!
//! ```no_run
//! # async fn run() -> Result<(), synod_client::Error> {
//! use synod_client::{Client, SessionOptions};
//!
//! let client = Client::connect(["127.0.0.1:2379", "127.0.0.1:22379"]).await?;
//! let session = client.open_session(SessionOptions::named("billing")).await?;
//! let lock = session.lock("jobs/nightly").await?;
//! assert!(session.is_safe());
//! client.put_fenced("ledger", "42", lock.sequencer()).await?;
//! lock.release().await?;
//! # Ok(()) }
//! ```
//!
//! **Why a crate**: applications link it, and it pulls in only the server logic that both sides
//! share.
//!
//! **Invariants**
//! - [`Session::is_safe`] is never true when the servers may have ended the session
//!   ([`synod_kv_coordination::SessionClock`] states the clock assumption; time spent suspended counts).
//! - An unanswered call is retried on another endpoint only if repeating it is harmless (a
//!   duplicate session simply expires). A fenced write is not retried, and its error says that the
//!   outcome is unknown.
//! - [`Files`] reads from its cache only while its session is safe, so a read reflects every write
//!   that completed before it began.
//!
//! **Where to look**
//! - `client.rs`: the calls that need no session. `endpoints.rs` fails over between nodes, and
//!   `backoff.rs` has the retry delays.
//! - `session.rs`, `lock.rs`, `election.rs`, `services.rs`, `files.rs`: one for each feature.
//! - `claim.rs`: the claim to work that only one process may do.
//! - `access.rs`: certificates, passwords and tokens.
//!
//! **Must not know**: how the cluster reaches consensus.

#![warn(missing_docs)]

mod access;
mod backoff;
#[doc(hidden)]
pub mod claim;
mod client;
mod election;
mod endpoints;
mod error;
mod external_txn;
mod files;
#[doc(hidden)]
pub mod http;
mod instance_watch;
mod keys;
mod lock;
mod lock_watch;
mod post;
mod resources;
mod services;
mod session;
mod transact;

#[doc(hidden)]
pub use access::connect_tcp;
pub use access::{Access, Connection, Credentials, address_of};
pub use client::{Client, Follower, fenced};
pub use election::{Candidacy, Candidate, Leadership, Observer, Stop};
pub use error::{Error, NO_GRPC, WENT_AWAY, reason, status_kind};
pub use external_txn::{Outside, outside_key, outside_mark, outside_mark_of, outside_part};
pub use files::{Events, Files, SetOptions};
pub use http::{Page, read_page};
pub use instance_watch::InstanceFollower;
pub use keys::{Mirror, MirrorUpdate};
pub use lock::{Lock, LockOptions, Wait};
pub use post::Reply;
pub use resources::{Grant, ResourceOptions};
pub use services::ServiceHealth;
pub use session::{LeftSession, Session, SessionOptions, since_boot_ms};
pub use synod_api_proto::synod::v1::file_event::Kind as FileEventKind;
pub use synod_api_proto::synod::v1::{
    FileEvent, GpuNeeds, GpuShare, NodeConstraint, ResourceGrant, ResourceNeeds,
};
pub use synod_facts::{Change, Condition, Entry, ErrorKind};
pub use synod_kv_coordination::file::{CacheLimits, CacheStats, Child, Expect, Node};
pub use synod_kv_coordination::{
    Instance, InstanceRecord, Mode, Newest, Sequencer, ServiceMode, SessionState,
};

/// Futures of this crate can be spawned.
#[cfg(test)]
mod tests {
    use super::*;

    fn is_send<T: Send>(_: T) {}

    #[tokio::test]
    async fn calls_can_be_spawned() {
        let client = Client::connect(["127.0.0.1:1"]).await.unwrap();
        is_send(client.open_session(SessionOptions::default()));
        is_send(client.describe("x"));
        let lock = async |session: Session| session.lock("x").await.map(drop);
        let _ = |session: Session| is_send(lock(session));
        let no_endpoints: [&str; 0] = [];
        assert!(
            Client::connect(no_endpoints)
                .await
                .is_err_and(|e| e.to_string().contains("no endpoint"))
        );
        let failed = client.describe("x").await.expect_err("describe fails");
        assert!(matches!(failed, Error::Unavailable(_)), "{failed:?}");
    }
}
