//! Service discovery by DNS.

pub(crate) mod host_cache;
pub(crate) mod responder;
pub(crate) mod server;
