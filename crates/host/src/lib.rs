//! The runtime that runs a member on a real machine. It is the only owner of real disks, clocks,
//! entropy and peer sockets.
//!
//! **Why a crate**: all code outside it can run in the simulator.
//!
//! **Threads** (per cell): `core` (consensus, applying and peer sockets, on a current-thread
//! runtime), `journal` (blocks in fdatasync), and the store's threads. API servers run on a runtime
//! that the binary chooses, and reach the core through a [`Handle`].
//!
//! **Invariants**
//! - Data directories are locked; two processes never share one.
//! - A journal or store failure stops the node. Failed disk operations are never retried.
//! - Frames between peers carry checksums, and a mismatch closes the connection.
//!
//! **Must not know**: protobuf, HTTP, the client APIs.

mod backlog;
mod bootstrap;
mod callers;
mod cells;
mod check;
mod core_loop;
mod detour;
mod disk;
mod event_log;
mod feed;
mod handle;
mod identity;
mod journal;
pub mod machine;
mod mailbox;
pub mod memory;
pub mod metrics;
mod page;
mod panics;
mod peer_server;
mod rebuild;
mod recall;
mod rest;
mod restore;
mod segments;
mod transport;
pub mod wire;

pub use bootstrap::{ClusterState, Config, StartError, start};
pub use cells::Behind;
pub use disk::{FileDisk, sync_dir, write_atomically};
pub use feed::Feed;
pub use handle::{Handle, HostView, LoggedEvent, RequestError};
pub use identity::Identity;
pub use page::METRICS;
pub use panics::{contain_panics, panics_are_contained};
pub use restore::RestoreTarget;
pub use segments::{Segments, segments};
pub use transport::Silence;
