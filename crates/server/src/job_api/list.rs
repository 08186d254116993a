//! The job list. It shows only the latest jobs, so filtering runs here over all of them.

use serde_json::{Value, json};
use std::collections::BTreeMap;
use synod_jobs::JobSnapshot;

/// Returns the job report with counts per state and the drained nodes. `find` filters by name
/// substring and `state` by state; both may be empty.
pub(crate) fn report(view: &JobSnapshot, now_ms: u64, find: &str, state: &str) -> Value {
    let mut states = BTreeMap::<&str, usize>::new();
    let report = view.report(now_ms, |record| {
        if !record.job.name.contains(find) {
            return false;
        }
        let status = JobSnapshot::status_word(record, view.task_counts(record));
        *states.entry(status).or_default() += 1;
        state.is_empty() || state == status
    });
    let mut report = json!(report);
    report["states"] = json!(states);
    report["node_states"] = json!(view.node_statuses(now_ms));
    report["drained"] = view.drains.keys().cloned().collect();
    report
}
