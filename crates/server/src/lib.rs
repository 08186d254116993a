//! The node process: its settings, APIs and background services. Also the non-member processes
//! `synod proxy` and `synod worker`.

pub mod job_api;
pub mod security;
pub mod config;
mod console_actions;
pub mod listeners;
mod alerts;
mod proxy_load;
mod cell_listeners;
mod timeline;
mod etcd_command;
pub mod job_agent;
mod log_tail;
mod monitor;
mod node;
pub mod sd_notify;
mod object_store;
mod proxy;
mod consul_registrar;
mod series_limit;
mod setting_value;
pub mod settings;
mod worker;
mod etcd_log_format;
mod zookeeper;

pub use etcd_command::run as run_etcd;
pub use security::guard::guard;
pub use monitor::BUILTIN_ALERTS;
pub use node::run as run_server;
pub use proxy::{
    DEFAULT_DNS as PROXY_DNS, DEFAULT_LISTEN as PROXY_LISTEN, DEFAULT_ADMIN as PROXY_PAGES, ProxyArgs, run as run_proxy,
};
pub use security::certificates::{CertificateArgs, ClusterFileArgs};
pub use synod_console::load_timeline;
pub use config::env_vars::known_variables as variables_of;
pub use worker::{WorkerArgs, run as run_worker};

use synod_agent::Outcome;
use synod_metrics::Family;

/// All of a node's metric families, grouped by component.
pub const METRICS: [&[Family]; 8] = [
    synod_door_etcd::METRICS,
    synod_host::METRICS,
    synod_services::METRICS,
    synod_http::METRICS,
    synod_door_prom::METRICS,
    job_api::status::METRICS,
    object_store::METRICS,
    synod_door_zookeeper::METRICS,
];
