//! Runs the real scheduler on a copy of the cluster's state, to predict where tasks end up.

use crate::model::scheduling::decide::{Transaction, handle_lost_tasks, placements};
use crate::model::scheduling::mass_loss::DELAY_MAX_MS;
use crate::model::state::keys;
use crate::{JobSnapshot, TaskRecord, TaskState};
use synod_client::{Change, Entry};

/// Maximum scheduling rounds of one prediction. What they have not placed stays pending.
const ROUNDS_MAX: usize = 200;

/// Runs the scheduler until it has nothing more to place.
pub(crate) fn reschedule(view: &mut JobSnapshot, now_ms: u64) {
    for _ in 0..ROUNDS_MAX {
        let mut txns = handle_lost_tasks(view, now_ms);
        txns.retain(|txn| !txn.is_refused(view));
        if txns.is_empty() {
            txns = placements(view, now_ms + DELAY_MAX_MS);
        }
        if txns.is_empty() {
            return;
        }

        txns.into_iter().for_each(|txn| simulate(view, txn));
    }
}

/// Applies a transaction, and does the agents' part: a task that is asked to stop does so.
fn simulate(view: &mut JobSnapshot, txn: Transaction) {
    for change in txn.changes {
        let Change::Put(key, value, session) = change else { continue };
        let Some(key) = keys::parse(key.as_bytes()) else { continue };
        let revision = view.fence_revision + 1;
        view.apply(key, Some(&Entry { value, created: revision, modified: revision, session }));
    }

    let stopped = view.grants.extract_if(.., |_, grant| grant.record.stop_reason.is_some());
    for ((_, job, number), _) in Vec::from_iter(stopped) {
        if let Some(task) = view.tasks.get_mut(&(job, number)) {
            task.record = TaskRecord::transition(Some(&task.record), TaskState::Waiting);
        }
    }
}
