//! Service discovery by DNS.

pub(crate) mod server;
pub(crate) mod responder;
pub(crate) mod host_cache;

