//! Runs the tasks of a MapReduce job: reads input, runs the job's programs, sorts, and writes the
//! output. The decisions are made in `crates/mapreduce/mapreduce`.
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
//! **Where to look**
//! - `task.rs`: runs one map or reduce task.
//! - `sorter.rs`, `merge.rs`: the external sort.
//!
//! The back ends are in the module `mapreduce` of `synod-cli`.
//!
//! **Manual**: `docs/replacing/hadoop.md`.
//!
//! **Must not know**: the cluster, its jobs, Spark.
//!
//! Programs may exit before reading all their input, so the process that runs tasks must ignore
//! `SIGPIPE`, as Rust does by default.

mod fs_util;
mod input;
mod input_files;
mod line_splits;
mod local;
mod merge;
mod output;
mod prepare;
mod program;
mod run_file;
mod shared_store;
mod sink;
mod sorter;
mod stats;
mod stderr;
mod stdin;
mod task;
mod work_dir;

pub use input::locate_line;
pub use local::{LocalRunner, ProgressObserver};
pub use prepare::{JobError, JobRequest, PreparedJob, prepare, s3_client_for};
pub use program::CancelHandle;
pub use run_file::LINE_MAX;
pub use shared_store::{AttemptBatch, SharedStore};
pub use stats::{StatsWriter, load_summary};
pub use task::{ReplayStream, TaskContext};
pub use work_dir::WorkDir;
