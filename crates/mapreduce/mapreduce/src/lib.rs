//! The logic of MapReduce with Hadoop Streaming semantics: job specs, input splits, partitioning,
//! sort order and task scheduling. `docs/reference/mapreduce.md#the-contract` specifies the contract.
//!
//! **Invariants**
//! - Every input line belongs to exactly one split, wherever the boundaries fall.
//! - A line's partition and position depend only on the job and its input, not on the machine,
//!   memory or timing. Every backend thus writes the same bytes.
//! - Only one attempt of each task counts.
//!
//! **Where to look**
//! - `split.rs`: the splits of the input.
//! - `key.rs`, `key_field.rs`: keys and their sort order.
//! - `tasks.rs`: which task runs next.
//!
//! **Must not know**: the cluster.

mod command;
mod diagnosis;
mod env;
mod failure;
mod job;
mod key;
mod key_field;
mod lines;
mod report;
mod split;
mod tasks;

pub use command::split_command;
pub use diagnosis::{CompletedTask, JobSummary, SlowCause};
pub use env::{task_environment, uses_input_file_vars};
pub use failure::{BadRecord, FailureCause, ProgramFailure, TaskFailure};
pub use job::{InvalidJob, Job, Plan, REDUCES_MAX};
pub use key::KeyFormat;
pub use key_field::KeyField;
pub use lines::{KeyValueConverter, LineSplitter, OutputFormatter, SplitReader};
pub use report::{Counters, HotKey, JobTotals, OutputUpload, TaskOutputs, TaskReport, TaskTimings};
pub use split::{Compression, FileRange, InputFile, InputSplit, MAPS_MAX, plan_splits};
pub use tasks::{Attempt, JobStatus, Phase, TaskId, TaskTracker};
