//! Starts, signals and reaps a program with all that it has started: a task of a job, a command that
//! runs under a lock, a check, a hook, a mapper.
//!
//! **Invariants**
//! - A program gets signals by its number only until it is reaped, so no other process gets them.
//! - A program that is dropped while it runs is killed.
//!
//! **Must not know**: why a program may run, and until when.

mod group_guard;
pub mod processes;
mod program;

pub use group_guard::GroupGuard;
pub use program::{END_WITHIN, NOT_RUNNABLE, NOT_THERE, Program, Reach, exit_code_of};
