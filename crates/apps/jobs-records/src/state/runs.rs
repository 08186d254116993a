//! Run names, and the grants that belong to runs.

use crate::JobSnapshot;
use crate::state::keys::{self, Key};
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use synod_facts::{Change, Condition, Entry};

/// Returns the unique name of a run, based on its fencing token.
pub fn run_name(job: &str, task: u32, token: i64) -> String {
    format!("{job}.{task}.{token}")
}

impl JobSnapshot {
    /// Returns whether a run still has its grant.
    pub fn has_grant_for(&self, run: &str) -> bool {
        self.grants.iter().any(|((_, job, task), grant)| run_name(job, *task, grant.created) == run)
    }
}

/// Yields the run name, key and entry of each grant that belongs to `runs`.
pub fn grants_of<'a>(
    entries: &'a BTreeMap<Bytes, Entry>,
    node: &'a str,
    runs: &'a BTreeSet<String>,
) -> impl Iterator<Item = (String, String, &'a Entry)> {
    entries.iter().filter_map(move |(key, entry)| {
        let Key::Grant(grant_node, job, task) = keys::parse(key)? else { return None };
        let run = run_name(&job, task, entry.created);
        (grant_node == node && runs.contains(&run))
            .then(|| (run, keys::grant(node, &job, task), entry))
    })
}

/// Rebinds a grant to another session, preserving its token.
pub fn rebind(key: String, grant: &Entry, session: i64) -> (Condition, Change) {
    let unchanged = Condition::Modified(key.clone(), grant.modified);
    (unchanged, Change::Put(key, grant.value.clone(), session))
}
