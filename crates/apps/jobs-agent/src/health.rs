//! Tracks the state that a node reports about itself, and records its clean stop.

use crate::AgentStop;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};
use synod_client::{Change, Client, Condition, Error};
use synod_jobs::model::state::keys;
use synod_jobs::model::state::records::encode;
use synod_jobs::{JobSnapshot, NodeRecord, NodeState, now_ms};
use synod_jobs_output::files::OutputCache;
use tokio::sync::watch;

/// How often the disk is measured, and old output is evicted if it is nearly full.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// How long other nodes are preferred after this one has lost its session.
pub(crate) const RECOVERY_TIME: Duration = Duration::from_secs(60);
/// Attempts at recording a stop, and the delay between them.
const STOP_ATTEMPTS_MAX: usize = 5;
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// Keeps disk space free for the shims, which write task output, and sends the node's state once it
/// is known and at each change. Runs until dropped.
pub(crate) async fn monitor(
    dir: PathBuf,
    recovering_until: Option<Instant>,
    states: watch::Sender<Option<NodeState>>,
) {
    let cache = Arc::new(OutputCache(dir));
    let registered = cache.clone();
    // Registering blocks until any eviction in progress finishes.
    let _ = synod_task::spawn_blocking(move || synod_disk::register(&registered)).await;
    let mut is_full = false;
    loop {
        let cache = cache.clone();
        let evict = move || synod_disk::keep_headroom(&cache.0);
        match synod_task::spawn_blocking(evict).await {
            Ok(Ok(space)) if space.is_full(is_full) != is_full => {
                is_full = !is_full;
                log_disk_change(is_full, space.free);
            }
            Ok(Err(e)) => tracing::debug!(error = %e, "cannot measure the free disk space"),
            _ => {}
        }
        let state = if is_full {
            NodeState::Full
        } else if recovering_until.is_some_and(|until| Instant::now() < until) {
            NodeState::Recovering
        } else {
            NodeState::Ready
        };
        states.send_if_modified(|sent| sent.replace(state) != Some(state));
        crate::wakeups::sleep_aligned(CHECK_INTERVAL).await;
    }
}

fn log_disk_change(is_full: bool, free_bytes: u64) {
    if is_full {
        tracing::warn!(free_bytes, "the disk is full: this node accepts no new tasks");
    } else {
        tracing::info!(free_bytes, "the disk has free space again: this node accepts new tasks");
    }
}

/// Records that the agent of `session` is stopping deliberately, so that the node does not count as
/// lost.
pub(crate) async fn record_stop(client: Client, node: String, session: i64, stop: AgentStop) {
    let state = match stop {
        AgentStop::Shutdown | AgentStop::MachineShutdown | AgentStop::Restart => NodeState::Stopped,
        AgentStop::Reload => NodeState::Reloading,
    };
    for _ in 0..STOP_ATTEMPTS_MAX {
        match try_record_stop(&client, &node, session, state).await {
            Ok(true) => return,
            Ok(false) => {}
            Err(e) => tracing::debug!(error = %e, "cannot record this node's shutdown"),
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

/// Returns `false` if the record changed between the read and the write.
async fn try_record_stop(
    client: &Client,
    node: &str,
    session: i64,
    state: NodeState,
) -> Result<bool, Error> {
    let key = keys::node(node);
    let mut view = JobSnapshot::from_entries(&client.read_all(&key).await?.1);
    // A successor with the same name may own the record by now.
    let Some(own_node) =
        view.nodes.remove(node).filter(|own_node| own_node.record.session == session)
    else {
        return Ok(true);
    };
    let unchanged = Condition::Modified(key.clone(), own_node.modified);
    let record = NodeRecord { state, since_ms: now_ms(), ..own_node.record };
    let put = Change::Put(key, encode(&record), 0);
    Ok(client.write_if(vec![unchanged], vec![put], None).await?.is_some())
}
