//! Calls that need no session.

use crate::endpoints::Endpoints;
use crate::error::{describe, is_learner_rejection, is_unanswered};
use crate::files::wait_for_failover;
use crate::session::{LeftSession, Session, SessionOptions};
use crate::{Access, Connection, Error, NO_GRPC, Sequencer, WENT_AWAY};
use bytes::Bytes;
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;
use synod_api_proto::etcdserverpb as pb;
use synod_api_proto::etcdserverpb::kv_client::KvClient;
use synod_api_proto::etcdserverpb::watch_client::WatchClient;
use synod_api_proto::mvccpb::KeyValue;
use synod_api_proto::synod::v1;
use synod_api_proto::synod::v1::lock_client::LockClient;
use synod_api_proto::synod::v1::service_client::ServiceClient;
use synod_api_proto::synod::v1::session_client::SessionClient;
use synod_task::BoxFuture;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::metadata::MetadataValue;
use tonic::{Request, Status, Streaming};

/// Delay before a hedged request goes to a second endpoint.
const HEDGE_AFTER: Duration = Duration::from_millis(500);

/// Page size and maximum response size (bytes) for listing sessions. Each session lists the keys of
/// everything it holds.
const SESSIONS_PAGE_SIZE: i64 = 500;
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

    /// Opens a child session of session `within`, whose owner is waiting for this program. The link
    /// enables deadlock detection. `synod lock` passes the parent's ID to its child in
    /// `SYNOD_SESSION`.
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
        Ok(self.call_with_retry(check).await?.good)
    }

    /// Returns a lock's holders and waiters.
    pub async fn describe(&self, name: &str) -> Result<v1::LockDescribeResponse, Error> {
        let name = Bytes::copy_from_slice(name.as_bytes());
        let describe = |channel| {
            let describe = v1::LockDescribeRequest { name: name.clone() };
            async move { LockClient::new(channel).describe(describe).await }
        };
        self.call_with_retry(describe).await
    }

    /// Lists all sessions in the cluster.
    pub async fn sessions(&self) -> Result<Vec<v1::SessionInfo>, Error> {
        let mut sessions: Vec<v1::SessionInfo> = Vec::new();
        loop {
            let after = sessions.last().map_or(0, |s| s.session);
            let page = v1::SessionListRequest { limit: SESSIONS_PAGE_SIZE, after };
            let list = |channel| async move {
                let client = SessionClient::new(channel);
                client.max_decoding_message_size(SESSIONS_BYTES_MAX).list(page).await
            };
            let found = self.call_with_retry(list).await?;
            let has_more = found.more && !found.sessions.is_empty();
            sessions.extend(found.sessions);
            if !has_more {
                return Ok(sessions);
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
    pub fn report_with<'a>(
        &'a self,
        service: &'a str,
        instance: &'a str,
        healthy: bool,
        message: &'a str,
    ) -> BoxFuture<'a, Result<(), Error>> {
        Box::pin(async move {
            let service = service.into();
            let instance = instance.into();
            let message = message.into();
            let report = v1::ServiceReportRequest { service, instance, healthy, why: message };
            let report = |channel| {
                let report = report.clone();
                async move { ServiceClient::new(channel).report(report).await }
            };
            self.call_with_retry(report).await.map(drop)
        })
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
        let header = self.call_once(put).await?.header;
        Ok(header.map_or(0, |h| h.revision))
    }

    /// Writes a key attached to a session or lease (0 for none). The write is retried, so it may be
    /// applied twice.
    pub async fn put(&self, key: &str, value: impl Into<Bytes>, session: i64) -> Result<(), Error> {
        let key = Bytes::copy_from_slice(key.as_bytes());
        let value = value.into();
        let put = |channel| {
            let key = key.clone();
            let value = value.clone();
            let put = pb::PutRequest { key, value, lease: session, ..Default::default() };
            async move { KvClient::new(channel).put(put).await }
        };
        self.call_with_retry(put).await.map(drop)
    }

    /// Returns the key-value pairs under a prefix, in key order.
    pub fn list<'a>(
        &'a self,
        prefix: &'a str,
    ) -> BoxFuture<'a, Result<Vec<(Bytes, Bytes)>, Error>> {
        Box::pin(async move {
            let range = synod_kv_coordination::prefix_range(prefix.as_bytes());
            let list = |channel| {
                let key = range.key.clone();
                let range_end = range.end.clone();
                let get = pb::RangeRequest { key, range_end, ..Default::default() };
                async move { KvClient::new(channel).range(get).await }
            };
            let found = self.call_with_retry(list).await?.kvs;
            Ok(found.into_iter().map(|kv| (kv.key, kv.value)).collect())
        })
    }

    /// Watches a key for future writes.
    pub fn follow(&self, key: &str) -> Follower {
        Follower { client: self.clone(), key: key.into(), last_revision: None, stream: None }
    }

    /// Returns a key's value.
    pub fn get<'a>(&'a self, key: &'a str) -> BoxFuture<'a, Result<Option<Bytes>, Error>> {
        Box::pin(async move {
            let key = Bytes::copy_from_slice(key.as_bytes());
            let get = |channel| {
                let get = pb::RangeRequest { key: key.clone(), ..Default::default() };
                async move { KvClient::new(channel).range(get).await }
            };
            Ok(self.call_with_retry(get).await?.kvs.into_iter().next().map(|kv| kv.value))
        })
    }

    /// Makes an idempotent call, retrying across endpoints until one responds.
    pub(crate) async fn call_with_retry<T, F>(
        &self,
        call: impl Fn(Connection) -> F,
    ) -> Result<T, Error>
    where
        F: Future<Output = Result<tonic::Response<T>, Status>>,
    {
        let mut tries = 0;
        loop {
            tries += 1;
            match self.call_hedged(&call).await {
                Err(Error::Unavailable(_)) if tries < 2 * self.endpoints.count() => {}
                done => return done.map(tonic::Response::into_inner),
            }
        }
    }

    /// Makes a non-idempotent call. Retries only if a learner rejects it, which has no side
    /// effects.
    pub(crate) async fn call_once<T, F>(&self, call: impl Fn(Connection) -> F) -> Result<T, Error>
    where
        F: Future<Output = Result<tonic::Response<T>, Status>>,
    {
        let mut tries = 0;
        loop {
            tries += 1;
            let (number, channel) = self.endpoints.current();
            let result = call(channel).await;
            let is_learner = result.as_ref().is_err_and(is_learner_rejection);
            let result = self.record_outcome(number, result);
            if !is_learner || tries >= self.endpoints.count() {
                return result.map(tonic::Response::into_inner);
            }
        }
    }

    /// Calls the current endpoint and, if it is slow, the next one too. A process may be stalled
    /// behind a healthy connection.
    async fn call_hedged<T, F>(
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
                return self.record_outcome(number, done);
            }
            let (other, channel) = self.endpoints.next_after(number);
            let second = call(channel);
            tokio::select! {
                done = &mut first => return self.record_outcome(number, done),
                done = second => match self.record_outcome(other, done) {
                    // Switch to the endpoint that responded.
                    Ok(response) => {
                        self.endpoints.mark_failed(number);
                        return Ok(response);
                    }
                    Err(Error::Unavailable(_)) => {}
                    Err(e) => return Err(e),
                },
            }
        }
        self.record_outcome(number, first.await)
    }

    /// Awaits a long-running call, but abandons it once other calls fail over. A partitioned member
    /// receives no updates even though our connection to it may be healthy.
    pub(crate) async fn await_or_failover<T>(
        &self,
        endpoint: usize,
        call: impl Future<Output = Result<T, Status>>,
    ) -> Result<T, Error> {
        let result = tokio::select! {
            biased;
            done = call => done,
            () = wait_for_failover(self, endpoint) => Err(failed_over_status()),
        };
        self.record_outcome(endpoint, result)
    }

    /// Records the call's outcome for the endpoint, failing over if it did not respond.
    pub(crate) fn record_outcome<T>(
        &self,
        endpoint: usize,
        result: Result<T, Status>,
    ) -> Result<T, Error> {
        result.inspect(|_| self.endpoints.mark_responded(endpoint)).map_err(|status| {
            if is_unanswered(&status) {
                self.endpoints.mark_failed(endpoint);
                let name = self.endpoints.name(endpoint);
                // An endpoint that has never responded may not be a gRPC server.
                let if_closed =
                    if self.endpoints.has_responded(endpoint) { WENT_AWAY } else { NO_GRPC };
                let message = describe(&status, if_closed);
                return Error::Unavailable(format!("{name}: {message}"));
            }
            status.into()
        })
    }
}

/// Returns the status for a call abandoned because the client failed over.
pub(crate) fn failed_over_status() -> Status {
    Status::unavailable("the endpoint was recently unreachable")
}

/// A watch on the writes to one key.
pub struct Follower {
    client: Client,
    key: String,
    /// Revision of the last write seen, or the revision at which the watch began.
    last_revision: Option<i64>,
    stream: Option<WatchStream>,
}

/// A watch stream to one member.
struct WatchStream {
    /// Endpoint index.
    endpoint: usize,
    /// Keeps the request stream open for the lifetime of the watch.
    _requests: mpsc::Sender<pb::WatchRequest>,
    responses: Streaming<pb::WatchResponse>,
    /// Writes received but not yet returned.
    pending: VecDeque<KeyValue>,
}

impl Follower {
    /// Returns the next value written. Calling it again after an error resumes on another member
    /// and reports only the latest of any missed writes.
    pub async fn next(&mut self) -> Result<Bytes, Error> {
        // Restored only on success.
        let mut open = match self.stream.take() {
            Some(open) => open,
            None => self.watch().await?,
        };
        loop {
            while let Some(kv) = open.pending.pop_front() {
                // The watch may repeat the value read when it was opened.
                if self.last_revision.is_none_or(|seen| kv.mod_revision > seen) {
                    self.last_revision = Some(kv.mod_revision);
                    self.stream = Some(open);
                    return Ok(kv.value);
                }
            }
            let response =
                self.client.next_watch_response(open.endpoint, &mut open.responses).await?;
            if response.canceled {
                return Err(Error::Unavailable("the watch ended".into()));
            }
            open.pending.extend(response.events.into_iter().filter_map(|e| e.kv));
        }
    }

    async fn watch(&mut self) -> Result<WatchStream, Error> {
        let (endpoint, channel) = self.client.endpoints.current();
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
        let responses = WatchClient::new(channel.clone()).watch(request).await;
        let mut responses = self.client.record_outcome(endpoint, responses)?.into_inner();
        let created = self.client.next_watch_response(endpoint, &mut responses).await?;
        if created.canceled {
            return Err(Error::Unavailable("the watch was refused".into()));
        }
        let mut pending = VecDeque::new();
        match self.last_revision {
            // Read only after the watch exists, so that no write falls in between.
            Some(_) => {
                let get = pb::RangeRequest { key, ..Default::default() };
                let found = self
                    .client
                    .await_or_failover(endpoint, KvClient::new(channel).range(get))
                    .await?;
                pending.extend(found.into_inner().kvs);
            }
            None => self.last_revision = created.header.map(|h| h.revision),
        }
        Ok(WatchStream { endpoint, _requests: requests, responses, pending })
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
