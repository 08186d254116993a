//! Connections between members: dialling, accepting, relaying and quiescence.

pub(crate) mod inbound;
pub(crate) mod quiescence;
pub(crate) mod receive;
pub(crate) mod relay;
pub(crate) mod server;
pub(crate) mod state_check;
pub(crate) mod tcp_stats;
pub(crate) mod transport;
