//! etcd's v3 gRPC interface, its JSON gateway and its health and metrics pages, and Synod's own
//! gRPC interface ([`coord`]), in front of one member.
//!
//! **Why a crate**: only here is gRPC known on the server's side.
//!
//! **How a call runs**: the hot calls of KV, watches and the renewals of sessions are
//! decoded by hand on the HTTP/2 stream (`grpc`); all others go through tonic's
//! services; both end in the same functions. A write becomes a [`synod_mvcc::Command`] and is answered
//! when this member has applied it; a linearizable read waits for a barrier and
//! then reads what this member has published.
//!
//! **Invariants**
//! - Any member serves any request; whether it leads is not asked here.
//! - Errors that clients match on carry etcd's words (`error`).
//! - What one client can make the door hold is bounded.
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
