//! The node process: its settings, APIs and background services. Also the non-member processes
//! `synod proxy` and `synod worker`.
//!
//! **Where to look**
//! - `node.rs`, `proxy.rs`, `worker.rs`: start the three kinds of process.
//! - `settings.rs`: a node's settings. `config/` reads and validates them.
//! - `listeners.rs`: the addresses, and who may use them. `security/guard.rs` checks each request's
//!   access.
//! - `schemas.rs`: the tables whose unreadable records the leader reports.
//! - `backup.rs`, `job_agent.rs`, `monitor.rs`, `notify.rs`, `object_store.rs` and the like: each
//!   connects one part to the node.
//!
//! **Must not know**: the client commands.

mod alerts;
mod backup;
mod cell_listeners;
pub mod config;
mod consul;
mod deployed_targets;
mod etcd_command;
mod etcd_log_format;
mod events;
mod full_disk;
mod job_agent;
pub mod listeners;
mod log_filter;
mod log_tail;
mod monitor;
mod node;
mod notify;
mod object_store;
mod outlook;
mod proxy;
mod proxy_load;
mod proxy_ports;
mod public_dns;
mod remedies;
mod schemas;
pub mod sd_notify;
pub mod security;
mod series_limit;
mod series_reports;
mod setting_value;
pub mod settings;
mod sites;
mod timeline;
mod worker;
mod worker_storage;
mod zones;
mod zookeeper;

pub use config::env_vars::known_variables as variables_of;
pub use etcd_command::run as run_etcd;
pub use job_agent::stop_remaining_tasks;
pub use node::run as run_server;
pub use proxy::{
    DEFAULT_ADMIN as PROXY_PAGES, DEFAULT_DNS as PROXY_DNS, DEFAULT_LISTEN as PROXY_LISTEN,
    ProxyArgs, run as run_proxy,
};
pub use security::certificates::{CertificateArgs, ClusterFileArgs};
pub use security::guard::guard;
pub use worker::{WorkerArgs, run as run_worker};

use synod_cli_base::CliResult;
use synod_facts::{Error, ErrorKind};
use synod_metrics::Family;

/// The exit status of a node, worker or balancer that its cluster has removed (`EX_CONFIG`). The
/// systemd units do not restart it.
pub const EXIT_REMOVED: u8 = 78;

/// The result of running a node, a worker or a balancer.
pub type ServerResult<T = ()> = Result<T, Error>;

/// Returns whether a process has failed because its cluster has removed it.
pub fn is_removal(error: &Error) -> bool {
    error.kind == ErrorKind::Removed
}

fn removal(reason: impl Into<String>) -> Error {
    Error::new(ErrorKind::Removed, reason)
}

/// All of a node's metric families, grouped by component.
pub const METRICS: [&[Family]; 21] = [
    synod_api_etcd::METRICS,
    synod_kv_runtime::METRICS,
    synod_kv_services::METRICS,
    synod_http::METRICS,
    synod_monitor::METRICS,
    synod_monitor_service::METRICS,
    synod_diagnose_services::ranking::METRICS,
    synod_forecast_service::METRICS,
    synod_api_jobs::status::METRICS,
    synod_event_service::METRICS,
    object_store::METRICS,
    synod_backup_service::status::METRICS,
    synod_backup_service::operations::METRICS,
    synod_backup_service::wal_archive::METRICS,
    synod_api_zookeeper::METRICS,
    synod_api_consul::METRICS,
    synod_join::routes::METRICS,
    synod_console::host::METRICS,
    synod_public_dns_service::METRICS,
    synod_notify_service::METRICS,
    synod_notify_service::INCIDENT_METRICS,
];
