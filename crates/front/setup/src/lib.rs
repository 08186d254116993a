//! `synod init` and `synod join`: turn a machine with systemd into a part of a secure cluster, with a
//! node, a container worker and a balancer.
//!
//! **Invariants**
//! - Nothing changes before the plan is accepted.
//! - Progress is read from the machine, never from a log of steps, and files appear whole. A run that
//!   is killed at any point is therefore finished by the next.
//! - No step deletes data, or replaces a cluster file or settings that someone has edited.
//! - Success means that the worker can run isolated containers, and that the balancer follows the
//!   cluster.
//!
//! **Where to look**
//! - `inspect.rs` gathers facts about the machine, `plan/` turns them into the steps that are
//!   missing, and `apply.rs` takes those steps. `plan/`, `layout.rs` and `report.rs` are pure.
//! - `ssh/`: does the same on other machines, and has the clients' tunnel.
//! - `preflight/`: checks the paths between the machines, their firewalls and their clocks.
//! - `upgrade/`, `reboot/`, `restore/`, `addition/`, `removal/`, `recovery/`: the other commands
//!   for machines. `upgrade/`, `removal/` and `recovery/` have pure plans too.
//! - `context/`: the logins with which other computers reach the cluster.
//!
//! **Manual**: `docs/guides/machines.md`.
//!
//! **Must not know**: the server, or how a task runs.

mod addition;
mod apply;
mod backup_settings;
mod command;
mod context;
mod dns;
mod error;
mod inspect;
mod layout;
mod machine_list;
mod machines;
mod maintenance;
mod peer_list;
mod plan;
mod preflight;
mod protection;
mod reboot;
mod recovery;
mod removal;
mod replicas;
mod report;
mod restore;
mod spreading;
mod ssh;
mod system;
mod upgrade;

pub use backup_settings::BackupSettings;
pub use command::{InitArgs, JoinArgs};
pub use context::{ContextArgs, LoginArgs, LogoutArgs, default_cluster, has_fallback_cluster};
pub use error::Error;
pub use machines::MachineCommand;
pub use preflight::check_machines;
pub use restore::{RecoveryFile, StaleVolume, write_recovery_file};
pub use ssh::with_root;
pub use upgrade::UpgradeArgs;
