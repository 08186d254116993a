//! A service's recent requests, resources and database statements.

use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The path of the report.
pub const USAGE_PATH: &str = "/synod/usage";

/// A service's usage over a short window.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ServiceUsage {
    /// The service's name.
    pub service: String,
    /// The length of the window.
    pub window_seconds: f64,
    /// Its instances, by name.
    pub instances: Vec<InstanceUsage>,
    /// What it uses of everything that can run out.
    pub resources: Vec<ResourceUsage>,
    /// The calls that it receives from, and makes to, other services.
    pub calls: Vec<CallUsage>,
    /// The connections that it has opened, and that other services have opened to it.
    pub connections: Vec<PeerUsage>,
    /// Its database statements. `None` if it has none, or the viewer may not read its job.
    pub statements: Option<Statements>,
    /// The reasons why values may be missing.
    pub warnings: Vec<String>,
}

/// One instance's values. `None` means that nothing is recorded.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct InstanceUsage {
    /// Its name; empty for requests that reached no instance.
    pub instance: String,
    /// The request rate.
    pub requests_per_second: Option<f64>,
    /// The share of 5xx responses.
    pub error_share: Option<f64>,
    /// The median latency.
    pub p50_seconds: Option<f64>,
    /// The 99th percentile of the latency.
    pub p99_seconds: Option<f64>,
    /// The CPU use.
    pub cpu_cores: Option<f64>,
    /// The memory use.
    pub memory_bytes: Option<u64>,
    pub memory_limit_bytes: Option<u64>,
    /// Its median latency relative to its siblings', if that stands out.
    pub times_slower: Option<f64>,
}

/// One resource of a service.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ResourceUsage {
    /// `memory`, `open_files`, `processes`, `connections`, `volume`, `queue` or `cpu`.
    pub resource: String,
    /// The instance, the volume or the queue.
    pub name: String,
    /// In bytes, cores or items.
    pub used: f64,
    pub limit: Option<f64>,
    /// The use and the limit with their unit, such as `88 MiB of 128 MiB`.
    pub amount: String,
    pub is_reached: bool,
    /// The program or the calling service that holds most of it, if the viewer may see that.
    pub holder: Option<String>,
}

/// The requests from one service to another.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct CallUsage {
    /// The calling service.
    pub caller: String,
    /// The called service.
    pub service: String,
    /// The request rate.
    pub requests_per_second: f64,
    /// The share of 5xx responses.
    pub error_share: f64,
}

/// The mean numbers of one service's connections to a peer, over the last 20 s.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct PeerUsage {
    pub caller: String,
    /// A service, or the `HOST:PORT` of anything else.
    pub peer: String,
    pub open: f64,
    pub waiting: f64,
}

/// The statements that a service sends or receives.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Statements {
    /// The length of the window.
    pub window_seconds: f64,
    /// Those with the highest mean latency.
    pub slowest: Vec<StatementUsage>,
    pub most_frequent: Vec<StatementUsage>,
    /// Those with the most errors.
    pub failing: Vec<StatementUsage>,
}

/// The calls of one shape from one job to one database.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct StatementUsage {
    pub caller: String,
    /// The database.
    pub service: String,
    /// The shape, which has no values.
    pub statement: String,
    pub calls: u64,
    /// The calls for each request that the caller has served, if it has served any.
    pub calls_per_request: Option<f64>,
    /// `None` for a command that blocks by design.
    pub mean_seconds: Option<f64>,
    /// The failed calls by error code.
    pub errors: BTreeMap<String, u64>,
}
