//! The everyday changes of applications, made through a client with its user's rights.
//!
//! **Why a crate**: a command and its button in the console must do the same.
//!
//! **Where to look**
//! - `lifecycle.rs`, `scaling.rs`, `secrets.rs`, `routes.rs`, `dns.rs`: the changes.
//! - `differences.rs`: what differs between two releases.
//! - `progress.rs`: the progress of stored work.
//!
//! **Must not know**: terminals, or any server.

pub mod dashboard_store;
pub mod differences;
pub mod dns;
pub mod lifecycle;
pub mod progress;
pub mod routes;
pub mod scaling;
pub mod secrets;

use std::hash::{BuildHasher, RandomState};
use synod_jobs_records::volumes::operations::{Command, OperationRequest};
use synod_jobs_records::{DEFAULT_APPLICATION, Job};

/// Returns a job's name without its application.
pub fn short_name(job: &Job) -> &str {
    let application = Some(job.application_name()).filter(|name| *name != DEFAULT_APPLICATION);
    let short = application.and_then(|name| job.name.strip_prefix(name)?.strip_prefix('-'));
    short.unwrap_or(&job.name)
}

/// Returns `APPLICATION/SERVICE`, or only the name of a job without an application.
pub fn label(job: &Job) -> String {
    match job.application_name() {
        DEFAULT_APPLICATION => job.name.clone(),
        application => format!("{application}/{}", short_name(job)),
    }
}

/// Returns the request for a backup, a move or a restore, with a new ID.
pub fn operation_request(
    application: Option<&str>,
    command: Command,
    json: bool,
) -> OperationRequest {
    let id = format!("{:012x}", RandomState::new().hash_one(()) >> 16);
    let application = application.filter(|name| *name != DEFAULT_APPLICATION).map(Into::into);
    OperationRequest { id, application, command, json, evacuation: None }
}
