//! The messages with which commands inspect and manage a cluster's object store.

use crate::blob_id::BlobId;
use crate::cluster::{Location, NodeRecord};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// A diagnostic report on an object.
#[derive(Serialize, Deserialize, Debug)]
pub struct ObjectReport {
    /// The size in bytes.
    pub size: u64,
    /// The ETag, without quotes.
    pub etag: String,
    /// The modification time, as in `1994-11-06T08:49:37.000Z`.
    pub modified: String,
    /// The keyspace revision of the last write.
    pub revision: i64,
    /// The total number of pieces, which may exceed those listed.
    pub count: usize,
    /// The pieces, in order.
    pub pieces: Vec<PieceReport>,
    /// A user's permissions on the object, with the deciding rules.
    #[serde(default)]
    #[serde(rename = "rights")]
    pub permissions: Vec<ActionDecision>,
}

/// One piece of an object's bytes.
#[derive(Serialize, Deserialize, Debug)]
pub struct PieceReport {
    /// The blob ID, which is also the file name.
    pub blob: String,
    /// The size in bytes.
    pub size: u64,
    /// A human-readable health summary.
    pub verdict: String,
    /// One entry per assigned holder.
    pub copies: Vec<ReplicaReport>,
}

/// One replica or shard of a piece.
#[derive(Serialize, Deserialize, Debug)]
pub struct ReplicaReport {
    /// The holder's name.
    pub node: String,
    /// `whole`, `missing`, `damaged` or `unknown`.
    pub state: String,
    /// The reason for the state.
    #[serde(rename = "why")]
    pub reason: String,
}

/// An authorization decision for one action on an object.
#[derive(Serialize, Deserialize, Debug)]
pub struct ActionDecision {
    /// The policy action name.
    pub action: String,
    /// Whether the action is allowed.
    pub allowed: bool,
    /// The deciding rule.
    pub rule: String,
}

/// The maximum number of blobs per discard request.
pub const MAX_DISCARD_BLOBS: usize = 100;

/// An operator's request: the body of `POST /?synod-quarantine`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum QuarantineRequest {
    /// Lists one [`QuarantinePage`].
    List {
        /// 0, or the previous page's `next`.
        from: u8,
    },
    /// Recovers an object from blobs; the response is a [`RecoveredObject`].
    Recover {
        /// The object's pieces, in order.
        blobs: Vec<BlobId>,
        /// An existing bucket to use instead of the one in the headers.
        #[serde(rename = "into")]
        bucket: Option<String>,
        /// Whether an object with the same key is replaced.
        replace: bool,
    },
    /// Deletes the files of blobs on all nodes; the response is their number.
    Discard {
        /// At most [`MAX_DISCARD_BLOBS`].
        blobs: Vec<BlobId>,
    },
}

/// A quarantined blob, as the headers of its files describe it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct QuarantinedBlob {
    /// The name of its files.
    pub blob: BlobId,
    /// Empty if all headers are damaged.
    pub bucket: String,
    /// The key that it was written for.
    pub key: String,
    /// When its upload began, as in `1994-11-06T08:49:37.000Z`.
    pub written: String,
    /// Bytes of data; `None` if too little is left to recover it.
    pub size: Option<u64>,
    /// The multipart upload that it belongs to, and its part number.
    pub upload: Option<(String, u32)>,
    /// The nodes that have a file.
    pub nodes: Vec<String>,
}

/// One page of the quarantined blobs of all nodes.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct QuarantinePage {
    /// The blobs, in no particular order.
    pub blobs: Vec<QuarantinedBlob>,
    /// Where the next page begins; `None` after the last one.
    pub next: Option<u8>,
    /// The unreachable nodes, each with its error.
    #[serde(rename = "silent")]
    pub unreachable: BTreeMap<String, String>,
}

/// An object that was recovered.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct RecoveredObject {
    pub bucket: String,
    pub key: String,
    /// Its length in bytes.
    pub size: u64,
    /// The number of blobs that it was joined from.
    pub parts: usize,
}

/// A node's scrub progress.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ScrubProgress {
    /// The request time in Unix ms, or 0 if there was none since the node started.
    #[serde(rename = "asked")]
    pub requested_ms: u64,
    /// The end time in Unix ms, or 0 if the scrub has not ended.
    #[serde(rename = "ended")]
    pub ended_ms: u64,
    /// The number of replicas and shards checked.
    pub checked: u64,
    /// The number that were missing or corrupt and have been repaired.
    #[serde(rename = "made")]
    pub repaired: u64,
    /// The number that cannot be repaired yet.
    pub failed: u64,
    /// The first failures, each with its object and error.
    #[serde(rename = "why")]
    pub errors: Vec<String>,
}

impl ScrubProgress {
    /// Resets the progress to start or restart the scrub.
    pub fn reset(&mut self) {
        *self = ScrubProgress { requested_ms: self.requested_ms, ..ScrubProgress::default() };
    }

    /// Returns whether a scrub was requested and has not ended.
    pub fn is_running(&self) -> bool {
        self.requested_ms > 0 && self.ended_ms == 0
    }
}

/// The cost of losing one zone.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ObjectLoss {
    /// Objects that could no longer be read.
    pub unreadable: u64,
    /// Objects that would stay readable, with fewer replicas or shards.
    pub degraded: u64,
}

/// A node's storage status.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct StorageStatus {
    /// The number of replica and shard files.
    pub copies: u64,
    /// The total size of these files.
    pub bytes: u64,
    /// The disk's size in bytes.
    pub disk: u64,
    /// The bytes available to objects.
    pub free: u64,
    /// The number of files awaiting repair.
    pub missing: u64,
    /// The number of missing files whose repair has failed so far.
    pub lost: u64,
    /// The number of late, lost or corrupt files rebuilt since startup.
    #[serde(rename = "made")]
    pub rebuilt: u64,
    /// The bytes rebuilt since startup.
    #[serde(rename = "made_bytes")]
    pub rebuilt_bytes: u64,
    /// The number of files that this node has rebalanced since startup.
    pub moved: u64,
    /// The last on-demand scrub.
    pub scrub: ScrubProgress,
    /// Files that no record refers to. They stay until an operator decides.
    pub quarantined: u64,
    /// Bytes of data in these files.
    pub quarantined_bytes: u64,
    /// Quarantined registry files that predate a restore.
    pub quarantined_image_files: u64,
    /// Objects whose data this node has found to be lost.
    pub unreadable: u64,
    /// The first of these, as `BUCKET/KEY`.
    pub unreadable_objects: Vec<String>,
    /// When the node's process opened the store, in Unix ms.
    pub started_ms: u64,
}

/// A node's status as seen from another node.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct NodeStatus {
    pub name: String,
    /// The URL of the node's object store.
    pub url: String,
    /// Whether the node has been unreachable for so long that others rebuild its data.
    pub lost: bool,
    /// `None` if the node is unreachable.
    pub status: Option<StorageStatus>,
    /// The error if `status` is `None`.
    #[serde(rename = "why")]
    pub error: String,
    /// The node's zone, or empty.
    pub zone: String,
    /// The node's rack, or empty.
    pub rack: String,
    /// Whether the node is a storage worker, not a member.
    pub worker: bool,
    /// Whether the node's data is being moved to other nodes.
    pub draining: bool,
}

impl NodeStatus {
    pub fn new(
        name: String,
        node: NodeRecord,
        result: Result<StorageStatus, String>,
    ) -> NodeStatus {
        let worker = node.worker.is_some();
        let draining = node.is_draining();
        let NodeRecord { url, lost, location: Location { zone, rack }, .. } = node;
        let error = result.as_ref().err().cloned().unwrap_or_default();
        NodeStatus { name, url, lost, status: result.ok(), error, zone, rack, worker, draining }
    }
}

/// The query parameter of a [`WorkerCommand`], whose value is the worker's name.
pub const WORKER_PARAM: &str = "synod-worker";

/// The body of `POST /?synod-worker=NAME`. The response is a [`WorkerProgress`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum WorkerCommand {
    /// Starts moving the worker's data to other nodes.
    Drain,
    /// Lets the worker accept new data again.
    CancelDrain,
    /// Makes the members retry the remaining moves of a drain.
    Progress,
    /// Removes a stopped or revoked worker. Other nodes rebuild what it still holds.
    Forget,
}

/// A storage worker's state after a [`WorkerCommand`].
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct WorkerProgress {
    /// The worker's name.
    pub worker: String,
    /// Whether it is being drained.
    pub draining: bool,
    /// The number of replicas and shards that the records list on it.
    #[serde(rename = "held")]
    pub blob_count: u64,
}
