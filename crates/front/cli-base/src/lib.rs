//! Provides what every command needs: access to the cluster, questions, progress and messages.
//!
//! **Where to look**
//! - `access.rs`, `connect.rs`: access to the cluster.
//! - `input.rs`: questions, and the user's files. `protection.rs` confirms a protected environment.
//! - `output.rs`, `table.rs`, `progress.rs`: what a command prints.
//!
//! **Must not know**: any command, or the server.

pub mod access;
pub mod connect;
pub mod input;
mod output;
pub mod password;
pub mod print;
pub mod progress;
pub mod protection;
pub mod scope;
pub mod table;
pub mod terminal_mode;
pub mod toml_text;

pub use print::{note, printable};
pub use scope::scoped;
pub use synod_client::reason as words;

/// A result whose error is a message for the user.
pub type CliResult<T = ()> = Result<T, String>;
