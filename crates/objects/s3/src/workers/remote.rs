//! A storage worker's view of the keyspace. Every read is a linearizable call to a member.

use crate::disk::blob_id::BlobId;
use crate::metadata::keyspace::{
    Keyspace, KeyspaceError, KeyspaceFuture, KvPair, Location, Snapshot, WriteBatch,
};
use crate::workers::protocol::{TextPair, Welcome, WorkerCall, WorkerRequest};
use bytes::Bytes;
use serde::de::DeserializeOwned;
use std::io;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use synod_kv_state::AuthStore;
use synod_tls::Stream;
use tokio::runtime::Handle;

/// The timeout of a call, including retries on other members.
const CALL_TIMEOUT: Duration = Duration::from_secs(20);

/// A boxed future for an operation of a [`ClusterLink`].
pub type LinkFuture<'a, T> = Pin<Box<dyn Future<Output = io::Result<T>> + Send + 'a>>;

/// A storage worker's connection to its cluster.
pub trait ClusterLink: Send + Sync + 'static {
    /// Sends `request` to [`crate::ObjectStore::serve_worker`] on any member, and returns the
    /// result.
    fn call(&self, request: String) -> LinkFuture<'_, Bytes>;
    /// Connects to another node's storage address for HTTP/1.1.
    fn dial(&self, url: String) -> LinkFuture<'_, Stream>;
}

/// The keyspace of a storage worker. It exposes only the records of data placement.
#[derive(Clone)]
pub struct RemoteKeyspace {
    caller: MemberCaller,
    welcome: Arc<Mutex<Welcome>>,
}

#[derive(Clone)]
struct MemberCaller {
    worker: String,
    link: Arc<dyn ClusterLink>,
    runtime: Handle,
}

fn text(key: &[u8]) -> String {
    String::from_utf8_lossy(key).into_owned()
}

impl MemberCaller {
    async fn call<T: DeserializeOwned>(&self, call: WorkerCall) -> Result<T, KeyspaceError> {
        let corrupt = |e: serde_json::Error| KeyspaceError::Corrupt(e.to_string());
        let request = WorkerRequest { worker: self.worker.clone(), call };
        let request = serde_json::to_string(&request).map_err(corrupt)?;
        let response = tokio::time::timeout(CALL_TIMEOUT, self.link.call(request)).await;
        let response = response.unwrap_or_else(|elapsed| Err(elapsed.into()));
        let response = response.map_err(|e| KeyspaceError::Unavailable(e.to_string()))?;
        serde_json::from_slice(&response).map_err(corrupt)
    }
}

impl Snapshot for MemberCaller {
    /// Blocks, so it must run on a blocking thread. A member omits the blob records that do not
    /// list this worker, except for the last record of the page.
    fn page(&self, from: &[u8], to: &[u8], limit: usize) -> Result<Vec<KvPair>, KeyspaceError> {
        let call = WorkerCall::Page { from: text(from), to: text(to), limit };
        let pairs: Vec<TextPair> = self.runtime.block_on(self.call(call))?;
        Ok(pairs.into_iter().map(KvPair::from).collect())
    }
}

impl RemoteKeyspace {
    /// Fetches the worker's keys from a member.
    pub(crate) async fn join(
        worker: &str,
        link: Arc<dyn ClusterLink>,
    ) -> Result<RemoteKeyspace, KeyspaceError> {
        let caller = MemberCaller { worker: worker.to_owned(), link, runtime: Handle::current() };
        let welcome: Welcome = caller.call(WorkerCall::Join).await?;
        Ok(RemoteKeyspace { caller, welcome: Arc::new(Mutex::new(welcome)) })
    }

    /// Returns the result of the last successful join or barrier.
    pub(crate) fn welcome(&self) -> MutexGuard<'_, Welcome> {
        self.welcome.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn link(&self) -> Arc<dyn ClusterLink> {
        self.caller.link.clone()
    }

    /// Renews the keys and the worker's record. Returns whether the record has changed.
    pub(crate) async fn register(
        &self,
        url: &str,
        location: &Location,
    ) -> Result<bool, KeyspaceError> {
        self.barrier().await?;
        self.caller.call(WorkerCall::Register { url: url.into(), location: location.clone() }).await
    }

    /// Offers a stray file to a member, and returns whether the blob's record now lists it.
    pub(crate) async fn adopt(&self, blob: BlobId) -> Result<bool, KeyspaceError> {
        self.caller.call(WorkerCall::Adopt { blob }).await
    }
}

impl Keyspace for RemoteKeyspace {
    /// Refreshes the signing keys and the member list. Nothing else is cached.
    fn barrier(&self) -> KeyspaceFuture<'_, ()> {
        Box::pin(async {
            let welcome: Welcome = self.caller.call(WorkerCall::Join).await?;
            *self.welcome() = welcome;
            Ok(())
        })
    }

    fn get(&self, key: Vec<u8>) -> KeyspaceFuture<'_, Option<KvPair>> {
        Box::pin(async move {
            let call = WorkerCall::Get { key: text(&key) };
            let pair: Option<TextPair> = self.caller.call(call).await?;
            Ok(pair.map(KvPair::from))
        })
    }

    fn snapshot(&self) -> Box<dyn Snapshot> {
        Box::new(self.caller.clone())
    }

    /// Accepts only the unconditional deletion of one of the worker's own queue entries.
    fn commit(&self, change: WriteBatch) -> KeyspaceFuture<'_, bool> {
        Box::pin(async move {
            let is_plain = change.puts.is_empty() && change.conditions.is_empty();
            let key = match &change.deletes[..] {
                [range] if is_plain && range.end.is_empty() => text(&range.key),
                _ => return Err(KeyspaceError::Forbidden),
            };
            self.caller.call(WorkerCall::Acknowledge { key }).await
        })
    }

    fn users(&self) -> Arc<AuthStore> {
        Arc::default()
    }

    fn is_member(&self, node: &str) -> bool {
        self.welcome().members.contains(node)
    }

    fn seal_key(&self, _: &[u8]) -> Result<Vec<u8>, KeyspaceError> {
        Err(KeyspaceError::Forbidden)
    }

    fn open_key(&self, _: &[u8]) -> Result<Vec<u8>, KeyspaceError> {
        Err(KeyspaceError::Forbidden)
    }

    fn as_remote(&self) -> Option<&RemoteKeyspace> {
        Some(self)
    }
}
