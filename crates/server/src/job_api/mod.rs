//! HTTP endpoints and status reporting for jobs.

pub(crate) mod list;
pub(crate) mod logs;
pub(crate) mod relay_secret;
pub(crate) mod status;
pub mod tickets;
mod workers;
