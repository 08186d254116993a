//! Integration tests of monitoring through its network APIs.

mod api;
mod common;
mod gateway;
mod otlp;
mod parameters;
mod scrape;
mod ingest;
mod remote_read;
mod rejections;
mod resource_limits;
mod rules;
mod remote_write;
mod tls;
mod proxies_and_auth;
