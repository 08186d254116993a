//! The leader job that recovers cross-cell transactions whose driver has failed.

use crate::LeaderJob;
use crate::transactions::propose;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};
use synod_host::Handle;
use synod_mvcc::{Outcome, Part, PartOutcome, TxnId};
use synod_txn::{Answered, Orphans, finished, needless, settle};
use tokio::task::JoinSet;

const LOOK_EVERY: Duration = Duration::from_millis(200);
const FORGET_EVERY: Duration = Duration::from_secs(2);

/// A job that resolves orphaned prepared parts and discards old decisions. It holds the first
/// cell's member.
pub(crate) struct Settling(pub Handle);

impl LeaderJob for Settling {
    const NAME: &'static str = "settling";

    async fn lead(self: Arc<Self>, cell: Handle) {
        let (begun, mut orphans, mut tasks) = (Instant::now(), Orphans::default(), JoinSet::new());
        let mut forgetting = tasks.spawn(forget(self.0.clone(), cell.clone()));
        let mut forgot = Instant::now();
        loop {
            tokio::time::sleep(LOOK_EVERY).await;
            let published = cell.published();
            for part in orphans.look(published.parts(), begun.elapsed().as_millis() as u64) {
                tasks.spawn(settle_one(self.0.clone(), cell.clone(), part));
            }
            if forgetting.is_finished() && forgot.elapsed() > FORGET_EVERY {
                forgetting = tasks.spawn(forget(self.0.clone(), cell.clone()));
                forgot = Instant::now();
            }
            while tasks.try_join_next().is_some() {}
        }
    }
}

async fn settle_one(first: Handle, handle: Handle, part: Part) {
    let cells = first.published().cells().clone();
    let is_gone = cells.was_given(part.home) && cells.get(part.home).is_none();
    let outcome = match first.of_cell(part.home) {
        Some(home) => match propose(&home, &settle(&part)).await {
            Answered::Done(outcome) => outcome,
            _ => return,
        },
        // The coordinator cell was removed, so the transaction can never commit.
        None if is_gone => Outcome::Part(PartOutcome::Forgotten),
        None => return,
    };
    if let Some(finish) = finished(&part, &outcome) {
        tracing::info!(cell = handle.cell(), "settles a transaction whose driver is gone");
        propose(&handle, &finish).await;
    }
}

async fn forget(first: Handle, home: Handle) {
    let clock = home.lease_clock();
    let Ok(decided) = home.published().decided() else { return };
    if needless(&decided, clock, |_, _| true).is_none() {
        return;
    }
    // Use a read barrier to be certain which parts the other cells still hold.
    let mut known = BTreeMap::new();
    for cell in decided.values().flat_map(|decision| &decision.others) {
        if let Some(handle) = first.of_cell(*cell)
            && !known.contains_key(cell)
            && handle.barrier().await.is_ok()
        {
            known.insert(*cell, handle.published());
        }
    }
    let directory = first.published().cells().clone();
    let is_done = |cell: u32, id: TxnId| match known.get(&cell) {
        Some(published) => !published.parts().prepared().contains_key(&id),
        None => directory.was_given(cell) && directory.get(cell).is_none(),
    };
    if let Some(command) = needless(&decided, clock, is_done) {
        propose(&home, &command).await;
    }
}
