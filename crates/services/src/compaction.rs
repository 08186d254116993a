//! Auto-compaction, which retains history for a period or for a number of revisions.

use crate::LeaderJob;
use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};
use synod_cell::Work;
use synod_host::Handle;
use synod_mvcc::Command;

/// The polling interval.
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// The interval in seconds for revision-based compaction when no period is set.
const REVISIONS_EVERY_S: u64 = 300;

/// Samples of the latest revision over time, oldest first.
type Past = VecDeque<(Instant, i64)>;

/// A leader job that compacts history older than the retention period or revision count.
pub struct Compaction {
    seconds: u64,
    revisions: u64,
    /// Samples by cell. Every member records them, so that a new leader can continue without delay.
    past: Mutex<BTreeMap<u32, Past>>,
}

impl Compaction {
    /// Creates the job. 0 disables a criterion. Returns `None` if both are disabled.
    pub fn new(seconds: u64, revisions: u64) -> Option<Compaction> {
        let past = Mutex::default();
        (seconds > 0 || revisions > 0).then_some(Compaction { seconds, revisions, past })
    }

    /// Returns the sampling interval: ten per period, so that history is retained for 1 to 1.1
    /// periods.
    fn note_every(&self) -> Duration {
        let seconds = if self.seconds > 0 { self.seconds / 10 } else { REVISIONS_EVERY_S };
        Duration::from_secs(seconds.clamp(1, REVISIONS_EVERY_S))
    }

    fn past(&self) -> MutexGuard<'_, BTreeMap<u32, Past>> {
        self.past.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the newest revision outside the retention period, or 0 if there is none.
    fn old(&self, cell: u32) -> i64 {
        let period = Duration::from_secs(self.seconds);
        let old = |(at, revision): &(Instant, i64)| (at.elapsed() >= period).then_some(*revision);
        self.past().get(&cell).and_then(|past| old(past.front()?)).unwrap_or_default()
    }
}

impl LeaderJob for Compaction {
    const NAME: &'static str = "compaction";

    async fn lead(self: Arc<Self>, cell: Handle) {
        let mut looked = Instant::now();
        loop {
            tokio::time::sleep(LOOK_EVERY).await;
            let (published, mut target) = (cell.published(), self.old(cell.cell()));
            if self.revisions > 0 && looked.elapsed() >= self.note_every() {
                looked = Instant::now();
                target = target.max(published.revision() - self.revisions as i64);
            }
            if target > published.compacted() {
                compact(&cell, target).await;
            }
        }
    }

    fn follow(&self, cell: &Handle) {
        if self.seconds == 0 {
            return;
        }
        let mut all = self.past();
        let past = all.entry(cell.cell()).or_default();
        if past.back().is_some_and(|(at, _)| at.elapsed() < self.note_every()) {
            return;
        }
        past.push_back((Instant::now(), cell.published().revision()));
        // Among samples outside the retention period, only the newest matters.
        let period = Duration::from_secs(self.seconds);
        while past.get(1).is_some_and(|(at, _)| at.elapsed() >= period) {
            past.pop_front();
        }
    }
}

async fn compact(cell: &Handle, revision: i64) {
    let (number, command) = (cell.cell(), Command::Compact { revision });
    match cell.propose(Work::Command(command.encode())).await {
        Ok(_) => tracing::info!(cell = number, revision, "compacted"),
        Err(e) => tracing::warn!(cell = number, revision, error = ?e, "compacting failed"),
    }
}
