//! The page with all jobs. It lists only the latest, so people can search in all of them.

use serde_json::{Value, json};
use std::collections::BTreeMap;
use synod_jobs::View;

/// The report, with how many jobs are in each state and which nodes are drained. `find` is a part of the
/// names that are wanted, and `state` their state; both may be empty.
pub(crate) fn report(view: &View, now_ms: u64, find: &str, state: &str) -> Value {
    let mut states = BTreeMap::<&str, usize>::new();
    let report = view.report(now_ms, |record| {
        if !record.job.name.contains(find) {
            return false;
        }
        let word = View::word(record, view.counts(record));
        *states.entry(word).or_default() += 1;
        state.is_empty() || state == word
    });
    let mut report = json!(report);
    report["states"] = json!(states);
    report["drained"] = view.drains.keys().cloned().collect();
    report
}
