//! The runtime that runs a member on a real machine. It is the only owner of real disks, clocks,
//! entropy and peer sockets.
//!
//! **Why a crate**: all code outside it can run in the simulator.
//!
//! **Threads** (per cell): `core` (consensus, applying and peer sockets, on a current-thread
//! runtime), `journal` (blocks in fdatasync), and the store's threads. API servers run on a runtime
//! that the binary chooses, and reach the core through a [`MemberHandle`].
//!
//! **Invariants**
//! - Data directories are locked; two processes never share one.
//! - A journal or store failure stops the member. A failed sync is never retried.
//! - Frames between peers carry checksums, and a mismatch closes the connection.
//!
//! **Where to look**
//! - `core_loop.rs`: the event loop of a cell. `cells.rs` has all cells of a node.
//! - `bootstrap.rs`: startup. `storage/succession.rs` continues from a last survivor.
//! - `storage/`: the data directory and the journal's thread.
//! - `peer/`: the connections between members.
//! - `version.rs`: refuses programs that are too old.
//!
//! **Must not know**: protobuf, HTTP, the client APIs.

mod bootstrap;
mod cells;
mod core_loop;
mod event_log;
mod handle;
mod hash_check;
pub mod machine;
mod mailbox;
pub mod memory;
pub mod metrics;
mod metrics_export;
mod panics;
mod peer;
mod revision_feed;
mod storage;
mod throttle;
mod ticks;
mod timers;
mod version;
pub mod wire;

pub use bootstrap::{ClusterState, MemberConfig, StartError, start};
pub use handle::{HostView, LoggedEvent, MemberHandle, RequestError};
pub use metrics_export::METRICS;
pub use panics::{contain_panics, panics_are_contained};
pub use peer::tcp_stats::{TcpStats, tcp_stats};
pub use peer::transport::DialFailure;
pub use revision_feed::RevisionFeed;
pub use storage::disk::{FileDisk, sync_dir, write_atomically};
pub use storage::identity::MemberIdentity;
pub use storage::restore::RestoreTarget;
pub use storage::restore_editor::StateEditor;
pub use storage::succession::{continue_alone, is_superseded};
pub use timers::{aligned_interval, sleep_aligned};
