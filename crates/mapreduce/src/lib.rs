//! MapReduce by Hadoop's streaming contract: what a job is, how its input is cut, which line goes
//! to which reducer in what order, and which task runs next. `docs/use/mapreduce.md` has the contract.
//!
//! **Invariants**
//! - Every line of the input is in exactly one split, wherever the splits are cut.
//! - Where a line goes, and its place there, depend on the job and its input alone: not on the
//!   machine, on memory, or on who is first. So every back end writes the same bytes.
//! - Of all attempts of a task one counts.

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
