//! Detects permanently lost nodes. One node marks them in the keyspace, and a node that returns
//! clears its own mark.

use crate::hub::Hub;
use crate::keyspace::{self as keys, Change, Fault, Node};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};
use synod_coord::prefix_range;
use synod_coord::txn::{one, written_at};

const LOOK_EVERY: Duration = Duration::from_secs(10);
/// A node unreachable for this long is marked lost, and others rebuild its data.
const LOST_AFTER: Duration = Duration::from_secs(600);
/// The delay before a non-member is unregistered. A joining node may register before the cluster
/// knows its name.
const REMOVED_AFTER: Duration = Duration::from_secs(60);

/// The time since which each node has been unreachable, or a non-member.
#[derive(Default)]
struct Since(BTreeMap<String, Instant>);

impl Since {
    /// Records the condition `so`, and returns whether it has held continuously for `long`.
    fn is_so_for(&mut self, node: &str, so: bool, long: Duration) -> bool {
        if !so {
            self.0.remove(node);
            return false;
        }
        self.0.entry(node.to_owned()).or_insert_with(Instant::now).elapsed() >= long
    }
}

/// Checks for lost and removed nodes periodically until dropped.
pub async fn watch(hub: Arc<Hub>) {
    let (mut silent, mut removed) = (Since::default(), Since::default());
    loop {
        tokio::time::sleep(LOOK_EVERY).await;
        if let Err(e) = look(&hub, &mut silent, &mut removed).await {
            tracing::debug!(error = ?e, "lost nodes are looked for later");
        }
    }
}

async fn look(hub: &Hub, silent: &mut Since, removed: &mut Since) -> Result<(), Fault> {
    for (name, _) in hub.peers.registered().await?.into_iter().filter(|(name, _)| *name != hub.name)
    {
        // An older node rejects the status request, but still counts as reachable.
        let names = [name.clone()];
        let answers =
            hub.peers.status(&name, false).await.is_ok() || hub.peers.places(&names)[0].answers;
        let is_lost = silent.is_so_for(&name, !answers, LOST_AFTER);
        let is_removed = removed.is_so_for(&name, !hub.keys.is_member(&name), REMOVED_AFTER);
        if !is_lost && !is_removed {
            continue;
        }
        let Some(pair) = hub.keys.get(keys::node(&name)).await? else { continue };
        let known: Node = keys::decode(&pair)?;
        let mut change = Change::default();
        change.conditions.push(written_at(pair.key.to_vec(), pair.revision));
        if is_removed {
            change.deletes.push(one(pair.key.to_vec()));
            change.deletes.push(prefix_range(&keys::repairs(&name)));
        } else if !known.lost {
            change.put(pair.key.to_vec(), &Node { lost: true, ..known });
        }
        if !change.is_empty() && hub.keys.commit(change).await? {
            let reason =
                if is_removed { "it was removed from the cluster" } else { "it is silent" };
            tracing::warn!(
                node = name,
                reason,
                "other nodes make the copies of objects that it had"
            );
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_ends_begins_anew() {
        let (mut since, none) = (Since::default(), Duration::ZERO);
        assert!(since.is_so_for("a", true, none));
        assert!(!since.is_so_for("a", true, Duration::from_secs(60)));
        assert!(!since.is_so_for("a", false, none) && since.0.is_empty());
    }
}
