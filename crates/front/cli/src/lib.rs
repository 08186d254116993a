//! The commands that are clients of a running cluster.
//!
//! **Where to look**
//! - `job/`: the commands for applications. `job/compose.rs` deploys a Compose file, and
//!   `job/everyday.rs` has `ps`, `logs`, `exec` and the like.
//! - `client/`: most other commands, which `client/mod.rs` declares. `client/explain.rs` has `explain`
//!   and `doctor`.
//! - `object.rs`: `synod object`.
//! - `mapreduce/`, `hadoop/`: MapReduce's commands and back ends.
//!
//! **Must not know**: the server, or how a task runs.

pub mod client;
#[cfg(feature = "server")]
pub mod hadoop;
pub mod job;
pub mod manual;
#[cfg(feature = "server")]
pub mod mapreduce;
pub mod object;
mod quarantine;
mod rules;

pub use synod_cli_operations::host;

/// Returns the runtime of a command, which has one thread.
fn runtime() -> CliResult<tokio::runtime::Runtime> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime.map_err(|e| format!("cannot start a runtime: {e}"))
}

/// Exits with the code of a program that the command has run, or returns if that is 0.
fn exit_like(code: i32) -> CliResult {
    if code == 0 { Ok(()) } else { synod_supervisor::terminal::exit(code) }
}

/// Formats a number with its noun.
fn count(count: u64, noun: &str) -> String {
    if count == 1 { format!("1 {noun}") } else { format!("{count} {noun}s") }
}

use synod_cli_base::{CliResult, terminal_mode};
