//! Supervises programs that run while a resource is held.
//!
//! A process holds a lock, a leadership or a session. The program that relies on it is terminated,
//! with all its descendants, before the cluster can grant it to another holder.
//!
//! **Where to look**
//! - `guarded.rs`: runs a command while a resource is held. `watchdog.rs` kills it if the holder cannot.
//! - `service/`: the agent of one service instance.
//! - `signals.rs`, `terminal.rs`: pass signals and job control on to the command.
//!
//! **Must not know**: the server.

pub mod guarded;
pub mod heartbeats;
pub mod service;
pub mod signals;
pub mod terminal;
pub mod watchdog;

use synod_cli_base::{CliResult, print, words};
pub use synod_process::{process_tree, shell};
