//! One Watch stream: its watches and responses.

use super::hub::{Item, Queue, Watcher};
use crate::etcd::Etcd;
use crate::{convert, error};
use bytes::{BufMut, Bytes, BytesMut};
use prost::Message;
use prost::encoding::{encode_varint, encoded_len_varint};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};
use synod_etcd_proto::etcdserverpb as pb;
use synod_http::Mistake;
use synod_mvcc::{Error, KeyRange, Right, WatchKey};
use tokio::sync::mpsc;
use tonic::Status;

/// Bytes of history read per step for a lagging watch.
const HISTORY_BYTES: usize = 512 << 10;
/// Bytes of events batched into one response.
const ANSWER_BYTES: usize = 512 << 10;
/// Limits per stream on the number of watches and the total size of their keys.
const WATCHES_MAX: usize = 100_000;
const WATCHED_BYTES_MAX: usize = 32 << 20;
/// Interval of leader checks for streams that require a leader.
const LEADER_EVERY: Duration = Duration::from_millis(500);

/// An encoded response, or the error that ends the stream.
pub(crate) type Answer = Result<Bytes, Status>;

struct Watch {
    /// Handler of the cell that owns the range.
    door: Etcd,
    key: WatchKey,
    range: KeyRange,
    no_put: bool,
    no_delete: bool,
    prev_kv: bool,
    fragment: bool,
    progress: bool,
    last_sent: Instant,
    /// Next revision needed, while the watch lags behind the hub.
    behind: Option<i64>,
}

/// The task of one stream. It ends when the client disconnects or the server stops.
pub(crate) struct WatchStream {
    door: Etcd,
    queue: Arc<Queue>,
    watches: BTreeMap<i64, Watch>,
    ids: BTreeMap<WatchKey, i64>,
    /// Total size of all watched range keys.
    watched_bytes: usize,
    next_id: i64,
    out: mpsc::Sender<Answer>,
    wants_leader: bool,
    /// Auth revision at which the watches were last authorized.
    allowed_at: u64,
}

/// The client or the server is gone.
struct Gone;

impl WatchStream {
    pub fn new(door: Etcd, wants_leader: bool, out: mpsc::Sender<Answer>) -> WatchStream {
        let queue = Arc::new(door.new_queue());
        WatchStream {
            door,
            queue,
            watches: BTreeMap::new(),
            ids: BTreeMap::new(),
            watched_bytes: 0,
            next_id: 0,
            out,
            wants_leader,
            allowed_at: 0,
        }
    }

    /// Serves until either side ends.
    pub async fn run(mut self, mut requests: mpsc::Receiver<pb::WatchRequest>) {
        let _ = self.serve(&mut requests).await;
        for watch in self.watches.values() {
            watch.door.hub().leave(watch.key);
        }
    }

    async fn serve(&mut self, requests: &mut mpsc::Receiver<pb::WatchRequest>) -> Result<(), Gone> {
        let progress_every = Duration::from_millis(self.door.config().progress_ms.max(10));
        let mut progress = tokio::time::interval(progress_every.min(Duration::from_secs(600)));
        let mut leader = tokio::time::interval(LEADER_EVERY);
        let queue = self.queue.clone();
        let mut changes = self.door.changes();
        loop {
            let behind = self.watches.values().any(|w| w.behind.is_some());
            tokio::select! {
                request = requests.recv() => match request {
                    Some(request) => self.take(request).await?,
                    None => return Err(Gone),
                },
                () = queue.notify.notified() => self.deliver().await?,
                Ok(()) = changes.changed() => {
                    self.leave_forbidden().await?;
                    self.leave_other_cells().await?;
                }
                () = std::future::ready(()), if behind => self.catch_up().await?,
                _ = progress.tick() => self.tell_progress(progress_every).await?,
                _ = leader.tick(), if self.wants_leader => {
                    if self.door.has_lost_leader() {
                        let _ = self.out.send(Err(error::no_leader())).await;
                        return Err(Gone);
                    }
                }
                () = self.out.closed() => return Err(Gone),
            }
        }
    }

    async fn send(&mut self, response: pb::WatchResponse) -> Result<(), Gone> {
        self.out.send(Ok(response.encode_to_vec().into())).await.map_err(|_| Gone)
    }

    async fn take(&mut self, request: pb::WatchRequest) -> Result<(), Gone> {
        use pb::watch_request::RequestUnion;
        match request.request_union {
            Some(RequestUnion::CreateRequest(create)) => self.create(create).await,
            Some(RequestUnion::CancelRequest(cancel)) => {
                // Deliver queued events before the cancellation.
                self.deliver().await?;
                self.cancel(cancel.watch_id, 0, None).await
            }
            Some(RequestUnion::ProgressRequest(_)) => {
                let keys: Vec<WatchKey> = self.watches.values().map(|w| w.key).collect();
                // Watches in different cells have no common revision to report.
                if self.all_in_one() {
                    let note = |revision| self.queue.push(Item::Progress { revision });
                    self.first_door().hub().progress(&keys, note);
                }
                Ok(())
            }
            None => Ok(()),
        }
    }

    /// Returns the handler of the first watch, or else that of the stream.
    fn first_door(&self) -> &Etcd {
        self.watches.values().next().map_or(&self.door, |watch| &watch.door)
    }

    fn all_in_one(&self) -> bool {
        let cell = self.first_door().handle().cell();
        self.watches.values().all(|watch| watch.door.handle().cell() == cell)
    }

    async fn refuse_creation(&mut self, why: &str) -> Result<(), Gone> {
        let response = pb::WatchResponse {
            header: Some(self.door.header_now()),
            watch_id: -1,
            created: true,
            canceled: true,
            cancel_reason: why.to_owned(),
            ..Default::default()
        };
        self.send(response).await
    }

    async fn create(&mut self, mut r: pb::WatchCreateRequest) -> Result<(), Gone> {
        if r.key.is_empty() {
            // As in etcd, an empty key means the smallest key.
            r.key = Bytes::from_static(&[0]);
        }
        let bounded = !r.range_end.is_empty() && r.range_end[..] != [0];
        if bounded && r.range_end <= r.key {
            return self.refuse_creation("mvcc: watcher range is empty").await;
        }
        let watched_bytes = self.watched_bytes + r.key.len() + r.range_end.len();
        if self.watches.len() >= WATCHES_MAX || watched_bytes > WATCHED_BYTES_MAX {
            let why = format!(
                "synod: a stream has at most {WATCHES_MAX} watches, with {} MiB of keys",
                WATCHED_BYTES_MAX >> 20
            );
            return self.refuse_creation(&why).await;
        }
        // Copies, because a slice would keep the whole request in memory.
        let range = KeyRange {
            key: Bytes::copy_from_slice(&r.key),
            end: Bytes::copy_from_slice(&r.range_end),
        };
        let door = match self.door.of_range(&range) {
            Ok(other) => other.unwrap_or_else(|| self.door.clone()),
            Err(refused) => return self.refuse_creation(refused.message()).await,
        };
        if let Err(refused) = door.permit(&range, Right::Read) {
            return self.refuse_creation(refused.message()).await;
        }
        if r.start_revision < 0 {
            return self.refuse_creation("mvcc: negative start revision").await;
        }
        let id = match r.watch_id {
            0 => {
                while self.watches.contains_key(&self.next_id) {
                    self.next_id += 1;
                }
                self.next_id += 1;
                self.next_id - 1
            }
            id if self.watches.contains_key(&id) => {
                return self
                    .refuse_creation("mvcc: duplicate watch ID provided on the WatchStream")
                    .await;
            }
            id => id,
        };
        let header = door.header_now();
        let next = if r.start_revision == 0 { header.revision + 1 } else { r.start_revision };
        if next < door.handle().published().compacted() {
            self.door.note_mistake(Mistake::Compacted, "Watch/Watch", &r.key, Duration::ZERO);
        }
        let key = door.hub().new_key();
        let filtered = |f: pb::watch_create_request::FilterType| r.filters.contains(&f.into());
        let watch = Watch {
            door,
            key,
            no_put: filtered(pb::watch_create_request::FilterType::Noput),
            no_delete: filtered(pb::watch_create_request::FilterType::Nodelete),
            range,
            prev_kv: r.prev_kv,
            fragment: r.fragment,
            progress: r.progress_notify,
            last_sent: Instant::now(),
            behind: Some(next),
        };
        self.watches.insert(id, watch);
        self.watched_bytes = watched_bytes;
        self.ids.insert(key, id);
        let created = pb::WatchResponse {
            header: Some(header),
            watch_id: id,
            created: true,
            ..Default::default()
        };
        self.send(created).await?;
        self.try_join(id);
        Ok(())
    }

    /// Tries to register a watch with the hub, which rejects it if it lags too far.
    fn try_join(&mut self, id: i64) {
        let Some(w) = self.watches.get_mut(&id) else { return };
        let Some(next) = w.behind else { return };
        if next <= w.door.handle().published().compacted() {
            // The hub may still hold this revision or its previous values in memory, but the
            // response must not depend on that.
            return;
        }
        let watcher = Watcher {
            queue: self.queue.clone(),
            range: w.range.clone(),
            next,
            no_put: w.no_put,
            no_delete: w.no_delete,
            prev_kv: w.prev_kv,
        };
        match w.door.hub().join(w.key, watcher) {
            Ok(()) => w.behind = None,
            // Items queued during the attempt count as delivered.
            Err(watcher) => w.behind = Some(watcher.next),
        }
    }

    async fn cancel(&mut self, id: i64, compacted: i64, why: Option<&str>) -> Result<(), Gone> {
        let Some(watch) = self.watches.remove(&id) else { return Ok(()) };
        watch.door.hub().leave(watch.key);
        self.ids.remove(&watch.key);
        self.watched_bytes -= watch.range.key.len() + watch.range.end.len();
        let mut header = watch.door.header_now();
        if compacted > 0 {
            header.revision = 0;
        }
        let response = pb::WatchResponse {
            header: Some(header),
            watch_id: id,
            canceled: true,
            compact_revision: compacted,
            cancel_reason: why.unwrap_or_default().to_owned(),
            ..Default::default()
        };
        self.send(response).await
    }

    /// Cancels watches whose range has moved to another cell or now spans several. Watching again
    /// gives the client more detail.
    async fn leave_other_cells(&mut self) -> Result<(), Gone> {
        let mut gone = Vec::new();
        for (id, watch) in &self.watches {
            let cell = |door: &Etcd| door.handle().cell();
            match self.door.of_range(&watch.range) {
                Ok(other) if cell(other.as_ref().unwrap_or(&self.door)) == cell(&watch.door) => {}
                Ok(_) => gone.push((*id, "synod: the keys lie in another cell now".to_owned())),
                Err(why) => gone.push((*id, why.message().to_owned())),
            }
        }
        for (id, why) in gone {
            self.deliver().await?;
            self.cancel(id, 0, Some(&why)).await?;
        }
        Ok(())
    }

    /// Cancels watches that the caller is no longer permitted to have.
    async fn leave_forbidden(&mut self) -> Result<(), Gone> {
        let revision = self.door.users().revision;
        if std::mem::replace(&mut self.allowed_at, revision) == revision {
            return Ok(());
        }
        let refused = |w: &Watch| w.door.permit(&w.range, Right::Read).err();
        let all = self.watches.iter().filter_map(|(id, w)| Some((*id, refused(w)?)));
        for (id, why) in all.collect::<Vec<_>>() {
            self.cancel(id, 0, Some(why.message())).await?;
        }
        Ok(())
    }

    /// Sends the queued items, batching consecutive revisions of the same watch.
    async fn deliver(&mut self) -> Result<(), Gone> {
        self.leave_forbidden().await?;
        let mut items = self.queue.take().into_iter().peekable();
        while let Some(item) = items.next() {
            match item {
                Item::Progress { revision } => {
                    let door = self.first_door();
                    let header = door.header(revision, door.handle().term());
                    let note = pb::WatchResponse {
                        header: Some(header),
                        watch_id: -1,
                        ..Default::default()
                    };
                    self.send(note).await?;
                }
                Item::Behind { watch, next } => {
                    if let Some(w) = self.ids.get(&watch).and_then(|id| self.watches.get_mut(id)) {
                        w.behind = Some(next);
                    }
                }
                Item::Events { watch, mut revision, mut events } => {
                    let mut bytes: usize = events.iter().map(Bytes::len).sum();
                    while let Some(Item::Events { watch: w, revision: r, events: more }) = items
                        .next_if(|i| matches!(i, Item::Events { watch: w, .. } if *w == watch && bytes < ANSWER_BYTES))
                    {
                        debug_assert!(w == watch && r > revision);
                        revision = r;
                        bytes += more.iter().map(Bytes::len).sum::<usize>();
                        events.extend(more);
                    }
                    self.send_events(watch, revision, events).await?;
                }
            }
        }
        Ok(())
    }

    async fn send_events(
        &mut self,
        key: WatchKey,
        revision: i64,
        events: Vec<Bytes>,
    ) -> Result<(), Gone> {
        let Some(&id) = self.ids.get(&key) else { return Ok(()) };
        let Some(watch) = self.watches.get_mut(&id) else { return Ok(()) };
        watch.last_sent = Instant::now();
        let most = if watch.fragment { self.door.config().request_bytes_max } else { usize::MAX };
        // The header carries the revision of the last event. The store may be further ahead.
        let header = watch.door.header(revision, watch.door.handle().term());
        let mut from = 0;
        while from < events.len() {
            let mut to = from;
            let mut bytes = 0;
            while to < events.len() && (to == from || bytes + events[to].len() + 8 <= most) {
                bytes += events[to].len() + 8;
                to += 1;
            }
            let answer = encode_answer(&header, id, to < events.len(), &events[from..to]);
            self.out.send(Ok(answer)).await.map_err(|_| Gone)?;
            from = to;
        }
        Ok(())
    }

    /// Reads one chunk of history for each lagging watch.
    async fn catch_up(&mut self) -> Result<(), Gone> {
        // Events queued before a watch fell behind go first.
        self.deliver().await?;
        let ids: Vec<i64> =
            self.watches.iter().filter(|(_, w)| w.behind.is_some()).map(|(id, _)| *id).collect();
        for id in ids {
            self.try_join(id);
            self.deliver().await?;
            let Some((watch, next)) =
                self.watches.get(&id).and_then(|w| w.behind.map(|next| (w, next)))
            else {
                continue;
            };
            let published = watch.door.handle().published();
            let (range, prev) = (watch.range.clone(), watch.prev_kv);
            let (to, compacted) = (published.revision(), published.compacted());
            let read = tokio::task::spawn_blocking(move || {
                published.history(next, to, &range, HISTORY_BYTES, prev)
            });
            match read.await {
                Ok(Ok(Ok(history))) => self.send_history(id, history, compacted).await?,
                Ok(Ok(Err(Error::Compacted))) => {
                    let door = self.watches.get(&id).map_or(&self.door, |watch| &watch.door);
                    let compacted = door.handle().published().compacted();
                    // As in etcd, the compacted revision is the only reason given.
                    self.cancel(id, compacted, None).await?;
                }
                Ok(Ok(Err(e))) => {
                    let why = error::of(e);
                    self.cancel(id, 0, Some(why.message())).await?;
                }
                Ok(Err(e)) => {
                    let _ = self.out.send(Err(error::of(e))).await;
                    return Err(Gone);
                }
                Err(_) => return Err(Gone),
            }
        }
        Ok(())
    }

    async fn send_history(
        &mut self,
        id: i64,
        history: synod_mvcc::History,
        compacted: i64,
    ) -> Result<(), Gone> {
        let Some(watch) = self.watches.get_mut(&id) else { return Ok(()) };
        watch.behind = Some(history.next_revision);
        let (key, prev) = (watch.key, watch.prev_kv);
        let (no_put, no_delete) = (watch.no_put, watch.no_delete);
        let mut events = Vec::new();
        let mut revision = 0;
        for r in &history.revisions {
            revision = r.revision;
            let wanted = r.events.iter().filter(|e| !(if e.deleted { no_delete } else { no_put }));
            // Previous values at the compacted revision are gone.
            let prev = prev && r.revision > compacted;
            events.extend(wanted.map(|e| Bytes::from(convert::event(e, prev).encode_to_vec())));
        }
        if !events.is_empty() {
            self.send_events(key, revision, events).await?;
        }
        Ok(())
    }

    /// Sends progress notifications to idle watches that requested them.
    async fn tell_progress(&mut self, every: Duration) -> Result<(), Gone> {
        let idle: Vec<(i64, WatchKey, Etcd)> = self
            .watches
            .iter()
            .filter(|(_, w)| w.progress && w.behind.is_none() && w.last_sent.elapsed() >= every / 2)
            .map(|(id, w)| (*id, w.key, w.door.clone()))
            .collect();
        for (id, key, door) in idle {
            // Read the revision before flushing the queue, so that the notification cannot overtake
            // an event.
            let Some(revision) = door.hub().progress_of(key) else { continue };
            self.deliver().await?;
            let header = door.header(revision, door.handle().term());
            let note =
                pb::WatchResponse { header: Some(header), watch_id: id, ..Default::default() };
            self.send(note).await?;
        }
        Ok(())
    }
}

/// Builds a response from pre-encoded events.
fn encode_answer(header: &pb::ResponseHeader, id: i64, fragment: bool, events: &[Bytes]) -> Bytes {
    const EVENTS_TAG: u64 = 11 << 3 | 2;
    let head =
        pb::WatchResponse { header: Some(*header), watch_id: id, fragment, ..Default::default() };
    let size = |e: &Bytes| 1 + encoded_len_varint(e.len() as u64) + e.len();
    let total = head.encoded_len() + events.iter().map(size).sum::<usize>();
    let mut out = BytesMut::with_capacity(total);
    // Cannot fail: the buffer is sized for the whole response.
    let _ = head.encode(&mut out);
    for event in events {
        encode_varint(EVENTS_TAG, &mut out);
        encode_varint(event.len() as u64, &mut out);
        out.put_slice(event);
    }
    out.freeze()
}
