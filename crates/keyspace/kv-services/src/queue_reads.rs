//! Coalesces local reads of lock queues. Callers that arrive during a read share the next one;
//! otherwise, thousands of new waiters would each read the whole queue.

use crate::error::STOPPED;
use crate::{Error, Keyspace, Result};
use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard};
use synod_kv_coordination::{
    Contender, is_contender, next_scan_key, prefix_range, queue_prefix, read_queue,
    remove_idle_guards,
};
use synod_kv_runtime::HostView;
use synod_kv_state::{KeyValue, PublishedState, RangeRequest};

/// Maximum keys in a lock's queue.
const QUEUE_MAX: usize = 20_000;
/// Keys per page.
const PAGE_KEYS: i64 = 1_000;

/// A queue at one moment.
#[derive(Clone)]
struct QueueSnapshot {
    /// Index of the last entry that was applied.
    applied: u64,
    revision: i64,
    queue: Arc<Vec<Contender>>,
}

/// The latest read of one queue. The mutex is held during the next read.
type LatestRead = Arc<tokio::sync::Mutex<Option<QueueSnapshot>>>;

/// The queues that are being read, by name.
#[derive(Default)]
pub(crate) struct QueueReads(Mutex<HashMap<Vec<u8>, LatestRead>>);

impl QueueReads {
    fn map(&self) -> MutexGuard<'_, HashMap<Vec<u8>, LatestRead>> {
        self.0.lock().unwrap_or_else(|e| e.into_inner())
    }

    fn join(&self, name: &[u8]) -> SharedRead<'_> {
        let last = self.map().entry(name.to_vec()).or_default().clone();
        SharedRead { reads: self, name: name.to_vec(), last }
    }
}

/// A caller's reference to a shared read. Dropping the last one removes the entry.
struct SharedRead<'r> {
    reads: &'r QueueReads,
    name: Vec<u8>,
    last: LatestRead,
}

impl Drop for SharedRead<'_> {
    fn drop(&mut self) {
        let mut reads = self.reads.map();
        // Only the map's reference and this one remain.
        if Arc::strong_count(&self.last) == 2 {
            reads.remove(&self.name);
        }
    }
}

/// Returns a lock's contenders on this member, and the revision of the read.
pub(crate) async fn read(cell: &Keyspace, name: &[u8]) -> Result<(Arc<Vec<Contender>>, i64)> {
    let min_applied = cell.handle().published().applied();
    let reader = cell.queue_reads().join(name);
    let mut last = reader.last.lock().await;
    if let Some(snapshot) = last.as_ref().filter(|snapshot| snapshot.applied >= min_applied) {
        return Ok((snapshot.queue.clone(), snapshot.revision));
    }
    let published = cell.handle().published();
    let name = name.to_vec();
    let read = move || -> Result<QueueSnapshot> {
        let mut queue = read_queue(&name, read_pages(&published, &name)?);
        remove_idle_guards(&mut queue, |s| matches!(published.lease(s), Ok(Some(_))));
        let applied = published.applied();
        let revision = published.revision();
        Ok(QueueSnapshot { applied, revision, queue: Arc::new(queue) })
    };
    let snapshot = synod_task::spawn_blocking(read).await.map_err(|_| STOPPED)??;
    let queue = snapshot.queue.clone();
    let revision = snapshot.revision;
    *last = Some(snapshot);
    Ok((queue, revision))
}

/// Reads the keys of a lock's queue. The keys of nested locks are skipped in bulk and do not count
/// toward the limit.
fn read_pages(published: &PublishedState<HostView>, name: &[u8]) -> Result<Vec<KeyValue>> {
    let mut range = prefix_range(&queue_prefix(name));
    let mut pairs = Vec::new();
    loop {
        let page =
            RangeRequest { range: range.clone(), limit: PAGE_KEYS, ..RangeRequest::default() };
        let found = published.range(&page)??;
        let next = found.kvs.last().map(|kv| next_scan_key(name, &kv.key));
        pairs.extend(found.kvs.into_iter().filter(|kv| is_contender(name, &kv.key)));
        if pairs.len() > QUEUE_MAX {
            return Err(Error::Exhausted(format!(
                "more than {QUEUE_MAX} keys exist under {:?}/, too many for a lock queue",
                String::from_utf8_lossy(name)
            )));
        }
        match next {
            Some(next) if found.more => range.key = next,
            _ => return Ok(pairs),
        }
    }
}
