//! One member's etcd v3 gRPC API, JSON gateway, health and metrics pages, and Synod's own gRPC API
//! (`synod_v1`).
//!
//! **Why a crate**: this is the only server-side crate that knows gRPC.
//!
//! **How a call runs**: hot KV calls, watches and session renewals are decoded directly from the
//! HTTP/2 stream (`grpc`). All other calls go through tonic, and both paths reach the same
//! functions. A write becomes a [`synod_kv_state::Command`] and is answered once this member has
//! applied it. A linearizable read waits for a read barrier and then reads this member's published
//! state.
//!
//! **Invariants**
//! - Any member serves any request, whether or not it is the leader.
//! - Errors that clients match on use etcd's messages (`error`).
//! - The memory that one client can tie up is bounded.
//!
//! **Where to look**
//! - `server.rs`: routes each request. `fast_path.rs` has the most frequent calls, and
//!   `services.rs` all others. Both translate for `synod-kv-services`.
//! - `kv.rs`, `txn.rs`, `lease.rs`, `watch/`, `lock.rs`, `election.rs`, `auth.rs`, `cluster.rs`,
//!   `maintenance.rs`: etcd's services.
//! - `gateway.rs`: the JSON gateway. `pages.rs` has the health and metrics pages.
//! - `synod_v1/`: Synod's own API.
//!
//! **Must not know**: journal, store, the other APIs.

mod access;
mod auth;
mod bbolt;
mod cells;
mod cluster;
mod convert;
mod election;
mod error;
mod exposition;
mod fast_path;
mod gateway;
mod grpc;
mod guests;
mod handler;
mod health;
mod kv;
mod lease;
mod lock;
mod maintenance;
mod memory;
mod metric_families;
mod metrics;
mod pages;
mod server;
mod services;
mod snapshot_export;
mod synod_v1;
mod txn;
mod watch;
mod znodes;

pub use access::required_permission;
pub use convert::txn_request;
pub use gateway::{json_paths, json_to_frames};
pub use grpc::split_messages;
pub use handler::{DiskSpaceProbe, ETCD_VERSION, EtcdApi, EtcdConfig};
pub use metric_families::METRICS;
pub use server::{cell_service, service};
