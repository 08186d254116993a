//! Consul's HTTP API for service discovery and registration.

pub(crate) mod discovery;
pub(crate) mod registration;
