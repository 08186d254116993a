//! Supervises programs that run while a resource is held.
//!
//! A process holds a lock, a leadership or a session. The program that relies on it is terminated,
//! with all its descendants, before the cluster can grant it to another holder.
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
