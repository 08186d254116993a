//! The catalog: nodes with their services and checks.
//!
//! An agent has no state of its own. Its services and checks are those of its node in the catalog.

pub mod change;
pub mod definition;
pub mod filter;
pub mod instances;
pub mod query;
pub mod route;
pub mod store;

use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
pub use synod_health::HttpTarget;
use synod_kv_coordination::Instance;

/// The check that fails when an agent's node does.
pub const NODE_CHECK: &str = "serfHealth";
/// The ID and name of the service that every agent's node has.
pub const SERVER_SERVICE: &str = "consul";

/// Consul's `Meta` and similar maps.
pub type Labels = BTreeMap<String, String>;

/// The revisions at which a record was created and last written.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Indexes {
    pub create: u64,
    pub modify: u64,
}

/// A check's status, from best to worst.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Status {
    Passing,
    Warning,
    #[default]
    Critical,
}

impl Status {
    pub const ALL: [Status; 3] = [Status::Passing, Status::Warning, Status::Critical];

    pub fn name(self) -> &'static str {
        match self {
            Status::Passing => "passing",
            Status::Warning => "warning",
            Status::Critical => "critical",
        }
    }

    pub fn parse(text: &str) -> Option<Status> {
        Status::ALL.into_iter().find(|status| status.name() == text)
    }
}

/// A node's own record.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct NodeInfo {
    pub id: String,
    pub address: String,
    pub tagged_addresses: Labels,
    pub meta: Labels,
    /// Whether a Synod node has registered itself under this name.
    pub is_agent: bool,
    #[serde(skip)]
    pub indexes: Indexes,
}

/// One instance of a service.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Service {
    pub id: String,
    pub name: String,
    pub tags: Vec<String>,
    /// The host, or empty to use the node's address.
    pub address: String,
    pub port: u16,
    /// Further hosts and ports, by name.
    pub tagged_addresses: BTreeMap<String, (String, u16)>,
    pub meta: Labels,
    pub passing_weight: u32,
    pub warning_weight: u32,
    pub enable_tag_override: bool,
    /// Consul's `Locality`, which is only stored.
    pub locality: Labels,
    #[serde(skip)]
    pub indexes: Indexes,
}

/// A health check with its latest result.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Check {
    pub id: String,
    pub name: String,
    pub notes: String,
    /// The key of its service in [`Node::services`], or empty for a check of the node.
    pub service: String,
    pub status: Status,
    pub output: String,
    /// Consul's `Type`.
    pub kind: String,
    /// The probe that the agent runs. Without one, only a client changes the check's status.
    pub schedule: Option<Schedule>,
    /// How long it may be critical before the agent deregisters its service.
    pub deregister_after: Option<Duration>,
    /// The `Definition` from `catalog/register`, which is kept for external monitors.
    pub definition: Value,
    #[serde(skip)]
    pub indexes: Indexes,
}

/// How an agent runs a check.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Schedule {
    /// A client reports the status at least this often.
    Ttl(Duration),
    Probe(Box<Probe>),
}

/// A request that the agent repeats.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Probe {
    pub target: Target,
    pub interval: Duration,
    pub timeout: Duration,
    pub successes_before_passing: u32,
    pub failures_before_warning: u32,
    pub failures_before_critical: u32,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Target {
    /// `HOST:PORT`.
    Tcp(String),
    Http(HttpTarget),
}

/// A node with everything that is registered on it.
#[derive(Clone, Debug, Default)]
pub struct Node {
    pub name: String,
    pub info: NodeInfo,
    /// The services by ID. Synod's own instances, whose IDs may repeat, have other keys.
    pub services: BTreeMap<String, Arc<Service>>,
    pub checks: BTreeMap<String, Arc<Check>>,
    /// The lease that its agent renews, or 0.
    pub lease: i64,
    /// The revision of the latest write to any of its records.
    pub version: i64,
}

impl Node {
    /// Returns the checks of one service, or those of the node itself for an empty key.
    pub fn checks_of<'a>(&'a self, service: &'a str) -> impl Iterator<Item = &'a Check> {
        self.checks.values().map(|check| &**check).filter(move |check| check.service == service)
    }

    /// Returns the checks that decide a service's health: the node's, then its own.
    pub fn health_of<'a>(&'a self, service: &'a str) -> impl Iterator<Item = &'a Check> {
        self.checks_of("").chain(self.checks_of(service))
    }
}

/// The whole catalog at one revision.
#[derive(Clone, Debug, Default)]
pub struct Catalog {
    /// The nodes that were registered through Consul's API, by name.
    pub nodes: BTreeMap<String, Arc<Node>>,
    /// All instances in Synod's service registry, including the copies that agents have put there.
    pub instances: Vec<Instance>,
    /// The registry's instances that are not an agent's copies, grouped into one node per host.
    pub hosts: Vec<Node>,
    /// Services of the registry that have an instance without an address.
    pub unaddressed: BTreeSet<String>,
    /// The minimum index of any result. It is at least the revision of the latest deletion.
    pub index_floor: u64,
}

impl Catalog {
    pub fn all_nodes(&self) -> impl Iterator<Item = &Node> {
        self.nodes.values().map(|node| &**node).chain(&self.hosts)
    }

    pub fn node(&self, name: &str) -> Option<&Node> {
        self.nodes.get(name).map(|node| &**node)
    }

    /// Returns the number of records.
    pub fn size(&self) -> usize {
        self.all_nodes().map(|node| 1 + node.services.len() + node.checks.len()).sum()
    }
}

/// Formats `HOST:PORT`, with brackets around an IPv6 address.
pub fn join_host_port(host: &str, port: u16) -> String {
    if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
}

/// Splits `HOST:PORT`, which may be written as an `http://` URL without a path.
pub fn split_host_port(address: &str) -> Option<(&str, u16)> {
    let authority = address.strip_prefix("http://").unwrap_or(address);
    let (host, port) = authority.strip_suffix('/').unwrap_or(authority).rsplit_once(':')?;
    let port = port.parse().ok().filter(|port| *port > 0)?;
    let host = host.trim_start_matches('[').trim_end_matches(']');
    (!host.is_empty() && !host.contains('/')).then_some((host, port))
}
