//! The decisions within a change of the major version.

mod cutover;
mod script;
#[cfg(test)]
mod tests;

pub use cutover::{Cutover, NextWrite};
pub(crate) use script::postgres_script;
pub use script::{Server, Task, compare_inventories};
pub use synod_jobs_records::volumes::postgres_upgrade::{Upgrade, is_settled, plan_upgrade};
