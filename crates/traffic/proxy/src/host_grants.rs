//! Follows the hosts that teams were granted, which wildcard routes must leave alone.

use std::time::Duration;
use synod_api_records::routes::{HOST_GRANTS, HostGrants};
use synod_client::{Client, Error};
use tokio::sync::watch;

const RETRY_DELAY: Duration = Duration::from_secs(1);
/// The same after a refusal, each of which is a line in the audit log.
const REFUSAL_DELAY: Duration = Duration::from_secs(60);

/// Keeps `grants` current for as long as the future is polled. It sends the first value once the cluster
/// has answered, and keeps the last one through failures.
pub(crate) async fn follow(client: &Client, grants: &watch::Sender<HostGrants>) {
    let mut mirror = client.mirror(HOST_GRANTS);
    let mut has_warned = false;
    loop {
        let read: Result<HostGrants, String> = match mirror.changed().await {
            Ok(()) => match mirror.entries().get(HOST_GRANTS.as_bytes()) {
                Some(entry) => synod_facts::decode(HOST_GRANTS.as_bytes(), &entry.value)
                    .map_err(|e| e.to_string()),
                None => Ok(HostGrants::default()),
            },
            Err(error @ Error::Refused(_)) => Err(error.to_string()),
            Err(_) => {
                tokio::time::sleep(RETRY_DELAY).await;
                continue;
            }
        };
        match read {
            Ok(read) => grants.send_modify(|known| *known = read),
            Err(error) => {
                if !std::mem::replace(&mut has_warned, true) {
                    tracing::warn!(target: "synod::proxy", key = HOST_GRANTS, error, "cannot read the teams' hosts, so a wildcard route may get those that have no route");
                }
                // A balancer whose role lacks this key must still serve its routes.
                grants.send_modify(|_| {});
                tokio::time::sleep(REFUSAL_DELAY).await;
            }
        }
    }
}
