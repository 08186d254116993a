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
mod field;
mod job;
mod key;
mod lines;
mod report;
mod slow;
mod split;
mod tasks;

pub use command::words;
pub use env::{asks_for_file, environment};
pub use failure::{Broken, Cause, Failure, Record};
pub use field::Field;
pub use job::{Bad, Job, Plan, REDUCES_MAX};
pub use key::Keys;
pub use lines::{Cut, Lines, Pairs, Tabs};
pub use report::{Counters, Hot, Left, Report, Times, Totals, Upload};
pub use slow::{Finding, Ran, Summary};
pub use split::{MAPS_MAX, Packing, Piece, Source, Split, splits};
pub use tasks::{Attempt, Kind, TaskId, Tasks, Verdict};
