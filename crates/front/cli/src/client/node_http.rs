//! HTTP/1.1 requests to nodes.

use super::{ConnectArgs, HEDGE_AFTER};
use crate::CliResult;
use serde::de::DeserializeOwned;
use serde_json::Value;
use std::time::Duration;
use synod_cli_base::access::access;
use synod_client::Access;
use synod_jobs_client::masking;
use tokio::task::JoinSet;

/// The reports that quote programs, which a node may fail to mask.
const QUOTING_PATHS: [&str; 4] =
    ["/synod/diagnosis", "/synod/changes", "/synod/incidents", "/synod/checks"];

/// Returns the body of a 200 response, with a two-second timeout.
pub(super) async fn get_body(url: &str, path: &str) -> Option<String> {
    let response = tokio::time::timeout(Duration::from_secs(2), get(url, path)).await;
    let (status, body) = response.ok()?.ok()?;
    (status == 200).then_some(body)
}

/// The errors of a hedged request that no node served.
pub(crate) struct HedgeFailure {
    /// One message per endpoint.
    pub reasons: Vec<String>,
    /// Whether every endpoint sent a response, which `accept` then rejected.
    pub all_responded: bool,
}

impl HedgeFailure {
    /// Returns one line for each endpoint.
    pub fn lines(self) -> String {
        self.reasons.join("\n")
    }

    /// Like `lines`, but gives only the most telling reason if an endpoint is unreachable.
    pub fn message(self) -> String {
        if self.all_responded { self.lines() } else { super::unreachable_message(&self.reasons) }
    }
}

/// Sends staggered requests to all nodes, since one may hang. Returns the endpoint and result of
/// the first response that `accept` accepts, or one error per endpoint.
pub(crate) async fn get_hedged<T>(
    connect: &ConnectArgs,
    path: &str,
    accept: impl Fn(u16, String) -> Result<T, String>,
) -> Result<(String, T), HedgeFailure> {
    let mut requests = JoinSet::new();
    let mut reasons = Vec::new();
    let mut all_responded = true;
    let timeout = connect.time_limit();
    for (endpoint, i) in connect.endpoints.iter().cloned().zip(0..) {
        let path = path.to_owned();
        requests.spawn(synod_task::boxed(async move {
            tokio::time::sleep(HEDGE_AFTER * i).await;
            let remaining = timeout.saturating_sub(HEDGE_AFTER * i);
            let response = match tokio::time::timeout(remaining, get(&endpoint, &path)).await {
                Ok(response) => response.map_err(|e| e.to_string()),
                Err(_) => Err(super::no_answer(timeout)),
            };
            (endpoint, response)
        }));
    }
    while let Some(answer) = requests.join_next().await {
        let Ok((endpoint, response)) = answer else { continue };
        all_responded &= response.is_ok();
        match response.and_then(|(status, text)| accept(status, text)) {
            Ok(accepted) => return Ok((endpoint, accepted)),
            Err(error) => reasons.push(format!("{endpoint}: {error}")),
        }
    }
    Err(HedgeFailure { all_responded: all_responded && !reasons.is_empty(), reasons })
}

/// Returns the JSON of the first node that serves it.
pub(crate) async fn get_json<T: DeserializeOwned>(
    connect: &ConnectArgs,
    path: &str,
) -> CliResult<T> {
    let accept = |status: u16, text: String| match status {
        200 => serde_json::from_str(&text).map_err(|e| e.to_string()),
        _ => Err(text.trim_end().to_owned()),
    };
    Ok(get_hedged(connect, path, accept).await.map_err(HedgeFailure::lines)?.1)
}

/// Sends a change to one node only, so that it is never applied twice. Returns the response's status
/// and text, or `None` after the timeout.
pub(super) async fn post(
    url: &str,
    path: &str,
    body: Value,
    timeout: Duration,
) -> CliResult<Option<(u16, String)>> {
    let body = body.to_string();
    let response = tokio::time::timeout(timeout, access().post(url, path, body.as_bytes())).await;
    let response = response.ok().transpose().map_err(|e| format!("{url}: {e}"))?;
    Ok(response.map(|(status, _, text)| (status, String::from_utf8_lossy(&text).into_owned())))
}

/// Explains an authorization or rate-limit status. `permission_key` is the key the user must be able to
/// read.
pub(crate) fn rejection_message(status: u16, body: &str, permission_key: &str) -> Option<String> {
    let body = body.trim_end();
    match status {
        401 | 403 => Some(format!(
            "the cluster refused the request: {body}; connect as a user who may read {permission_key} (--user, --cert or --cluster-file)"
        )),
        429 => Some(format!("the cluster refused the request: {body}")),
        _ => None,
    }
}

/// Returns the response's status and text.
pub(super) async fn get(url: &str, path: &str) -> std::io::Result<(u16, String)> {
    let (status, head, body) = access().get(url, path).await?;

    let route = path.split_once('?').map_or(path, |(route, _)| route);
    let is_masked = head.lines().any(|line| line.starts_with(masking::MASKED_HEADER));
    if status == 200 && QUOTING_PATHS.contains(&route) && !is_masked {
        masking::report_unmasked();
    }

    String::from_utf8(body).map(|body| (status, body)).map_err(std::io::Error::other)
}

/// Like `get`, but sends no credentials. Use it for servers that are not cluster nodes.
pub(super) async fn get_plain(address: &str, path: &str) -> std::io::Result<(u16, String)> {
    let (status, _, body) = Access::default().get(address, path).await?;
    String::from_utf8(body).map(|body| (status, body)).map_err(std::io::Error::other)
}
