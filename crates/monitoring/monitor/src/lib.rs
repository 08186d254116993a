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
//! - An accepted sample is durable within [`Settings::sync_interval`]. If the log is unwritable, the
//!   error is logged, the write is retried, and monitoring continues in memory. Likewise, the head
//!   keeps samples until they are in a block.
//! - Ingestion stops before it fills the disk shared with the keyspace ([`Settings::reserve`]).
//! - Every request body, scraped page and response has a named size limit.
//!
//! **Where to look**
//! - `scrape/`: scraping.
//! - `ingest/`: pushed metrics, from remote write, OTLP, balancers and workers.
//! - `otlp.rs`: what OTLP's traces and logs use of that.
//! - `traces/`: request metrics that are derived from traces.
//! - `rules/`: rule evaluation and notifications.
//! - `stored.rs`: the rules, scrape jobs and retention that come from the cluster.
//! - `remote_write/`: outgoing remote write.
//! - `api/`: Prometheus's HTTP API. `api/scope.rs` limits it to the caller's series.
//!
//! **Must not know**: consensus, the keyspace.
//!
//! **Not supported**: native histograms in text-format federation and in the Pushgateway API.

mod api;
mod compression;
pub mod config;
mod files;
mod ingest;
mod memory;
mod metrics;
mod monitor;
pub mod otlp;
pub mod relabel;
mod remote_write;
mod rules;
mod scrape;
mod storage;
mod stored;
mod traces;
mod transport;

pub use api::fanout::Peer;
pub use api::scope::{SeriesScope, is_scoped_path};
pub use ingest::gateway::validate_push;
pub use ingest::reports::{
    EXAMPLE_PREFIX, EXAMPLES_MAX, REPORT_BYTES_MAX, REPORT_SAMPLES_MAX, ReportKind,
};
pub use metrics::METRICS;
pub use monitor::{Monitor, Settings, StartError};
pub use remote_write::{ReceiverStatus, encode_write_request};
pub use rules::{EventAnswer, EventQuery, EventSource, RuleSettings};
pub use scrape::discovery::Registry;
pub use scrape::exposition::{ExpositionError, MetricMetadata, SampleLine, parse};
pub use scrape::manager::ClusterContext;
pub use scrape::shares::SeriesQuotaFn;
pub use scrape::targets::{
    APPLICATION, CONTAINER_PORT, Health, INTERVAL, NODE, RELAY, Target, TargetStatus,
};
pub use storage::disk_guard::DiskUsageFn;
pub use stored::{ConfigStatus, StoredConfig, StoredRetention, StoredRules, parse_scrape_configs};
pub use synod_monitor_rules::BUILTIN_ALERTS;
pub use traces::{SPANS_PATH, Span, SpanKind};
pub use transport::client::Client;
