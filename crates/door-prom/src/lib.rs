//! Embedded Prometheus-compatible monitoring.
//!
//! **What it is**: a [`Monitor`] that scrapes targets (its own node and its peers automatically,
//! others through `prometheus.yml`) and accepts pushes (remote-write, the Pushgateway API, OTLP).
//! It keeps the last few hours in memory and in a log, and older samples in blocks. It forwards
//! samples by remote-write, evaluates rules, sends alerts to Alertmanagers and webhooks, and serves
//! Prometheus's HTTP API.
//!
//! **Why a crate**: it owns the clock, sockets and threads of monitoring. It needs no quorum: a
//! node can always answer from its own data.
//!
//! **Invariants**
//! - An accepted sample is durable within [`Settings::sync_every`]. If the log is unwritable, the
//!   error is logged, the write is retried, and monitoring continues in memory. Likewise, the head
//!   keeps samples until they are in a block.
//! - Ingestion stops before it fills the disk shared with the keyspace ([`Settings::reserve`]).
//! - Every request body, scraped page and response has a named size limit.
//!
//! **Must not know**: consensus, the keyspace.
//!
//! **Not supported**: native histograms in text-format federation and in the Pushgateway API.

mod api;
mod budget;
mod client;
pub mod config;
mod discovery;
mod encoding;
mod exemplars;
mod exposition;
mod fan;
mod federate;
mod files;
mod form;
mod json;
mod keep;
mod lines;
mod memory;
mod oauth;
mod own;
mod protobuf;
mod proxy;
mod push;
mod read;
mod refused;
pub mod relabel;
mod room;
mod routes;
mod rules;
mod scrape;
mod scraper;
mod send;
mod status;
mod store;
mod targets;
mod targets_api;
mod tree;

pub use client::Client;
pub use discovery::Registry;
pub use exposition::{BadLine, Line, Meaning, parse};
pub use fan::Peer;
pub use own::METRICS;
pub use push::gateway::read_pushed;
pub use room::Disk;
pub use rules::RuleSettings;
pub use scrape::Surroundings;
pub use send::{ReceiverStatus, packed_write};
pub use store::{Monitor, Settings, StartError};
pub use targets::{Health, INTERVAL, NODE, Target, TargetStatus};
