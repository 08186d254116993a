//! HTTP endpoints and status reporting for jobs.

pub mod exec;
pub(crate) mod list;
pub mod log_archive;
pub(crate) mod logs;
pub(crate) mod relay_secret;
pub(crate) mod status;
pub mod tickets;
mod workers;
