//! The node process: its settings, APIs and background services. Also the non-member processes
//! `synod proxy` and `synod worker`.

mod actions;
pub mod addresses;
mod alerts;
mod balancer_load;
mod beginning;
mod cells;
mod changes;
mod credentials;
mod etcd;
mod etcd_file;
mod etcd_flags;
mod guard;
mod job_list;
mod job_load;
mod job_logs;
pub mod job_tickets;
pub mod jobs;
mod log_tail;
mod monitor;
mod node;
pub mod notify;
mod object_key;
mod objects;
mod places;
mod proxy;
mod registrar;
pub mod sealing;
#[cfg(test)]
mod secrets;
mod secure;
mod series_load;
mod setting_value;
pub mod settings;
pub mod toml_file;
mod variables;
mod worker;
mod worker_guard;
mod zap;
mod zookeeper;

pub use etcd::run as run_etcd;
pub use guard::guard;
pub use monitor::SHIPPED;
pub use node::run as run_server;
pub use proxy::{
    DNS as PROXY_DNS, LISTEN as PROXY_LISTEN, PAGES as PROXY_PAGES, ProxyArgs, run as run_proxy,
};
pub use secure::{CertificateArgs, ClusterFileArgs};
pub use synod_console::kept_timeline;
pub use variables::of as variables_of;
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
    job_load::METRICS,
    objects::METRICS,
    synod_door_zookeeper::METRICS,
];
