//! Runs the tasks of a MapReduce job: reads input, runs the job's programs, sorts, and writes the
//! output. The decisions are made in `crates/mapreduce`.
//!
//! **Invariants**
//! - Memory is bounded for any input: mapper output is sorted in a fixed-size buffer and spilled as
//!   runs, and a line has at most [`LINE_MAX`] bytes.
//! - Parts are renamed into the output directory only when all tasks are done. Until then, and
//!   after a failure, it contains only `_temporary`. In a bucket, completing multipart uploads
//!   replaces the rename.
//! - Intermediate data between tasks is checksummed.
//! - Each attempt stores its output under a unique name. The job commits one attempt per task, so a
//!   late attempt changes nothing.
//!
//! **Must not know**: the cluster, its jobs, Spark.
//!
//! Programs may exit before reading all their input, so the process that runs tasks must ignore
//! `SIGPIPE`, as Rust does by default.

mod access;
mod batches;
mod feed;
mod folder;
mod input;
mod local;
mod merge;
mod notes;
mod output;
mod prepare;
mod program;
mod runs;
mod shared;
mod sink;
mod sorter;
mod sources;
mod stderr;
mod task;

pub use folder::Folder;
pub use input::place_of;
pub use local::{Local, Watch};
pub use notes::{Notes, summary_of};
pub use prepare::{Prepared, Refused, Wanted, buckets_for, prepare};
pub use program::Stop;
pub use runs::LINE_MAX;
pub use shared::{Round, Shared};
pub use task::{Show, Site};
