//! Spreads out the instances that were placed while machines were missing.

use crate::apply::{Attempt, wait_within};
use crate::error::{Error, Result};
use std::time::Duration;
use synod_cli_base::note;
use synod_jobs_client::{JobClient, now_ms};
use synod_jobs_records::{JobSnapshot, NodeState};
use synod_jobs_rules::rebalance::{has_withdrawn_move, next_move};

/// Fails while the scheduler still avoids a machine that has just returned.
fn check_recovered(view: &JobSnapshot) -> Attempt<()> {
    match view.node_statuses(now_ms()).iter().find(|one| one.state == NodeState::Recovering) {
        Some(status) => Err(format!("{} is recovering", status.node)),
        None => Ok(()),
    }
}

/// Moves the instances that were placed `after` a revision, one at a time. Each has `timeout`.
pub async fn spread(jobs: &JobClient, after: i64, timeout: Duration) -> Result {
    let view_once = async |check: &dyn Fn(&JobSnapshot) -> Attempt<()>| {
        let read = async || jobs.view().await.map_err(|e| e.to_string());
        wait_within(timeout, async || Ok(read().await.and_then(|view| check(&view).map(|()| view))))
            .await
    };
    let mut view = view_once(&check_recovered).await?;
    let placed = after + 1..=view.last_placement();
    while let Some(next) = next_move(&view, &placed, now_ms()) {
        note(&format!("{}: move {}/{} to an emptier machine", next.from, next.job, next.task));
        jobs.commit(next.write).await.map_err(|e| Error::Cluster(e.to_string()))?;
        let moving = || format!("{} is still moving", next.job);
        view = view_once(&|view: &JobSnapshot| {
            view.is_at_rest(&next.job).then_some(()).ok_or_else(moving)
        })
        .await?;

        if has_withdrawn_move(&view, &next.job, now_ms()) {
            note(&format!(
                "{}/{} stays: its replacement has not stayed healthy",
                next.job, next.task
            ));
        }
    }
    Ok(())
}
