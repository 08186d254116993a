//! Detects permanently lost nodes. One node marks them in the keyspace, and a node that returns
//! clears its own mark.

use crate::context::StoreContext;
use crate::metadata::keyspace::{self as keys, KeyspaceError, NodeRecord, WriteBatch};
use crate::repair::status::NodeStatus;
use futures_util::future::join_all;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};
use synod_kv_coordination::prefix_range;
use synod_kv_coordination::txn::{mod_revision_eq, single_key};

const CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// The interval at which a member retries the nodes that failed to respond.
const PROBE_INTERVAL: Duration = Duration::from_secs(2);
/// The delay before a non-member is unregistered. A joining node may register before the cluster
/// knows its name.
const REMOVED_AFTER: Duration = Duration::from_secs(60);

/// The time since which each node has been unreachable, or a non-member.
#[derive(Default)]
struct ConditionTimers(BTreeMap<String, Instant>);

impl ConditionTimers {
    /// Records the condition `holds`, and returns whether it has held continuously for `duration`.
    fn has_held_for(&mut self, node: &str, holds: bool, duration: Duration) -> bool {
        if !holds {
            self.0.remove(node);
            return false;
        }
        self.0.entry(node.to_owned()).or_insert_with(Instant::now).elapsed() >= duration
    }
}

/// Keeps nodes that are down marked as unreachable, so that writes avoid them. A write survives a
/// single holder that is down, but not a whole zone of them.
pub async fn probe_unreachable(ctx: &StoreContext) {
    loop {
        tokio::time::sleep(PROBE_INTERVAL).await;
        let nodes = ctx.peers.unreachable();
        if !nodes.is_empty() && ctx.peers.uses_workers_or_zones().await == Ok(true) {
            let probes: Vec<_> = nodes.iter().map(|node| ctx.peers.status(node, false)).collect();
            join_all(probes).await;
        }
    }
}

/// Checks for lost and removed nodes periodically until dropped. A node that is unreachable for
/// `lost_after` is marked lost, and others rebuild its data.
pub async fn watch(ctx: Arc<StoreContext>, lost_after: Duration) {
    let mut unreachable = ConditionTimers::default();
    let mut removed = ConditionTimers::default();
    loop {
        tokio::time::sleep(CHECK_INTERVAL.min(lost_after / 2)).await;
        if let Err(e) = check_nodes(&ctx, lost_after, &mut unreachable, &mut removed).await {
            tracing::debug!(error = ?e, "cannot check for lost nodes; will retry");
        }
    }
}

/// Fetches a node's status, and returns whether the node is reachable.
async fn check_node(ctx: &StoreContext, name: String, node: NodeRecord) -> (NodeStatus, bool) {
    let result = ctx.peers.status_at(&name, &node, false).await;
    // A member that rejects the status request still counts as reachable. A rejection from a
    // worker means that its keys are outdated, unless this node could not sign the request.
    let may_reject = node.worker.is_none() || ctx.peers.secret().await.is_err();
    let reachable = result.is_ok() || may_reject && !ctx.peers.unreachable().contains(&name);
    (NodeStatus::new(name, node, result), reachable)
}

async fn check_nodes(
    ctx: &StoreContext,
    lost_after: Duration,
    unreachable: &mut ConditionTimers,
    removed: &mut ConditionTimers,
) -> Result<(), KeyspaceError> {
    let mut checks = Vec::new();
    for (name, node) in ctx.peers.registered_nodes().await? {
        if name != ctx.name {
            checks.push(check_node(ctx, name, node));
        }
    }
    let checked = join_all(checks).await;
    let workers = checked.iter().map(|(node, _)| node).filter(|node| node.worker);
    ctx.repair.set_worker_statuses(workers.cloned().collect());
    // A node that is registered again later starts with fresh timers.
    unreachable.0.retain(|name, _| checked.iter().any(|(node, _)| node.name == *name));
    for (NodeStatus { name, worker, .. }, reachable) in checked {
        let is_lost = unreachable.has_held_for(&name, !reachable, lost_after);
        let is_removed =
            !worker && removed.has_held_for(&name, !ctx.keys.is_member(&name), REMOVED_AFTER);
        let key = if worker { keys::worker(&name) } else { keys::node(&name) };
        let Some(pair) = ctx.keys.get(key.clone()).await? else { continue };
        let mut node_record: NodeRecord = keys::decode(&pair)?;
        let mut change = WriteBatch::default();
        change.conditions.push(mod_revision_eq(key.clone(), pair.revision));
        if is_removed {
            change.deletes.push(single_key(key));
            change.deletes.push(prefix_range(&keys::repairs(&name)));
        } else if is_lost && !node_record.lost {
            change.put(key, &NodeRecord { lost: true, ..node_record });
        } else if let Some(state) = &mut node_record.worker
            && !state.draining
            && crate::workers::service::is_revoked(state, &ctx.keys.users())
        {
            state.draining = true;
            change.put(key, &node_record);
            if ctx.keys.commit(change).await? {
                let reason =
                    "the storage worker's user account is no longer allowed to store objects";
                tracing::warn!(node = name, reason, "draining a storage worker");
            }
            continue;
        }
        if !change.is_empty() && ctx.keys.commit(change).await? {
            let reason = if is_removed {
                "the node was removed from the cluster"
            } else {
                "the node does not respond"
            };
            tracing::warn!(
                node = name,
                reason,
                "node lost: rebuilding its object replicas on other nodes"
            );
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timer_resets_when_the_condition_clears() {
        let mut since = ConditionTimers::default();
        let none = Duration::ZERO;
        assert!(since.has_held_for("a", true, none));
        assert!(!since.has_held_for("a", true, Duration::from_secs(60)));
        assert!(!since.has_held_for("a", false, none) && since.0.is_empty());
    }
}
