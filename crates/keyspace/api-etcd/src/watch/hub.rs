//! Per-stream queues of watch events, and the sink through which the hub fills them.

use crate::guests;
use crate::{convert, znodes};
use bytes::Bytes;
use prost::Message;
use std::collections::VecDeque;
use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use synod_http::{LoadTracker, StallGuard};
use synod_kv_state::{Event, Revision, SyncedWatcher, WatchKey, WatchSink};
use synod_metrics::Gauge;
use tokio::sync::Notify;

/// The dispatcher of a cell's revisions to the watches of all streams.
pub(crate) type Hub = synod_kv_services::WatchHub<Arc<WatchQueue>, EventEncoder>;

/// The hub's record of a watch.
pub(crate) type Watcher = SyncedWatcher<Arc<WatchQueue>>;

/// A message from the hub to a stream's task.
pub(crate) enum QueueItem {
    /// Events of one revision for one watch.
    Events { watch: WatchKey, revision: i64, events: Vec<Bytes> },
    /// The watch fell behind and left the hub. It has all events before revision `next`.
    Behind { watch: WatchKey, next: i64 },
    /// Every watch has been given all events up to this revision.
    Progress { revision: i64 },
}

/// The queue between the hub and one stream.
pub(crate) struct WatchQueue {
    is_guest: AtomicBool,
    items: Mutex<QueueState>,
    pub notify: Notify,
    bytes_max: usize,
    /// Events queued across all streams.
    pending: Arc<Gauge>,
    load: Arc<LoadTracker>,
    /// Address of the stream's client.
    client: Option<IpAddr>,
}

#[derive(Default)]
struct QueueState {
    queue: VecDeque<QueueItem>,
    bytes: usize,
    events: i64,
    /// Marks the client as a slow reader while the queue is full.
    slow_reader: Option<StallGuard>,
}

impl WatchQueue {
    /// Creates a queue for up to `bytes_max` bytes of events, which also count toward `pending`.
    pub fn new(
        bytes_max: usize,
        pending: Arc<Gauge>,
        load: Arc<LoadTracker>,
        client: Option<IpAddr>,
    ) -> WatchQueue {
        let items = Mutex::default();
        let notify = Notify::new();
        let is_guest = AtomicBool::new(false);
        WatchQueue { items, notify, bytes_max, pending, load, client, is_guest }
    }

    /// Leaves out the events that a guest may not read, from now on.
    pub fn limit_to_guest(&self) {
        self.is_guest.store(true, Ordering::SeqCst);
    }

    /// Returns whether the stream's client may see an event of one of its watches.
    pub fn shows(&self, event: &Event) -> bool {
        !self.is_guest.load(Ordering::SeqCst) || guests::may_read(&event.kv.key)
    }

    fn lock(&self) -> MutexGuard<'_, QueueState> {
        self.items.lock().unwrap_or_else(|e| e.into_inner())
    }

    /// Enqueues an item, or returns `false` if the queue is full. Items without events always fit.
    pub fn push(&self, item: QueueItem) -> bool {
        let (bytes, count) = match &item {
            QueueItem::Events { events, .. } => {
                (events.iter().map(|e| e.len() + 64).sum(), events.len() as i64)
            }
            _ => (0, 0),
        };
        let mut items = self.lock();
        if bytes > 0 && items.bytes > 0 && items.bytes + bytes > self.bytes_max {
            if items.slow_reader.is_none() {
                items.slow_reader = self.client.map(|client| self.load.mark_stalled(client));
            }
            return false;
        }
        items.bytes += bytes;
        items.events += count;
        self.pending.add(count);
        items.queue.push_back(item);
        drop(items);
        self.notify.notify_one();
        true
    }

    /// Takes all queued items.
    pub fn take(&self) -> VecDeque<QueueItem> {
        let drained = std::mem::take(&mut *self.lock());
        self.pending.add(-drained.events);
        drained.queue
    }
}

impl Drop for WatchQueue {
    fn drop(&mut self) {
        // Remove undelivered events from the pending gauge.
        self.take();
    }
}

/// Encodes each event once for all watches that receive it.
#[derive(Default)]
pub(crate) struct EventEncoder {
    revision: i64,
    /// Cached encodings of this revision's events, without and with `prev_kv`.
    events: Vec<[Option<Bytes>; 2]>,
}

impl WatchSink<Arc<WatchQueue>> for EventEncoder {
    fn on_events(
        &mut self,
        watch: WatchKey,
        to: &Watcher,
        revision: &Revision,
        indexes: &[usize],
    ) -> bool {
        if self.revision != revision.revision {
            self.revision = revision.revision;
            self.events.clear();
            self.events.resize(revision.events.len(), [None, None]);
        }
        let prev = to.prev_kv;
        let is_guest = to.queue.is_guest.load(Ordering::SeqCst);
        let is_shown = |i: &&usize| !is_guest || to.queue.shows(&revision.events.event_at(**i));
        let encoded = indexes.iter().filter(is_shown).map(|&i| {
            let cached = &mut self.events[i][usize::from(prev)];
            cached.get_or_insert_with(|| encode(&revision.events.event_at(i), prev)).clone()
        });
        let mut events: Vec<Bytes> = encoded.collect();
        events.retain(|event| !event.is_empty());
        events.is_empty()
            || to.queue.push(QueueItem::Events { watch, revision: revision.revision, events })
    }

    fn on_lagged(&mut self, watch: WatchKey, to: &Watcher, next: i64) {
        to.queue.push(QueueItem::Behind { watch, next });
    }
}

/// Returns no bytes for an event that clients must not see.
fn encode(event: &Event, with_prev_kv: bool) -> Bytes {
    if znodes::is_hidden(&event.kv.key) {
        return Bytes::new();
    }
    convert::event(event, with_prev_kv).encode_to_vec().into()
}
