//! Waits, within the command's timeout, for a cluster that is starting.

use super::event_feed::Feed;
use super::{never_fits, with_timeout};
use crate::CliResult;
use crate::client::ConnectArgs;
use std::time::Duration;
use synod_cli_base::connect::is_worth_waiting_for;
use synod_cli_base::{access, note};
use synod_client::Error;
use synod_facts::KeyspaceError;
use synod_jobs_client::{JobClient, now_ms};
use synod_jobs_records::{Job, JobError, JobSnapshot, NodeState};
use tokio::time::{Instant, sleep, timeout_at};

const RETRY_DELAY: Duration = Duration::from_millis(200);
/// Most reloads end sooner, and need no mention.
const REPORT_DELAY: Duration = Duration::from_secs(1);
/// The time that a reader of events waits for a quorum.
const ELECTION_TIME: Duration = Duration::from_secs(4);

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
        while let Err(JobError::Cluster(KeyspaceError::Unavailable(reason))) =
            jobs.check_ready().await
        {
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

/// Like [`connect`], but settles for a node without a quorum. Also returns whether it has one.
pub(super) async fn connect_for_events(args: &ConnectArgs) -> CliResult<(JobClient, bool)> {
    let jobs = JobClient::new(args.client().await?).as_one_batch();
    let deadline = Instant::now() + ELECTION_TIME.min(args.time_limit());

    while let Ok(ready) = timeout_at(deadline, jobs.check_ready()).await {
        match ready {
            Err(JobError::Cluster(KeyspaceError::Unavailable(_))) => {}
            _ => return Ok((jobs, true)),
        }
        if !may_be_starting(args).await {
            return Ok((jobs, true));
        }
        sleep(RETRY_DELAY).await;
    }

    if Feed::open(args, None, None).await.reader().has_member().await {
        note("warning: no node with a quorum answers, so names are looked up among the events");
        return Ok((jobs, false));
    }
    Ok((connect(args).await?, true))
}

/// Reads a snapshot for a plan that depends on every node. A node answers requests shortly before it takes
/// jobs, so this waits for the first offer, as well as for reloads.
pub(super) async fn view(connect: &ConnectArgs, jobs: &JobClient) -> CliResult<JobSnapshot> {
    view_when(connect, jobs, |view| !view.offers.is_empty() && reloading_node(view).is_none()).await
}

/// Reads a snapshot, and waits for reloads unless another node can run the job. A worker has no offer while
/// it reloads, which it does whenever a member joins.
pub(crate) async fn view_for_job(
    connect: &ConnectArgs,
    jobs: &JobClient,
    job: &Job,
) -> CliResult<JobSnapshot> {
    let is_ready =
        |view: &JobSnapshot| reloading_node(view).is_none() || never_fits(view, job).is_none();
    view_when(connect, jobs, is_ready).await
}

fn reloading_node(view: &JobSnapshot) -> Option<String> {
    let mut statuses = view.node_statuses(now_ms()).into_iter();
    statuses.find(|status| status.state == NodeState::Reloading).map(|status| status.node)
}

/// After the timeout, returns the snapshot as it is.
async fn view_when(
    connect: &ConnectArgs,
    jobs: &JobClient,
    is_ready: impl Fn(&JobSnapshot) -> bool,
) -> CliResult<JobSnapshot> {
    let started = Instant::now();
    let mut has_reported = false;

    loop {
        let view = with_timeout(connect, jobs.view()).await?;
        if is_ready(&view) || started.elapsed().as_secs() >= connect.timeout {
            return Ok(view);
        }

        if !has_reported
            && started.elapsed() >= REPORT_DELAY
            && let Some(node) = reloading_node(&view)
        {
            note(&format!("waiting up to {} s for node {node}, which reloads", connect.timeout));
            has_reported = true;
        }
        sleep(RETRY_DELAY).await;
    }
}
