//! Merges the alerts of all members, each of which evaluates its own rules.

use bytes::Bytes;
use futures_util::future::join_all;
use http::{Response, header};
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use synod_diagnose_collector::FetchFn;
use synod_monitor::Peer;

/// Prometheus's alerts endpoint. With [`ALL_NODES`] in the query, it includes the other members' alerts.
pub(crate) const ALERTS_PATH: &str = "/api/v1/alerts";
const ALL_NODES: &str = "nodes=all";

pub(crate) fn wants_all_nodes(uri: &http::Uri) -> bool {
    uri.path() == ALERTS_PATH
        && uri.query().is_some_and(|query| query.split('&').any(|pair| pair == ALL_NODES))
}

/// Adds the other members' alerts to this node's response.
pub(crate) async fn with_peer_alerts(
    local: (&str, Response<Bytes>),
    others: Vec<Peer>,
    fetch: &FetchFn,
) -> Response<Bytes> {
    let (name, mut response) = local;
    if response.status().is_success() {
        let fetched =
            join_all(others.iter().map(|peer| fetch(format!("{}{ALERTS_PATH}", peer.url)))).await;
        let peer_alerts = others.iter().map(|peer| &*peer.name).zip(fetched);
        let responses = [(name, Some(response.body().clone()))].into_iter().chain(peer_alerts);
        *response.body_mut() = merge(responses).to_string().into();
        response.headers_mut().remove(header::CONTENT_LENGTH);
    }
    response
}

/// Keeps only the alerts whose label `service` names one of `services`.
pub(crate) fn retain_services(response: &mut Response<Bytes>, services: &BTreeSet<String>) {
    if !response.status().is_success() {
        return;
    }
    let mut body: Value = serde_json::from_slice(response.body()).unwrap_or_default();
    if let Some(Value::Array(alerts)) = body.pointer_mut("/data/alerts") {
        alerts.retain(|alert| {
            alert["labels"]["service"].as_str().is_some_and(|service| services.contains(service))
        });
    }
    *response.body_mut() = body.to_string().into();
    response.headers_mut().remove(header::CONTENT_LENGTH);
}

/// Deduplicates alerts and lists the `nodes` that have each. An alert fires if it fires on any
/// node.
fn merge<'a>(responses: impl Iterator<Item = (&'a str, Option<Bytes>)>) -> Value {
    let mut alerts = BTreeMap::<String, (Value, Vec<&str>)>::new();
    let mut warnings = Vec::new();
    for (node, response) in responses {
        let Some(response) = response.and_then(|text| serde_json::from_slice::<Value>(&text).ok())
        else {
            warnings.push(format!("{node} did not respond, so its alerts may be missing"));
            continue;
        };
        for alert in
            response["data"]["alerts"].as_array().into_iter().flatten().filter(|a| a.is_object())
        {
            let (known, nodes) = alerts
                .entry(alert["labels"].to_string())
                .or_insert_with(|| (alert.clone(), Vec::new()));
            if alert["state"] == "firing" && known["state"] != "firing" {
                known.clone_from(alert);
            }
            nodes.push(node);
        }
    }
    let with_nodes = |(mut alert, nodes): (Value, Vec<&str>)| {
        alert["nodes"] = nodes.into();
        alert
    };
    let alerts: Vec<Value> = alerts.into_values().map(with_nodes).collect();
    json!({"status": "success", "data": {"alerts": alerts}, "warnings": warnings})
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn alerts_are_merged_across_nodes() {
        let alert = |name, state| json!({"labels": {"alertname": name}, "state": state});
        let response = |all: &[Value]| Some(json!({"data": {"alerts": all}}).to_string().into());
        let n1 = response(&[alert("a", "pending")]);
        let n2 = response(&[alert("a", "firing"), alert("b", "pending")]);
        let merged = merge([("n1", n1), ("n2", n2), ("n3", None)].into_iter());
        let reply =
            |n: usize| ["state", "nodes"].map(|field| merged["data"]["alerts"][n][field].clone());
        assert_eq!(reply(0), [json!("firing"), json!(["n1", "n2"])]);
        assert_eq!(reply(1), [json!("pending"), json!(["n2"])]);
        assert!(
            merged["warnings"][0]
                .as_str()
                .is_some_and(|warning| warning.starts_with("n3 did not respond"))
        );
    }
}
