//! The pure core: job specs, records and every decision, with no clock, socket, file or thread.

pub(crate) mod snapshot;
pub mod units;
pub(crate) mod autoscale;
#[cfg(test)]
pub(crate) mod rollout_tests;
pub(crate) mod rollout;
pub(crate) mod backoff;
pub(crate) mod report;
pub(crate) mod records;
pub(crate) mod locality;
pub(crate) mod autoscale_latency;
#[cfg(test)]
pub(crate) mod fake_keyspace;
pub(crate) mod keys;
pub(crate) mod spec;
#[cfg(test)]
pub(crate) mod fault_simulation;
pub(crate) mod run_outcome;
pub(crate) mod event;
pub(crate) mod drain;
pub(crate) mod detail;
pub(crate) mod decide;
pub(crate) mod canary;

