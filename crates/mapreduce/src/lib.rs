//! The logic of MapReduce with Hadoop Streaming semantics: job specs, input splits, partitioning,
//! sort order and task scheduling. `docs/use/mapreduce.md` specifies the contract.
//!
//! **Invariants**
//! - Every input line belongs to exactly one split, wherever the boundaries fall.
//! - A line's partition and position depend only on the job and its input, not on the machine,
//!   memory or timing. Every backend thus writes the same bytes.
//! - Only one attempt of each task counts.

mod command;
mod env;
mod failure;
mod key_field;
mod job;
mod key;
mod lines;
mod report;
mod diagnosis;
mod split;
mod tasks;

pub use command::split_command;
pub use env::{uses_input_file_vars, task_environment};
pub use failure::{ProgramFailure, FailureCause, TaskFailure, BadRecord};
pub use key_field::KeyField;
pub use job::{InvalidJob, Job, Plan, REDUCES_MAX};
pub use key::KeyFormat;
pub use lines::{SplitReader, LineSplitter, KeyValueConverter, OutputFormatter};
pub use report::{Counters, HotKey, TaskOutputs, TaskReport, TaskTimings, JobTotals, OutputUpload};
pub use diagnosis::{SlowCause, CompletedTask, JobSummary};
pub use split::{MAPS_MAX, Compression, FileRange, InputFile, InputSplit, plan_splits};
pub use tasks::{Attempt, Phase, TaskId, TaskTracker, JobStatus};
