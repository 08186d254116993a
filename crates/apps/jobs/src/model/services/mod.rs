//! Services: their versions, rollouts, scaling and networks.

pub mod applications;
pub(crate) mod autoscale;
pub(crate) mod autoscale_latency;
pub(crate) mod canary;
pub(crate) mod caution;
pub(crate) mod custom_metric;
pub mod network;
mod primary;
pub(crate) mod release;
mod replacement;
pub mod rollout;
pub(crate) mod versions;
