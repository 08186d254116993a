//! Small files and their client-side cache.

use crate::backoff::jittered;
use crate::session::SessionShared;
use crate::{Client, Error, ErrorKind, Sequencer};
use bytes::Bytes;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;
use synod_api_proto::synod::v1;
use synod_api_proto::synod::v1::file_client::FileClient;
use synod_api_proto::synod::v1::file_event::Kind as EventKind;
use synod_kv_coordination::file::{
    CacheKey, CacheKeyKind, CacheLimits, CacheStats, CachedValue, Child, Expect, FileCache,
    FilePath, FillId, Node, Registration, SECRET_HEADER,
};
use synod_task::BoxFuture;
use tonic::metadata::MetadataValue;
use tonic::{Request, Status, Streaming};

/// Delay before reopening a stream.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// Interval at which a stream checks whether the client has failed over.
const FAILOVER_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum registrations released per call.
const RELEASE_BATCH_SIZE: usize = 128;

/// Options for writing a file.
#[derive(Clone, Debug, Default)]
pub struct SetOptions {
    /// Precondition. A mismatch returns [`Error::Changed`].
    pub expect: Expect,
    /// Creates a node that is deleted when the session ends.
    pub ephemeral: bool,
    /// Creates missing parent nodes.
    pub parents: bool,
    /// Write only while the holder of this sequencer holds its lock.
    pub sequencer: Option<Sequencer>,
    /// Time to wait for other clients' caches before failing with [`Error::Cached`]. Millisecond
    /// resolution, at most a minute; defaults to 15 s.
    pub wait: Option<Duration>,
}

/// A cluster's files, read through a coherent cache: a read reflects every write that completed
/// before it began. Ephemeral nodes, and listings that contain one, are never cached.
pub struct Files {
    shared: Arc<Shared>,
    listener: tokio::task::JoinHandle<()>,
}

struct Shared {
    client: Client,
    session: i64,
    /// Tracks whether the session is safe.
    session_state: Arc<SessionShared>,
    cache: Mutex<FileCache>,
}

/// An in-flight read. Dropping it discards the response.
struct FillGuard<'a> {
    shared: &'a Shared,
    fill: FillId,
    key: CacheKey,
}

impl Drop for FillGuard<'_> {
    fn drop(&mut self) {
        self.shared.cache().finish_fill(self.fill, self.key.clone(), None, true);
    }
}

impl Shared {
    fn cache(&self) -> MutexGuard<'_, FileCache> {
        self.cache.lock().unwrap_or_else(|e| e.into_inner())
    }

    /// Releases cache registrations. If that fails, they end with the session, or a waiting writer
    /// invalidates them again.
    async fn release(&self, registrations: Vec<Registration>) {
        for batch in registrations.chunks(RELEASE_BATCH_SIZE) {
            let wire = |r: &Registration| v1::FileRegistration {
                path: r.object.path.to_string(),
                children: r.object.kind == CacheKeyKind::Children,
                registered: r.revision,
            };
            let registrations: Vec<_> = batch.iter().map(wire).collect();
            let release = v1::FileReleaseRequest { session: self.session, registrations };
            let release = |channel| {
                let release = release.clone();
                async move { FileClient::new(channel).release(release).await }
            };
            let _ = self.client.call_with_retry(release).await;
        }
    }

    /// Evicts the invalidated entry, then acknowledges by releasing its registration.
    fn invalidate(self: &Arc<Shared>, invalidation: v1::FileInvalidation) {
        let Some(r) = invalidation.registration else { return };
        let Ok(path) = r.path.parse() else { return };
        let object = if r.children { CacheKey::children(path) } else { CacheKey::contents(path) };
        let registration = self.cache().invalidate(&object, r.registered);
        let shared = self.clone();
        synod_task::spawn(async move { shared.release(vec![registration]).await });
    }

    /// Processes invalidations until the session ends.
    async fn listen(self: Arc<Shared>) {
        loop {
            let (number, channel) = self.client.endpoints.current();
            match self.read_invalidations(number, channel).await {
                Err(Error::SessionOver) => return self.cache().flush(),
                _ => tokio::time::sleep(jittered(RETRY_DELAY)).await,
            }
        }
    }

    /// Reads one invalidation stream until it ends or the client fails over.
    async fn read_invalidations(
        self: &Arc<Shared>,
        number: usize,
        channel: crate::Connection,
    ) -> Result<(), Error> {
        let client = &self.client;
        let request = v1::FileInvalidationsRequest { session: self.session };
        let opened = FileClient::new(channel).invalidations(request).await;
        let mut invalidations = client.record_outcome(number, opened)?.into_inner();
        loop {
            tokio::select! {
                notice = invalidations.message() => match client.record_outcome(number, notice)? {
                    Some(notice) => self.invalidate(notice),
                    None => return Ok(()),
                },
                () = wait_for_failover(client, number) => return Ok(()),
            }
        }
    }

    async fn fetch(&self, object: &CacheKey, cache_for: i64) -> Result<(CachedValue, i64), Error> {
        let path = object.path.to_string();
        if object.kind == CacheKeyKind::Contents {
            let get = |channel| {
                let get = v1::FileGetRequest { path: path.clone(), cache_for, lock: false };
                async move { FileClient::new(channel).get(get).await }
            };
            let response = self.client.call_with_retry(get).await?;
            return Ok((CachedValue::Node(response.node.map(node)), response.registered));
        }
        let list = |channel| {
            let list = v1::FileListRequest { path: path.clone(), cache_for, ..Default::default() };
            async move { FileClient::new(channel).max_decoding_message_size(8 << 20).list(list).await }
        };
        let response = self.client.call_with_retry(list).await?;
        let child =
            |c: v1::FileChild| Child { name: c.name, instance: c.instance, session: c.session };
        let children = response.children.into_iter().map(child).collect();
        Ok((CachedValue::Children(children), response.registered))
    }

    fn read(self: &Arc<Shared>, object: CacheKey) -> BoxFuture<'_, Result<CachedValue, Error>> {
        Box::pin(async move {
            if let Some(seen) = self.cache().get(&object, self.session_state.is_safe()) {
                return Ok(seen.clone());
            }
            if !self.session_state.is_safe() {
                return Ok(self.fetch(&object, 0).await?.0);
            }
            let fill = self.cache().begin_fill(object.clone());
            let fill_guard = FillGuard { shared: self, fill, key: object.clone() };
            let (seen, registered) = match self.fetch(&object, self.session).await {
                Err(Error::SessionOver) => self.fetch(&object, 0).await?,
                response => response?,
            };
            let response = (registered > 0).then(|| (registered, seen.clone()));
            let released =
                self.cache().finish_fill(fill, object, response, self.session_state.is_safe());
            drop(fill_guard);
            if !released.is_empty() {
                let shared = self.clone();
                synod_task::spawn(async move { shared.release(released).await });
            }
            Ok(seen)
        })
    }

    /// Releases our own cache entries for `path` so that they do not block our write.
    async fn evict_own(&self, path: &FilePath) {
        let parent = path.parent().map(CacheKey::children);
        let objects = std::iter::once(CacheKey::contents(path.clone())).chain(parent);
        let registrations: Vec<_> = {
            let mut cache = self.cache();
            objects.filter_map(|o| cache.forget(&o)).collect()
        };
        self.release(registrations).await;
    }
}

/// Waits until the client fails over from `endpoint`.
pub(crate) async fn wait_for_failover(client: &Client, endpoint: usize) {
    while client.endpoints.current().0 == endpoint {
        tokio::time::sleep(FAILOVER_POLL_INTERVAL).await;
    }
}

fn node(n: v1::FileNode) -> Node {
    Node {
        contents: n.contents,
        instance: n.instance,
        generation: n.generation,
        writes: n.writes,
        acl_generation: n.acl_generation,
        checksum: n.checksum,
        session: n.session,
    }
}

fn parse_path(text: &str) -> Result<FilePath, Error> {
    let invalid_path = |e| Error::Refused(Status::invalid_argument(format!("{text:?} is {e}")));
    text.parse().map_err(invalid_path)
}

impl Files {
    /// Creates a session's only cache. Two caches would release each other's registrations.
    pub(crate) fn new(
        client: Client,
        session: i64,
        session_state: Arc<SessionShared>,
        limits: CacheLimits,
    ) -> Files {
        let cache = Mutex::new(FileCache::new(limits));
        let shared = Arc::new(Shared { client, session, session_state, cache });
        let listener = synod_task::spawn(shared.clone().listen());
        Files { shared, listener }
    }

    /// Returns a node, or `None` if it does not exist.
    pub async fn get(&self, path: &str) -> Result<Option<Node>, Error> {
        match self.shared.read(CacheKey::contents(parse_path(path)?)).await? {
            CachedValue::Node(node) => Ok(node),
            CachedValue::Children(_) => Ok(None),
        }
    }

    /// Lists a node's children by name. The empty path is the root.
    pub async fn list(&self, path: &str) -> Result<Vec<Child>, Error> {
        match self.shared.read(CacheKey::children(parse_path(path)?)).await? {
            CachedValue::Children(children) => Ok(children),
            CachedValue::Node(_) => Ok(Vec::new()),
        }
    }

    /// Returns the fencing token of the node's lock holder (0 if unlocked), or `None` if the node
    /// does not exist. Always queries a server, because lock changes do not invalidate caches.
    pub async fn lock_generation(&self, path: &str) -> Result<Option<i64>, Error> {
        let path = parse_path(path)?.to_string();
        let get = |channel| {
            let get = v1::FileGetRequest { path: path.clone(), cache_for: 0, lock: true };
            async move { FileClient::new(channel).get(get).await }
        };
        let response = self.shared.client.call_with_retry(get).await?;
        Ok(response.node.map(|node| node.lock_generation))
    }

    /// Writes a node, creating it if needed, and returns its generation.
    pub async fn set(&self, path: &str, contents: impl Into<Bytes>) -> Result<i64, Error> {
        self.set_with(path, contents, SetOptions::default()).await
    }

    /// Like [`Files::set`], with options. The write is not retried: if no server responds, its
    /// outcome is unknown.
    pub async fn set_with(
        &self,
        path: &str,
        contents: impl Into<Bytes>,
        options: SetOptions,
    ) -> Result<i64, Error> {
        self.write(path, contents.into(), options, false).await
    }

    /// Writes a secret file, with its parents. A cluster that is not sealed stores it in clear text.
    /// Returns its generation, and whether it is sealed.
    pub async fn set_secret(
        &self,
        path: &str,
        contents: impl Into<Bytes>,
    ) -> Result<(i64, bool), Error> {
        let options = SetOptions { parents: true, ..SetOptions::default() };
        self.set_secret_with(path, contents, options).await
    }

    /// Like [`Files::set_secret`], with options.
    pub async fn set_secret_with(
        &self,
        path: &str,
        contents: impl Into<Bytes>,
        options: SetOptions,
    ) -> Result<(i64, bool), Error> {
        let contents = contents.into();
        match self.write(path, contents.clone(), options.clone(), true).await {
            Err(error) if error.kind() == ErrorKind::NotSealed => {
                Ok((self.write(path, contents, options, false).await?, false))
            }
            written => Ok((written?, true)),
        }
    }

    fn write<'a>(
        &'a self,
        path: &'a str,
        contents: Bytes,
        options: SetOptions,
        is_secret: bool,
    ) -> BoxFuture<'a, Result<i64, Error>> {
        Box::pin(async move {
            self.shared.evict_own(&parse_path(path)?).await;
            let (absent, generation) = match options.expect {
                Expect::Anything => (false, 0),
                Expect::Absent => (true, 0),
                Expect::Generation(generation) => (false, generation),
            };
            let set = v1::FileSetRequest {
                path: path.into(),
                contents,
                absent,
                generation,
                session: if options.ephemeral { self.shared.session } else { 0 },
                sequencer: options.sequencer.map_or(String::new(), |s| s.to_string()),
                parents: options.parents,
                wait_ms: options.wait.map_or(0, |w| (w.as_millis() as u64).max(1)),
            };
            let set = |channel| {
                let mut set = Request::new(set.clone());
                if is_secret {
                    set.metadata_mut().insert(SECRET_HEADER, MetadataValue::from_static("1"));
                }
                async move { FileClient::new(channel).set(set).await }
            };
            Ok(self.shared.client.call_once(set).await?.generation)
        })
    }

    /// Deletes a childless node if its contents have this generation (0 matches any). Not retried.
    pub async fn delete(&self, path: &str, generation: i64) -> Result<(), Error> {
        self.shared.evict_own(&parse_path(path)?).await;
        let delete = v1::FileDeleteRequest { path: path.into(), generation, ..Default::default() };
        let delete = |channel| {
            let delete = delete.clone();
            async move { FileClient::new(channel).delete(delete).await }
        };
        self.shared.client.call_once(delete).await.map(drop)
    }

    /// Watches a node, its children and its lock.
    pub fn events(&self, path: &str) -> Events {
        self.shared.client.file_events(path)
    }

    /// Returns cache statistics.
    pub fn stats(&self) -> CacheStats {
        self.shared.cache().stats()
    }
}

impl Drop for Files {
    /// Cached entries block writers until the session ends, so the cache is dropped only with the
    /// session.
    fn drop(&mut self) {
        self.listener.abort();
    }
}

impl Client {
    /// Reads a file's contents without a session.
    pub async fn read_uncached(&self, path: &str) -> Result<Option<Bytes>, Error> {
        let get = |channel| {
            let get = v1::FileGetRequest { path: path.into(), ..Default::default() };
            async move { FileClient::new(channel).get(get).await }
        };
        Ok(self.call_with_retry(get).await?.node.map(|node| node.contents))
    }

    /// Lists the names of a file's children without a session.
    pub async fn list_uncached(&self, path: &str) -> Result<Vec<String>, Error> {
        let list = |channel| {
            let list = v1::FileListRequest { path: path.into(), ..Default::default() };
            async move { FileClient::new(channel).list(list).await }
        };
        let children = self.call_with_retry(list).await?.children;
        Ok(children.into_iter().map(|child| child.name).collect())
    }

    /// Watches a file, its children and its lock.
    pub fn file_events(&self, path: &str) -> Events {
        Events { client: self.clone(), path: path.into(), stream: None, term: 0, next: None }
    }
}

/// A stream of node events. If its server fails, it resumes on another with a new
/// [`EventKind::Begun`], preceded by a failover event if the leader has changed.
pub struct Events {
    client: Client,
    path: String,
    stream: Option<(usize, Streaming<v1::FileEvent>)>,
    /// Highest term seen.
    term: u64,
    /// Event buffered for the next call.
    next: Option<v1::FileEvent>,
}

impl Events {
    /// Returns the next event. Fails if no server responds or the path is invalid; it may be called
    /// again.
    pub async fn next(&mut self) -> Result<v1::FileEvent, Error> {
        if let Some(event) = self.next.take() {
            return Ok(event);
        }
        let mut failures = 0;
        loop {
            match self.next_on_stream().await {
                Ok(Some(event)) => return Ok(self.mark_failover(event)),
                Err(Error::Unavailable(e)) if failures >= 2 * self.client.endpoints.count() => {
                    return Err(Error::Unavailable(e));
                }
                Ok(None) | Err(Error::Unavailable(_)) => {
                    self.stream = None;
                    failures += 1;
                    tokio::time::sleep(jittered(RETRY_DELAY)).await;
                }
                Err(e) => return Err(e),
            }
        }
    }

    /// Inserts a failover event if a new stream begins in a later term, which that stream cannot
    /// report itself.
    fn mark_failover(&mut self, event: v1::FileEvent) -> v1::FileEvent {
        let term = event.header.map_or(0, |h| h.raft_term);
        let previous_term = self.term;
        self.term = previous_term.max(term);
        if event.kind() != EventKind::Begun || previous_term == 0 || term <= previous_term {
            return event;
        }
        let header = event.header;
        self.next = Some(event);
        v1::FileEvent { header, kind: EventKind::FailedOver.into(), ..Default::default() }
    }

    async fn next_on_stream(&mut self) -> Result<Option<v1::FileEvent>, Error> {
        if self.stream.is_none() {
            let (number, channel) = self.client.endpoints.current();
            let request = v1::FileEventsRequest { path: self.path.clone() };
            let opened = FileClient::new(channel).events(request).await;
            self.stream = Some((number, self.client.record_outcome(number, opened)?.into_inner()));
        }
        let Some((number, stream)) = &mut self.stream else { return Ok(None) };
        tokio::select! {
            event = stream.message() => self.client.record_outcome(*number, event),
            () = wait_for_failover(&self.client, *number) => Ok(None),
        }
    }
}
