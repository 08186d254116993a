//! A storage worker's calls to a member, and the signing keys that it receives.

use crate::disk::blob_id::BlobId;
use crate::metadata::keyspace::{ClusterSecret, KvPair, Location};
use ring::hmac;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use synod_base::hex;

/// The body of a worker's request. Every call is safe to retry.
#[derive(Serialize, Deserialize)]
pub struct WorkerRequest {
    pub worker: String,
    pub call: WorkerCall,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum WorkerCall {
    /// Returns a [`Welcome`].
    Join,
    /// Writes the worker's record, and returns whether it has changed.
    Register { url: String, location: Location },
    /// Returns an optional [`TextPair`].
    Get { key: String },
    /// Returns a list of [`TextPair`].
    Page { from: String, to: String, limit: usize },
    /// Deletes an entry of the worker's repair queue, or one of its tombstones.
    Acknowledge { key: String },
    /// Records the worker as a holder of a blob whose listed holder lacks the data. Returns whether
    /// the record was updated.
    Adopt { blob: BlobId },
}

/// A worker's keys and its view of the cluster.
#[derive(Clone, Serialize, Deserialize)]
pub struct Welcome {
    /// The key with which members sign their requests to this worker.
    pub own_key: ClusterSecret,
    /// The key with which workers sign their reads from any node.
    pub read_key: ClusterSecret,
    pub members: BTreeSet<String>,
    /// When the member's state was created or restored, in Unix ms.
    pub state_created_ms: u64,
}

/// A [`KvPair`] as text. All records that workers read are text.
#[derive(Serialize, Deserialize)]
pub struct TextPair(String, String, i64);

impl From<KvPair> for TextPair {
    fn from(pair: KvPair) -> TextPair {
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        TextPair(text(&pair.key), text(&pair.value), pair.revision)
    }
}

impl From<TextPair> for KvPair {
    fn from(TextPair(key, value, revision): TextPair) -> KvPair {
        KvPair { key: key.into(), value: value.into(), revision }
    }
}

impl ClusterSecret {
    /// Derives a key in two steps, so that it cannot equal a signature that the secret makes
    /// elsewhere.
    fn derive(&self, purpose: &str) -> ClusterSecret {
        let sign = |key: &[u8], text: &str| {
            hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key), text.as_bytes())
        };
        let root = sign(self.secret.as_bytes(), "\0storage workers");
        ClusterSecret { secret: hex(sign(root.as_ref(), purpose).as_ref()) }
    }

    /// Returns the key with which workers sign their reads.
    pub fn read_key(&self) -> ClusterSecret {
        self.derive("read")
    }

    /// Returns the key that signs requests to a worker. The key depends on the user, because
    /// otherwise one user could fetch the key for a name before another user's worker takes that
    /// name.
    pub fn worker_key(&self, worker: &str, user: &str) -> ClusterSecret {
        self.derive(&format!("worker\n{worker}\n{user}"))
    }
}
