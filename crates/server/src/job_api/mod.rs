//! HTTP endpoints and status reporting for jobs.

pub mod access;
pub(crate) mod list;
mod reads;
mod replica;
mod routes;
pub(crate) mod service;
mod writes;
pub(crate) mod logs;
pub(crate) mod relay_secret;
pub(crate) mod status;
pub mod tickets;
mod workers;
