//! The instance side: selection, retries and connection pools.

pub(crate) mod connection;
pub(crate) mod dispatch;
mod hold;
pub(crate) mod pool;
pub(crate) mod relay;
pub(crate) mod service;
mod shortcut;
pub(crate) mod stream;
pub(crate) mod tcp_info;
