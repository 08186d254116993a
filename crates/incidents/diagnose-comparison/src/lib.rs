//! Finds and explains the harm of a service, by comparing its work with that of calm times.
//!
//! Requests, calls, spans and samples of threads all become [`Work`]: amounts per second,
//! with fields. One comparison finds the value of a field that accounts for most of the extra
//! seconds or failures. If that value is a peer, the comparison goes on there.
//!
//! **Invariants**
//! - The comparison knows fields and resources, never faults.
//! - A cause accounts for at least half of the harm. Otherwise the harm is called unexplained.
//! - Text that a program or a visitor has chosen appears only as a fact's quote, or after it.
//!
//! **Where to look**
//! - `runs.rs`: the test that finds harm.
//! - `shift.rs`: compares counters, such as those of errors and statements.
//! - `work.rs`, `period.rs`: work, and how events become it. `spans.rs` links the spans of traces.
//! - `table.rs`: the comparison.
//! - `time.rs`: where the extra time of one service goes.
//! - `trail.rs`: follows the harm to its origin. `describe.rs` writes the facts.
//!
//! **Manual**: `docs/reference/incidents.md`.
//!
//! **Must not know**: clocks, queries, and the names of metrics.

mod describe;
mod period;
mod runs;
mod shift;
mod spans;
mod table;
#[cfg(test)]
mod tests;
mod time;
mod trail;
mod work;

pub use period::{Period, Reading};
pub use runs::{Baseline, RUN_STEPS_MAX, Run, RunTest, Step};
pub use shift::{Counter, Periods, Shift};
pub use time::{Rate, Sink, Usage};
pub use trail::{Comparison, Explanation};
pub use work::{Measure, Work, ratio};

/// The share of the harm that a cause must account for.
pub const SHARE_MIN: f64 = 0.5;
/// An amount has risen sharply if it is this many times the usual one.
pub const RISE_FACTOR: f64 = 3.0;
/// Fewer pieces of work have something in common by chance.
pub const PIECES_MIN: f64 = 4.0;
/// A cause comes at most this long before its harm, unless the harm takes time to build up, ms.
pub const LEAD_MS: u64 = 60_000;
/// The longest calm time, and the time for which something must have been absent to be new, ms.
pub const HISTORY_MS: u64 = 3_600_000;
