//! `synod status --ready`: a readiness probe for images and units that have no other tools.

use super::{ConnectArgs, node_http, unreachable_message};
use crate::CliResult;

/// Probes only the first reachable endpoint, so a ready node cannot mask an unready one.
pub(super) async fn check(connect: &ConnectArgs) -> CliResult {
    let mut errors = Vec::new();
    for address in &connect.endpoints {
        match tokio::time::timeout(connect.time_limit(), node_http::get(address, "/readyz")).await {
            Ok(Ok((200, _))) => {
                let json = serde_json::json!({ "endpoint": address, "ready": true });
                connect.print_raw(json, format!("{address} is ready"));
                return Ok(());
            }
            Ok(Ok((_, checks))) => {
                return Err(format!("{address} is not ready: {}", failed_checks(&checks)));
            }
            Ok(Err(e)) => errors.push(format!("{address}: {e}")),
            Err(_) => return Err(format!("{address}: no answer within {} s", connect.timeout)),
        }
    }
    Err(unreachable_message(&errors))
}

/// Extracts the failed checks from a `/readyz` response.
fn failed_checks(checks: &str) -> String {
    let failed: Vec<_> = checks.lines().filter_map(|line| line.strip_prefix("[-]")).collect();
    if failed.is_empty() { checks.trim().to_owned() } else { failed.join("; ") }
}

#[cfg(test)]
mod tests {
    #[test]
    fn only_failed_checks_are_reported() {
        let checks = "[+]a ok\n[-]b failed: no leader\n[+]c ok\n[-]d failed: it learns\n";
        assert_eq!(super::failed_checks(checks), "b failed: no leader; d failed: it learns");
        assert_eq!(super::failed_checks("404 page not found\n"), "404 page not found");
    }
}
