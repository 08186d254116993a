//! The page with all jobs. It lists only the latest, so people can search in all of them.

use serde_json::{Value, json};
use std::collections::BTreeMap;
use synod_jobs::{JobReport, View};

/// Jobs that a search lists, the latest.
const FOUND_MAX: usize = 200;

/// The report, with how many jobs are in each state and which nodes are drained. `find` is a part of the
/// names that are wanted, and `state` their state; both may be empty.
pub(crate) fn report(view: &View, now_ms: u64, find: &str, state: &str) -> Value {
    let mut report = view.report(now_ms);
    let (mut states, mut found) = (BTreeMap::<&str, usize>::new(), Vec::new());
    for (name, known) in view.jobs.iter().filter(|(name, _)| name.contains(find)) {
        let (record, counts) = (&known.record, view.counts(&known.record));
        let word = View::word(record, counts);
        *states.entry(word).or_default() += 1;
        if state.is_empty() || state == word {
            found.push((name, record, word, counts));
        }
    }
    if !find.is_empty() || !state.is_empty() {
        found.sort_by_key(|(_, record, ..)| std::cmp::Reverse(record.submitted_ms));
        let found = found.into_iter().take(FOUND_MAX).map(|(name, record, state, counts)| {
            let [waiting, running, done, failed] = counts;
            let why = report.jobs.iter().find(|job| job.job == *name).map(|job| job.why.clone());
            let (job, queue, why) =
                (name.clone(), record.job.queue.clone(), why.unwrap_or_default());
            let submitted_ms = record.submitted_ms;
            JobReport { job, state, queue, submitted_ms, waiting, running, done, failed, why }
        });
        report.jobs = found.collect();
    }
    let mut report = json!(report);
    report["states"] = json!(states);
    report["drained"] = view.drains.keys().cloned().collect();
    report
}
