//! Connections between members: dialling, accepting, relaying and quiescence.

pub(crate) mod transport;
pub(crate) mod tcp_stats;
pub(crate) mod quiescence;
pub(crate) mod pledge_check;
pub(crate) mod server;
pub(crate) mod relay;
pub(crate) mod inbound;

