//! The mark of a volume whose dump is not loaded yet. `synod-jobs-rules` has the steps of a load.

use crate::state::keys;
use crate::state::records::encode;
use crate::state::snapshot::PendingLoadTable;
use crate::state::transaction::request_stop;
use crate::{
    Job, JobSnapshot, JobWrite, Preemptor, StopReason, Stored, TaskRecord, TaskState, VolumeKey,
};
use serde::{Deserialize, Serialize};
use synod_facts::{Change, Condition};

/// The variable in a service's environment that holds its dump command.
pub const DUMP_VARIABLE: &str = "SYNOD_BACKUP_DUMP";

/// The mark of a volume whose dump has not been loaded. It outlives the volume's record.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug, Default)]
#[serde(default)]
pub struct PendingLoad {
    /// The backup that holds the dump.
    pub backup: String,
    /// A random number that identifies the command which is loading it.
    pub attempt: u64,
    /// The application that owns the volume.
    pub application: String,
    /// Whether the volume exists only to test the dump. It never gets clients.
    pub is_trial: bool,
    /// For a trial: the node and the creation time of its directory, which may have no record yet.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub directory: Option<(String, u64)>,
    /// Whether the mark comes from a restored backup. The load may have succeeded since, and the
    /// volume may have newer data.
    pub is_restored: bool,
}

impl Job {
    /// Returns the shell command in one of the job's environment variables.
    pub fn command_in(&self, variable: &str) -> Option<&str> {
        Some(self.env.get(variable)?.trim()).filter(|command| !command.is_empty())
    }
}

impl JobWrite {
    /// Creates a write that fails if a task has been placed since `view`, and that makes placements
    /// from an older view fail.
    pub fn fenced(view: &JobSnapshot, now_ms: u64) -> JobWrite {
        let fence = keys::PLACEMENT_FENCE.to_owned();
        JobWrite {
            conditions: vec![Condition::Modified(fence.clone(), view.fence_revision)],
            changes: vec![Change::Put(fence, encode(&now_ms), 0)],
            record: None,
        }
    }

    pub fn require<T>(&mut self, key: String, stored: Option<&Stored<T>>) {
        self.conditions.push(Condition::Modified(key, stored.map_or(0, |stored| stored.modified)));
    }

    /// Stops an instance so that it starts again, or ends its restart backoff.
    pub fn restart(&mut self, view: &JobSnapshot, job: &str, instance: u32) {
        let grant = view.grants.iter().find(|((_, name, n), _)| name == job && *n == instance);
        if let Some((key, grant)) = grant {
            if grant.record.stop_reason.is_none() {
                let reason = StopReason::Preempted { preemptor: Preemptor::VolumeChange };
                let stop = request_stop(key, grant, reason);
                self.conditions.extend(stop.conditions);
                self.changes.extend(stop.changes);
            }
        } else if let Some(task) = view.tasks.get(&(job.to_owned(), instance)) {
            let record = TaskRecord { backoff: None, ..task.record.clone() };
            self.require(keys::task(job, instance), Some(task));
            self.changes.push(Change::Put(keys::task(job, instance), encode(&record), 0));
        }
    }
}

/// Returns the record of an instance that runs under its current grant, and the grant's token.
pub fn running_instance<'a>(
    view: &'a JobSnapshot,
    job: &str,
    instance: u32,
) -> Option<(&'a TaskRecord, i64)> {
    let task = view.task(job, instance)?;
    let TaskState::Running { node, token, .. } = &task.state else { return None };
    let grant = view.grants.get(&(node.clone(), job.to_owned(), instance))?;
    (grant.created == *token && grant.record.stop_reason.is_none()).then_some((task, *token))
}

/// Builds the write that lets clients reach an unloaded volume as it is.
pub fn cancel_load(pending_loads: &PendingLoadTable, key: &VolumeKey) -> JobWrite {
    let mut write = JobWrite::default();
    let mark = keys::pending_load(&key.0, key.1);
    write.require(mark.clone(), pending_loads.get(key));
    write.changes.push(Change::Delete(mark));
    write
}
