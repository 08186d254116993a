//! The summary of the catalog that the console shows.

use crate::catalog::{Catalog, Check, SERVER_SERVICE, Status, join_host_port};
use serde_json::{Value, json};

/// The maximum number of rows in each list.
const ROWS_MAX: usize = 5_000;

fn worst_status<'a>(checks: impl Iterator<Item = &'a Check>) -> Status {
    checks.map(|check| check.status).max().unwrap_or(Status::Passing)
}

/// Lists the registered nodes, their services, and the checks that do not pass.
pub fn overview(catalog: &Catalog) -> Value {
    let mut nodes = Vec::new();
    let mut services = Vec::new();
    let mut failing = Vec::new();
    for node in catalog.nodes.values() {
        let node_services: Vec<_> =
            node.services.values().filter(|entry| entry.id != SERVER_SERVICE).collect();
        nodes.push(json!({
            "name": node.name, "address": node.info.address, "is_agent": node.info.is_agent,
            "status": worst_status(node.checks_of("")), "services": node_services.len(),
        }));
        for service in node_services.into_iter().take(ROWS_MAX - services.len()) {
            let host =
                if service.address.is_empty() { &node.info.address } else { &service.address };
            services.push(json!({
                "node": node.name, "id": service.id, "name": service.name, "tags": service.tags,
                "address": join_host_port(host, service.port),
                "status": worst_status(node.health_of(&service.id)),
            }));
        }
        let checks = node.checks.values().filter(|check| check.status != Status::Passing);
        for check in checks.take(ROWS_MAX - failing.len()) {
            let detail = if check.output.is_empty() { &check.notes } else { &check.output };
            failing.push(json!({"node": node.name, "id": check.id, "status": check.status, "detail": detail}));
        }
    }
    json!({"nodes": nodes, "services": services, "failing": failing})
}
