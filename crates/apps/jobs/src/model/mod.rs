//! The pure core: the decisions of the scheduler and of the leader, with no clock, socket, file or thread.
//!
//! The hidden modules are public only for the nodes' crates.

pub mod history;
pub(crate) mod periodic;
pub mod releases;
#[doc(hidden)]
pub mod run_outcome;
#[doc(hidden)]
pub mod scheduling;
#[doc(hidden)]
pub mod services;
#[doc(hidden)]
pub mod status;
#[cfg(test)]
pub(crate) mod tests;

pub use synod_jobs_records::units;
#[doc(hidden)]
pub use synod_jobs_records::{spec, state, volumes};
