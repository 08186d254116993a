//! The commands that are clients of a running cluster.
//!
//! **Must not know**: the server, or how a task runs.

pub mod client;
pub mod hadoop;
pub mod job;
pub mod manual;
pub mod mapreduce;
pub mod object;
mod quarantine;
mod rules;

use synod_supervisor::CliResult;
