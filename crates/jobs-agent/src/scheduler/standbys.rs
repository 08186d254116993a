//! Commits the decisions about standbys. They need all jobs, which a scheduling round does not see.

use super::leader::commit;
use std::time::Duration;
use synod_client::{Client, Error, Lock};
use synod_jobs::model::state::keys;
use synod_jobs::{JobSnapshot, now_ms};
use tokio::sync::watch;

const INTERVAL: Duration = Duration::from_secs(3);

/// Runs until it is dropped, and does nothing while no job has a standby.
pub(super) async fn run(client: &Client, leadership: &Lock, mut is_needed: watch::Receiver<bool>) {
    while is_needed.wait_for(|is_needed| *is_needed).await.is_ok() {
        if let Err(e) = round(client, leadership).await {
            tracing::warn!(error = %e, "cannot assign the standbys of volumes; retrying");
        }
        tokio::time::sleep(INTERVAL).await;
    }
}

async fn round(client: &Client, leadership: &Lock) -> Result<(), Error> {
    let (_, entries) = client.read_all(keys::ROOT).await?;
    let decide = move || JobSnapshot::from_entries(&entries).standby_upkeep(now_ms());
    let txns = tokio::task::spawn_blocking(decide).await;
    let txns = txns.map_err(|e| Error::Unavailable(e.to_string()))?;
    commit(client, leadership, txns).await.map(drop)
}
