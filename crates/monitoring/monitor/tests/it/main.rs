//! Integration tests of monitoring through its network APIs.

mod api;
mod common;
mod gateway;
mod ingest;
mod otlp;
mod parameters;
mod proxies_and_auth;
mod rejections;
mod remote_read;
mod remote_write;
mod resource_limits;
mod rules;
mod scrape;
mod tls;
mod wrong_clocks;
