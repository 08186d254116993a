//! Recent revisions for watches, written by the core and read by the API servers.

use std::sync::{Mutex, MutexGuard};
use synod_mvcc::{Recent, Revision, Since};
use tokio::sync::watch;

/// Evicted revisions with more events than this are freed on a separate thread.
const EVENTS_AT_ONCE: usize = 10_000;

/// A byte-bounded buffer of recent revisions. A watcher that falls behind reads from history
/// instead.
pub struct Feed {
    recent: Mutex<Recent>,
    latest: watch::Sender<i64>,
}

impl Feed {
    /// Creates an empty feed that starts after `revision`.
    pub fn new(revision: i64, bytes_max: usize) -> Feed {
        let recent = Mutex::new(Recent::new(revision, bytes_max));
        Feed { recent, latest: watch::Sender::new(revision) }
    }

    fn lock(&self) -> MutexGuard<'_, Recent> {
        self.recent.lock().unwrap_or_else(|e| e.into_inner())
    }

    pub(crate) fn push(&self, revisions: Vec<Revision>) {
        let (left, newest) = {
            let mut recent = self.lock();
            (recent.push(revisions), recent.newest())
        };
        self.latest.send_replace(newest);
        if left.iter().map(|revision| revision.events.len()).sum::<usize>() > EVENTS_AT_ONCE {
            // Freeing must not delay heartbeats. It happens inline only if the thread cannot start.
            let drop = std::thread::Builder::new().name("feed-drop".into());
            let _ = drop.spawn(move || {
                crate::contain_panics();
                std::mem::drop(left);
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
    pub fn since(&self, revision: i64) -> Option<Since> {
        self.lock().since(revision)
    }

    /// Returns the newest revision.
    pub fn newest(&self) -> i64 {
        self.lock().newest()
    }

    /// Subscribes to changes of the newest revision.
    pub fn subscribe(&self) -> watch::Receiver<i64> {
        self.latest.subscribe()
    }
}
