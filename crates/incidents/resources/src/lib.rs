//! The table of everything that can run out, with its use, its limit and its largest holder. Forecasts,
//! verdicts, `synod top` and the console all read it.
//!
//! `table.rs` knows the series of each resource, `stated.rs` the limits that only a job's spec has, and
//! `rows.rs` the present state of one service.
//!
//! **Manual**: `docs/reference/monitoring.md#series-of-services`.
//!
//! **Must not know**: clocks, where a series is stored, what is concluded from a row.

mod rows;
mod stated;
mod table;
#[cfg(test)]
mod tests;

pub use rows::{Row, rows};
pub use stated::{StatedLimits, stated_limits};
pub use synod_forecast::Resource;
pub use table::{Limit, MEMORY, QUEUES, Subject, Table, parse_instance};
