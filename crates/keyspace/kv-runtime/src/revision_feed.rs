//! Recent revisions for watches, written by the core and read by the API servers.

use std::sync::{Mutex, MutexGuard};
use synod_kv_state::{RecentRevisions, Revision, RevisionBatch};
use tokio::sync::watch;

/// Evicted revisions with more events than this are freed on a separate thread.
const INLINE_DROP_EVENTS_MAX: usize = 10_000;

/// A byte-bounded buffer of recent revisions. A watcher that falls behind reads from history
/// instead.
pub struct RevisionFeed {
    recent: Mutex<RecentRevisions>,
    latest: watch::Sender<i64>,
}

impl RevisionFeed {
    /// Creates an empty feed that starts after `revision`.
    pub fn new(revision: i64, bytes_max: usize) -> RevisionFeed {
        let recent = Mutex::new(RecentRevisions::new(revision, bytes_max));
        RevisionFeed { recent, latest: watch::Sender::new(revision) }
    }

    fn lock(&self) -> MutexGuard<'_, RecentRevisions> {
        self.recent.lock().unwrap_or_else(|e| e.into_inner())
    }

    pub(crate) fn push(&self, revisions: Vec<Revision>) {
        let (evicted, newest) = {
            let mut recent = self.lock();
            (recent.push(revisions), recent.newest())
        };
        self.latest.send_replace(newest);
        if evicted.iter().map(|revision| revision.events.len()).sum::<usize>()
            > INLINE_DROP_EVENTS_MAX
        {
            // Freeing must not delay heartbeats. It happens inline only if the thread cannot start.
            let builder = std::thread::Builder::new().name("feed-drop".into());
            let _ = builder.spawn(move || {
                crate::contain_panics();
                std::mem::drop(evicted);
            });
        }
    }

    /// Clears the feed after a snapshot replaced the state.
    pub(crate) fn reset(&self, revision: i64) {
        self.lock().reset(revision);
        self.latest.send_replace(revision);
    }

    /// Returns all changes after `revision` and the newest revision covered, or `None` if some have
    /// been evicted.
    pub fn since(&self, revision: i64) -> Option<RevisionBatch> {
        self.lock().since(revision)
    }

    pub fn newest(&self) -> i64 {
        self.lock().newest()
    }

    /// Subscribes to changes of the newest revision.
    pub fn subscribe(&self) -> watch::Receiver<i64> {
        self.latest.subscribe()
    }
}
