//! The leader job that recovers cross-cell transactions whose driver has failed.

use crate::LeaderJob;
use crate::transactions::propose;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};
use synod_kv_runtime::{MemberHandle, sleep_aligned};
use synod_kv_state::{Outcome, TwoPhaseOutcome, TxnId, TxnPart};
use synod_kv_twophase::{
    OrphanTracker, ProposalResult, finish_command, forget_command, resolve_command,
};
use tokio::task::JoinSet;

const POLL_INTERVAL: Duration = Duration::from_millis(200);
const DECISION_GC_INTERVAL: Duration = Duration::from_secs(2);

/// A job that resolves orphaned prepared parts and discards old decisions. It holds the first
/// cell's member.
pub(crate) struct TxnRecovery(pub MemberHandle);

impl LeaderJob for TxnRecovery {
    const NAME: &'static str = "settling";

    async fn lead(self: Arc<Self>, cell: MemberHandle) {
        let started = Instant::now();
        let mut orphans = OrphanTracker::default();
        let mut tasks = JoinSet::new();
        let mut gc_task =
            tasks.spawn(synod_task::boxed(collect_decisions(self.0.clone(), cell.clone())));
        let mut last_gc = Instant::now();
        loop {
            sleep_aligned(POLL_INTERVAL).await;
            let published = cell.published();
            for part in
                orphans.poll(published.prepared_txns(), started.elapsed().as_millis() as u64)
            {
                tasks.spawn(synod_task::boxed(resolve_orphan(self.0.clone(), cell.clone(), part)));
            }
            if gc_task.is_finished() && last_gc.elapsed() > DECISION_GC_INTERVAL {
                gc_task =
                    tasks.spawn(synod_task::boxed(collect_decisions(self.0.clone(), cell.clone())));
                last_gc = Instant::now();
            }
            while tasks.try_join_next().is_some() {}
        }
    }
}

async fn resolve_orphan(first: MemberHandle, handle: MemberHandle, part: TxnPart) {
    let cells = first.published().cells().clone();
    let is_removed = cells.was_assigned(part.coordinator) && cells.get(part.coordinator).is_none();
    let outcome = match first.for_cell(part.coordinator) {
        Some(coordinator) => match propose(&coordinator, &resolve_command(&part)).await {
            ProposalResult::Applied(outcome) => outcome,
            _ => return,
        },
        // The coordinator cell was removed, so the transaction can never commit.
        None if is_removed => Outcome::TwoPhase(TwoPhaseOutcome::Forgotten),
        None => return,
    };
    if let Some(finish) = finish_command(&part, &outcome) {
        tracing::info!(cell = handle.cell(), "resolving a transaction whose coordinator is gone");
        propose(&handle, &finish).await;
    }
}

async fn collect_decisions(first: MemberHandle, coordinator: MemberHandle) {
    let clock = coordinator.lease_clock();
    let Ok(decided) = coordinator.published().decisions() else { return };
    if forget_command(&decided, clock, |_, _| true).is_none() {
        return;
    }
    // Use a read barrier to be certain which parts the other cells still hold.
    let mut cell_states = BTreeMap::new();
    for cell in decided.values().flat_map(|decision| &decision.participants) {
        if let Some(handle) = first.for_cell(*cell)
            && !cell_states.contains_key(cell)
            && handle.barrier().await.is_ok()
        {
            cell_states.insert(*cell, handle.published());
        }
    }
    let directory = first.published().cells().clone();
    let is_done = |cell: u32, id: TxnId| match cell_states.get(&cell) {
        Some(published) => !published.prepared_txns().prepared().contains_key(&id),
        None => directory.was_assigned(cell) && directory.get(cell).is_none(),
    };
    if let Some(command) = forget_command(&decided, clock, is_done) {
        propose(&coordinator, &command).await;
    }
}
