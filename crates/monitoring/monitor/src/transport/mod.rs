//! Outgoing HTTP: the client, its proxies and OAuth 2.0.

pub(crate) mod client;
pub(crate) mod oauth;
pub(crate) mod proxy;
