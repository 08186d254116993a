//! What the scheduler stores, and why tasks wait.

pub mod drain;
pub mod dry_run;
pub mod every_node;
pub mod home;
pub mod mass_loss;
pub mod rebalance;
pub mod usage;
