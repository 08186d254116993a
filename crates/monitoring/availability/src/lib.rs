//! Turns the balancers' counters into 13 months of each route's availability and latency, and says when
//! an objective's budget burns.
//!
//! **Invariant**: a request counts once, however often and by whichever node its samples are read.
//!
//! **Where to look**
//! - `intake.rs`: finds the requests that are new in some samples.
//! - `account.rs`: a route's stored days and months, and the report on them.
//! - `burn.rs`: the last hours of a route that has an objective.
//!
//! **Manual**: `docs/reference/monitoring.md#objectives`.
//!
//! **Must not know**: clocks, where series and accounts are stored, who may see a route.

mod account;
mod burn;
mod intake;
#[cfg(test)]
mod tests;

pub use account::Account;
pub use burn::{Burn, WINDOW_MS_MAX};
pub use intake::CATCH_UP_MS;
