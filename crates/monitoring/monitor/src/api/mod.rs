//! Prometheus's HTTP API: routing, parameters, JSON responses and query fan-out.

pub(crate) mod exemplars;
pub(crate) mod fanout;
pub(crate) mod federate;
pub(crate) mod handlers;
pub(crate) mod json;
pub(crate) mod listings;
pub(crate) mod params;
pub(crate) mod parse_query;
pub(crate) mod remote_read;
pub(crate) mod request_limits;
pub(crate) mod routes;
pub(crate) mod scope;
pub(crate) mod status;
pub(crate) mod targets;
