//! Watches service instances.

use crate::{Client, Error};
use bytes::Bytes;
use std::collections::BTreeMap;
use std::time::Duration;
use synod_api_proto::etcdserverpb as pb;
use synod_api_proto::etcdserverpb::kv_client::KvClient;
use synod_api_proto::etcdserverpb::watch_client::WatchClient;
use synod_api_proto::mvccpb;
use synod_kv_coordination::{
    Instance, LEADER_LOCKS, SERVICES, SILENCES, prefix_range, read_instances,
};
use synod_kv_state::KeyValue;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout_at};
use tokio_stream::wrappers::ReceiverStream;
use tonic::metadata::MetadataValue;
use tonic::{Request, Streaming};

/// Key prefixes that together determine an instance's state.
const PREFIXES: [&str; 3] = [SERVICES, SILENCES, LEADER_LOCKS];

/// Window in which changes are batched.
const BATCH_WINDOW: Duration = Duration::from_millis(5);

/// Maximum response size in bytes.
const MAX_RESPONSE_BYTES: usize = 256 << 20;

/// A watch on the instances of all services.
pub struct InstanceFollower {
    client: Client,
    stream: Option<WatchStream>,
}

/// A watch stream to one member.
struct WatchStream {
    /// Endpoint index.
    endpoint: usize,
    /// Keeps the request stream open for the lifetime of the watch.
    _requests: mpsc::Sender<pb::WatchRequest>,
    responses: Streaming<pb::WatchResponse>,
    /// Key-value pairs under [`PREFIXES`].
    pairs: BTreeMap<Bytes, KeyValue>,
}

impl Client {
    /// Watches the instances of all services.
    pub fn follow_instances(&self) -> InstanceFollower {
        InstanceFollower { client: self.clone(), stream: None }
    }
}

impl InstanceFollower {
    /// Returns all instances: immediately on the first call and after an error, otherwise after the
    /// next change. An error means the last result may be stale; call this again.
    pub async fn next(&mut self) -> Result<Vec<Instance>, Error> {
        // Restored only on success.
        let Some(mut open) = self.stream.take() else {
            let open = self.open().await?;
            return Ok(self.stream.insert(open).instances());
        };
        loop {
            let response =
                self.client.next_watch_response(open.endpoint, &mut open.responses).await?;
            if open.apply(response)? {
                break;
            }
        }
        let until = Instant::now() + BATCH_WINDOW;
        while let Ok(next_response) =
            timeout_at(until, self.client.next_watch_response(open.endpoint, &mut open.responses))
                .await
        {
            open.apply(next_response?)?;
        }
        Ok(self.stream.insert(open).instances())
    }

    async fn open(&self) -> Result<WatchStream, Error> {
        let ranges = PREFIXES.map(|prefix| prefix_range(prefix.as_bytes()));
        let read = ranges.clone().map(|r| pb::RequestOp {
            request: Some(pb::request_op::Request::RequestRange(pb::RangeRequest {
                key: r.key,
                range_end: r.end,
                ..Default::default()
            })),
        });
        // One transaction reads all prefixes at the same revision.
        let read = pb::TxnRequest { success: read.into(), ..Default::default() };
        let read = |channel| {
            let read = read.clone();
            let mut kv = KvClient::new(channel).max_decoding_message_size(MAX_RESPONSE_BYTES);
            async move { kv.txn(read).await }
        };
        let found = self.client.call_with_retry(read).await?;
        let revision = found.header.map_or(0, |h| h.revision);
        let kvs = found.responses.into_iter().filter_map(|r| match r.response? {
            pb::response_op::Response::ResponseRange(r) => Some(r.kvs),
            _ => None,
        });
        let pairs = kvs.flatten().map(|kv| (kv.key.clone(), pair(kv))).collect();

        let (endpoint, channel) = self.client.endpoints.current();
        let (requests, rx) = mpsc::channel(PREFIXES.len());
        for range in ranges {
            let create = pb::WatchCreateRequest {
                key: range.key,
                range_end: range.end,
                start_revision: revision + 1,
                ..Default::default()
            };
            let create = pb::watch_request::RequestUnion::CreateRequest(create);
            let _ = requests.try_send(pb::WatchRequest { request_union: Some(create) });
        }
        let mut request = Request::new(ReceiverStream::new(rx));
        // Make a leaderless member cancel the watch instead of going silent.
        request.metadata_mut().insert("hasleader", MetadataValue::from_static("true"));
        let mut watch = WatchClient::new(channel).max_decoding_message_size(MAX_RESPONSE_BYTES);
        let responses =
            self.client.await_or_failover(endpoint, watch.watch(request)).await?.into_inner();
        Ok(WatchStream { endpoint, _requests: requests, responses, pairs })
    }
}

impl WatchStream {
    /// Applies a watch response and returns whether it had any events.
    fn apply(&mut self, response: pb::WatchResponse) -> Result<bool, Error> {
        if response.canceled {
            // The member has no leader, or the start revision was compacted.
            return Err(Error::Unavailable(format!("the watch ended: {}", response.cancel_reason)));
        }
        let has_events = !response.events.is_empty();
        for event in response.events {
            let is_put = event.r#type() == mvccpb::event::EventType::Put;
            let Some(kv) = event.kv else { continue };
            if is_put {
                self.pairs.insert(kv.key.clone(), pair(kv))
            } else {
                self.pairs.remove(&kv.key)
            };
        }
        Ok(has_events)
    }

    fn instances(&self) -> Vec<Instance> {
        let [records, silences, offices] = PREFIXES.map(|prefix| {
            let from = self.pairs.range(Bytes::from_static(prefix.as_bytes())..);
            let under_prefix = from.take_while(|(key, _)| key.starts_with(prefix.as_bytes()));
            under_prefix.map(|(_, kv)| kv.clone()).collect::<Vec<_>>()
        });
        read_instances(&records, &silences, &offices)
    }
}

fn pair(kv: mvccpb::KeyValue) -> KeyValue {
    KeyValue {
        key: kv.key,
        value: kv.value,
        create_revision: kv.create_revision,
        mod_revision: kv.mod_revision,
        version: kv.version,
        lease: kv.lease,
    }
}
