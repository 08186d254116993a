//! HTTP endpoints and status reporting for jobs.

pub mod tickets;
pub(crate) mod logs;
pub(crate) mod status;
pub(crate) mod list;

