//! Waiting for changes of keys.

use crate::hub::{Hub, HubCounts};
use crate::{Keyspace, Result};
use std::sync::Arc;
use std::time::Duration;
use synod_mvcc::{Follower, KeyRange, Revision, Sink, WatchKey};
use tokio::sync::Notify;

/// The time after which a waiter rechecks even without a notification.
pub(crate) const LOOK_AGAIN: Duration = Duration::from_secs(10);

/// The hub of a cell's waiters.
pub(crate) type Waiters = Hub<Arc<Notify>, Wake>;

/// A sink that only wakes the waiter, which then rereads the state itself.
#[derive(Default)]
pub(crate) struct Wake;

impl Sink<Arc<Notify>> for Wake {
    fn events(
        &mut self,
        _: WatchKey,
        to: &Follower<Arc<Notify>>,
        _: &Revision,
        _: &[usize],
    ) -> bool {
        to.queue.notify_one();
        true
    }

    fn behind(&mut self, _: WatchKey, to: &Follower<Arc<Notify>>, _: i64) {
        to.queue.notify_one();
    }
}

impl Keyspace {
    /// Like [`Keyspace::changed`], but does not wait forever on a partitioned member. After a
    /// timeout it runs a read barrier, which fails without a quorum.
    pub async fn news(&self, range: KeyRange, from: i64, deletes_only: bool) -> Result<()> {
        if self.changed(range, from, deletes_only).await {
            return Ok(());
        }
        Ok(self.handle().barrier().await?)
    }

    /// Waits until the range may have changed at or after `from`. The caller must recheck. Returns
    /// `false` on timeout.
    pub async fn changed(&self, range: KeyRange, from: i64, deletes_only: bool) -> bool {
        let heard = Arc::new(Notify::new());
        let key = self.waiters().new_key();
        let _leave = Leave(self, key);
        let follower = Follower {
            queue: heard.clone(),
            range,
            next: from,
            no_put: deletes_only,
            no_delete: false,
            prev_kv: false,
        };
        match self.waiters().join(key, follower) {
            Ok(()) => tokio::time::timeout(LOOK_AGAIN, heard.notified()).await.is_ok(),
            Err(_behind) => true,
        }
    }

    /// Returns the waiters' metrics.
    pub fn waiting(&self) -> HubCounts {
        self.waiters().counts()
    }
}

/// Leaves the hub even when the waiting call is dropped.
struct Leave<'a>(&'a Keyspace, WatchKey);

impl Drop for Leave<'_> {
    fn drop(&mut self) {
        self.0.waiters().leave(self.1);
    }
}
