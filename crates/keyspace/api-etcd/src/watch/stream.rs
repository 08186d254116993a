//! One Watch stream: its watches and responses.

use super::hub::{QueueItem, WatchQueue, Watcher};
use crate::handler::EtcdApi;
use crate::{convert, error, guests, znodes};
use bytes::{BufMut, Bytes, BytesMut};
use prost::Message;
use prost::encoding::{encode_varint, encoded_len_varint};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};
use synod_api_proto::etcdserverpb as pb;
use synod_http::ClientError;
use synod_kv_state::{Error, KeyPermission, KeyRange, WatchKey};
use tokio::sync::mpsc;
use tonic::Status;

/// Bytes of history read per step for a lagging watch.
const HISTORY_CHUNK_BYTES: usize = 512 << 10;
/// Bytes of events batched into one response.
const RESPONSE_BATCH_BYTES: usize = 512 << 10;
/// Limits per stream on the number of watches and the total size of their keys.
const WATCHES_MAX: usize = 100_000;
const WATCHED_BYTES_MAX: usize = 32 << 20;
/// Interval of leader checks for streams that require a leader.
const LEADER_CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// An encoded response, or the error that ends the stream.
pub(crate) type EncodedResponse = Result<Bytes, Status>;

struct Watch {
    /// Handler of the cell that owns the range.
    api: EtcdApi,
    key: WatchKey,
    range: KeyRange,
    no_put: bool,
    no_delete: bool,
    prev_kv: bool,
    fragment: bool,
    progress: bool,
    last_sent: Instant,
    /// Next revision needed, while the watch lags behind the hub.
    catch_up_from: Option<i64>,
}

/// The task of one stream. It ends when the client disconnects or the server stops.
pub(crate) struct WatchStream {
    api: EtcdApi,
    queue: Arc<WatchQueue>,
    watches: BTreeMap<i64, Watch>,
    ids: BTreeMap<WatchKey, i64>,
    /// Includes every watch that lags, so that no step has to scan all watches.
    lagging: BTreeSet<i64>,
    /// Total size of all watched range keys.
    watched_bytes: usize,
    next_id: i64,
    out: mpsc::Sender<EncodedResponse>,
    requires_leader: bool,
    /// Auth revision at which the watches were last authorized.
    authorized_revision: u64,
}

/// The client or the server is gone.
struct Disconnected;

impl WatchStream {
    pub fn new(
        api: EtcdApi,
        requires_leader: bool,
        out: mpsc::Sender<EncodedResponse>,
    ) -> WatchStream {
        let queue = Arc::new(api.new_queue());
        WatchStream {
            api,
            queue,
            watches: BTreeMap::new(),
            ids: BTreeMap::new(),
            lagging: BTreeSet::new(),
            watched_bytes: 0,
            next_id: 0,
            out,
            requires_leader,
            authorized_revision: 0,
        }
    }

    /// Serves until either side ends.
    pub async fn run(mut self, mut requests: mpsc::Receiver<pb::WatchRequest>) {
        let _ = self.serve(&mut requests).await;
        for watch in self.watches.values() {
            watch.api.hub().leave(watch.key);
        }
    }

    async fn serve(
        &mut self,
        requests: &mut mpsc::Receiver<pb::WatchRequest>,
    ) -> Result<(), Disconnected> {
        let progress_interval = Duration::from_millis(self.api.config().progress_ms.max(10));
        let mut progress = tokio::time::interval(progress_interval.min(Duration::from_secs(600)));
        let mut leader = tokio::time::interval(LEADER_CHECK_INTERVAL);
        let queue = self.queue.clone();
        let mut changes = self.api.changes();
        loop {
            self.lagging
                .retain(|id| self.watches.get(id).is_some_and(|w| w.catch_up_from.is_some()));
            let is_lagging = !self.lagging.is_empty();
            tokio::select! {
                request = requests.recv() => match request {
                    Some(request) => self.handle_request(request).await?,
                    None => return Err(Disconnected),
                },
                () = queue.notify.notified() => self.deliver().await?,
                Ok(()) = changes.changed() => {
                    self.cancel_forbidden().await?;
                    self.cancel_moved().await?;
                }
                () = std::future::ready(()), if is_lagging => self.catch_up().await?,
                _ = progress.tick() => self.notify_progress(progress_interval).await?,
                _ = leader.tick(), if self.requires_leader => {
                    if self.api.has_lost_leader() {
                        let _ = self.out.send(Err(error::no_leader())).await;
                        return Err(Disconnected);
                    }
                }
                () = self.out.closed() => return Err(Disconnected),
            }
        }
    }

    async fn send(&mut self, response: pb::WatchResponse) -> Result<(), Disconnected> {
        self.out.send(Ok(response.encode_to_vec().into())).await.map_err(|_| Disconnected)
    }

    async fn handle_request(&mut self, request: pb::WatchRequest) -> Result<(), Disconnected> {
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
                if self.is_single_cell() {
                    let push_progress =
                        |revision| self.queue.push(QueueItem::Progress { revision });
                    self.first_api().hub().progress(&keys, push_progress);
                }
                Ok(())
            }
            None => Ok(()),
        }
    }

    /// Returns the handler of the first watch, or else that of the stream.
    fn first_api(&self) -> &EtcdApi {
        self.watches.values().next().map_or(&self.api, |watch| &watch.api)
    }

    fn is_single_cell(&self) -> bool {
        let cell = self.first_api().handle().cell();
        self.watches.values().all(|watch| watch.api.handle().cell() == cell)
    }

    async fn reject_create(&mut self, reason: &str) -> Result<(), Disconnected> {
        let response = pb::WatchResponse {
            header: Some(self.api.current_header()),
            watch_id: -1,
            created: true,
            canceled: true,
            cancel_reason: reason.to_owned(),
            ..Default::default()
        };
        self.send(response).await
    }

    /// Checks that the caller may watch a range. A guest's wide range is filtered instead.
    fn permit(&self, api: &EtcdApi, range: &KeyRange) -> Result<(), Status> {
        if guests::must_narrow(&api.users(), range) {
            self.queue.limit_to_guest();
            return Ok(());
        }
        api.check_permission(range, KeyPermission::Read)
    }

    async fn create(&mut self, mut r: pb::WatchCreateRequest) -> Result<(), Disconnected> {
        if r.key.is_empty() {
            // As in etcd, an empty key means the smallest key.
            r.key = Bytes::from_static(&[0]);
        }
        let bounded = !r.range_end.is_empty() && r.range_end[..] != [0];
        if bounded && r.range_end <= r.key {
            return self.reject_create("mvcc: watcher range is empty").await;
        }
        let watched_bytes = self.watched_bytes + r.key.len() + r.range_end.len();
        if self.watches.len() >= WATCHES_MAX || watched_bytes > WATCHED_BYTES_MAX {
            let reason = format!(
                "synod: a stream is limited to {WATCHES_MAX} watches and {} MiB of watched keys",
                WATCHED_BYTES_MAX >> 20
            );
            return self.reject_create(&reason).await;
        }
        // Copies, because a slice would keep the whole request in memory.
        let range = KeyRange {
            key: Bytes::copy_from_slice(&r.key),
            end: Bytes::copy_from_slice(&r.range_end),
        };
        let api = match self.api.route_range(&range).await {
            Ok(other) => other.unwrap_or_else(|| self.api.clone()),
            Err(rejection) => return self.reject_create(rejection.message()).await,
        };
        if let Err(rejection) = self.permit(&api, &range) {
            return self.reject_create(rejection.message()).await;
        }
        if r.start_revision < 0 {
            return self.reject_create("mvcc: negative start revision").await;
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
                    .reject_create("mvcc: duplicate watch ID provided on the WatchStream")
                    .await;
            }
            id => id,
        };
        let header = api.current_header();
        let next = if r.start_revision == 0 { header.revision + 1 } else { r.start_revision };
        if next < api.handle().published().compacted() {
            self.api.record_misuse(ClientError::Compacted, "Watch/Watch", &r.key, Duration::ZERO);
        }
        let key = api.hub().new_key();
        let has_filter = |f: pb::watch_create_request::FilterType| r.filters.contains(&f.into());
        let watch = Watch {
            api,
            key,
            no_put: has_filter(pb::watch_create_request::FilterType::Noput),
            no_delete: has_filter(pb::watch_create_request::FilterType::Nodelete),
            range,
            prev_kv: r.prev_kv,
            fragment: r.fragment,
            progress: r.progress_notify,
            last_sent: Instant::now(),
            catch_up_from: Some(next),
        };
        self.watches.insert(id, watch);
        self.lagging.insert(id);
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
        let Some(next) = w.catch_up_from else { return };
        if next <= w.api.handle().published().compacted() {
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
        match w.api.hub().join(w.key, watcher) {
            Ok(()) => w.catch_up_from = None,
            // Items queued during the attempt count as delivered.
            Err(watcher) => w.catch_up_from = Some(watcher.next),
        }
    }

    async fn cancel(
        &mut self,
        id: i64,
        compacted: i64,
        reason: Option<&str>,
    ) -> Result<(), Disconnected> {
        let Some(watch) = self.watches.remove(&id) else { return Ok(()) };
        watch.api.hub().leave(watch.key);
        self.ids.remove(&watch.key);
        self.watched_bytes -= watch.range.key.len() + watch.range.end.len();
        let mut header = watch.api.current_header();
        if compacted > 0 {
            header.revision = 0;
        }
        let response = pb::WatchResponse {
            header: Some(header),
            watch_id: id,
            canceled: true,
            compact_revision: compacted,
            cancel_reason: reason.unwrap_or_default().to_owned(),
            ..Default::default()
        };
        self.send(response).await
    }

    /// Cancels watches whose range has moved to another cell or now spans several. Watching again
    /// gives the client more detail.
    async fn cancel_moved(&mut self) -> Result<(), Disconnected> {
        let mut moved = Vec::new();
        for (id, watch) in &self.watches {
            let cell = |api: &EtcdApi| api.handle().cell();
            match self.api.route_range(&watch.range).await {
                Ok(other) if cell(other.as_ref().unwrap_or(&self.api)) == cell(&watch.api) => {}
                Ok(_) => moved.push((*id, "synod: the keys have moved to another cell".to_owned())),
                Err(reason) => moved.push((*id, reason.message().to_owned())),
            }
        }
        for (id, reason) in moved {
            self.deliver().await?;
            self.cancel(id, 0, Some(&reason)).await?;
        }
        Ok(())
    }

    /// Cancels watches that the caller is no longer permitted to have.
    async fn cancel_forbidden(&mut self) -> Result<(), Disconnected> {
        let revision = self.api.users().revision;
        if std::mem::replace(&mut self.authorized_revision, revision) == revision {
            return Ok(());
        }
        let rejection = |w: &Watch| self.permit(&w.api, &w.range).err();
        let forbidden = self.watches.iter().filter_map(|(id, w)| Some((*id, rejection(w)?)));
        for (id, reason) in forbidden.collect::<Vec<_>>() {
            self.cancel(id, 0, Some(reason.message())).await?;
        }
        Ok(())
    }

    /// Sends the queued items, batching consecutive revisions of the same watch.
    async fn deliver(&mut self) -> Result<(), Disconnected> {
        self.cancel_forbidden().await?;
        let mut items = self.queue.take().into_iter().peekable();
        while let Some(item) = items.next() {
            match item {
                QueueItem::Progress { revision } => {
                    let api = self.first_api();
                    let header = api.header(revision, api.handle().term());
                    let notification = pb::WatchResponse {
                        header: Some(header),
                        watch_id: -1,
                        ..Default::default()
                    };
                    self.send(notification).await?;
                }
                QueueItem::Behind { watch, next } => {
                    if let Some(&id) = self.ids.get(&watch)
                        && let Some(w) = self.watches.get_mut(&id)
                    {
                        w.catch_up_from = Some(next);
                        self.lagging.insert(id);
                    }
                }
                QueueItem::Events { watch, mut revision, mut events } => {
                    let mut bytes: usize = events.iter().map(Bytes::len).sum();
                    while let Some(QueueItem::Events { watch: w, revision: r, events: batch }) = items
                        .next_if(|i| matches!(i, QueueItem::Events { watch: w, .. } if *w == watch && bytes < RESPONSE_BATCH_BYTES))
                    {
                        debug_assert!(w == watch && r > revision);
                        revision = r;
                        bytes += batch.iter().map(Bytes::len).sum::<usize>();
                        events.extend(batch);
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
        mut events: Vec<Bytes>,
    ) -> Result<(), Disconnected> {
        let Some(&id) = self.ids.get(&key) else { return Ok(()) };
        let Some(watch) = self.watches.get_mut(&id) else { return Ok(()) };
        watch.last_sent = Instant::now();
        // The hub encodes an event once for all watches, whoever their callers are.
        if let Some(viewer) = watch.api.keyspace().viewer_of(&watch.range) {
            events = events.into_iter().map(|event| convert::shown_event(&viewer, event)).collect();
        }

        let max_bytes =
            if watch.fragment { self.api.config().request_bytes_max } else { usize::MAX };
        // The header carries the revision of the last event. The store may be further ahead.
        let header = watch.api.header(revision, watch.api.handle().term());
        let mut from = 0;
        while from < events.len() {
            let mut to = from;
            let mut bytes = 0;
            while to < events.len() && (to == from || bytes + events[to].len() + 8 <= max_bytes) {
                bytes += events[to].len() + 8;
                to += 1;
            }
            let encoded = encode_response(&header, id, to < events.len(), &events[from..to]);
            self.out.send(Ok(encoded)).await.map_err(|_| Disconnected)?;
            from = to;
        }
        Ok(())
    }

    /// Reads one chunk of history for each lagging watch.
    async fn catch_up(&mut self) -> Result<(), Disconnected> {
        // Events queued before a watch fell behind go first.
        self.deliver().await?;
        for id in self.lagging.clone() {
            self.try_join(id);
            self.deliver().await?;
            let Some((watch, next)) =
                self.watches.get(&id).and_then(|w| w.catch_up_from.map(|next| (w, next)))
            else {
                continue;
            };
            let published = watch.api.handle().published();
            let range = watch.range.clone();
            let prev = watch.prev_kv;
            let to = published.revision();
            let compacted = published.compacted();
            let read = synod_task::spawn_blocking(move || {
                published.history(next, to, &range, HISTORY_CHUNK_BYTES, prev)
            });
            match read.await {
                Ok(Ok(Ok(history))) => self.send_history(id, history, compacted).await?,
                Ok(Ok(Err(Error::Compacted))) => {
                    let api = self.watches.get(&id).map_or(&self.api, |watch| &watch.api);
                    let compacted = api.handle().published().compacted();
                    // As in etcd, the compacted revision is the only reason given.
                    self.cancel(id, compacted, None).await?;
                }
                Ok(Ok(Err(e))) => {
                    let reason = error::to_status(e);
                    self.cancel(id, 0, Some(reason.message())).await?;
                }
                Ok(Err(e)) => {
                    let _ = self.out.send(Err(error::to_status(e))).await;
                    return Err(Disconnected);
                }
                Err(_) => return Err(Disconnected),
            }
        }
        Ok(())
    }

    async fn send_history(
        &mut self,
        id: i64,
        history: synod_kv_state::HistoryPage,
        compacted: i64,
    ) -> Result<(), Disconnected> {
        let Some(watch) = self.watches.get_mut(&id) else { return Ok(()) };
        watch.catch_up_from = Some(history.next_revision);
        let key = watch.key;
        let prev = watch.prev_kv;
        let no_put = watch.no_put;
        let no_delete = watch.no_delete;
        let mut events = Vec::new();
        let mut revision = 0;
        for r in &history.revisions {
            revision = r.revision;
            let matching =
                r.events.iter().filter(|e| !(if e.deleted { no_delete } else { no_put }));
            let matching =
                matching.filter(|e| !znodes::is_hidden(&e.kv.key) && self.queue.shows(e));
            // Previous values at the compacted revision are gone.
            let prev = prev && r.revision > compacted;
            events.extend(matching.map(|e| Bytes::from(convert::event(e, prev).encode_to_vec())));
        }
        if !events.is_empty() {
            self.send_events(key, revision, events).await?;
        }
        Ok(())
    }

    /// Sends progress notifications to idle watches that requested them.
    async fn notify_progress(&mut self, interval: Duration) -> Result<(), Disconnected> {
        let idle: Vec<(i64, WatchKey, EtcdApi)> = self
            .watches
            .iter()
            .filter(|(_, w)| {
                w.progress && w.catch_up_from.is_none() && w.last_sent.elapsed() >= interval / 2
            })
            .map(|(id, w)| (*id, w.key, w.api.clone()))
            .collect();
        for (id, key, api) in idle {
            // Read the revision before flushing the queue, so that the notification cannot overtake
            // an event.
            let Some(revision) = api.hub().progress_of(key) else { continue };
            self.deliver().await?;
            let header = api.header(revision, api.handle().term());
            let notification =
                pb::WatchResponse { header: Some(header), watch_id: id, ..Default::default() };
            self.send(notification).await?;
        }
        Ok(())
    }
}

/// Builds a response from pre-encoded events.
fn encode_response(
    header: &pb::ResponseHeader,
    id: i64,
    fragment: bool,
    events: &[Bytes],
) -> Bytes {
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
