//! Calls that need no session.

use crate::endpoints::Endpoints;
use crate::error::{is_of_learner, is_unanswered, reason};
use crate::files::moved;
use crate::session::{LeftSession, Session, SessionOptions};
use crate::{Access, Connection, Error, NO_GRPC, Sequencer, WENT_AWAY};
use bytes::Bytes;
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;
use synod_etcd_proto::etcdserverpb as pb;
use synod_etcd_proto::etcdserverpb::kv_client::KvClient;
use synod_etcd_proto::etcdserverpb::watch_client::WatchClient;
use synod_etcd_proto::mvccpb::KeyValue;
use synod_etcd_proto::synod::v1;
use synod_etcd_proto::synod::v1::lock_client::LockClient;
use synod_etcd_proto::synod::v1::service_client::ServiceClient;
use synod_etcd_proto::synod::v1::session_client::SessionClient;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::metadata::MetadataValue;
use tonic::{Request, Status, Streaming};

/// Delay before a hedged request goes to a second endpoint.
const HEDGE_AFTER: Duration = Duration::from_millis(500);

/// Page size and maximum response size (bytes) for listing sessions. Each session lists the keys of
/// everything it holds.
const SESSIONS_AT_ONCE: i64 = 500;
const SESSIONS_BYTES_MAX: usize = 256 << 20;

/// A client for one cluster. It is cheap to clone and connects lazily.
#[derive(Clone)]
pub struct Client {
    pub(crate) endpoints: Arc<Endpoints>,
}

impl Client {
    /// Creates a client from member addresses (`http://host:port` or `host:port`). A subset is
    /// enough; with all members, the client survives the failure of any minority. It connects
    /// lazily, on the current runtime.
    pub async fn connect<S: AsRef<str>>(
        endpoints: impl IntoIterator<Item = S>,
    ) -> Result<Client, Error> {
        Client::connect_as(endpoints, &Access::default()).await
    }

    /// Like [`Client::connect`], for a cluster with TLS or authentication.
    pub async fn connect_as<S: AsRef<str>>(
        endpoints: impl IntoIterator<Item = S>,
        access: &Access,
    ) -> Result<Client, Error> {
        Ok(Client { endpoints: Arc::new(Endpoints::new(endpoints, access)?) })
    }

    /// Opens a session and keeps it alive until it is closed or dropped.
    pub async fn open_session(&self, options: SessionOptions) -> Result<Session, Error> {
        Session::open(self.clone(), options, 0).await
    }

    /// Resumes a session that another process handed over with [`Session::leave`].
    pub async fn resume_session(
        &self,
        left: LeftSession,
        options: SessionOptions,
    ) -> Result<Session, Error> {
        Session::resume(self.clone(), left, options).await
    }

    /// Opens a session for a program that the owner of session `within` waits for, which enables
    /// deadlock detection. `synod lock` passes that ID to its child in `SYNOD_SESSION`.
    pub async fn open_session_within(
        &self,
        options: SessionOptions,
        within: i64,
    ) -> Result<Session, Error> {
        Session::open(self.clone(), options, within).await
    }

    /// Checks whether the sequencer's holder still holds the lock.
    pub async fn is_good(&self, sequencer: &Sequencer) -> Result<bool, Error> {
        let check = v1::LockCheckRequest { sequencer: sequencer.to_string() };
        let check = |channel| {
            let check = check.clone();
            async move { LockClient::new(channel).check(check).await }
        };
        Ok(self.again(check).await?.good)
    }

    /// Returns a lock's holders and waiters.
    pub async fn describe(&self, name: &str) -> Result<v1::LockDescribeResponse, Error> {
        let name = Bytes::copy_from_slice(name.as_bytes());
        let describe = |channel| {
            let describe = v1::LockDescribeRequest { name: name.clone() };
            async move { LockClient::new(channel).describe(describe).await }
        };
        self.again(describe).await
    }

    /// Lists all sessions in the cluster.
    pub async fn sessions(&self) -> Result<Vec<v1::SessionInfo>, Error> {
        let mut all: Vec<v1::SessionInfo> = Vec::new();
        loop {
            let after = all.last().map_or(0, |s| s.session);
            let page = v1::SessionListRequest { limit: SESSIONS_AT_ONCE, after };
            let list = |channel| async move {
                let client = SessionClient::new(channel);
                client.max_decoding_message_size(SESSIONS_BYTES_MAX).list(page).await
            };
            let found = self.again(list).await?;
            let more = found.more && !found.sessions.is_empty();
            all.extend(found.sessions);
            if !more {
                return Ok(all);
            }
        }
    }

    /// Reports a service instance's own health to its `ttl` check.
    pub async fn report(
        &self,
        service: &str,
        instance: &str,
        health: Result<(), &str>,
    ) -> Result<(), Error> {
        self.report_with(service, instance, health.is_ok(), health.err().unwrap_or_default()).await
    }

    /// Like [`Client::report`], but also takes a message when healthy. For instances registered
    /// through Consul's API, that message counts as a warning.
    pub async fn report_with(
        &self,
        service: &str,
        instance: &str,
        healthy: bool,
        why: &str,
    ) -> Result<(), Error> {
        let (service, instance, why) = (service.into(), instance.into(), why.into());
        let report = v1::ServiceReportRequest { service, instance, healthy, why };
        let report = |channel| {
            let report = report.clone();
            async move { ServiceClient::new(channel).report(report).await }
        };
        self.again(report).await.map(drop)
    }

    /// Writes a key if the sequencer is valid at commit time, and returns the revision. Otherwise
    /// writes nothing and returns [`Error::Stale`].
    pub async fn put_fenced(
        &self,
        key: &str,
        value: impl Into<Bytes>,
        sequencer: &Sequencer,
    ) -> Result<i64, Error> {
        let key = Bytes::copy_from_slice(key.as_bytes());
        let put = pb::PutRequest { key, value: value.into(), ..Default::default() };
        let put = |channel| {
            let put = fenced(put.clone(), sequencer);
            async move { KvClient::new(channel).put(put).await }
        };
        let header = self.once(put).await?.header;
        Ok(header.map_or(0, |h| h.revision))
    }

    /// Writes a key attached to a session or lease (0 for none). The write is retried, so it may be
    /// applied twice.
    pub async fn put(&self, key: &str, value: impl Into<Bytes>, session: i64) -> Result<(), Error> {
        let (key, value) = (Bytes::copy_from_slice(key.as_bytes()), value.into());
        let put = |channel| {
            let (key, value) = (key.clone(), value.clone());
            let put = pb::PutRequest { key, value, lease: session, ..Default::default() };
            async move { KvClient::new(channel).put(put).await }
        };
        self.again(put).await.map(drop)
    }

    /// Returns the key-value pairs under a prefix, in key order.
    pub async fn list(&self, prefix: &str) -> Result<Vec<(Bytes, Bytes)>, Error> {
        let range = synod_coord::prefix_range(prefix.as_bytes());
        let list = |channel| {
            let (key, range_end) = (range.key.clone(), range.end.clone());
            let get = pb::RangeRequest { key, range_end, ..Default::default() };
            async move { KvClient::new(channel).range(get).await }
        };
        let found = self.again(list).await?.kvs;
        Ok(found.into_iter().map(|kv| (kv.key, kv.value)).collect())
    }

    /// Watches a key for future writes.
    pub fn follow(&self, key: &str) -> Follower {
        Follower { client: self.clone(), key: key.into(), seen: None, open: None }
    }

    /// Returns a key's value.
    pub async fn get(&self, key: &str) -> Result<Option<Bytes>, Error> {
        let key = Bytes::copy_from_slice(key.as_bytes());
        let get = |channel| {
            let get = pb::RangeRequest { key: key.clone(), ..Default::default() };
            async move { KvClient::new(channel).range(get).await }
        };
        Ok(self.again(get).await?.kvs.into_iter().next().map(|kv| kv.value))
    }

    /// Makes an idempotent call, retrying across endpoints until one responds.
    pub(crate) async fn again<T, F>(&self, call: impl Fn(Connection) -> F) -> Result<T, Error>
    where
        F: Future<Output = Result<tonic::Response<T>, Status>>,
    {
        let mut tries = 0;
        loop {
            tries += 1;
            match self.hedged(&call).await {
                Err(Error::Unavailable(_)) if tries < 2 * self.endpoints.count() => {}
                done => return done.map(tonic::Response::into_inner),
            }
        }
    }

    /// Makes a non-idempotent call. Retries only if a learner rejects it, which has no side
    /// effects.
    pub(crate) async fn once<T, F>(&self, call: impl Fn(Connection) -> F) -> Result<T, Error>
    where
        F: Future<Output = Result<tonic::Response<T>, Status>>,
    {
        let mut tries = 0;
        loop {
            tries += 1;
            let (number, channel) = self.endpoints.current();
            let done = call(channel).await;
            let elsewhere = done.as_ref().is_err_and(is_of_learner);
            let done = self.note(number, done);
            if !elsewhere || tries >= self.endpoints.count() {
                return done.map(tonic::Response::into_inner);
            }
        }
    }

    /// Calls the current endpoint and, if it is slow, the next one too. A process may be stalled
    /// behind a healthy connection.
    async fn hedged<T, F>(
        &self,
        call: &impl Fn(Connection) -> F,
    ) -> Result<tonic::Response<T>, Error>
    where
        F: Future<Output = Result<tonic::Response<T>, Status>>,
    {
        let (number, channel) = self.endpoints.current();
        let first = call(channel);
        tokio::pin!(first);
        if self.endpoints.count() > 1 {
            if let Ok(done) = tokio::time::timeout(HEDGE_AFTER, &mut first).await {
                return self.note(number, done);
            }
            let (other, channel) = self.endpoints.after(number);
            let second = call(channel);
            tokio::select! {
                done = &mut first => return self.note(number, done),
                done = second => match self.note(other, done) {
                    // Switch to the endpoint that responded.
                    Ok(answer) => {
                        self.endpoints.failed(number);
                        return Ok(answer);
                    }
                    Err(Error::Unavailable(_)) => {}
                    Err(e) => return Err(e),
                },
            }
        }
        self.note(number, first.await)
    }

    /// Awaits a long-running call, but abandons it once other calls fail over. A partitioned member
    /// receives no updates even though our connection to it may be healthy.
    pub(crate) async fn waited<T>(
        &self,
        number: usize,
        call: impl Future<Output = Result<T, Status>>,
    ) -> Result<T, Error> {
        let done = tokio::select! {
            biased;
            done = call => done,
            () = moved(self, number) => Err(elsewhere()),
        };
        self.note(number, done)
    }

    /// Records the call's outcome for the endpoint, failing over if it did not respond.
    pub(crate) fn note<T>(&self, number: usize, done: Result<T, Status>) -> Result<T, Error> {
        done.inspect(|_| self.endpoints.answered(number)).map_err(|status| {
            if is_unanswered(&status) {
                self.endpoints.failed(number);
                let name = self.endpoints.name(number);
                let why = match reason(&status) {
                    // This endpoint has never responded, so it may not be a gRPC server.
                    why if why == WENT_AWAY && !self.endpoints.has_answered(number) => {
                        NO_GRPC.to_owned()
                    }
                    why => why,
                };
                return Error::Unavailable(format!("{name}: {why}"));
            }
            status.into()
        })
    }
}

/// Returns the status for a call abandoned because the client failed over.
pub(crate) fn elsewhere() -> Status {
    Status::unavailable("others found that it does not answer")
}

/// A watch on the writes to one key.
pub struct Follower {
    client: Client,
    key: String,
    /// Revision of the last write seen, or the revision at which the watch began.
    seen: Option<i64>,
    open: Option<Watching>,
}

/// A watch stream to one member.
struct Watching {
    /// Endpoint index.
    number: usize,
    /// Keeps the request stream open for the lifetime of the watch.
    _requests: mpsc::Sender<pb::WatchRequest>,
    answers: Streaming<pb::WatchResponse>,
    /// Writes received but not yet returned.
    written: VecDeque<KeyValue>,
}

impl Follower {
    /// Returns the next value written. Calling it again after an error resumes on another member
    /// and reports only the latest of any missed writes.
    pub async fn next(&mut self) -> Result<Bytes, Error> {
        // Restored only on success.
        let mut open = match self.open.take() {
            Some(open) => open,
            None => self.watch().await?,
        };
        loop {
            while let Some(kv) = open.written.pop_front() {
                // The watch may repeat the value read when it was opened.
                if self.seen.is_none_or(|seen| kv.mod_revision > seen) {
                    self.seen = Some(kv.mod_revision);
                    self.open = Some(open);
                    return Ok(kv.value);
                }
            }
            let answer = self.client.message(open.number, &mut open.answers).await?;
            if answer.canceled {
                return Err(Error::Unavailable("the watch ended".into()));
            }
            open.written.extend(answer.events.into_iter().filter_map(|e| e.kv));
        }
    }

    async fn watch(&mut self) -> Result<Watching, Error> {
        let (number, channel) = self.client.endpoints.current();
        let key = Bytes::copy_from_slice(self.key.as_bytes());
        let create = pb::WatchCreateRequest {
            key: key.clone(),
            filters: vec![pb::watch_create_request::FilterType::Nodelete.into()],
            ..Default::default()
        };
        let create = pb::watch_request::RequestUnion::CreateRequest(create);
        let create = pb::WatchRequest { request_union: Some(create) };
        let (requests, rx) = mpsc::channel(1);
        let _ = requests.try_send(create);
        let mut request = Request::new(ReceiverStream::new(rx));
        // Make a leaderless member cancel the watch instead of going silent.
        request.metadata_mut().insert("hasleader", MetadataValue::from_static("true"));
        let answers = WatchClient::new(channel.clone()).watch(request).await;
        let mut answers = self.client.note(number, answers)?.into_inner();
        let created = self.client.message(number, &mut answers).await?;
        if created.canceled {
            return Err(Error::Unavailable("the watch was refused".into()));
        }
        let mut written = VecDeque::new();
        match self.seen {
            // Read only after the watch exists, so that no write falls in between.
            Some(_) => {
                let get = pb::RangeRequest { key, ..Default::default() };
                let found = self.client.waited(number, KvClient::new(channel).range(get)).await?;
                written.extend(found.into_inner().kvs);
            }
            None => self.seen = created.header.map(|h| h.revision),
        }
        Ok(Watching { number, _requests: requests, answers, written })
    }
}

/// Wraps an etcd write (Put, DeleteRange, Txn) so that it applies only while the sequencer is
/// valid.
pub fn fenced<T>(message: T, sequencer: &Sequencer) -> Request<T> {
    let mut request = Request::new(message);
    // A `Sequencer` is printable ASCII without spaces, so it is a valid header value.
    if let Ok(value) = sequencer.to_string().parse() {
        request.metadata_mut().insert("synod-sequencer", value);
    }
    request
}
