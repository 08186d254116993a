//! Updates and deletes the records of offline nodes.

use crate::JobClient;
use synod_client::{Change, Condition};
use synod_jobs_records::state::keys;
use synod_jobs_records::state::node_state::RecordChange;
use synod_jobs_records::state::records::encode;
use synod_jobs_records::{JobError, NodeUpkeep};

/// Maximum records changed per transaction. A server accepts 128 conditions.
const CHANGES_MAX: usize = 100;

impl JobClient {
    /// Deletes an offline node's record and drain request. The node is listed again if it
    /// reconnects.
    pub async fn forget_node(&self, node: &str) -> Result<(), JobError> {
        self.change(synod_jobs_records::JobChange::ForgetNode { node: node.into() }).await.map(drop)
    }

    /// Applies the changes, except in batches where a record has changed since it was read.
    pub async fn apply_upkeep(&self, upkeep: &NodeUpkeep) -> Result<(), JobError> {
        for batch in upkeep.changes.chunks(CHANGES_MAX) {
            let mut conditions = Vec::new();
            let mut changes = Vec::new();
            for (node, modified, change) in batch {
                conditions.push(Condition::Modified(keys::node(node), *modified));
                changes.push(match change {
                    RecordChange::MarkLost(lost) => Change::Put(keys::node(node), encode(lost), 0),
                    RecordChange::Forget(_) => Change::Delete(keys::node(node)),
                });
            }
            if self.client().write_if(conditions, changes, None).await?.is_some() {
                batch.iter().for_each(|(node, _, change)| log(node, change));
            }
        }
        Ok(())
    }
}

fn log(node: &str, change: &RecordChange) {
    match change {
        RecordChange::MarkLost(_) => tracing::warn!(
            target: "synod::job",
            event = "worker_lost",
            node,
            "a worker is lost: its session ended without a clean stop"
        ),
        RecordChange::Forget(cause) => tracing::info!(
            target: "synod::job",
            event = "worker_forgotten",
            node,
            reason = %cause,
            "deleted the record of a worker"
        ),
    }
}
