//! What a user asks for: job specs, and the rules for their parts.

pub mod application;
pub mod container_check;
pub mod diff;
pub mod features;
pub mod hooks;
pub mod host;
pub mod isolation;
pub mod job;
pub mod lifecycle;
pub mod locality;
pub mod ownership;
pub mod private;
pub mod remedies;
pub mod replication;
pub mod resolver;
pub mod routed;
pub mod siblings;
pub mod units;
pub mod volume_mount;
