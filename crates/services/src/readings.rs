//! Coalesces local reads of lock queues. Callers that arrive during a read share the next one;
//! otherwise, thousands of new waiters would each read the whole queue.

use crate::error::STOPPED;
use crate::{Error, Keyspace, Result};
use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard};
use synod_coord::{
    Contender, behind, contenders, is_contender, prefix_range, read_queue, without_idle_guards,
};
use synod_host::HostView;
use synod_mvcc::{KeyValue, Published, RangeRequest};

/// Maximum keys in a lock's queue.
const QUEUE_MAX: usize = 20_000;
/// Keys per page.
const PAGE: i64 = 1_000;

/// A queue at one moment.
#[derive(Clone)]
struct Reading {
    /// Index of the last entry that was applied.
    applied: u64,
    revision: i64,
    queue: Arc<Vec<Contender>>,
}

/// The latest read of one queue. The mutex is held during the next read.
type Last = Arc<tokio::sync::Mutex<Option<Reading>>>;

/// The queues that are being read, by name.
#[derive(Default)]
pub(crate) struct Readings(Mutex<HashMap<Vec<u8>, Last>>);

impl Readings {
    fn map(&self) -> MutexGuard<'_, HashMap<Vec<u8>, Last>> {
        self.0.lock().unwrap_or_else(|e| e.into_inner())
    }

    fn of(&self, name: &[u8]) -> Reader<'_> {
        let last = self.map().entry(name.to_vec()).or_default().clone();
        Reader { all: self, name: name.to_vec(), last }
    }
}

/// A caller's reference to a shared read. Dropping the last one removes the entry.
struct Reader<'r> {
    all: &'r Readings,
    name: Vec<u8>,
    last: Last,
}

impl Drop for Reader<'_> {
    fn drop(&mut self) {
        let mut all = self.all.map();
        // Only the map's reference and this one remain.
        if Arc::strong_count(&self.last) == 2 {
            all.remove(&self.name);
        }
    }
}

/// Returns a lock's contenders on this member, and the revision of the read.
pub(crate) async fn read(cell: &Keyspace, name: &[u8]) -> Result<(Arc<Vec<Contender>>, i64)> {
    let asked = cell.handle().published().applied();
    let reader = cell.readings().of(name);
    let mut last = reader.last.lock().await;
    if let Some(reading) = last.as_ref().filter(|reading| reading.applied >= asked) {
        return Ok((reading.queue.clone(), reading.revision));
    }
    let (published, name) = (cell.handle().published(), name.to_vec());
    let read = move || -> Result<Reading> {
        let mut queue = read_queue(&name, read_pages(&published, &name)?);
        without_idle_guards(&mut queue, |s| matches!(published.lease(s), Ok(Some(_))));
        let (applied, revision) = (published.applied(), published.revision());
        Ok(Reading { applied, revision, queue: Arc::new(queue) })
    };
    let reading = tokio::task::spawn_blocking(read).await.map_err(|_| STOPPED)??;
    let (queue, revision) = (reading.queue.clone(), reading.revision);
    *last = Some(reading);
    Ok((queue, revision))
}

/// Reads the keys of a lock's queue. The keys of nested locks are skipped in bulk and do not count
/// toward the limit.
fn read_pages(published: &Published<HostView>, name: &[u8]) -> Result<Vec<KeyValue>> {
    let mut range = prefix_range(&contenders(name));
    let mut all = Vec::new();
    loop {
        let page = RangeRequest { range: range.clone(), limit: PAGE, ..RangeRequest::default() };
        let found = published.range(&page)??;
        let next = found.kvs.last().map(|kv| behind(name, &kv.key));
        all.extend(found.kvs.into_iter().filter(|kv| is_contender(name, &kv.key)));
        if all.len() > QUEUE_MAX {
            return Err(Error::Exhausted(format!(
                "more than {QUEUE_MAX} keys stand under {:?}/: it is no lock's queue",
                String::from_utf8_lossy(name)
            )));
        }
        match next {
            Some(next) if found.more => range.key = next,
            _ => return Ok(all),
        }
    }
}
