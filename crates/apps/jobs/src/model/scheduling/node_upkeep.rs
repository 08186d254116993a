//! The leader's upkeep of the nodes' records: it notes when a node was lost, and deletes old records.

use std::cmp::Reverse;
use synod_jobs_records::state::node_state::RecordChange;
use synod_jobs_records::{JobSnapshot, NodeRecord, NodeState, NodeUpkeep};

/// Maximum records of offline nodes. Stopped nodes are pruned first, then the oldest.
pub const ABSENT_MAX: usize = 1_000;

/// Decides which losses to record and which node records to delete. No record expires by the
/// last `clock_jump_ms` of the time.
pub fn node_upkeep(view: &JobSnapshot, now_ms: u64, clock_jump_ms: u64) -> NodeUpkeep {
    let deadline_ms = |record: &NodeRecord| match record.state {
        NodeState::Stopped | NodeState::Lost => record.deadline_ms() + clock_jump_ms,
        _ => record.deadline_ms(),
    };

    let mut changes = Vec::new();
    let mut retained = Vec::new();
    for (node, stored) in &view.nodes {
        let record = &stored.record;
        let (state, since_ms) = record.absent_state(now_ms);
        let change = match view.offers.get(node) {
            Some(offer) if offer.session == record.session => continue,
            // The record is of another session, so a clean stop would look like a loss.
            Some(_) => RecordChange::Forget("the node has returned without its record"),
            None if state != record.state => {
                let since_ms = since_ms.unwrap_or(now_ms);
                RecordChange::MarkLost(NodeRecord { state, since_ms, ..record.clone() }.into())
            }
            None if now_ms >= deadline_ms(record) => {
                RecordChange::Forget("the node has been offline for too long")
            }
            None => {
                retained.push((node, stored));
                continue;
            }
        };
        changes.push((node.clone(), stored.modified, change));
    }
    retained.sort_by_key(|(_, stored)| {
        (stored.record.state == NodeState::Stopped, Reverse(stored.record.since_ms))
    });
    for (node, stored) in retained.iter().skip(ABSENT_MAX) {
        let change = RecordChange::Forget("the limit on records of offline nodes was reached");
        changes.push(((*node).clone(), stored.modified, change));
    }
    let deadlines = retained.iter().map(|(_, stored)| deadline_ms(&stored.record));
    let due_ms = if changes.is_empty() { deadlines.min() } else { Some(now_ms) };
    NodeUpkeep { changes, due_ms }
}
