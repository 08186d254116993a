//! The output of tasks on a node's disk: it is stored, searched, counted, and cut into segments for
//! the log archive.
//!
//! **Why a crate**: the agent writes it and the job API reads it, and neither needs the other.
//!
//! **Where to look**
//! - `files.rs`: the output on disk. `scan.rs` searches it.
//! - `shipper.rs`, `segment.rs`: the segments for the log archive.
//! - `counter.rs`: counts lines and errors.
//!
//! **Must not know**: how a task runs, or how the archive is reached.

mod access;
mod counter;
pub mod files;
mod lines;
mod scan;
mod segment;
mod shipper;

pub use access::access_segment;
pub use counter::{ErrorCount, LineCount, LogCounter, LogCounts};
pub use lines::search_stream;
pub use segment::{ArchiveBudget, SEGMENT_BYTES_MAX, SegmentInfo, read_segment, search_segment};
pub use shipper::{LogShipper, Shipment};

/// Entries in a task's directory: the shim's socket, its final report, and the working directory.
pub const SOCKET: &str = "keeper";
pub const FINAL_REPORT: &str = "ended";
pub const WORK_DIR: &str = "work";
