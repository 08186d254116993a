//! The job list. It shows only the latest jobs, so filtering runs here over all of them.

use serde_json::{Value, json};
use std::collections::BTreeMap;
use synod_jobs::{JobSnapshot, NodeStatus};

/// Returns the job report with counts per state and the drained nodes. `find` filters by name
/// substring and `state` by state; both may be empty.
pub(crate) fn report(view: &JobSnapshot, now_ms: u64, find: &str, state: &str) -> Value {
    let mut states = BTreeMap::<&str, usize>::new();
    let report = view.report(now_ms, |record| {
        if !record.job.name.contains(find) {
            return false;
        }
        let status = JobSnapshot::status_name(record, view.task_counts(record));
        *states.entry(status).or_default() += 1;
        state.is_empty() || state == status
    });
    let mut report = json!(report);
    report["states"] = json!(states);
    let with_zone = |status: NodeStatus| {
        let offered = view.offers.get(&status.node).map(|offer| &offer.record.attributes);
        let recorded = view.nodes.get(&status.node).map(|node| &node.record.attributes);
        let mut entry = json!(status);
        if let Some(zone) = offered.or(recorded).and_then(|attributes| attributes.get("zone")) {
            entry["zone"] = zone.as_str().into();
        }
        entry
    };
    report["node_states"] = view.node_statuses(now_ms).into_iter().map(with_zone).collect();
    report["drained"] = view.drains.keys().cloned().collect();
    report
}
