//! Auto-compaction, which retains history for a period or for a number of revisions.

use crate::LeaderJob;
use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};
use synod_kv_replica::WriteRequest;
use synod_kv_runtime::{MemberHandle, sleep_aligned};
use synod_kv_state::Command;

/// The polling interval.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The interval in seconds for revision-based compaction when no period is set.
const REVISION_INTERVAL_S: u64 = 300;

/// Samples of the latest revision over time, oldest first.
type RevisionSamples = VecDeque<(Instant, i64)>;

/// A leader job that compacts history older than the retention period or revision count.
pub struct AutoCompaction {
    retention_seconds: u64,
    retention_revisions: u64,
    /// Samples by cell. Every member records them, so that a new leader can continue without delay.
    samples: Mutex<BTreeMap<u32, RevisionSamples>>,
}

impl AutoCompaction {
    /// Creates the job. 0 disables a criterion. Returns `None` if both are disabled.
    pub fn new(seconds: u64, revisions: u64) -> Option<AutoCompaction> {
        let samples = Mutex::default();
        (seconds > 0 || revisions > 0).then_some(AutoCompaction {
            retention_seconds: seconds,
            retention_revisions: revisions,
            samples,
        })
    }

    /// Returns the sampling interval: ten per period, so that history is retained for 1 to 1.1
    /// periods.
    fn sample_interval(&self) -> Duration {
        let seconds = if self.retention_seconds > 0 {
            self.retention_seconds / 10
        } else {
            REVISION_INTERVAL_S
        };
        Duration::from_secs(seconds.clamp(1, REVISION_INTERVAL_S))
    }

    fn samples(&self) -> MutexGuard<'_, BTreeMap<u32, RevisionSamples>> {
        self.samples.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the newest revision outside the retention period, or 0 if there is none.
    fn expired_revision(&self, cell: u32) -> i64 {
        let period = Duration::from_secs(self.retention_seconds);
        let revision_if_expired =
            |(time, revision): &(Instant, i64)| (time.elapsed() >= period).then_some(*revision);
        self.samples()
            .get(&cell)
            .and_then(|samples| revision_if_expired(samples.front()?))
            .unwrap_or_default()
    }
}

impl LeaderJob for AutoCompaction {
    const NAME: &'static str = "compaction";

    async fn lead(self: Arc<Self>, cell: MemberHandle) {
        let mut last_check = Instant::now();
        loop {
            sleep_aligned(POLL_INTERVAL).await;
            let published = cell.published();
            let mut target = self.expired_revision(cell.cell());
            if self.retention_revisions > 0 && last_check.elapsed() >= self.sample_interval() {
                last_check = Instant::now();
                target = target.max(published.revision() - self.retention_revisions as i64);
            }
            if target > published.compacted() {
                compact(&cell, target).await;
            }
        }
    }

    fn follow(&self, cell: &MemberHandle) {
        if self.retention_seconds == 0 {
            return;
        }
        let mut history = self.samples();
        let samples = history.entry(cell.cell()).or_default();
        if samples.back().is_some_and(|(time, _)| time.elapsed() < self.sample_interval()) {
            return;
        }
        samples.push_back((Instant::now(), cell.published().revision()));
        // Among samples outside the retention period, only the newest matters.
        let period = Duration::from_secs(self.retention_seconds);
        while samples.get(1).is_some_and(|(time, _)| time.elapsed() >= period) {
            samples.pop_front();
        }
    }
}

async fn compact(cell: &MemberHandle, revision: i64) {
    let number = cell.cell();
    let command = Command::Compact { revision };
    match cell.propose(WriteRequest::Command(command.encode())).await {
        Ok(_) => tracing::info!(cell = number, revision, "compacted"),
        Err(e) => tracing::warn!(cell = number, revision, error = ?e, "compacting failed"),
    }
}
