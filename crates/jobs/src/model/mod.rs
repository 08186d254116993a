//! The pure core: job specs, records and every decision, with no clock, socket, file or thread.
//!
//! The hidden modules are public only for `synod-jobs-agent`.

#[doc(hidden)]
pub mod applications;
pub(crate) mod autoscale;
pub(crate) mod autoscale_latency;
pub(crate) mod backoff;
pub(crate) mod calendar;
pub(crate) mod canary;
pub(crate) mod change;
#[doc(hidden)]
pub mod container_check;
pub(crate) mod cron;
pub(crate) mod custom_metric;
#[doc(hidden)]
pub mod decide;
pub(crate) mod detail;
pub(crate) mod diff;
pub(crate) mod drain;
pub(crate) mod dry_run;
pub(crate) mod error;
pub(crate) mod event;
pub(crate) mod every_node;
#[cfg(test)]
pub(crate) mod fake_keyspace;
#[cfg(test)]
pub(crate) mod fault_simulation;
#[cfg(test)]
mod fleet_simulation;
#[doc(hidden)]
pub mod incremental;
#[cfg(test)]
pub(crate) mod incremental_tests;
pub(crate) mod isolation;
#[doc(hidden)]
pub mod keys;
#[doc(hidden)]
pub mod lifecycle;
#[cfg(test)]
mod lifecycle_tests;
pub(crate) mod locality;
pub(crate) mod mass_loss;
pub(crate) mod node_state;
pub(crate) mod ownership;
#[doc(hidden)]
pub mod records;
pub(crate) mod release;
pub(crate) mod report;
#[doc(hidden)]
pub mod rollout;
#[cfg(test)]
pub(crate) mod rollout_tests;
#[doc(hidden)]
pub mod run_outcome;
#[doc(hidden)]
pub mod runs;
pub(crate) mod schedule;
pub(crate) mod scope;
pub(crate) mod snapshot;
#[doc(hidden)]
pub mod spec;
#[doc(hidden)]
pub mod stateful;
pub(crate) mod status_json;
pub mod units;
pub(crate) mod versions;
#[doc(hidden)]
pub mod volume;
pub(crate) mod volume_load;
#[cfg(test)]
mod volume_load_tests;
pub(crate) mod volume_orphans;
pub(crate) mod volume_spec;
#[cfg(test)]
mod volume_tests;
