//! The watch hub of a cell, and the task that feeds it new revisions. [`WatchDispatcher`] matches events to
//! watches.

use std::marker::PhantomData;
use std::sync::{Arc, Mutex, MutexGuard};
use synod_kv_runtime::MemberHandle;
use synod_kv_state::{SyncedWatcher, WatchDispatcher, WatchKey, WatchSink};
use tokio::sync::Notify;

struct State<Q> {
    watches: WatchDispatcher<Q>,
    next_key: WatchKey,
    /// The number of open watches, whether joined or not.
    open: usize,
}

/// A hub that delivers events to queues of type `Q` through the sink `S`.
pub struct WatchHub<Q, S> {
    handle: MemberHandle,
    state: Mutex<State<Q>>,
    /// Wakes the dispatch task when a watch joins.
    joined: Notify,
    sink: PhantomData<fn() -> S>,
}

/// A hub's metrics.
#[derive(Clone, Copy, Default)]
pub struct WatchHubStats {
    /// Open watches.
    pub watches: usize,
    /// Watches that are catching up from history.
    pub lagging: usize,
    /// The number of times that a watch fell behind.
    pub fell_behind: u64,
}

impl<Q, S: WatchSink<Q> + Default> WatchHub<Q, S> {
    /// Creates an empty hub. [`WatchHub::run`] dispatches the revisions.
    pub fn new(handle: MemberHandle) -> Arc<WatchHub<Q, S>> {
        let watches = WatchDispatcher::new(handle.feed().newest());
        // Make keys unique across cells, because one stream can watch several.
        let next_key = WatchKey::from(handle.cell()) << 40;
        let state = Mutex::new(State { watches, next_key, open: 0 });
        Arc::new(WatchHub { handle, state, joined: Notify::new(), sink: PhantomData })
    }

    fn lock(&self) -> MutexGuard<'_, State<Q>> {
        self.state.lock().unwrap_or_else(|e| e.into_inner())
    }

    /// Dispatches revisions until the node stops. Sleeps while there are no watches, so that writes
    /// do not wake it needlessly.
    pub async fn run(self: Arc<Self>) {
        let mut updates = self.handle.feed().subscribe();
        loop {
            if self.lock().watches.is_empty() {
                self.joined.notified().await;
            }
            self.dispatch();
            if updates.changed().await.is_err() {
                return;
            }
        }
    }

    fn dispatch(&self) {
        let mut state = self.lock();
        let feed = self.handle.feed();
        let watches = &mut state.watches;
        watches.dispatch(feed.since(watches.position()), feed.newest(), &mut S::default());
    }

    /// Allocates a key for a new watch. Release it with exactly one [`WatchHub::leave`].
    pub fn new_key(&self) -> WatchKey {
        let mut state = self.lock();
        state.open += 1;
        state.next_key += 1;
        state.next_key
    }

    /// Adds a watch that has received everything before `watcher.next`. Returns the watch as an
    /// error if it is too far behind and must read history first.
    pub fn join(&self, key: WatchKey, watcher: SyncedWatcher<Q>) -> Result<(), SyncedWatcher<Q>> {
        let mut state = self.lock();
        let feed = self.handle.feed();
        state.watches.skip_to(feed.newest());
        let since = |revision| feed.since(revision);
        state.watches.join(key, watcher, since, &mut S::default())?;
        self.joined.notify_one();
        Ok(())
    }

    /// Removes a watch.
    pub fn leave(&self, key: WatchKey) {
        let mut state = self.lock();
        state.open = state.open.saturating_sub(1);
        state.watches.leave(key);
    }

    /// Calls `notify` to queue a progress notification behind all events of these watches. Returns
    /// `false` if a watch has not joined or starts in the future, or if `notify` fails.
    pub fn progress(&self, keys: &[WatchKey], notify: impl FnOnce(i64) -> bool) -> bool {
        let mut state = self.lock();
        state.watches.skip_to(self.handle.feed().newest());
        state.watches.progress(keys).is_some_and(notify)
    }

    /// Returns the revision up to which a joined watch has received everything.
    pub fn progress_of(&self, key: WatchKey) -> Option<i64> {
        self.lock().watches.progress(&[key])
    }

    /// Returns the hub's metrics.
    pub fn counts(&self) -> WatchHubStats {
        let state = self.lock();
        WatchHubStats {
            watches: state.open,
            lagging: state.open.saturating_sub(state.watches.len()),
            fell_behind: state.watches.fell_behind(),
        }
    }
}
