//! The verdict on a release that has succeeded. See `docs/internals/release-verdicts.md`.
//!
//! [`Traffic`] holds the measurements of one release, [`Baseline`] compares them with those of the
//! release before, and [`Watch`] turns the result into the next stored [`Assessment`].
//!
//! **Invariants**
//! - "Worse" is final, and needs a difference that is large, lasting and unlikely to be chance.
//! - "No worse" needs requests on both sides.
//! - The time of a machine's fault counts for nothing.
//! - The record and the stored metrics are all that a new leader needs.

mod comparison;
mod remedy;
#[cfg(test)]
mod simulation;
mod statistics;
mod traffic;
mod watch;

use synod_jobs_records::releases::verdict::record;

pub use comparison::{Baseline, Judgement};
pub(super) use record::key;
pub use record::{Assessment, Measure, Regression, Subject, Verdict, remedy_if_worse};
pub use traffic::{Counts, CpuTime, SLOT_MS, Slot, Traffic};
pub use watch::{Watch, WorseRelease, watches, worse_releases};
