//! Detects permanently lost nodes. One node marks them in the keyspace, and a node that returns
//! clears its own mark.

use crate::context::StoreContext;
use crate::metadata::keyspace::{self as keys, KeyspaceError, NodeRecord, WriteBatch};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};
use synod_kv_coordination::prefix_range;
use synod_kv_coordination::txn::{single_key, written_at};

const CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// A node unreachable for this long is marked lost, and others rebuild its data.
const LOST_AFTER: Duration = Duration::from_secs(600);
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

/// Checks for lost and removed nodes periodically until dropped.
pub async fn watch(ctx: Arc<StoreContext>) {
    let (mut unreachable, mut removed) = (ConditionTimers::default(), ConditionTimers::default());
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        if let Err(e) = check_nodes(&ctx, &mut unreachable, &mut removed).await {
            tracing::debug!(error = ?e, "cannot check for lost nodes; will retry");
        }
    }
}

async fn check_nodes(
    ctx: &StoreContext,
    unreachable: &mut ConditionTimers,
    removed: &mut ConditionTimers,
) -> Result<(), KeyspaceError> {
    for (name, _) in ctx.peers.registered().await?.into_iter().filter(|(name, _)| *name != ctx.name)
    {
        // An older node rejects the status request, but still counts as reachable.
        let names = [name.clone()];
        let reachable = ctx.peers.status(&name, false).await.is_ok()
            || ctx.peers.candidates(&names)[0].reachable;
        let is_lost = unreachable.has_held_for(&name, !reachable, LOST_AFTER);
        let is_removed = removed.has_held_for(&name, !ctx.keys.is_member(&name), REMOVED_AFTER);
        if !is_lost && !is_removed {
            continue;
        }
        let Some(pair) = ctx.keys.get(keys::node(&name)).await? else { continue };
        let known: NodeRecord = keys::decode(&pair)?;
        let mut change = WriteBatch::default();
        change.conditions.push(written_at(pair.key.to_vec(), pair.revision));
        if is_removed {
            change.deletes.push(single_key(pair.key.to_vec()));
            change.deletes.push(prefix_range(&keys::repairs(&name)));
        } else if !known.lost {
            change.put(pair.key.to_vec(), &NodeRecord { lost: true, ..known });
        }
        if !change.is_empty() && ctx.keys.commit(change).await? {
            let reason =
                if is_removed { "it was removed from the cluster" } else { "it does not respond" };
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
        let (mut since, none) = (ConditionTimers::default(), Duration::ZERO);
        assert!(since.has_held_for("a", true, none));
        assert!(!since.has_held_for("a", true, Duration::from_secs(60)));
        assert!(!since.has_held_for("a", false, none) && since.0.is_empty());
    }
}
