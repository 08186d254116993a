//! Explains the harm of a service by comparing its work with that of calm times.
//!
//! Requests, calls, spans, samples of threads and errors all become [`Work`]: amounts per second,
//! with fields. One comparison finds the value of a field that accounts for most of the extra
//! seconds or failures. If that value is a peer, the comparison goes on there.
//!
//! **Invariants**
//! - The comparison knows fields and resources, never faults.
//! - A cause accounts for at least half of the harm. Otherwise the harm is called unexplained.
//! - Text that a program or a visitor has chosen appears only as a fact's quote, or after it.
//!
//! **Where to look**
//! - `work.rs`, `period.rs`: work, and how events become it. `spans.rs` links the spans of traces.
//! - `table.rs`: the comparison.
//! - `time.rs`: where the extra time of one service goes.
//! - `trail.rs`: follows the harm to its origin. `describe.rs` writes the facts.
//!
//! **Manual**: `docs/reference/incidents.md`.
//!
//! **Must not know**: clocks, queries, and how harm is detected.

mod describe;
mod period;
mod spans;
mod table;
#[cfg(test)]
mod tests;
mod time;
mod trail;
mod work;

pub use period::{Period, Reading};
pub use time::{Rate, Sink, Usage};
pub use trail::{Comparison, Explanation, LeadingError};
pub use work::{Measure, Work};

/// The share of the harm that a cause must account for.
const SHARE_MIN: f64 = 0.5;
/// An amount has risen sharply if it is this many times the usual one.
const RISE_FACTOR: f64 = 3.0;
/// Fewer pieces of work have something in common by chance.
const PIECES_MIN: f64 = 4.0;
