//! Waits, within the command's timeout, for a cluster that is starting.

use super::with_timeout;
use crate::CliResult;
use crate::client::ConnectArgs;
use std::time::Duration;
use synod_cli_base::{access, note};
use synod_client::{Error, NO_GRPC};
use synod_jobs::{JobClient, JobError, JobSnapshot};
use tokio::time::{Instant, sleep};

const RETRY_DELAY: Duration = Duration::from_millis(200);

/// Returns a client as soon as a node with a quorum answers. All that it deploys counts as one change.
pub(super) async fn connect(connect: &ConnectArgs) -> CliResult<JobClient> {
    let jobs = JobClient::new(connect.client().await?).as_one_batch();
    // Without either, a refused connection most likely means that there is no cluster.
    let is_expected = access::has_explicit_endpoints() || access::default_ca_file().is_some();
    let refused = "Connection refused";
    let mut last = None;
    let waited = with_timeout(connect, async {
        loop {
            match jobs.check_ready().await {
                Err(JobError::Cluster(Error::Unavailable(reason)))
                    if !reason.contains(NO_GRPC) && (is_expected || !reason.contains(refused)) =>
                {
                    if last.replace(reason).is_none() {
                        note(&format!("waiting up to {} s for the cluster", connect.timeout));
                    }
                    sleep(RETRY_DELAY).await;
                }
                // The command's own request reports any other error.
                _ => return Ok(()),
            }
        }
    });
    match (waited.await, last) {
        (Ok(()), _) => Ok(jobs),
        (Err(_), Some(reason)) => Err(Error::Unavailable(reason).to_string()),
        (Err(silence), None) => Err(silence),
    }
}

/// Reads a snapshot. A node answers requests shortly before it takes jobs, so this waits for the first
/// offer.
pub(super) async fn view(connect: &ConnectArgs, jobs: &JobClient) -> CliResult<JobSnapshot> {
    let started = Instant::now();
    loop {
        let view = with_timeout(connect, jobs.view()).await?;
        if !view.offers.is_empty() || started.elapsed().as_secs() >= connect.timeout {
            return Ok(view);
        }
        sleep(RETRY_DELAY).await;
    }
}
