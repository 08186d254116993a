//! One member's etcd v3 gRPC API, JSON gateway, health and metrics pages, and Synod's own gRPC API
//! ([`coord`]).
//!
//! **Why a crate**: this is the only server-side crate that knows gRPC.
//!
//! **How a call runs**: hot KV calls, watches and session renewals are decoded directly from the
//! HTTP/2 stream (`grpc`). All other calls go through tonic, and both paths reach the same
//! functions. A write becomes a [`synod_mvcc::Command`] and is answered once this member has
//! applied it. A linearizable read waits for a read barrier and then reads this member's published
//! state.
//!
//! **Invariants**
//! - Any member serves any request, whether or not it is the leader.
//! - Errors that clients match on use etcd's messages (`error`).
//! - The memory that one client can tie up is bounded.
//!
//! **Must not know**: journal, store, the other APIs.

mod access;
mod auth;
mod backup;
mod bolt;
mod cells;
mod cluster;
mod convert;
mod coord;
mod election;
mod error;
mod etcd;
mod exposition;
mod families;
mod gateway;
mod grpc;
mod health;
mod hot;
mod kv;
mod lease;
mod lock;
mod maintenance;
mod memory;
mod metrics;
mod pages;
mod server;
mod services;
mod txn;
mod watch;

pub use access::needs;
pub use convert::txn_request;
pub use etcd::{AskRooms, ETCD_VERSION, Etcd, EtcdConfig};
pub use families::METRICS;
pub use gateway::{framed_of_json, json_paths};
pub use grpc::split_messages;
pub use server::{api, api_of_cell};
