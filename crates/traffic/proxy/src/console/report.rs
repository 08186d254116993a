//! Tells `synod console host` whether this balancer serves the console.

use super::nodes::Visit;
use super::visitor;
use crate::Catalog;
use crate::fields::Fields;
use bytes::Bytes;
use http::{Method, StatusCode};
use std::net::Ipv4Addr;
use std::time::Duration;
use synod_api_records::console::{BalancerReport, REPORTS, RequestKind};
use synod_client::Client;

/// The time until the next attempt, after a failure and after a success.
const RETRY_DELAY: Duration = Duration::from_secs(2);
const INTERVAL: Duration = Duration::from_secs(30);

async fn find_problem(catalog: &Catalog, host: &str) -> Option<String> {
    if let Some(reason) = catalog.closed_reason() {
        return Some(reason);
    } else if catalog.certificates.https_port.get().is_none() {
        return Some("it runs without --https-listen".into());
    } else if !catalog.certificates.has_certificate(host) {
        return Some("it has no certificate for the host yet".into());
    }
    let visit = Visit {
        kind: RequestKind::File,
        method: Method::GET,
        target: "/console".into(),
        visitor: visitor(host.to_owned(), Ipv4Addr::LOCALHOST.into(), &Fields::default()),
        encodings: String::new(),
        body: Bytes::new(),
    };
    match catalog.console.send(&visit).await {
        Ok((response, _)) if response.status == StatusCode::OK => None,
        Ok((_, text)) => Some(String::from_utf8_lossy(&text).trim().to_owned()),
        Err(e) => Some(format!("no node answers ({e})")),
    }
}

/// Keeps the report current for as long as the future is polled. It is bound to the presence's `session`.
pub(crate) async fn report(catalog: &Catalog, client: &Client, session: i64) {
    let key = format!("{REPORTS}{session:x}");
    let mut routes = catalog.routes_changed.subscribe();
    let mut stored: Option<BalancerReport> = None;
    loop {
        let host = catalog.rules().console_host.clone();
        let mut current = None;
        if let Some(host) = host {
            current = Some(BalancerReport { problem: find_problem(catalog, &host).await, host });
        }
        let mut is_settled = current.as_ref().is_none_or(|one| one.problem.is_none());
        if current != stored {
            let json = serde_json::json!(current).to_string();
            match client.put(&key, json, session).await {
                Ok(_) => stored = current,
                Err(_) => is_settled = false,
            }
        }
        let delay = if is_settled { INTERVAL } else { RETRY_DELAY };
        let _ = tokio::time::timeout(delay, routes.changed()).await;
    }
}
