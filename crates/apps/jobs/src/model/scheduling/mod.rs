//! The scheduler's rounds: which task runs where, and when.

pub mod decide;
pub(crate) mod drain;
pub(crate) mod every_node;
pub mod incremental;
pub(crate) mod mass_loss;
pub mod node_upkeep;
pub mod oom;
pub(crate) mod projection;
pub mod rebalance;
pub mod shutdown;
pub mod stall;
pub mod what_if;

pub use synod_jobs_records::scheduling::usage;
