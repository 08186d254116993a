//! The records and messages that commands share with the balancer, the console and the diagnosis.
//!
//! **Why a crate**: the client builds without those servers.
//!
//! **Where to look**
//! - `routes.rs`, `routes/options.rs`: routes and their options.
//! - `routes/front_proxy.rs`: the proxy in front of the balancers.
//! - `availability.rs`: the outcomes of a route's requests, its objective, and the report on both.
//! - `dashboard.rs`: Grafana's dashboards.
//! - `monitoring.rs`: stored rules, scrape targets and retention.
//! - `usage.rs`, `zones.rs`: the reports on services and zones.
//! - `upgrade.rs`: the cluster's version.
//!
//! **Must not know**: any server.

pub mod availability;
pub mod console;
pub mod dashboard;
pub mod monitoring;
pub mod routes;
pub mod sealing;
pub mod upgrade;
pub mod usage;
pub mod zones;
