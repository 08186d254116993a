//! The rules about jobs and volumes that the scheduler shares with operations and commands. It is pure.
//!
//! **Why a crate**: commands must not contain the scheduler, and the many crates that only read records must
//! not be recompiled when a rule changes.
//!
//! **Where to look**
//! - `volumes/`: the steps of a load and of a switch, the scripts of databases, and the data without a backup.
//! - `standby/`: where standbys are, and when one takes over.
//! - `status/`: the status of a job, and the totals of all. `changed_settings.rs` compares two specs.
//! - `rebalance.rs`: the move of one instance. `what_if.rs` describes a machine's loss.
//!
//! Where a module has a namesake in `synod-jobs-records`, that one has the records. The simulations in
//! `synod-jobs` cover these rules.
//!
//! **Must not know**: the scheduler's rounds, the job client, how a task runs.

pub mod changed_settings;
pub mod rebalance;
pub mod standby;
pub mod status;
pub mod volumes;
pub mod what_if;
