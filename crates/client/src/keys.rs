//! Local mirrors of key ranges, and conditional writes.

use crate::{Client, Error, Sequencer, fenced};
use bytes::Bytes;
use std::collections::BTreeMap;
use synod_api_proto::etcdserverpb as pb;
use synod_api_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use synod_api_proto::etcdserverpb::kv_client::KvClient;
use synod_api_proto::etcdserverpb::request_op::Request as OneOp;
use synod_api_proto::etcdserverpb::watch_client::WatchClient;
use synod_api_proto::mvccpb::KeyValue;
use synod_api_proto::mvccpb::event::EventType;
use synod_facts::{Change, Condition, Entry};
use synod_kv_coordination::{JOBS, JOBS_HEADER};
use synod_task::BoxFuture;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::metadata::MetadataValue;
use tonic::{Request, Streaming};

/// Page size for range reads.
const KEYS_PAGE_SIZE: i64 = 1_000;
/// Maximum response size in bytes, sized for a page of maximum-size values.
const MAX_RESPONSE_BYTES: usize = 1 << 30;

pub(crate) fn entry_of(kv: KeyValue) -> (Bytes, Entry) {
    let created = kv.create_revision;
    let modified = kv.mod_revision;
    (kv.key, Entry { value: kv.value, created, modified, session: kv.lease })
}

fn range_end(prefix: &str) -> Bytes {
    synod_kv_coordination::prefix_range(prefix.as_bytes()).end
}

pub(crate) fn compare(condition: Condition) -> pb::Compare {
    let (key, target, union) = match condition {
        Condition::Created(key, revision) => {
            (key, CompareTarget::Create, TargetUnion::CreateRevision(revision))
        }
        Condition::Modified(key, revision) => {
            (key, CompareTarget::Mod, TargetUnion::ModRevision(revision))
        }
    };
    pb::Compare {
        result: CompareResult::Equal.into(),
        target: target.into(),
        key: key.into(),
        target_union: Some(union),
        ..Default::default()
    }
}

pub(crate) fn operation(change: Change) -> pb::RequestOp {
    let delete = |key: String, range_end| {
        let key = key.into();
        OneOp::RequestDeleteRange(pb::DeleteRangeRequest { key, range_end, prev_kv: false })
    };
    let request = match change {
        Change::Put(key, value, lease) => {
            let key = key.into();
            OneOp::RequestPut(pb::PutRequest { key, value, lease, ..Default::default() })
        }
        Change::Delete(key) => delete(key, Bytes::new()),
        Change::DeleteAll(prefix) => {
            let end = range_end(&prefix);
            delete(prefix, end)
        }
    };
    pb::RequestOp { request: Some(request) }
}

type Entries = BTreeMap<Bytes, Entry>;

impl Client {
    /// Applies all changes atomically if all conditions hold. Returns the revision, or `None` if a
    /// condition failed and nothing was written. A stale sequencer returns [`Error::Stale`]. The
    /// request is not retried: after [`Error::Unavailable`] its outcome is unknown.
    pub async fn write_if(
        &self,
        conditions: Vec<Condition>,
        changes: Vec<Change>,
        sequencer: Option<&Sequencer>,
    ) -> Result<Option<i64>, Error> {
        self.commit_if(conditions.into_iter().map(compare).collect(), changes, sequencer).await
    }

    /// Like [`Client::write_if`], but also requires that no key with this prefix was written after
    /// `revision`. Deleted keys do not count.
    pub async fn write_if_unwritten(
        &self,
        (prefix, revision): (&str, i64),
        conditions: Vec<Condition>,
        changes: Vec<Change>,
    ) -> Result<Option<i64>, Error> {
        let unwritten = pb::Compare {
            result: CompareResult::Less.into(),
            range_end: range_end(prefix),
            ..compare(Condition::Modified(prefix.to_owned(), revision + 1))
        };
        let all = conditions.into_iter().map(compare).chain([unwritten]).collect();
        self.commit_if(all, changes, None).await
    }

    fn commit_if<'a>(
        &'a self,
        conditions: Vec<pb::Compare>,
        changes: Vec<Change>,
        sequencer: Option<&'a Sequencer>,
    ) -> BoxFuture<'a, Result<Option<i64>, Error>> {
        Box::pin(async move {
            let writes_jobs = changes.iter().any(|change| match change {
                Change::Put(key, ..) | Change::Delete(key) | Change::DeleteAll(key) => {
                    key.starts_with(JOBS)
                }
            });
            let txn = pb::TxnRequest {
                compare: conditions,
                success: changes.into_iter().map(operation).collect(),
                failure: Vec::new(),
            };
            let write = |channel| {
                let mut request = match sequencer {
                    Some(sequencer) => fenced(txn.clone(), sequencer),
                    None => Request::new(txn.clone()),
                };
                if writes_jobs {
                    request.metadata_mut().insert(JOBS_HEADER, MetadataValue::from_static("write"));
                }
                async move { KvClient::new(channel).txn(request).await }
            };
            let response = self.call_once(write).await?;
            Ok(response.succeeded.then(|| response.header.map_or(0, |h| h.revision)))
        })
    }

    /// Reads all keys under a prefix at one revision, and returns that revision too.
    pub fn read_all<'a>(&'a self, prefix: &'a str) -> BoxFuture<'a, Result<(i64, Entries), Error>> {
        Box::pin(async move {
            let mut revision = 0;
            let mut pairs = BTreeMap::new();
            let mut key = Bytes::copy_from_slice(prefix.as_bytes());
            let end = range_end(prefix);
            loop {
                let get = pb::RangeRequest {
                    key: key.clone(),
                    range_end: end.clone(),
                    limit: KEYS_PAGE_SIZE,
                    revision,
                    ..Default::default()
                };
                let get = |channel| {
                    let get = get.clone();
                    let client =
                        KvClient::new(channel).max_decoding_message_size(MAX_RESPONSE_BYTES);
                    async move { { client }.range(get).await }
                };
                let found = self.call_with_retry(get).await?;
                if revision == 0 {
                    revision = found.header.map_or(0, |h| h.revision);
                }
                // The next possible key is the last key plus a zero byte.
                let last = found.kvs.last().map(|kv| [&kv.key[..], &[0]].concat());
                pairs.extend(found.kvs.into_iter().map(entry_of));
                match last {
                    Some(last) if found.more => key = last.into(),
                    _ => return Ok((revision, pairs)),
                }
            }
        })
    }

    /// Creates a local copy of the keys under a prefix, kept current by a watch.
    pub fn mirror(&self, prefix: &str) -> Mirror {
        let client = self.clone();
        let prefix = prefix.to_owned();
        Mirror { client, prefix, entries: BTreeMap::new(), revision: 0, stream: None }
    }
}

/// A local copy of a key range. It lags the cluster by the events in flight.
pub struct Mirror {
    client: Client,
    prefix: String,
    entries: BTreeMap<Bytes, Entry>,
    /// The copy includes all writes up to this revision.
    revision: i64,
    stream: Option<WatchStream>,
}

/// A change to a [`Mirror`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum MirrorUpdate {
    /// The copy was reloaded, so any key may have changed.
    Reloaded,
    /// These keys were written or deleted.
    Keys(Vec<Bytes>),
}

/// A watch stream to one member.
struct WatchStream {
    /// Endpoint index.
    endpoint: usize,
    /// Keeps the request stream open for the lifetime of the watch.
    _requests: mpsc::Sender<pb::WatchRequest>,
    responses: Streaming<pb::WatchResponse>,
}

impl Mirror {
    /// Returns the last known entries.
    pub fn entries(&self) -> &BTreeMap<Bytes, Entry> {
        &self.entries
    }

    /// Returns the revision up to which the copy is complete.
    pub fn revision(&self) -> i64 {
        self.revision
    }

    /// Waits until the copy changes or is reloaded. Calling it again after an error resumes on
    /// another member. Cancel-safe.
    pub async fn changed(&mut self) -> Result<(), Error> {
        self.next_update().await.map(drop)
    }

    /// Like [`Mirror::changed`], but also returns the change. Cancel-safe.
    pub fn next_update(&mut self) -> BoxFuture<'_, Result<MirrorUpdate, Error>> {
        Box::pin(async move {
            if self.stream.is_none() {
                let (revision, entries) = self.client.read_all(&self.prefix).await?;
                let open = self.open_watch(revision + 1).await?;
                (self.revision, self.entries, self.stream) = (revision, entries, Some(open));
                return Ok(MirrorUpdate::Reloaded);
            }
            let Some(open) = &mut self.stream else { return Ok(MirrorUpdate::Keys(Vec::new())) };
            let response =
                match self.client.next_watch_response(open.endpoint, &mut open.responses).await {
                    Ok(response) if response.canceled => Err(Error::Unavailable(format!(
                        "the watch ended: {}",
                        response.cancel_reason
                    ))),
                    response => response,
                };
            match response {
                Ok(response) => Ok(MirrorUpdate::Keys(self.apply(response))),
                Err(e) => {
                    self.stream = None;
                    Err(e)
                }
            }
        })
    }

    /// Applies the events, and returns their keys.
    fn apply(&mut self, response: pb::WatchResponse) -> Vec<Bytes> {
        let mut keys = Vec::with_capacity(response.events.len());
        for event in response.events {
            let deleted = event.r#type() == EventType::Delete;
            let Some(kv) = event.kv else { continue };
            self.revision = self.revision.max(kv.mod_revision);
            keys.push(kv.key.clone());
            if deleted {
                drop(self.entries.remove(&kv.key))
            } else {
                self.entries.extend([entry_of(kv)])
            }
        }
        keys
    }

    async fn open_watch(&self, start_revision: i64) -> Result<WatchStream, Error> {
        let (endpoint, channel) = self.client.endpoints.current();
        let create = pb::WatchCreateRequest {
            key: self.prefix.clone().into(),
            range_end: range_end(&self.prefix),
            start_revision,
            ..Default::default()
        };
        let create = pb::watch_request::RequestUnion::CreateRequest(create);
        let (requests, rx) = mpsc::channel(1);
        let _ = requests.try_send(pb::WatchRequest { request_union: Some(create) });
        let mut request = Request::new(ReceiverStream::new(rx));
        // Make a leaderless member cancel the watch instead of going silent.
        request.metadata_mut().insert("hasleader", MetadataValue::from_static("true"));
        let mut watches = WatchClient::new(channel).max_decoding_message_size(MAX_RESPONSE_BYTES);
        let mut responses =
            self.client.record_outcome(endpoint, watches.watch(request).await)?.into_inner();
        let created = self.client.next_watch_response(endpoint, &mut responses).await?;
        if created.canceled {
            return Err(Error::Unavailable("the watch was refused".into()));
        }
        Ok(WatchStream { endpoint, _requests: requests, responses })
    }
}
