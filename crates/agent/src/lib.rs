//! Programs that run while something is held, and what every command needs beside that: access to
//! a cluster, and words on a terminal.
//!
//! A lock, an office or a session is held by a process. The program that relies on it is ended, with
//! all that it has started, before the cluster can give it to somebody else.

pub mod access;
pub mod check;
pub mod hold;
pub mod progress;
pub mod reports;
pub mod say;
pub mod service;
pub mod shell;
pub mod signals;
pub mod terminal;
pub mod watchdog;

pub use say::{note, printable};
pub use synod_client::reason as words;
pub use synod_keeper::processes;

/// What went wrong, in words for the person who typed the command.
pub type Outcome<T = ()> = Result<T, String>;
