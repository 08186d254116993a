//! Waiting for changes of keys.

use crate::watch_hub::{WatchHub, WatchHubStats};
use crate::{Keyspace, Result};
use std::sync::Arc;
use std::time::Duration;
use synod_kv_state::{KeyRange, Revision, SyncedWatcher, WatchKey, WatchSink};
use tokio::sync::Notify;

/// The time after which a waiter rechecks even without a notification.
pub(crate) const RECHECK_INTERVAL: Duration = Duration::from_secs(10);

/// The hub of a cell's waiters.
pub(crate) type Waiters = WatchHub<Arc<Notify>, WakeSink>;

/// A sink that only wakes the waiter, which then rereads the state itself.
#[derive(Default)]
pub(crate) struct WakeSink;

impl WatchSink<Arc<Notify>> for WakeSink {
    fn on_events(
        &mut self,
        _: WatchKey,
        to: &SyncedWatcher<Arc<Notify>>,
        _: &Revision,
        _: &[usize],
    ) -> bool {
        to.queue.notify_one();
        true
    }

    fn on_lagged(&mut self, _: WatchKey, to: &SyncedWatcher<Arc<Notify>>, _: i64) {
        to.queue.notify_one();
    }
}

impl Keyspace {
    /// Like [`Keyspace::wait_for_change`], but does not wait forever on a partitioned member. After a
    /// timeout it runs a read barrier, which fails without a quorum.
    pub async fn wait_for_change_or_sync(
        &self,
        range: KeyRange,
        from: i64,
        deletes_only: bool,
    ) -> Result<()> {
        if self.wait_for_change(range, from, deletes_only).await {
            return Ok(());
        }
        Ok(self.handle().barrier().await?)
    }

    /// Waits until the range may have changed at or after `from`. The caller must recheck. Returns
    /// `false` on timeout.
    pub async fn wait_for_change(&self, range: KeyRange, from: i64, deletes_only: bool) -> bool {
        self.wait_for_change_within(range, from, deletes_only, RECHECK_INTERVAL).await
    }

    /// Like [`Keyspace::wait_for_change`], with the caller's own timeout.
    pub async fn wait_for_change_within(
        &self,
        range: KeyRange,
        from: i64,
        deletes_only: bool,
        timeout: Duration,
    ) -> bool {
        let notify = Arc::new(Notify::new());
        let key = self.waiters().new_key();
        let _guard = WatchGuard(self, key);
        let watcher = SyncedWatcher {
            queue: notify.clone(),
            range,
            next: from,
            no_put: deletes_only,
            no_delete: false,
            prev_kv: false,
        };
        match self.waiters().join(key, watcher) {
            Ok(()) => tokio::time::timeout(timeout, notify.notified()).await.is_ok(),
            Err(_behind) => true,
        }
    }

    /// Returns the waiters' metrics.
    pub fn waiter_stats(&self) -> WatchHubStats {
        self.waiters().counts()
    }
}

/// Leaves the hub even when the waiting call is dropped.
struct WatchGuard<'a>(&'a Keyspace, WatchKey);

impl Drop for WatchGuard<'_> {
    fn drop(&mut self) {
        self.0.waiters().leave(self.1);
    }
}
