//! Contexts: the stored logins with which commands reach a cluster without flags or variables.
//!
//! **Invariants**
//! - Only its owner can read a stored credential, and one from a variable never reaches a disk.
//! - A command that uses a context which no variable names says so.

mod command;
mod inventory;
mod reach;
mod select;
mod store;

pub use command::{ContextArgs, LoginArgs, LogoutArgs};
pub(crate) use command::{log_in_after_init, log_in_to_rehearsal};
pub(crate) use inventory::Inventory;
pub(crate) use select::{
    add_endpoint, change_inventory, default_hosts, login_for, machines_without_destination,
    refresh_machines, selected_hosts, stored_hosts,
};
pub use select::{default_cluster, has_fallback_cluster};
pub(crate) use store::{check_name, config_dir};
