//! Switches volumes to copies of their directories, which a move or a restore has made.
//!
//! **Invariants**
//! - While a volume has a *hold*, its tasks are stopped, and none is placed. A hold expires with its
//!   client's session, and the tasks then start again with the old directory.
//! - A switch commits only under its own holds, and only after the last task has ended.

use crate::volumes::pairing::{grants_of_held_applications, pair, unstopped_job};
use std::collections::BTreeMap;
use synod_facts::Change;
use synod_jobs_records::state::keys;
use synod_jobs_records::state::records::encode;
use synod_jobs_records::state::transaction::{Transaction, request_stop};
use synod_jobs_records::volumes::orphans::{check_volume_readable, is_assigned};
use synod_jobs_records::volumes::placement::grants_with;
use synod_jobs_records::{
    JobSnapshot, JobWrite, Preemptor, StopReason, Stored, VolumeRecord, VolumeSwitch,
};

/// The next thing to do for a [`VolumeSwitch`].
#[derive(Clone, PartialEq, Debug)]
pub enum SwitchStep {
    /// Commit this write, which sets the holds.
    Hold(Box<JobWrite>),
    /// Wait for the tasks to end.
    Wait,
    /// Complete the copies, and commit this write.
    Commit(Box<JobWrite>),
    Done,
    /// Nothing can be done, for this reason.
    Refuse(String),
}

/// Builds the transactions that stop the tasks of held volumes.
pub fn stop_held_tasks(view: &JobSnapshot) -> Vec<Transaction> {
    let held = view.volume_holds.keys().flat_map(|key| grants_with(&view.grants, key));
    let held = held.chain(grants_of_held_applications(view));
    let running = held.filter(|(_, grant)| grant.record.stop_reason.is_none());
    let reason = || StopReason::Preempted { preemptor: Preemptor::VolumeChange };
    let tasks = BTreeMap::from_iter(running).into_iter();
    tasks.map(|(key, grant)| request_stop(key, grant, reason())).collect()
}

/// Returns a planned record as of its commit. A replacement also discards the writes since its plan.
fn switched(
    planned: &VolumeRecord,
    old: Option<&Stored<VolumeRecord>>,
    now_ms: u64,
) -> VolumeRecord {
    let mut record = planned.clone();
    if old.map_or(0, |old| old.record.replaced_ms) != planned.replaced_ms {
        record.replaced_ms = record.replaced_ms.max(now_ms);
    }
    record
}

/// Decides the next step of a switch. `session` is the client's, and `has_held` says whether the
/// copies were completed under its holds.
pub fn next_switch_step(
    view: &JobSnapshot,
    switch: &VolumeSwitch,
    session: i64,
    has_held: bool,
    now_ms: u64,
) -> SwitchStep {
    if switch.copies().iter().any(|copy| is_assigned(&view.volumes, &switch.node, copy)) {
        return SwitchStep::Done;
    }
    let mut write = JobWrite::default();
    for (key, replaced) in &switch.replaced {
        if let Err(reason) = check_volume_readable(view, key) {
            return SwitchStep::Refuse(reason);
        }
        let label = keys::label(key);
        let stored = view.volumes.get(key);
        let hold = view.volume_holds.get(key);
        // A service that has started meanwhile may have written to a new volume.
        if stored.filter(|stored| !stored.record.removing).map(|s| s.record.created_ms) != *replaced
        {
            return SwitchStep::Refuse(format!("volume {label} was changed meanwhile"));
        }
        let record_key = keys::volume(&key.0, key.1);
        let hold_key = keys::volume_hold(&key.0, key.1);
        write.require(record_key.clone(), stored);
        write.require(hold_key.clone(), hold);
        write.changes.extend(match hold.map(|hold| hold.session == session) {
            None if !has_held => vec![Change::Put(hold_key, encode(&switch.node), session)],
            None => {
                return SwitchStep::Refuse(
                    "the connection to the cluster was lost for too long".into(),
                );
            }
            Some(false) => {
                return SwitchStep::Refuse(format!(
                    "another command is moving or restoring volume {label}"
                ));
            }
            Some(true) => vec![
                match switch.records.get(key).or(switch.emptied.get(key)) {
                    Some(record) => {
                        Change::Put(record_key, encode(&switched(record, stored, now_ms)), 0)
                    }
                    None => Change::Delete(record_key),
                },
                Change::Delete(hold_key),
                Change::Delete(keys::pending_load(&key.0, key.1)),
            ],
        });
    }
    // Placements from an older view then fail. Later ones see the holds, or the new records.
    write.changes.push(Change::Put(keys::PLACEMENT_FENCE.into(), encode(&now_ms), 0));
    let mut volumes = switch.replaced.keys();
    let step = if !view.offers.contains_key(&switch.node) {
        SwitchStep::Refuse(format!("node {} has gone down", switch.node))
    } else if volumes.any(|key| !view.volume_holds.contains_key(key)) {
        SwitchStep::Hold(Box::new(write))
    } else if unstopped_job(view, switch).is_some() {
        SwitchStep::Wait
    } else {
        write.changes.extend(switch.other_changes.iter().cloned());
        SwitchStep::Commit(Box::new(write))
    };
    pair(view, step, switch, session, now_ms).unwrap_or_else(SwitchStep::Refuse)
}

/// Builds the writes that end the restart backoff of the tasks that were waiting for these volumes.
pub fn wake_tasks_of(view: &JobSnapshot, switch: &VolumeSwitch) -> Vec<JobWrite> {
    let mut writes = Vec::new();
    for job in view.jobs_with(switch.records.keys()) {
        for number in 0..job.count {
            let task = view.task(&job.name, number);
            if task.is_some_and(|task| {
                task.state == synod_jobs_records::TaskState::Waiting && task.backoff.is_some()
            }) {
                let mut write = JobWrite::default();
                write.restart(view, &job.name, number);
                writes.push(write);
            }
        }
    }
    writes
}
