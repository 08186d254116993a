//! Pins the state of all cells at one point in time: the I/O shell around [`moving_cell`].

use crate::transactions::propose;
use crate::{Error, Keyspace, Result, audit};
use futures_util::future::{join_all, try_join_all};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use synod_kv_runtime::{HostView, MemberHandle};
use synod_kv_state::{
    CellInfo, Command, Error as StateError, FIRST_CELL, PublishedState, TwoPhaseStep, TxnId,
    TxnPart,
};
use synod_kv_twophase::{CellMark, ProposalResult, freeze_txn, moving_cell};

/// The number of attempts. All but the first pause writes.
const ATTEMPTS_MAX: usize = 20;
/// The delay between attempts, during which writes are not paused.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// Maximum attempts to lock one cell. An attempt fails if a new transaction locks keys first.
const FREEZE_ATTEMPTS_MAX: usize = 16;

/// The state of each cell, by the cell's number.
pub type CellStates = BTreeMap<u32, Arc<PublishedState<HostView>>>;

/// Returns the states that all cells had at one moment during this call. Needs a quorum in every
/// cell. The caller checks permissions.
pub async fn pin_all_cells(first: &Keyspace) -> Result<CellStates> {
    first.reject_on_learner()?;
    audit::log_snapshot();
    let first = first.clone();
    // A separate task releases the locks even if the client disconnects.
    let task = synod_task::spawn(async move {
        for attempt in 0..ATTEMPTS_MAX {
            if let Some(states) = try_pin(&first, attempt > 0).await? {
                return Ok(states);
            }
            tracing::debug!(count = attempt + 1, "cells changed while taking a consistent view");
            tokio::time::sleep(RETRY_DELAY).await;
        }
        let reason = format!(
            "cannot get a consistent view of the cells in {ATTEMPTS_MAX} attempts: try again"
        );
        Err(Error::Unavailable(reason))
    });
    task.await.map_err(|e| Error::Internal(e.to_string()))?
}

fn cell_numbers(first: &PublishedState<HostView>) -> Vec<u32> {
    std::iter::once(FIRST_CELL).chain(first.cells().iter().map(|cell| cell.number)).collect()
}

async fn try_pin(first: &Keyspace, pause_writes: bool) -> Result<Option<CellStates>> {
    first.handle().barrier().await?;
    let numbers = cell_numbers(&first.handle().published());
    let mut handles = vec![first.handle().clone()];
    for number in &numbers[1..] {
        handles.push(first.handle_of(*number)?);
    }
    let random = || getrandom::u64().map_err(|e| Error::Internal(e.to_string()));
    let id = TxnId((u128::from(random()?) << 64) | u128::from(random()?));
    // Transactions are decided in their lowest-numbered cell, so locking cells in ascending order
    // stops them. The last cell stays unlocked, and is the only one that may change.
    let frozen = if pause_writes { &handles[..handles.len() - 1] } else { &handles[..0] };
    for handle in frozen {
        freeze(handle, id).await;
    }
    let samples = sample_three_times(&handles).await;
    // If this fails, or the node dies, transaction recovery releases the locks.
    let release = Command::TwoPhase(TwoPhaseStep::Finish { id, committed_branch: None });
    let releases: Vec<_> = frozen.iter().map(|handle| propose(handle, &release)).collect();
    join_all(releases).await;
    let samples = samples?;
    let chosen = synod_task::spawn_blocking(move || choose(samples)).await;
    let states = chosen.map_err(|e| Error::Internal(e.to_string()))??;
    Ok(states.filter(|states| cell_numbers(&states[&FIRST_CELL]) == numbers))
}

/// Tries to lock the keys of a cell against writes. Keys that a prepared transaction has locked
/// need no second lock.
async fn freeze(handle: &MemberHandle, id: TxnId) {
    for _ in 0..FREEZE_ATTEMPTS_MAX {
        let state = handle.published();
        let mut excluded = state.prepared_txns().write_locks();
        excluded.extend(state.cells().iter().map(CellInfo::range));
        let Some(txn) = freeze_txn(excluded) else { return };
        let part = TxnPart { id, coordinator: FIRST_CELL, deadline_ms: 0, txn };
        let prepare = state.authorize_internal(Command::TwoPhase(TwoPhaseStep::Prepare(part)));
        if propose(handle, &prepare).await != ProposalResult::Rejected(StateError::Locked) {
            return;
        }
    }
}

async fn sample(handles: &[MemberHandle]) -> Result<CellStates> {
    let barriers: Vec<_> = handles.iter().map(MemberHandle::barrier).collect();
    try_join_all(barriers).await?;
    Ok(handles.iter().map(|handle| (handle.cell(), handle.published())).collect())
}

async fn sample_three_times(handles: &[MemberHandle]) -> Result<[CellStates; 3]> {
    let first = sample(handles).await?;
    let second = sample(handles).await?;
    Ok([first, second, sample(handles).await?])
}

fn choose([first, mut second, mut third]: [CellStates; 3]) -> Result<Option<CellStates>> {
    let mark = |state: &PublishedState<HostView>| -> Result<CellMark> {
        Ok(CellMark { revision: state.revision(), decisions: state.decisions()? })
    };
    let mut marks = BTreeMap::new();
    for (cell, state) in &first {
        marks.insert(*cell, (mark(state)?, mark(&third[cell])?));
    }
    let Some(moving) = moving_cell(&marks) else { return Ok(None) };
    third.extend(second.remove_entry(&moving));
    Ok(Some(third))
}
