//! Consul's HTTP API for keys, sessions, locks and services, translated into transactions on
//! reserved keys. Proxies serve a part of it from their own table (`proxy`).
//!
//! A write reads the state it depends on, plans its changes in a pure function (`kv`, `session`,
//! `catalog::change`), and commits a transaction that fails if that state has changed. On failure
//! it retries. Consul's indexes are revisions, and `layout` describes the keys.
//!
//! **Invariants**
//! - A key's holder changes only in a transaction that compares the key's previous state and, for a
//!   new holder, that the session is alive. So a lock never has two holders.
//! - An answer that writes nothing comes from a state read after a barrier, unless the request asks
//!   for `stale`.
//! - A session's record is deleted only together with, or after, the last of its locks.
//! - A check becomes critical or is removed in the same transaction that kills its sessions.
//! - Unimplemented endpoints return 501, never 404, which clients take for an empty result.
//!
//! **Where to look**
//! - `server.rs`: the HTTP API. `blocking.rs` has the blocking queries.
//! - `kv.rs`, `session.rs`, `catalog/`: keys and locks, sessions, and the catalog.
//! - `agent/`: the agent that runs checks.
//! - `proxy/`: the part of the API that proxies serve.
//!
//! **Manual**: `docs/replacing/consul.md`.
//!
//! **Must not know**: consensus, the journal, the store, the other APIs.

mod agent;
mod blocking;
mod catalog;
mod error;
mod kv;
mod kv_store;
mod layout;
mod limits;
mod metrics;
mod overview;
mod permissions;
mod proxy;
mod request;
mod response;
mod server;
mod session;
mod session_store;

pub use metrics::METRICS;
pub use proxy::{
    ConsulRegistrar, ProxyApi, Registrar, RegistrarFuture, Registration, ServiceTable,
};
pub use request::token;
pub use server::{ConsulApi, required_access};
