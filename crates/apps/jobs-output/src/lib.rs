//! The output of tasks on a node's disk: it is stored, counted, and turned into events.
//!
//! **Why a crate**: the agent writes it and the job API reads it, and neither needs the other.
//!
//! **Where to look**
//! - `files.rs`: the output on disk. `lines.rs` reads it as lines.
//! - `tailer.rs`: the batches for the event store. `progress.rs` records how much the store has.
//! - `counter.rs`: counts lines and errors.
//!
//! **Must not know**: how a task runs, or how the event store is reached.

mod counter;
pub mod files;
mod lines;
mod progress;
mod tailer;

pub use counter::{LineCount, LogCounter, LogCounts};
pub use progress::is_shipped;
pub use tailer::{Shipment, Tailer, job_labels, read_labels, write_labels};

/// Entries in a task's directory: the shim's socket, its final report, and the working directory.
pub const SOCKET: &str = "keeper";
pub const FINAL_REPORT: &str = "ended";
pub const WORK_DIR: &str = "work";
