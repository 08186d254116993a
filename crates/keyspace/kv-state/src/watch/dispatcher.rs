//! Dispatches events to watches, and decides when a watch must read history instead.
//!
//! A watch *joins* once it has caught up to a recent revision, and then receives every matching
//! event. A watch *falls behind* if its queue is full, the recent revisions were lost, or they lack
//! a previous pair that it needs. It is then removed, given the revision to read history from, and
//! rejoins later.
//!
//! **Invariants**
//! - A watch receives events in revision order, without duplicates or gaps.
//! - Every joined watch has received all its events up to `position`.

use crate::storage::records::contains;
use crate::types::{Event, KeyRange, Revision};
use crate::watch::index::WatchIndex;
use crate::watch::recent::RevisionBatch;
use std::collections::BTreeMap;
use synod_base::is_planted;

/// A watch ID, unique across all clients of a node.
pub type WatchKey = u64;

/// A watch that receives live events through a queue of type `Q`.
pub struct SyncedWatcher<Q> {
    /// The destination for events.
    pub queue: Q,
    /// The keys that it watches.
    pub range: KeyRange,
    /// The next revision to deliver.
    pub next: i64,
    /// Whether to filter out puts.
    pub no_put: bool,
    /// Whether to filter out deletes.
    pub no_delete: bool,
    /// Whether to include the previous pair in each event.
    pub prev_kv: bool,
}

impl<Q> SyncedWatcher<Q> {
    fn wants(&self, revision: i64, event: &Event) -> bool {
        revision >= self.next && !(if event.deleted { self.no_delete } else { self.no_put })
    }

    /// Delivers the events at the indexes in `matching`. Returns `false`, and delivers nothing, if
    /// the watch must read them from history.
    fn deliver(
        &self,
        watch: WatchKey,
        revision: &Revision,
        matching: &[usize],
        sink: &mut impl WatchSink<Q>,
    ) -> bool {
        if self.prev_kv && matching.iter().any(|i| revision.events.lacks_prev(*i)) {
            return false;
        }
        matching.is_empty() || sink.on_events(watch, self, revision, matching)
    }
}

/// A receiver of watch notifications.
pub trait WatchSink<Q> {
    /// Delivers the events of `revision` at the indexes in `matching`, which is never empty.
    /// Returns `false`, and delivers nothing, if the queue is full.
    fn on_events(
        &mut self,
        watch: WatchKey,
        to: &SyncedWatcher<Q>,
        revision: &Revision,
        matching: &[usize],
    ) -> bool;

    /// Reports that the watch fell behind and was removed. It has received everything before
    /// `next`.
    fn on_lagged(&mut self, watch: WatchKey, to: &SyncedWatcher<Q>, next: i64);
}

/// The event dispatcher for watches that have caught up.
pub struct WatchDispatcher<Q> {
    index: WatchIndex<WatchKey>,
    watchers: BTreeMap<WatchKey, SyncedWatcher<Q>>,
    position: i64,
    fell_behind: u64,
}

impl<Q> WatchDispatcher<Q> {
    /// Creates an empty dispatcher that starts after this revision.
    pub fn new(position: i64) -> WatchDispatcher<Q> {
        let index = WatchIndex::new();
        let watchers = BTreeMap::new();
        WatchDispatcher { index, watchers, position, fell_behind: 0 }
    }

    /// Returns the last dispatched revision.
    pub fn position(&self) -> i64 {
        self.position
    }

    /// Returns the number of joined watches.
    pub fn len(&self) -> usize {
        self.watchers.len()
    }

    /// Returns whether there are no joined watches.
    pub fn is_empty(&self) -> bool {
        self.watchers.is_empty()
    }

    /// Returns how many times a watch fell behind because a revision could not be delivered to it.
    pub fn fell_behind(&self) -> u64 {
        self.fell_behind
    }

    /// Advances the position to `newest` if there are no watches.
    pub fn skip_to(&mut self, newest: i64) {
        if self.watchers.is_empty() {
            self.position = self.position.max(newest);
        }
    }

    /// Dispatches the revisions after [`WatchDispatcher::position`]. If `batch` is `None`, those revisions
    /// were replaced or evicted: all watches must read history, and the position moves to `newest`.
    pub fn dispatch(
        &mut self,
        batch: Option<RevisionBatch>,
        newest: i64,
        sink: &mut impl WatchSink<Q>,
    ) {
        match batch {
            Some((revisions, newest)) => {
                for revision in &revisions {
                    self.dispatch_revision(revision, sink);
                }
                self.position = self.position.max(newest);
            }
            None => {
                let next = self.position + 1;
                for (watch, watcher) in std::mem::take(&mut self.watchers) {
                    self.index.remove(watch);
                    sink.on_lagged(watch, &watcher, next.max(watcher.next));
                }
                self.position = newest;
            }
        }
    }

    fn dispatch_revision(&mut self, revision: &Revision, sink: &mut impl WatchSink<Q>) {
        if self.watchers.is_empty() {
            return;
        }
        let mut hits: BTreeMap<WatchKey, Vec<usize>> = BTreeMap::new();
        for (i, event) in revision.events.iter().enumerate() {
            self.index.matches(&event.kv.key, &mut |key| hits.entry(key).or_default().push(i));
        }
        for (watch, mut wanted) in hits {
            let Some(watcher) = self.watchers.get(&watch) else { continue };
            wanted.retain(|i| watcher.wants(revision.revision, &revision.events.event_at(*i)));
            if watcher.deliver(watch, revision, &wanted, sink) {
                continue;
            }
            self.fell_behind += 1;
            self.index.remove(watch);
            if let Some(watcher) = self.watchers.remove(&watch) {
                let skew = i64::from(is_planted("watch: a lagging watcher loses an event"));
                sink.on_lagged(watch, &watcher, revision.revision.max(watcher.next) + skew);
            }
        }
    }

    /// Adds a watch that has received everything before `watcher.next`. `since` supplies the recent
    /// revisions after a given one. If the watch is too far behind, returns it with its updated
    /// position.
    pub fn join(
        &mut self,
        watch: WatchKey,
        watcher: SyncedWatcher<Q>,
        since: impl FnOnce(i64) -> Option<RevisionBatch>,
        sink: &mut impl WatchSink<Q>,
    ) -> Result<(), SyncedWatcher<Q>> {
        if watcher.next <= self.position && !is_planted("watch: a new watcher misses recent events")
        {
            let Some((missed, _)) = since(watcher.next - 1) else { return Err(watcher) };
            for revision in missed.iter().filter(|r| r.revision <= self.position) {
                let event_indexes: Vec<usize> = (0..revision.events.len())
                    .filter(|i| {
                        let event = revision.events.event_at(*i);
                        watcher.wants(revision.revision, &event)
                            && contains(&watcher.range, &event.kv.key)
                    })
                    .collect();
                if !watcher.deliver(watch, revision, &event_indexes, sink) {
                    return Err(SyncedWatcher { next: revision.revision, ..watcher });
                }
            }
        }
        self.index.add(watch, watcher.range.clone());
        self.watchers.insert(watch, watcher);
        Ok(())
    }

    /// Removes a watch, if it exists.
    pub fn leave(&mut self, watch: WatchKey) {
        self.index.remove(watch);
        self.watchers.remove(&watch);
    }

    /// Returns the revision for a progress notification, if all these watches have joined and none
    /// starts in the future. A notification queued now follows their events.
    pub fn progress(&self, watches: &[WatchKey]) -> Option<i64> {
        let is_synced =
            |w: &WatchKey| self.watchers.get(w).is_some_and(|f| f.next <= self.position + 1);
        let all_synced = watches.iter().all(is_synced)
            || is_planted("watch: progress notifications overtake events");
        all_synced.then_some(self.position)
    }
}
