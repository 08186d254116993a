//! Services: their rollouts and their scaling.

pub(crate) mod autoscale;
pub(crate) mod autoscale_latency;
pub mod names;
pub(crate) mod release;
pub mod rollout;

pub use synod_jobs_records::services::{applications, network};
