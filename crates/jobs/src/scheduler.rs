//! The scheduler loop, run by the node that holds the leader lock.

use crate::decide::{Step, decide};
use crate::measure::{self, Queries};
use crate::size::Sizes;
use crate::{Event, NodeSettings, View, keys, now_ms};
use std::collections::BTreeMap;
use std::time::Duration;
use synod_client::{Client, Error, Lock, LockOptions, Session};
use tokio::sync::watch;

/// Delay before retrying a failed read or write.
const AFTER_FAILURE: Duration = Duration::from_millis(200);
const AFTER_REFUSAL: Duration = Duration::from_secs(10);
/// Transaction timeout. A timed-out transaction may still commit, but its conditions make that
/// harmless.
const WRITE_WITHIN: Duration = Duration::from_secs(5);

/// Campaigns for leadership and schedules, until the session ends.
pub(crate) async fn run(client: &Client, session: &Session, settings: &NodeSettings) {
    let node = &*settings.name;
    loop {
        let options = LockOptions { owner: node.to_owned(), ..LockOptions::default() };
        match session.lock_with(keys::OFFICE, options).await {
            Ok(office) => {
                tracing::info!(node, "this node places the cluster's jobs");
                let (tell, queries) = watch::channel(BTreeMap::new());
                tokio::select! {
                    () = lead(client, &office, &tell) => {}
                    () = measure::run(client, session.id(), settings, queries) => {}
                    () = office.lost() => {}
                }
                tracing::info!(node, "this node does not place jobs any more");
            }
            Err(Error::SessionOver) => return,
            Err(e) => {
                tracing::warn!(error = %e, "the office that places jobs was not reached");
                if matches!(e, Error::Refused(_)) {
                    // A missing permission is unlikely to be granted soon.
                    tokio::time::sleep(AFTER_REFUSAL).await;
                }
            }
        }
        tokio::time::sleep(AFTER_FAILURE).await;
    }
}

/// Runs a scheduling round on every change, until leadership is lost.
async fn lead(client: &Client, office: &Lock, queries: &watch::Sender<Queries>) {
    // Created after winning the lock, so it includes all grants of earlier leaders.
    let mut mirror = client.mirror(keys::ROOT);
    // The revision of our last write, which the mirror must reach first.
    let mut written = 0;
    let mut sizes = Sizes::default();
    // A timer, because no write marks the end of a backoff.
    let mut next = None;
    loop {
        let changed = tokio::select! {
            changed = mirror.changed() => changed,
            () = after(next.take()) => Ok(()),
        };
        if let Err(e) = changed {
            tracing::warn!(error = %e, "what is known of jobs is read again");
            tokio::time::sleep(AFTER_FAILURE).await;
            continue;
        }
        if mirror.revision() < written {
            continue;
        }
        let view = View::of(mirror.entries());
        let asked = view.queries();
        queries.send_if_modified(|known| std::mem::replace(known, asked) != *known);
        match turn(client, office, &view, &mut sizes).await {
            Ok(turn) => (written, next) = (turn.written, turn.next),
            Err(Error::Stale(_)) => return,
            Err(e) => {
                tracing::warn!(error = %e, "jobs could not be placed, and are tried again");
                tokio::time::sleep(AFTER_FAILURE).await;
                // The outcome of the write is unknown.
                mirror = client.mirror(keys::ROOT);
            }
        }
    }
}

/// Sleeps for `pause`, or forever if it is `None`.
async fn after(pause: Option<Duration>) {
    match pause {
        Some(pause) => tokio::time::sleep(pause).await,
        None => std::future::pending().await,
    }
}

/// The result of a scheduling round.
struct Turn {
    /// The revision of its last write.
    written: i64,
    /// The delay until the next timer-driven round.
    next: Option<Duration>,
}

async fn turn(
    client: &Client,
    office: &Lock,
    view: &View,
    sizes: &mut Sizes,
) -> Result<Turn, Error> {
    let now_ms = now_ms();
    let next = view.next_ms(now_ms).map(Duration::from_millis);
    let mut written = 0;
    let steps = sizes.steps(view, now_ms).into_iter().chain(decide(view, now_ms));
    for Step { events, conditions, changes } in steps {
        let write = client.write_if(conditions, changes, Some(office.sequencer()));
        let late = |_| Error::Unavailable("no answer in time".into());
        // If a condition failed, the conflicting change triggers another round.
        if let Some(at) = tokio::time::timeout(WRITE_WITHIN, write).await.map_err(late)?? {
            written = written.max(at);
            events.iter().for_each(Event::tell);
        }
    }
    Ok(Turn { written, next })
}
