//! Checks whether objects and images would survive the loss of a machine.

use crate::apply::Attempt;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};
use synod_cli_base::note;
use synod_client::Client;
use synod_s3_records::admin::NodeStatus;
use synod_s3_records::cluster::NODES;
use synod_s3_records::count_sole_copies;
use synod_s3_records::records::ROOT;

const POLL_INTERVAL: Duration = Duration::from_secs(3);
/// How long the copying may make no progress.
const STALL_TIMEOUT: Duration = Duration::from_secs(180);

/// Returns how many pieces of objects depend on each machine that answers, and on `assumed`.
pub async fn sole_copies(client: &Client, assumed: &str) -> Attempt<BTreeMap<String, u64>> {
    let text = |e: synod_client::Error| e.to_string();
    if client.list(NODES).await.map_err(text)?.is_empty() {
        return Ok(BTreeMap::new());
    }
    let page = client.fetch("/synod/objects").await.map_err(|e| e.to_string())?;
    let nodes: Vec<NodeStatus> = serde_json::from_slice(&page).map_err(|e| e.to_string())?;
    let prefix = format!("{ROOT}blob/");
    let (_, blobs) = client.read_all(&prefix).await.map_err(text)?;
    let (_, queue) = client.read_all(&format!("{ROOT}repair/")).await.map_err(text)?;
    let blobs = blobs.iter().filter_map(|(key, entry)| {
        Some((std::str::from_utf8(key).ok()?.strip_prefix(&prefix)?, &entry.value[..]))
    });
    let is_live = |name: &str| {
        name == assumed || nodes.iter().any(|node| node.name == name && node.status.is_some())
    };
    let is_queued =
        |node: &str, id: &str| queue.contains_key(format!("{ROOT}repair/{node}/{id}").as_bytes());
    count_sole_copies(blobs, is_live, is_queued).map_err(|e| e.to_string())
}

/// Waits until no data depends on `machine` alone, or without one, on any single machine.
pub async fn await_copies(client: &Client, machine: Option<&str>) -> Attempt<()> {
    let mut least = u64::MAX;
    let mut progressed = Instant::now();
    loop {
        let counts = sole_copies(client, machine.unwrap_or_default()).await;
        let left = counts.map(|mut counts| {
            counts.retain(|name, _| machine.is_none_or(|machine| machine == name));
            counts.into_iter().max_by_key(|(_, count)| *count)
        });
        let reason = match left {
            Ok(None) => return Ok(()),
            Ok(Some((name, count))) => {
                let reason =
                    format!("{name} has the only copy of {count} pieces of objects and images");
                if count < least {
                    (least, progressed) = (count, Instant::now());
                    note(&format!("{reason}; waiting for the others to copy them"));
                }
                reason
            }
            Err(reason) => reason,
        };
        if progressed.elapsed() > STALL_TIMEOUT {
            return Err(format!("{reason}; see `synod object status`"));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
