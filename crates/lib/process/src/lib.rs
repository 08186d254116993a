//! Starts, signals and reaps a program and its descendants: a job's task, a command run under a
//! lock, a health check, a hook or a mapper. Also finds the task behind a local connection, and
//! lists the sockets of processes.
//!
//! **Invariants**
//! - A program is signaled by PID only until it is reaped, so a reused PID is never signaled.
//! - A running program is killed when it is dropped.
//!
//! **Where to look**
//! - `program.rs`, `process_tree.rs`: a program, and its descendants.
//! - `fork_server.rs`: starts copies of a small process, which share its memory.
//! - `callers.rs`: finds the job behind a local connection.
//! - `owner.rs`: tells the owner of a local cluster from the machine's other users.
//! - `open_files.rs`: finds the files that programs have open for writing.
//!
//! **Must not know**: why a program is allowed to run, or until when.

#[cfg(target_os = "linux")]
mod callers;
mod detached;
#[cfg(target_os = "linux")]
mod fork_server;
mod group_guard;
mod listeners;
mod open_files;
#[cfg(target_os = "linux")]
pub mod owner;
mod pause;
pub mod process_tree;
mod program;
pub mod shell;
#[cfg(target_os = "linux")]
pub mod sockets;

#[cfg(target_os = "linux")]
pub use callers::{CallerSlot, Callers};
pub use detached::Detached;
#[cfg(target_os = "linux")]
pub use fork_server::{ForkServer, fork, serve_forks};
pub use group_guard::GroupGuard;
pub use listeners::listeners;
pub use open_files::OpenFiles;
pub use pause::Pause;
pub use program::{
    EXIT_NOT_EXECUTABLE, EXIT_NOT_FOUND, GRACE_PERIOD, Program, Tracking, exit_code_of,
};
