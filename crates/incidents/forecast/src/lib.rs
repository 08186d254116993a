//! Forecasts when something that grows reaches its limit.
//!
//! A [`History`] (`history.rs`) reduces a series to its minima, at time scales from seconds to days.
//! [`forecast`] (`trend.rs`) extrapolates them. A [`Forecast`] (`record.rs`) adds what grows, and whose it is.
//!
//! **Invariants**
//! - Only minima that rise steadily are extrapolated, so peaks, steps and sawtooths forecast nothing.
//! - A forecast does not end while its resource is full.
//!
//! **Manual**: `docs/reference/incidents.md#forecasts`. `tests/traces.rs` has the evaluation.
//!
//! **Must not know**: clocks, where a series is stored, what is done about a forecast.

mod history;
mod record;
#[cfg(test)]
mod tests;
mod trend;

pub use history::{History, REACH_MS};
pub use record::{Forecast, KEY, Resource};
pub use trend::{Trend, forecast};
