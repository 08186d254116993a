//! A size-bounded ring buffer of recent revisions for watchers. A watcher that falls behind reads
//! history instead.
//!
//! **Invariant**: every revision above `after` and up to `newest` is in the ring.

use crate::types::{Event, KeyValue, Revision};
use std::collections::VecDeque;
use std::sync::Arc;

/// Revisions in order, and the newest revision that they cover.
pub type RevisionBatch = (Vec<Arc<Revision>>, i64);

/// A ring buffer of the most recent revisions.
pub struct RecentRevisions {
    revisions: VecDeque<Arc<Revision>>,
    bytes: usize,
    bytes_max: usize,
    after: i64,
    newest: i64,
}

/// Maximum events sampled to estimate a revision's size. Scanning a million events would delay
/// heartbeats.
const SAMPLED_EVENTS_MAX: usize = 1_000;

/// Estimates a revision's memory use: both pairs of each event, plus overhead.
///
/// A revision with packed events counts as just over half of the buffer at most. Otherwise the
/// writes that waited for it would evict it at once, and every watcher would scan it in history.
fn estimate_size(r: &Revision, bytes_max: usize) -> usize {
    let pair = |kv: &KeyValue| kv.key.len() + kv.value.len();
    let event = |e: &Event| 400 + pair(&e.kv) + e.prev.as_ref().map_or(0, pair);
    let step = r.events.len().div_ceil(SAMPLED_EVENTS_MAX).max(1);
    let sampled = (0..r.events.len()).step_by(step).map(|index| event(&r.events.event_at(index)));
    let size = sampled.sum::<usize>() * step;
    if r.events.has_packed() { size.min(bytes_max / 2 + 1) } else { size }
}

impl RecentRevisions {
    /// Creates an empty buffer that starts after `revision`. The newest revision is kept even if it
    /// exceeds `bytes_max`.
    pub fn new(revision: i64, bytes_max: usize) -> RecentRevisions {
        let revisions = VecDeque::new();
        RecentRevisions { revisions, bytes: 0, bytes_max, after: revision, newest: revision }
    }

    /// Appends revisions and returns the evicted ones, because dropping a very large revision is
    /// slow.
    pub fn push(&mut self, revisions: impl IntoIterator<Item = Revision>) -> Vec<Arc<Revision>> {
        for revision in revisions {
            self.newest = revision.revision;
            self.bytes += estimate_size(&revision, self.bytes_max);
            self.revisions.push_back(Arc::new(revision));
        }
        let mut evicted = Vec::new();
        while self.bytes > self.bytes_max && self.revisions.len() > 1 {
            if let Some(old) = self.revisions.pop_front() {
                self.bytes -= estimate_size(&old, self.bytes_max);
                self.after = old.revision;
                evicted.push(old);
            }
        }
        evicted
    }

    /// Empties the buffer and restarts it after `revision`, for use when the state is replaced.
    pub fn reset(&mut self, revision: i64) {
        *self = RecentRevisions::new(revision, self.bytes_max);
    }

    pub fn newest(&self) -> i64 {
        self.newest
    }

    /// Returns all revisions after `revision`, or `None` if some were evicted.
    pub fn since(&self, revision: i64) -> Option<RevisionBatch> {
        if revision < self.after {
            return None;
        }
        let from = self.revisions.partition_point(|r| r.revision <= revision);
        Some((self.revisions.range(from..).cloned().collect(), self.newest))
    }
}
