//! Supervises programs that run while a resource is held. Also provides what every command needs:
//! cluster access and terminal output.
//!
//! A process holds a lock, a leadership or a session. The program that relies on it is terminated,
//! with all its descendants, before the cluster can grant it to another holder.

pub mod access;
pub mod guarded;
pub mod heartbeats;
pub mod input;
pub mod print;
pub mod progress;
pub mod scope;
pub mod service;
pub mod signals;
pub mod terminal;
pub mod toml_text;
pub mod watchdog;

pub use print::{note, printable};
pub use scope::scoped;
pub use synod_client::reason as words;
pub use synod_process::{process_tree, shell};

/// A result whose error is a message for the user.
pub type CliResult<T = ()> = Result<T, String>;
