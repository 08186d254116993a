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

/// An endpoint that has not answered for so long is not waited for alone.
const HEDGE_AFTER: Duration = Duration::from_millis(500);

/// Sessions that are listed by one call, and the longest answer, bytes: each tells the
/// keys of all that it holds.
const SESSIONS_AT_ONCE: i64 = 500;
const SESSIONS_BYTES_MAX: usize = 256 << 20;

/// A client of one cluster. Cheap to clone; it connects when it is used.
#[derive(Clone)]
pub struct Client {
    pub(crate) endpoints: Arc<Endpoints>,
}

impl Client {
    /// A client of the cluster whose members have these addresses
    /// (`http://host:port` or `host:port`). Some of them are enough; with all of
    /// them it outlives any minority. It connects when it is used, on the runtime
    /// that this is called on.
    pub async fn connect<S: AsRef<str>>(
        endpoints: impl IntoIterator<Item = S>,
    ) -> Result<Client, Error> {
        Client::connect_as(endpoints, &Access::default()).await
    }

    /// The same of a cluster with TLS or users.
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

    /// Goes on with a session that another process has left ([`Session::leave`]).
    pub async fn resume_session(
        &self,
        left: LeftSession,
        options: SessionOptions,
    ) -> Result<Session, Error> {
        Session::resume(self.clone(), left, options).await
    }

    /// The same for a program that the owner of another session waits for, by that session's number:
    /// `SYNOD_SESSION` in the environment of what `synod lock` runs. Deadlocks are found by it.
    pub async fn open_session_within(
        &self,
        options: SessionOptions,
        within: i64,
    ) -> Result<Session, Error> {
        Session::open(self.clone(), options, within).await
    }

    /// Whether the holder of this sequencer holds its lock now.
    pub async fn is_good(&self, sequencer: &Sequencer) -> Result<bool, Error> {
        let check = v1::LockCheckRequest { sequencer: sequencer.to_string() };
        let check = |channel| {
            let check = check.clone();
            async move { LockClient::new(channel).check(check).await }
        };
        Ok(self.again(check).await?.good)
    }

    /// Who holds a lock, and who waits for it.
    pub async fn describe(&self, name: &str) -> Result<v1::LockDescribeResponse, Error> {
        let name = Bytes::copy_from_slice(name.as_bytes());
        let describe = |channel| {
            let describe = v1::LockDescribeRequest { name: name.clone() };
            async move { LockClient::new(channel).describe(describe).await }
        };
        self.again(describe).await
    }

    /// All sessions of the cluster.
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

    /// An instance of a service reports its own health, for its check of kind `ttl`.
    pub async fn report(
        &self,
        service: &str,
        instance: &str,
        health: Result<(), &str>,
    ) -> Result<(), Error> {
        self.report_with(service, instance, health.is_ok(), health.err().unwrap_or_default()).await
    }

    /// The same with words also if it is healthy. They are a warning to those who registered it by Consul's
    /// API.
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

    /// Writes a key, if the sequencer is good when the write is agreed on:
    /// [`Error::Stale`] otherwise, and nothing was written. The revision.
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

    /// Writes a key that lasts as long as a session (or a lease; 0: for good). Like
    /// every write that sets a key to a value, it may be made twice.
    pub async fn put(&self, key: &str, value: impl Into<Bytes>, session: i64) -> Result<(), Error> {
        let (key, value) = (Bytes::copy_from_slice(key.as_bytes()), value.into());
        let put = |channel| {
            let (key, value) = (key.clone(), value.clone());
            let put = pb::PutRequest { key, value, lease: session, ..Default::default() };
            async move { KvClient::new(channel).put(put).await }
        };
        self.again(put).await.map(drop)
    }

    /// The pairs whose keys start with a prefix, in order.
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

    /// Follows what is written to a key from now on.
    pub fn follow(&self, key: &str) -> Follower {
        Follower { client: self.clone(), key: key.into(), seen: None, open: None }
    }

    /// The value of a key.
    pub async fn get(&self, key: &str) -> Result<Option<Bytes>, Error> {
        let key = Bytes::copy_from_slice(key.as_bytes());
        let get = |channel| {
            let get = pb::RangeRequest { key: key.clone(), ..Default::default() };
            async move { KvClient::new(channel).range(get).await }
        };
        Ok(self.again(get).await?.kvs.into_iter().next().map(|kv| kv.value))
    }

    /// Makes a call that may be made twice, at each endpoint until one answers.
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

    /// Makes a call that must not be made twice. A learner refuses it without doing anything, so the next
    /// endpoint is asked.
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

    /// Makes a call at the endpoint in use, and if that does not answer soon (its process
    /// may stand still, behind a connection that is well) at the next one, too.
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
                    // From now on that one is used.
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

    /// The answer of one member to a call that may wait for long. When others have found
    /// that it does not answer, this call is given up, too: a member that is cut off hears
    /// of nothing, and its connection to us may be well.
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

    /// Remembers that an endpoint did not answer.
    pub(crate) fn note<T>(&self, number: usize, done: Result<T, Status>) -> Result<T, Error> {
        done.inspect(|_| self.endpoints.answered(number)).map_err(|status| {
            if is_unanswered(&status) {
                self.endpoints.failed(number);
                let name = self.endpoints.name(number);
                let why = match reason(&status) {
                    // It never was there, as far as is known.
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

/// A call was given up because its member is in use no more.
pub(crate) fn elsewhere() -> Status {
    Status::unavailable("others found that it does not answer")
}

/// Follows the writes of a key.
pub struct Follower {
    client: Client,
    key: String,
    /// The revision of the last write that was seen, or from which on it follows.
    seen: Option<i64>,
    open: Option<Watching>,
}

/// A watch at one member.
struct Watching {
    /// The endpoint's number.
    number: usize,
    /// The stream of requests stays open as long as the watch.
    _requests: mpsc::Sender<pb::WatchRequest>,
    answers: Streaming<pb::WatchResponse>,
    /// What came and was not taken.
    written: VecDeque<KeyValue>,
}

impl Follower {
    /// The next value that is written. After an error it may be called again: it goes
    /// on at another member. Of what was written meanwhile it tells the last.
    pub async fn next(&mut self) -> Result<Bytes, Error> {
        // Put back when it has answered.
        let mut open = match self.open.take() {
            Some(open) => open,
            None => self.watch().await?,
        };
        loop {
            while let Some(kv) = open.written.pop_front() {
                // What was read when the watch was opened may come by the watch, too.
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
        // A member that knows of no leader ends the watch, instead of hearing nothing.
        request.metadata_mut().insert("hasleader", MetadataValue::from_static("true"));
        let answers = WatchClient::new(channel.clone()).watch(request).await;
        let mut answers = self.client.note(number, answers)?.into_inner();
        let created = self.client.message(number, &mut answers).await?;
        if created.canceled {
            return Err(Error::Unavailable("the watch was refused".into()));
        }
        let mut written = VecDeque::new();
        match self.seen {
            // The watch is there: what was written before it is read, and nothing is missed.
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

/// A message for one of etcd's writing calls (Put, DeleteRange, Txn), to be done
/// only while the sequencer is good.
pub fn fenced<T>(message: T, sequencer: &Sequencer) -> Request<T> {
    let mut request = Request::new(message);
    // Printable ASCII without blanks (`Sequencer`), so it is a header's value.
    if let Ok(value) = sequencer.to_string().parse() {
        request.metadata_mut().insert("synod-sequencer", value);
    }
    request
}
