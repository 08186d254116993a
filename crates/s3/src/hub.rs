//! Shared state of a node's object store.

use crate::blob_id::{BlobId, hex, random};
use crate::dial::Dialler;
use crate::error::{Outcome, Refused};
use crate::keyspace::{self as keys, Access, Change, Fault, Keyspace, Node, Secret};
use crate::peers::Peers;
use crate::store::Store;
use crate::work::Work;
use std::sync::Arc;
use std::time::Duration;
use synod_blob::Redundancy;
use synod_coord::txn::written_at;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};

/// The maximum number of concurrent client transfers. Each uses up to 1 MiB of memory.
const TRANSFERS_MAX: usize = 256;
/// The capacity of the queue of corrupt files. Dropped entries are detected again on the next read.
const DAMAGED_MAX: usize = 1_024;
const TRY_AGAIN: Duration = Duration::from_millis(500);

/// The shared state of a node's object store.
#[derive(Clone)]
pub struct Hub {
    /// This node's name.
    pub name: String,
    /// The cluster's keyspace.
    pub keys: Arc<dyn Keyspace>,
    /// The local blob files.
    pub store: Store,
    /// The other nodes.
    pub peers: Arc<Peers>,
    /// The configured erasure code for large objects, if any.
    pub large: Option<Redundancy>,
    /// This node's repair counters and state.
    pub work: Arc<Work>,
    /// When this node's state was created or restored, in ms since 1970.
    pub founded: u64,
    /// The multipart upload and part number that new files are labelled with.
    pub upload: Option<(String, u32)>,
    transfers: Arc<Semaphore>,
    damaged: mpsc::Sender<BlobId>,
}

impl Hub {
    /// Creates the hub and a receiver of blobs that were found corrupt.
    pub fn new(
        name: &str,
        keys: Arc<dyn Keyspace>,
        dialler: Dialler,
        store: Store,
    ) -> (Hub, mpsc::Receiver<BlobId>) {
        let (damaged, receiver) = mpsc::channel(DAMAGED_MAX);
        let (name, peers) = (name.to_owned(), Arc::new(Peers::new(keys.clone(), dialler)));
        let transfers = Arc::new(Semaphore::new(TRANSFERS_MAX));
        let work = Arc::default();
        let (large, founded, upload) = (None, 0, None);
        let hub =
            Hub { name, keys, store, peers, large, work, founded, upload, transfers, damaged };
        (hub, receiver)
    }

    /// Returns a clone that uses another view of the keyspace.
    pub fn with_keys(&self, keys: Arc<dyn Keyspace>) -> Hub {
        Hub { keys, ..self.clone() }
    }

    /// Returns a clone for writing one part of a multipart upload.
    pub fn for_part(&self, upload: &str, number: u32) -> Arc<Hub> {
        Arc::new(Hub { upload: Some((upload.to_owned(), number)), ..self.clone() })
    }

    /// Acquires a transfer permit, to be held while a body is sent or received.
    pub fn transfer(&self) -> Outcome<OwnedSemaphorePermit> {
        self.transfers.clone().try_acquire_owned().map_err(|_| Refused {
            code: "SlowDown",
            ..Refused::later(format!("{TRANSFERS_MAX} objects are being transferred; try again."))
        })
    }

    /// Queues a corrupt local file for repair, unless its repair has already failed. Failed repairs
    /// have their own retries, which reads by another repairing node must not trigger early.
    pub fn is_damaged(&self, blob: BlobId) {
        if self.work.lost_for(blob).is_none() {
            let _ = self.damaged.try_send(blob);
        }
    }

    /// Registers this node's address, and creates the cluster's credentials if they are missing.
    pub async fn introduce(&self, url: &str) {
        let mut told = false;
        while let Err(e) = self.try_introduce(url).await {
            if !std::mem::replace(&mut told, true) {
                tracing::info!(error = ?e, "objects wait for the keyspace");
            }
            tokio::time::sleep(TRY_AGAIN).await;
        }
    }

    async fn try_introduce(&self, url: &str) -> Result<(), Fault> {
        self.keys.barrier().await?;
        if !self.keys.is_member(&self.name) {
            return Err(Fault::Unavailable("the cluster does not have this node".into()));
        }
        let secret_key = hex(&random::<20>());
        let access_key = format!("SYNOD{}", hex(&random::<8>()).to_uppercase());
        self.make(keys::ACCESS, &Access { access_key, secret_key }).await?;
        self.make(keys::SECRET, &Secret { secret: hex(&random::<32>()) }).await?;
        let node = Node { url: url.to_owned(), lost: false };
        let known = self.keys.get(keys::node(&self.name)).await?;
        if known.and_then(|pair| keys::decode(&pair).ok()) != Some(node.clone()) {
            let mut change = Change::default();
            change.put(keys::node(&self.name), &node);
            self.keys.commit(change).await?;
        }
        Ok(())
    }

    /// Writes a record unless it exists.
    async fn make(&self, key: &str, record: &impl serde::Serialize) -> Result<(), Fault> {
        if self.keys.get(key.into()).await?.is_none() {
            let mut change = Change::default();
            change.conditions.push(written_at(key.to_owned(), 0));
            change.put(key.into(), record);
            self.keys.commit(change).await?;
        }
        Ok(())
    }
}
