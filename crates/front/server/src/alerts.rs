//! Serves the alerts of all members, each of which evaluates its own rules.

use bytes::Bytes;
use futures_util::future::join_all;
use http::{Response, header};
use serde_json::{Value, json};
use std::collections::BTreeSet;
use synod_diagnose_collector::FetchFn;
use synod_kv_services::Keyspace;
use synod_monitor::Peer;
pub(crate) use synod_notify_service::ALERTS_PATH;
use synod_notify_service::ClusterAlerts;

/// The query that asks for the other members' alerts too.
const ALL_NODES: &str = "nodes=all";

pub(crate) fn wants_all_nodes(uri: &http::Uri) -> bool {
    uri.path() == ALERTS_PATH
        && uri.query().is_some_and(|query| query.split('&').any(|pair| pair == ALL_NODES))
}

/// Adds the other members' alerts to this node's response, and marks those that are silenced.
pub(crate) async fn with_peer_alerts(
    local: (&str, Response<Bytes>),
    others: Vec<Peer>,
    keyspace: &Keyspace,
    fetch: &FetchFn,
) -> Response<Bytes> {
    let (name, mut response) = local;
    if response.status().is_success() {
        let fetched =
            join_all(others.iter().map(|peer| fetch(format!("{}{ALERTS_PATH}", peer.url)))).await;
        let peer_alerts = others.iter().map(|peer| &*peer.name).zip(fetched);
        let responses = [(name, Some(response.body().clone()))].into_iter().chain(peer_alerts);
        let alerts = ClusterAlerts::merge(responses);
        *response.body_mut() = listing(alerts, keyspace.clone()).await.to_string().into();
        response.headers_mut().remove(header::CONTENT_LENGTH);
    }
    response
}

/// Keeps only the alerts of these applications' rules, and those of other rules about these services.
pub(crate) fn retain_own(
    response: &mut Response<Bytes>,
    services: &BTreeSet<String>,
    applications: &BTreeSet<String>,
) {
    if !response.status().is_success() {
        return;
    }
    let mut body: Value = serde_json::from_slice(response.body()).unwrap_or_default();
    if let Some(Value::Array(alerts)) = body.pointer_mut("/data/alerts") {
        alerts.retain(|alert| match alert["application"].as_str() {
            Some(owner) => applications.contains(owner),
            None => alert["labels"]["service"].as_str().is_some_and(|name| services.contains(name)),
        });
    }
    *response.body_mut() = body.to_string().into();
    response.headers_mut().remove(header::CONTENT_LENGTH);
}

async fn listing(alerts: ClusterAlerts, keyspace: Keyspace) -> Value {
    let mut warnings = alerts.warnings();

    let mut marked = alerts.clone();
    let mark = move || {
        marked.mark_silenced(&keyspace, synod_api_jobs::status::read_production).map(|()| marked)
    };
    let marked = synod_task::spawn_blocking(mark).await.unwrap_or_else(|e| Err(e.to_string()));
    let alerts = marked.unwrap_or_else(|reason| {
        warnings.push(format!("silenced alerts are not marked: {reason}"));
        alerts
    });

    json!({"status": "success", "data": {"alerts": alerts.active}, "warnings": warnings})
}
