//! Shared state of a node's object store.

use crate::disk::blob_id::{BlobId, random};
use crate::disk::store::BlobStore;
use crate::error::{S3Error, S3Result};
use crate::metadata::keyspace::{
    self as keys, ClusterSecret, KeyPair, Keyspace, KeyspaceError, Location, NodeRecord, WriteBatch,
};
use crate::repair::status::RepairState;
use crate::replicas::connector::PeerConnector;
use crate::replicas::peer_client::PeerClient;
use std::sync::Arc;
use std::time::Duration;
use synod_base::hex;
use synod_kv_coordination::txn::mod_revision_eq;
use synod_s3_placement::Redundancy;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};

/// The maximum number of concurrent client transfers. Each uses up to 1 MiB of memory.
const TRANSFERS_MAX: usize = 256;
/// The capacity of the queue of corrupt files. Dropped entries are detected again on the next read.
const MAX_QUEUED_CORRUPT: usize = 1_024;
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// The shared state of a node's object store.
#[derive(Clone)]
pub struct StoreContext {
    /// This node's name.
    pub name: String,
    /// The cluster's keyspace.
    pub keys: Arc<dyn Keyspace>,
    /// The local blob files.
    pub store: BlobStore,
    /// The other nodes.
    pub peers: Arc<PeerClient>,
    /// The configured erasure code for large objects, if any.
    pub erasure_code: Option<Redundancy>,
    /// This node's repair counters and state.
    pub repair: Arc<RepairState>,
    /// When this node's state was created or restored, in Unix ms.
    pub state_created_ms: u64,
    /// When this process opened the store, in Unix ms.
    pub started_ms: u64,
    /// The multipart upload and part number that new files are labelled with.
    pub upload: Option<(String, u32)>,
    transfers: Arc<Semaphore>,
    corrupt_blobs: mpsc::Sender<BlobId>,
}

impl StoreContext {
    /// Creates the context and a receiver of blobs that were found corrupt.
    pub fn new(
        name: &str,
        keys: Arc<dyn Keyspace>,
        connector: PeerConnector,
        store: BlobStore,
    ) -> (StoreContext, mpsc::Receiver<BlobId>) {
        let (corrupt_blobs, receiver) = mpsc::channel(MAX_QUEUED_CORRUPT);
        let name = name.to_owned();
        let peers = Arc::new(PeerClient::new(keys.clone(), connector));
        let transfers = Arc::new(Semaphore::new(TRANSFERS_MAX));
        let repair = Arc::default();
        let erasure_code = None;
        let state_created_ms = 0;
        let upload = None;
        let ctx = StoreContext {
            name,
            keys,
            store,
            peers,
            erasure_code,
            repair,
            state_created_ms,
            started_ms: synod_clock::now_ms(),
            upload,
            transfers,
            corrupt_blobs,
        };
        (ctx, receiver)
    }

    /// Returns a clone that uses another view of the keyspace.
    pub fn with_keys(&self, keys: Arc<dyn Keyspace>) -> StoreContext {
        StoreContext { keys, ..self.clone() }
    }

    /// Returns a clone for writing one part of a multipart upload.
    pub fn for_part(&self, upload: &str, number: u32) -> Arc<StoreContext> {
        Arc::new(StoreContext { upload: Some((upload.to_owned(), number)), ..self.clone() })
    }

    /// Returns whether this node is a storage worker.
    pub fn is_worker(&self) -> bool {
        self.keys.as_remote().is_some()
    }

    /// Returns whether `name` is a member or a storage worker. A failed lookup counts as true.
    pub async fn is_storage_node(&self, name: &str) -> bool {
        self.keys.is_member(name) || !matches!(self.worker_record(name).await, Ok(None))
    }

    /// Acquires a transfer permit, to be held while a body is sent or received.
    pub fn acquire_transfer(&self) -> S3Result<OwnedSemaphorePermit> {
        self.transfers.clone().try_acquire_owned().map_err(|_| S3Error {
            code: "SlowDown",
            ..S3Error::unavailable(format!(
                "The limit of {TRANSFERS_MAX} concurrent transfers is reached; try again."
            ))
        })
    }

    /// Queues a corrupt local file for repair, unless its repair has already failed. Failed repairs
    /// have their own retries, which reads by another repairing node must not trigger early.
    pub fn report_corrupt(&self, blob: BlobId) {
        if self.repair.failing_for(blob).is_none() {
            let _ = self.corrupt_blobs.try_send(blob);
        }
    }

    /// Registers this node's address, and creates the cluster's credentials if they are missing.
    pub async fn register(&self, url: &str, location: &Location) {
        let mut logged = false;
        while let Err(e) = self.try_register(url, location).await {
            if !std::mem::replace(&mut logged, true) {
                tracing::info!(error = ?e, "the object store is waiting for the key-value store to become available");
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    async fn try_register(&self, url: &str, location: &Location) -> Result<(), KeyspaceError> {
        self.keys.barrier().await?;
        if !self.keys.is_member(&self.name) {
            return Err(KeyspaceError::Unavailable(
                "this node is not a member of the cluster".into(),
            ));
        }
        let secret_key = hex(&random::<20>());
        let access_key = format!("SYNOD{}", hex(&random::<8>()).to_uppercase());
        self.put_if_absent(keys::KEY_PAIR_KEY, &KeyPair { access_key, secret_key }).await?;
        self.put_if_absent(keys::SECRET_KEY, &ClusterSecret { secret: hex(&random::<32>()) })
            .await?;
        let node =
            NodeRecord { url: url.to_owned(), location: location.clone(), ..NodeRecord::default() };
        let stored_node = self.keys.get(keys::node(&self.name)).await?;
        if stored_node.and_then(|pair| keys::decode(&pair).ok()) != Some(node.clone()) {
            let mut change = WriteBatch::default();
            change.put(keys::node(&self.name), &node);
            self.keys.commit(change).await?;
        }
        Ok(())
    }

    /// Writes a record unless it exists.
    async fn put_if_absent(
        &self,
        key: &str,
        record: &impl serde::Serialize,
    ) -> Result<(), KeyspaceError> {
        if self.keys.get(key.into()).await?.is_none() {
            let mut change = WriteBatch::default();
            change.conditions.push(mod_revision_eq(key.to_owned(), 0));
            change.put(key.into(), record);
            self.keys.commit(change).await?;
        }
        Ok(())
    }
}
