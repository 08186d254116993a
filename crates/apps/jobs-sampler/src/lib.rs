//! The process that samples the threads of a node's tasks.
//!
//! **Why a crate**: it reads memory and binaries that the tasks control. So it runs apart from the
//! node, which survives its crash.
//!
//! **Invariants**
//! - It never traces, stops or writes to a process. Only a JVM pauses, for its own thread dump.
//! - It signals a JVM at most once, and only if the JVM will take that as a request to attach.
//! - It uses at most a twentieth of a core.
//!
//! **Where to look**
//! - `protocol.rs`: what it exchanges with the agent. `serve.rs` is its loop.
//! - `task.rs` takes one look at a task: at its `process.rs`, and its `sockets.rs`.
//! - `runtime.rs` finds a process's runtime: `python.rs`, `jvm.rs` or `php.rs`.
//!
//! **Manual**: `docs/reference/events.md#profiles`.
//!
//! **Must not know**: jobs, or the cluster.

mod jvm;
mod php;
mod proc;
mod process;
mod protocol;
mod python;
mod runtime;
mod serve;
mod sockets;
mod task;

pub use protocol::{Report, Subject, Totals};
pub use serve::{PROCESS_NAME, run_sampler};
