//! Waits, within the command's timeout, for a cluster that is starting.

use super::with_timeout;
use crate::CliResult;
use crate::client::ConnectArgs;
use std::time::Duration;
use synod_cli_base::connect::is_worth_waiting_for;
use synod_cli_base::{access, note};
use synod_client::Error;
use synod_jobs_client::{JobClient, now_ms};
use synod_jobs_records::{JobError, JobSnapshot, NodeState};
use tokio::time::{Instant, sleep};

const RETRY_DELAY: Duration = Duration::from_millis(200);
/// Most reloads end sooner, and need no mention.
const REPORT_DELAY: Duration = Duration::from_secs(1);

async fn may_be_starting(connect: &ConnectArgs) -> bool {
    // Without either, a refused connection most likely means that there is no cluster.
    let is_expected = access::has_explicit_endpoints() || access::default_ca_file().is_some();

    for endpoint in &connect.endpoints {
        if is_worth_waiting_for(endpoint, is_expected).await {
            return true;
        }
    }
    false
}

/// Returns a client as soon as a node with a quorum answers. All that it deploys counts as one change.
pub(super) async fn connect(connect: &ConnectArgs) -> CliResult<JobClient> {
    let jobs = JobClient::new(connect.client().await?).as_one_batch();

    let mut last = None;
    let waited = with_timeout(connect, async {
        // The command's own request reports any other error.
        while let Err(JobError::Cluster(Error::Unavailable(reason))) = jobs.check_ready().await {
            let is_first = last.replace(reason).is_none();
            if !may_be_starting(connect).await {
                break;
            }

            if is_first {
                note(&format!("waiting up to {} s for the cluster", connect.timeout));
            }
            sleep(RETRY_DELAY).await;
        }
        Ok(())
    });

    match (waited.await, last) {
        (Ok(()), _) => Ok(jobs),
        (Err(_), Some(reason)) => Err(Error::Unavailable(reason).to_string()),
        (Err(silence), None) => Err(silence),
    }
}

/// Reads a snapshot. A node answers requests shortly before it takes jobs, so this waits for the first
/// offer, as well as for reloads.
pub(super) async fn view(connect: &ConnectArgs, jobs: &JobClient) -> CliResult<JobSnapshot> {
    view_when(connect, jobs, |view| !view.offers.is_empty()).await
}

/// Reads a snapshot. A worker has no offer while it reloads, which it does whenever a member joins, so
/// a job that needs it would be refused.
pub(crate) async fn view_after_reloads(
    connect: &ConnectArgs,
    jobs: &JobClient,
) -> CliResult<JobSnapshot> {
    view_when(connect, jobs, |_| true).await
}

fn reloading_node(view: &JobSnapshot) -> Option<String> {
    let mut nodes = view.node_statuses(now_ms()).into_iter();
    nodes.find(|status| status.state == NodeState::Reloading).map(|status| status.node)
}

/// Waits until no node reloads and `is_ready` holds. After the timeout, returns the snapshot as it is.
async fn view_when(
    connect: &ConnectArgs,
    jobs: &JobClient,
    is_ready: fn(&JobSnapshot) -> bool,
) -> CliResult<JobSnapshot> {
    let started = Instant::now();
    let mut has_reported = false;

    loop {
        let view = with_timeout(connect, jobs.view()).await?;
        let reloading = reloading_node(&view);
        let is_done = reloading.is_none() && is_ready(&view);
        if is_done || started.elapsed().as_secs() >= connect.timeout {
            return Ok(view);
        }

        if let Some(node) = reloading.filter(|_| !has_reported && started.elapsed() >= REPORT_DELAY)
        {
            note(&format!("waiting up to {} s for node {node}, which reloads", connect.timeout));
            has_reported = true;
        }
        sleep(RETRY_DELAY).await;
    }
}
