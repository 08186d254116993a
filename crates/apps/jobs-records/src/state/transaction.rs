//! The transactions that decisions return.

use crate::state::keys;
use crate::state::records::encode;
use crate::{Grant, JobEvent, JobRecord, JobSnapshot, StopReason, Stored};
use synod_facts::{Change, Condition};

/// One atomic transaction.
#[derive(Clone, PartialEq, Debug)]
pub struct Transaction {
    pub events: Vec<JobEvent>,
    pub conditions: Vec<Condition>,
    pub changes: Vec<Change>,
}

impl Transaction {
    /// Returns the keys that it writes or deletes, except the fence, which belongs to no job.
    pub fn keys(&self) -> impl Iterator<Item = &String> {
        let keys = self.changes.iter().map(|change| match change {
            Change::Put(key, ..) | Change::Delete(key) | Change::DeleteAll(key) => key,
        });
        keys.filter(|key| *key != keys::PLACEMENT_FENCE)
    }

    /// Returns the first job that it changes.
    pub fn job(&self) -> Option<String> {
        self.keys().find_map(|key| keys::job_of(&keys::parse(key.as_bytes())?).map(str::to_owned))
    }

    pub fn is_refused(&self, view: &JobSnapshot) -> bool {
        self.keys().any(|key| view.refused_keys.contains(key) || view.is_key_frozen(key))
    }
}

/// Builds the transaction that asks a task to stop.
pub fn request_stop(
    grant_key: &(String, String, u32),
    grant: &Stored<Grant>,
    reason: StopReason,
) -> Transaction {
    let (node, job, task) = grant_key.clone();
    let key = keys::grant(&node, &job, task);
    let record = Grant { stop_reason: Some(reason.clone()), ..grant.record.clone() };
    Transaction {
        events: vec![JobEvent::StopRequested { job, task, node, reason }],
        conditions: vec![Condition::Modified(key.clone(), grant.modified)],
        changes: vec![Change::Put(key, encode(&record), grant.session)],
    }
}

/// Builds the transaction that deletes a finished job.
pub fn prune_job(stored: &Stored<JobRecord>) -> Transaction {
    let job = &stored.record.job.name;
    Transaction {
        events: vec![JobEvent::Pruned { job: job.clone() }],
        conditions: vec![Condition::Modified(keys::job(job), stored.modified)],
        changes: vec![Change::Delete(keys::job(job)), Change::DeleteAll(keys::tasks(job))],
    }
}
