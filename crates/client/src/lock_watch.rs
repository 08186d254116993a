//! Detects the loss of a lock by watching its key.

use crate::backoff::jittered;
use crate::{Client, Error, Sequencer};
use bytes::Bytes;
use std::time::Duration;
use synod_api_proto::etcdserverpb as pb;
use synod_api_proto::etcdserverpb::kv_client::KvClient;
use synod_api_proto::etcdserverpb::watch_client::WatchClient;
use synod_api_proto::mvccpb::KeyValue;
use synod_kv_coordination::queue_key;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;

/// Delay before retrying the watch on another member.
const RETRY_DELAY: Duration = Duration::from_millis(100);

impl Client {
    /// Waits until the servers report that the sequencer's lock was released or its session ended.
    /// Does not return while no server responds; rely on the session's deadline in that case.
    pub async fn lost(&self, sequencer: &Sequencer) {
        let key = queue_key(&sequencer.name, sequencer.session);
        let holder = (sequencer.token, sequencer.session);
        while !matches!(self.wait_until_lost(&key, holder).await, Ok(true)) {
            tokio::time::sleep(jittered(RETRY_DELAY)).await;
        }
    }

    /// Watches the key on one member. Returns `true` once it no longer exists with this token, or
    /// was overwritten and no longer belongs to this session.
    pub(crate) async fn wait_until_lost(
        &self,
        key: &Bytes,
        (token, session): (i64, i64),
    ) -> Result<bool, Error> {
        let (number, channel) = self.endpoints.current();
        let create = pb::WatchCreateRequest { key: key.clone(), ..Default::default() };
        let create = pb::watch_request::RequestUnion::CreateRequest(create);
        let (requests, rx) = mpsc::channel(1);
        let _ = requests.try_send(pb::WatchRequest { request_union: Some(create) });
        let opened = WatchClient::new(channel.clone()).watch(ReceiverStream::new(rx)).await;
        let mut responses = self.record_outcome(number, opened)?.into_inner();
        // Read only after the watch exists, so that no change falls in between.
        let created = self.next_watch_response(number, &mut responses).await?;
        if created.canceled {
            return Ok(false);
        }
        let get = pb::RangeRequest { key: key.clone(), ..Default::default() };
        let found =
            self.record_outcome(number, KvClient::new(channel).range(get).await)?.into_inner();
        let is_holder = |kv: &KeyValue| kv.create_revision == token && kv.lease == session;
        if !found.kvs.first().is_some_and(is_holder) {
            return Ok(true);
        }
        loop {
            let update = self.next_watch_response(number, &mut responses).await?;
            let is_loss = |e: &synod_api_proto::mvccpb::Event| {
                let kv = e.kv.as_ref();
                // Events older than the key's creation concern a previous holder.
                kv.is_some_and(|kv| kv.mod_revision > token && !is_holder(kv))
            };
            if update.events.iter().any(is_loss) {
                return Ok(true);
            }
            if update.canceled {
                return Ok(false);
            }
        }
    }

    /// Returns the next watch response from one member.
    pub(crate) async fn next_watch_response(
        &self,
        endpoint: usize,
        responses: &mut Streaming<pb::WatchResponse>,
    ) -> Result<pb::WatchResponse, Error> {
        let response = self.await_or_failover(endpoint, responses.message()).await?;
        response.ok_or_else(|| Error::Unavailable("the watch ended".into()))
    }
}
