//! The scheduler loop, run by the node that holds the leader lock.

use crate::model::autoscale::Autoscaler;
use crate::model::decide::{Transaction, decide};
use crate::scheduler::custom_metrics::{self, Queries};
use crate::{JobEvent, JobSnapshot, NodeSettings, model::keys, now_ms};
use std::collections::BTreeMap;
use std::time::Duration;
use synod_client::{Client, Error, Lock, LockOptions, Session};
use tokio::sync::watch;

/// Delay before retrying a failed read or write.
const RETRY_DELAY: Duration = Duration::from_millis(200);
const DENIED_RETRY_DELAY: Duration = Duration::from_secs(10);
/// Transaction timeout. A timed-out transaction may still commit, but its conditions make that
/// harmless.
const WRITE_TIMEOUT: Duration = Duration::from_secs(5);

/// Campaigns for leadership and schedules, until the session ends.
pub(crate) async fn run(client: &Client, session: &Session, settings: &NodeSettings) {
    let node = &*settings.name;
    loop {
        let options = LockOptions { owner: node.to_owned(), ..LockOptions::default() };
        match session.lock_with(keys::LEADER_LOCK, options).await {
            Ok(leadership) => {
                tracing::info!(node, "this node became the scheduler leader");
                let (sender, queries) = watch::channel(BTreeMap::new());
                tokio::select! {
                    () = lead(client, &leadership, &sender) => {}
                    () = custom_metrics::run(client, session.id(), settings, queries) => {}
                    () = leadership.lost() => {}
                }
                tracing::info!(node, "this node is no longer the scheduler leader");
            }
            Err(Error::SessionOver) => return,
            Err(e) => {
                tracing::warn!(error = %e, "cannot campaign for scheduler leadership");
                if matches!(e, Error::Refused(_)) {
                    // A missing permission is unlikely to be granted soon.
                    tokio::time::sleep(DENIED_RETRY_DELAY).await;
                }
            }
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

/// Runs a scheduling round on every change, until leadership is lost.
async fn lead(client: &Client, leadership: &Lock, queries: &watch::Sender<Queries>) {
    // Created after winning the lock, so it includes all grants of earlier leaders.
    let mut mirror = client.mirror(keys::ROOT);
    // The revision of our last write, which the mirror must reach first.
    let mut written = 0;
    let mut autoscaler = Autoscaler::default();
    // A timer, because no write marks the end of a backoff.
    let mut next = None;
    loop {
        let changed = tokio::select! {
            changed = mirror.changed() => changed,
            () = sleep_or_pend(next.take()) => Ok(()),
        };
        if let Err(e) = changed {
            tracing::warn!(error = %e, "cannot read the job state; retrying");
            tokio::time::sleep(RETRY_DELAY).await;
            continue;
        }
        if mirror.revision() < written {
            continue;
        }
        let view = JobSnapshot::from_entries(mirror.entries());
        let wanted = view.queries();
        queries.send_if_modified(|current| std::mem::replace(current, wanted) != *current);
        match run_round(client, leadership, &view, &mut autoscaler).await {
            Ok(round) => (written, next) = (round.written, round.next),
            Err(Error::Stale(_)) => return,
            Err(e) => {
                tracing::warn!(error = %e, "a scheduling round failed; retrying");
                tokio::time::sleep(RETRY_DELAY).await;
                // The outcome of the write is unknown.
                mirror = client.mirror(keys::ROOT);
            }
        }
    }
}

/// Sleeps for `delay`, or forever if it is `None`.
async fn sleep_or_pend(delay: Option<Duration>) {
    match delay {
        Some(delay) => tokio::time::sleep(delay).await,
        None => std::future::pending().await,
    }
}

/// The result of a scheduling round.
struct Round {
    /// The revision of its last write.
    written: i64,
    /// The delay until the next timer-driven round.
    next: Option<Duration>,
}

async fn run_round(
    client: &Client,
    leadership: &Lock,
    view: &JobSnapshot,
    autoscaler: &mut Autoscaler,
) -> Result<Round, Error> {
    let now_ms = now_ms();
    let next = view.next_timer_ms(now_ms).map(Duration::from_millis);
    let mut written = 0;
    let txns = autoscaler.transactions(view, now_ms).into_iter().chain(decide(view, now_ms));
    for Transaction { events, conditions, changes } in txns {
        let write = client.write_if(conditions, changes, Some(leadership.sequencer()));
        let timed_out = |_| Error::Unavailable("timed out".into());
        // If a condition failed, the conflicting change triggers another round.
        if let Some(at) = tokio::time::timeout(WRITE_TIMEOUT, write).await.map_err(timed_out)?? {
            written = written.max(at);
            events.iter().for_each(JobEvent::log);
        }
    }
    Ok(Round { written, next })
}
