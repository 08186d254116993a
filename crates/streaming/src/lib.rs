//! Runs the tasks of a MapReduce job: reads files, runs the job's programs, sorts, and writes the
//! output. What it decides by is `crates/mapreduce`.
//!
//! **Invariants**
//! - Memory is bounded whatever the input is: what a mapper prints is sorted in a buffer of a
//!   fixed size and written as runs; a single line has [`LINE_MAX`] bytes at most.
//! - The output folder gets its parts when all tasks are done, by renaming. Until then there is
//!   only `_temporary` in it, and that is what a failed job leaves. In a bucket uploads are completed
//!   in its place.
//! - What one task writes for another has checksums.
//! - An attempt leaves what it has under a name of its own. The job takes that of one attempt for each
//!   task, so that a late one changes nothing.
//!
//! **Must not know**: the cluster, its jobs, Spark.
//!
//! Programs may end before they have read all of their input: the process that runs tasks must
//! ignore `SIGPIPE`, as Rust does by itself.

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
