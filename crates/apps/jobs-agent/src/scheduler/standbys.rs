//! Commits the decisions about standbys. They need all jobs, which a scheduling round does not see.

use super::leader::commit;
use std::time::Duration;
use synod_client::{Client, Error, Lock, Mirror, since_boot_ms};
use synod_jobs::model::state::keys;
use synod_jobs::{JobSnapshot, now_ms};
use synod_jobs_rules::standby::failover::FailoverWatch;
use synod_jobs_rules::standby::upkeep::standby_upkeep;
use tokio::sync::watch;

const INTERVAL: Duration = Duration::from_secs(3);
/// The interval during a failover.
const INTERVAL_MIN: Duration = Duration::from_millis(400);

/// Runs until it is dropped, and does nothing while no job has a standby.
pub(super) async fn run(client: &Client, leadership: &Lock, mut is_needed: watch::Receiver<bool>) {
    while is_needed.wait_for(|is_needed| *is_needed).await.is_ok() {
        let mut failovers = FailoverWatch::default();
        let mut offers = client.mirror(keys::OFFERS);
        while *is_needed.borrow() {
            if let Err(e) = round(client, leadership, &mut failovers).await {
                tracing::warn!(error = %e, "cannot assign the standbys of volumes; retrying");
            }
            tokio::time::sleep(INTERVAL_MIN).await;
            if !failovers.is_urgent() {
                let _ = tokio::time::timeout(INTERVAL - INTERVAL_MIN, next_loss(&mut offers)).await;
            }
        }
    }
}

/// Waits until a node's offer disappears.
async fn next_loss(offers: &mut Mirror) {
    loop {
        let count = offers.entries().len();
        if offers.changed().await.is_err() {
            tokio::time::sleep(INTERVAL).await;
        } else if offers.entries().len() < count {
            return;
        }
    }
}

async fn round(
    client: &Client,
    leadership: &Lock,
    failovers: &mut FailoverWatch,
) -> Result<(), Error> {
    let (_, entries) = client.read_all(keys::ROOT).await?;
    let mut owned = std::mem::take(failovers);
    let decide = move || {
        let view = JobSnapshot::from_entries(&entries);
        let mut txns = owned.round(&view, now_ms(), since_boot_ms());
        txns.extend(standby_upkeep(&view, now_ms()));
        (txns, owned)
    };
    let decided = synod_task::spawn_blocking(decide).await;
    let (txns, owned) = decided.map_err(|e| Error::Unavailable(e.to_string()))?;
    *failovers = owned;
    commit(client, leadership, txns).await.map(drop)
}
