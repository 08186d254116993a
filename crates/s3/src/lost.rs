//! Nodes that do not come back: one of the nodes finds out which, and the keyspace tells all. Whoever
//! was only away says so when it is back.

use crate::hub::Hub;
use crate::keyspace::{self as keys, Change, Fault, Node};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};
use synod_coord::prefix_range;
use synod_coord::txn::{one, written_at};

const LOOK_EVERY: Duration = Duration::from_secs(10);
/// A node that is silent for so long counts as lost: others make its copies.
const LOST_AFTER: Duration = Duration::from_secs(600);
/// A node that was removed from the cluster is forgotten after so long: one that joins may be known here
/// before the cluster knows its name.
const REMOVED_AFTER: Duration = Duration::from_secs(60);

/// Since when nodes are silent, or no members.
#[derive(Default)]
struct Since(BTreeMap<String, Instant>);

impl Since {
    /// Whether this has been so for that long.
    fn is_so_for(&mut self, node: &str, so: bool, long: Duration) -> bool {
        if !so {
            self.0.remove(node);
            return false;
        }
        self.0.entry(node.to_owned()).or_insert_with(Instant::now).elapsed() >= long
    }
}

/// Looks after them, until it is dropped.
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
        // One of an older version answers that it does not know the question.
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
