//! The scheduler loop, run by the node that holds the leader lock.

use crate::NodeSettings;
use crate::scheduler::custom_metrics::{self, Queries};
use std::collections::BTreeMap;
use std::time::Duration;
use synod_client::{Client, Error, Lock, LockOptions, Mirror, MirrorUpdate, Session};
use synod_jobs::model::scheduling::decide::Transaction;
use synod_jobs::model::scheduling::incremental::{Round, Scheduler};
use synod_jobs::model::state::keys;
use synod_jobs::{JobEvent, now_ms};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::Instant;

/// Delay before retrying a failed read or write.
const RETRY_DELAY: Duration = Duration::from_millis(200);
const DENIED_RETRY_DELAY: Duration = Duration::from_secs(10);
/// Transaction timeout. A timed-out transaction may still commit, but its conditions make that
/// harmless.
const WRITE_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum transactions in flight. Concurrent ones share a commit.
const WRITES_MAX: usize = 32;
/// Maximum updates that are applied between two rounds if more keep arriving.
const UPDATES_MAX: usize = 1_000;

/// Campaigns for leadership and schedules, until the session ends.
pub(crate) async fn run(client: &Client, session: &Session, settings: &NodeSettings) {
    let node = &*settings.name;
    loop {
        // The members refuse a candidate that does not state the cluster's version.
        let value = synod_base::Version::CURRENT.to_string().into();
        let options = LockOptions { owner: node.to_owned(), value, ..LockOptions::default() };
        match session.lock_with(keys::LEADER_LOCK, options).await {
            Ok(leadership) => {
                tracing::info!(node, "this node became the scheduler leader");
                let (sender, queries) = watch::channel(BTreeMap::new());
                let (has_standbys, is_needed) = watch::channel(false);
                tokio::select! {
                    () = lead(client, &leadership, &sender, &has_standbys) => {}
                    () = super::standbys::run(client, &leadership, is_needed) => {}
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
async fn lead(
    client: &Client,
    leadership: &Lock,
    queries: &watch::Sender<Queries>,
    has_standbys: &watch::Sender<bool>,
) {
    // Created after winning the lock, so it includes all grants of earlier leaders.
    let mut mirror = client.mirror(keys::ROOT);
    // The revision of our last write, which the mirror must reach first.
    let mut written = 0;
    let mut scheduler = Scheduler::default();
    // A timer, because no write marks the end of a backoff.
    let mut due: Option<Instant> = None;
    loop {
        let synced = tokio::select! {
            update = mirror.next_update() => sync(&mut scheduler, &mut mirror, update).await,
            () = sleep_or_pend(due.take()) => Ok(()),
        };
        if let Err(e) = synced {
            tracing::warn!(error = %e, "cannot read the job state; retrying");
            tokio::time::sleep(RETRY_DELAY).await;
            continue;
        }
        if mirror.revision() < written {
            continue;
        }
        if *queries.borrow() != *scheduler.queries() {
            queries.send_replace(scheduler.queries().clone());
        }
        has_standbys.send_replace(scheduler.has_standbys());
        let started = Instant::now();
        let Round { transactions, timer_ms, examined } =
            off_runtime(&mut scheduler, |scheduler| scheduler.round(now_ms())).await;
        tracing::debug!(count = examined, "examined records in a scheduling round");
        due = timer_ms.map(|ms| started + Duration::from_millis(ms));
        match commit(client, leadership, transactions).await {
            Ok((revision, refused)) => {
                written = revision;
                for txn in &refused {
                    scheduler.record_refusal(txn, now_ms());
                    due = Some(Instant::now() + RETRY_DELAY);
                }
            }
            Err(Error::Stale(_)) => return,
            Err(e) => {
                tracing::warn!(error = %e, "a scheduling round failed; retrying");
                tokio::time::sleep(RETRY_DELAY).await;
                // The outcome of the write is unknown.
                (mirror, due) = (client.mirror(keys::ROOT), None);
            }
        }
    }
}

/// Applies a mirror update to the scheduler, followed by any other updates that have already
/// arrived.
async fn sync(
    scheduler: &mut Scheduler,
    mirror: &mut Mirror,
    first: Result<MirrorUpdate, Error>,
) -> Result<(), Error> {
    let mut update = first?;
    let mut applied = 0;
    loop {
        match update {
            MirrorUpdate::Reloaded => {
                let entries = mirror.entries().clone();
                off_runtime(scheduler, move |scheduler| scheduler.load(&entries)).await;
            }
            MirrorUpdate::Keys(keys) => {
                for key in keys {
                    scheduler.apply(&key, mirror.entries().get(&key));
                }
            }
        }
        applied += 1;
        update = tokio::select! {
            biased;
            next = mirror.next_update(), if applied < UPDATES_MAX => next?,
            () = std::future::ready(()) => return Ok(()),
        };
    }
}

/// Runs `work` on a blocking thread, because the runtime's threads renew this node's session.
async fn off_runtime<T: Send + 'static>(
    scheduler: &mut Scheduler,
    work: impl FnOnce(&mut Scheduler) -> T + Send + 'static,
) -> T {
    let mut owned = std::mem::take(scheduler);
    match synod_task::spawn_blocking(move || (work(&mut owned), owned)).await {
        Ok((result, owned)) => {
            *scheduler = owned;
            result
        }
        Err(e) if e.is_panic() => std::panic::resume_unwind(e.into_panic()),
        // The runtime is shutting down.
        Err(_) => std::future::pending().await,
    }
}

/// Sleeps until `due`, or forever if it is `None`.
async fn sleep_or_pend(due: Option<Instant>) {
    match due {
        Some(due) => tokio::time::sleep_until(due).await,
        None => std::future::pending().await,
    }
}

/// Writes a round's transactions. Returns the revision of the last change, and the transactions that
/// the cluster refused, which stop no other.
pub(super) async fn commit(
    client: &Client,
    leadership: &Lock,
    txns: Vec<Transaction>,
) -> Result<(i64, Vec<Transaction>), Error> {
    let mut txns = txns.into_iter();
    let mut writes = JoinSet::new();
    let mut written = 0;
    let mut refused = Vec::new();
    loop {
        for txn in txns.by_ref().take(WRITES_MAX - writes.len()) {
            let client = client.clone();
            let sequencer = leadership.sequencer().clone();
            writes.spawn(synod_task::boxed(async move {
                let write =
                    client.write_if(txn.conditions.clone(), txn.changes.clone(), Some(&sequencer));
                let done = tokio::time::timeout(WRITE_TIMEOUT, write).await;
                (txn, done.unwrap_or_else(|_| Err(Error::Unavailable("timed out".into()))))
            }));
        }
        let Some(done) = writes.join_next().await else { return Ok((written, refused)) };
        match done.map_err(|e| Error::Unavailable(e.to_string()))? {
            (txn, Ok(Some(revision))) => {
                txn.events.iter().for_each(JobEvent::log);
                // The mirror never sees the revision of a transaction that changes nothing.
                written = written.max(if txn.changes.is_empty() { 0 } else { revision });
            }
            // The conflicting change triggers another round.
            (_, Ok(None)) => {}
            (txn, Err(error @ Error::Refused(_))) => {
                tracing::warn!(job = txn.job(), %error, "the cluster refused a write of the scheduler; will retry");
                refused.push(txn);
            }
            (_, Err(error)) => return Err(error),
        }
    }
}
