//! The object store's interface to the keyspace, and its metadata schema.
//!
//! | key below `synod/s3/` | value |
//! |---|---|
//! | `access` | the key pair that signs requests |
//! | `secret` | the shared secret that authenticates nodes |
//! | `_user/NAME` | when the current user got the name: see [`synod_kv_coordination::S3_USERS`] |
//! | `node/NAME` | the address of a member's object store |
//! | `_worker/NAME` | the address of a storage worker, which serves no clients |
//! | `bucket/NAME` | [`BucketRecord`] |
//! | `setting/BUCKET/NAME` | bucket configuration: tags, CORS, lifecycle |
//! | `object/BUCKET/KEY` | [`ObjectMeta`] of the latest version, unless that is a delete marker |
//! | `version/BUCKET/KEY\0PLACE` | [`ObjectMeta`] of an older version or a delete marker; newest first |
//! | `null/BUCKET/KEY` | the position of the `null` version, if it is under `version/` |
//! | `upload/BUCKET/KEY\0ID`, `part/ID/NUMBER` | [`UploadRecord`], [`PartRecord`] |
//! | `blob/ID` | [`BlobRecord`]: the nodes that hold the data |
//! | `repair/NODE/ID` | a replica or shard that the node must rebuild or verify |
//! | `repair/NODE/x-dead-ID` | a tombstone: dead blobs whose files the node must delete |
//! | `trash/TIME-ID` | blobs of deleted objects |
//! | `trash/hold-ID` | a running backup, for which the trash is kept |

use crate::access::{Grant, Owner};
use crate::api::checksum::ChecksumAlgorithm;
use crate::api::encryption::Encryption;
use crate::disk::blob_id::BlobId;
use crate::replicas::cipher::data_size;
use crate::workers::remote::RemoteKeyspace;
use bytes::Bytes;
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use std::collections::BTreeMap;
use std::fmt;
use std::pin::Pin;
use std::sync::Arc;
use synod_kv_coordination::prefix_range;
use synod_kv_coordination::txn::{change_if, delete, put};
use synod_kv_state::{AuthStore, Compare, KeyRange, TxnRequest};
pub use synod_s3_records::KeyPair;
pub use synod_s3_records::cluster::{Location, NodeRecord, WorkerState, is_default};
pub use synod_s3_records::records::{BlobRecord, KEY_PAIR_KEY, ROOT};

/// A boxed future for a keyspace operation.
pub type KeyspaceFuture<'a, T> =
    Pin<Box<dyn Future<Output = Result<T, KeyspaceError>> + Send + 'a>>;

/// A key-value pair.
#[derive(Clone, PartialEq, Eq)]
pub struct KvPair {
    pub key: Bytes,
    pub value: Bytes,
    /// The revision of the last write; never 0.
    pub revision: i64,
}

/// Omits the value, which may be a secret.
impl fmt::Debug for KvPair {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Pair").field(&self.key).field(&self.revision).finish()
    }
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum KeyspaceError {
    /// No leader, or a timeout. A write may or may not have been applied.
    Unavailable(String),
    /// The quota is exhausted. Nothing was changed.
    QuotaExceeded,
    /// A stored value cannot be decoded.
    Corrupt(String),
    /// The user no longer has permission.
    Forbidden,
}

impl fmt::Display for KeyspaceError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            KeyspaceError::Unavailable(reason) | KeyspaceError::Corrupt(reason) => reason.as_str(),
            KeyspaceError::QuotaExceeded => "the keyspace's quota is exhausted",
            KeyspaceError::Forbidden => "permission denied",
        })
    }
}

/// A set of writes that is applied atomically.
#[derive(Clone, PartialEq, Default)]
pub struct WriteBatch {
    /// Preconditions, all of which must hold.
    pub conditions: Vec<Compare>,
    /// Keys and values to write.
    pub puts: Vec<(Vec<u8>, Vec<u8>)>,
    /// Ranges to delete before the puts.
    pub deletes: Vec<KeyRange>,
    /// A user and a bucket that the user must be allowed to write at commit time. `None` skips the
    /// check.
    pub author: Option<(String, String)>,
}

impl WriteBatch {
    /// Returns whether the batch has no puts or deletes.
    pub fn is_empty(&self) -> bool {
        self.puts.is_empty() && self.deletes.is_empty()
    }

    /// Adds a put of a JSON record.
    pub fn put(&mut self, key: Vec<u8>, record: &impl Serialize) {
        // Records have only string keys, so serialization cannot fail.
        self.puts.push((key, serde_json::to_vec(record).unwrap_or_default()));
    }

    /// Converts the batch into a transaction for the cell.
    pub fn into_txn(self) -> TxnRequest {
        let puts = self.puts.into_iter().map(|(key, value)| put(key, value, 0));
        change_if(self.conditions, self.deletes.into_iter().map(delete).chain(puts).collect())
    }
}

/// The cluster's replicated keyspace.
pub trait Keyspace: Send + Sync + 'static {
    /// Waits until local reads reflect all writes committed before this call.
    fn barrier(&self) -> KeyspaceFuture<'_, ()>;
    /// Reads a key from the local replica.
    fn get(&self, key: Vec<u8>) -> KeyspaceFuture<'_, Option<KvPair>>;
    /// Returns a snapshot of the local replica.
    fn snapshot(&self) -> Box<dyn Snapshot>;
    /// Applies a change if its conditions hold, and returns whether they did.
    fn commit(&self, change: WriteBatch) -> KeyspaceFuture<'_, bool>;
    /// Returns the cluster's users and roles, according to local state.
    fn users(&self) -> Arc<AuthStore>;
    /// Returns whether the node is a cluster member, according to local state.
    fn is_member(&self, node: &str) -> bool;
    /// Seals an object's key, if the cluster's secrets are sealed. Call it after a barrier.
    fn seal_key(&self, key: &[u8]) -> Result<Vec<u8>, KeyspaceError>;
    /// Reverses [`Keyspace::seal_key`].
    fn open_key(&self, sealed: &[u8]) -> Result<Vec<u8>, KeyspaceError>;
    /// Returns the quota on an application's repositories, according to local state.
    fn image_quota(&self, _application: &str) -> Option<crate::ImageQuota> {
        None
    }
    /// Returns the application whose team may read an object of the cluster's own buckets, or list a
    /// prefix of one, if the caller is on that team.
    fn shared_with(
        &self,
        _caller: &synod_kv_coordination::Principal,
        _bucket: &str,
        _key: &str,
        _is_prefix: bool,
    ) -> Option<String> {
        None
    }
    /// Returns the connection to the members if this is a storage worker's keyspace.
    fn as_remote(&self) -> Option<&RemoteKeyspace> {
        None
    }
}

/// A point-in-time view of the keyspace.
pub trait Snapshot: Send + 'static {
    /// Returns up to `limit` pairs in `from..to` in key order, or fewer if they are large. An empty
    /// result means that the range is empty.
    fn page(&self, from: &[u8], to: &[u8], limit: usize) -> Result<Vec<KvPair>, KeyspaceError>;
}

impl dyn Keyspace {
    /// Returns a user's number, which changes with each password, or `None` for an unknown user.
    pub(crate) fn user_number(&self, name: &str) -> Option<u64> {
        self.users().users.get(name).map(|user| user.number)
    }

    /// Runs `read` against a current snapshot on a blocking thread.
    pub(crate) async fn read<T: Send + 'static>(
        &self,
        read: impl FnOnce(&dyn Snapshot) -> Result<T, KeyspaceError> + Send + 'static,
    ) -> Result<T, KeyspaceError> {
        let snapshot = self.snapshot();
        let read = synod_task::spawn_blocking(move || read(&*snapshot)).await;
        read.map_err(|e| KeyspaceError::Unavailable(e.to_string()))?
    }

    /// Runs [`Snapshot::page`] against a current snapshot.
    pub(crate) async fn page(
        &self,
        from: Vec<u8>,
        to: Vec<u8>,
        limit: usize,
    ) -> Result<Vec<KvPair>, KeyspaceError> {
        self.read(move |snapshot| snapshot.page(&from, &to, limit)).await
    }
}

/// Decodes a JSON record.
pub fn decode<T: DeserializeOwned>(pair: &KvPair) -> Result<T, KeyspaceError> {
    synod_facts::decode(&pair.key, &pair.value).map_err(|e| KeyspaceError::Corrupt(e.to_string()))
}

/// The key of the [`ClusterSecret`] record.
pub const SECRET_KEY: &str = synod_kv_coordination::S3_SECRET;

/// The record kinds below [`ROOT`]. Buckets may have these names too.
pub const RECORD_KINDS: [&str; 11] = [
    "blob", "bucket", "node", "null", "object", "part", "repair", "setting", "trash", "upload",
    "version",
];

pub use synod_s3_records::backup::bucket_grant_prefix;

fn key(kind: &str, rest: &[&str]) -> Vec<u8> {
    debug_assert!(RECORD_KINDS.contains(&kind), "{kind}");
    format!("{ROOT}{kind}/{}", rest.join("/")).into_bytes()
}

pub fn node(name: &str) -> Vec<u8> {
    key("node", &[name])
}

/// Returns a storage worker's key. No bucket name starts with an underscore.
pub fn worker(name: &str) -> Vec<u8> {
    format!("{ROOT}_worker/{name}").into_bytes()
}

pub fn bucket(name: &str) -> Vec<u8> {
    key("bucket", &[name])
}

/// Returns a setting's key. An empty name gives the prefix of all the bucket's settings.
pub fn setting(bucket: &str, name: &str) -> Vec<u8> {
    key("setting", &[bucket, name])
}

/// Returns an object's key. An empty name gives the prefix of all the bucket's objects.
pub fn object(bucket: &str, name: &str) -> Vec<u8> {
    key("object", &[bucket, name])
}

/// Returns a version's key. NUL terminates the name, which may contain any other character. An
/// empty `position` gives the prefix of all the object's versions.
pub fn version(bucket: &str, name: &str, position: &str) -> Vec<u8> {
    key("version", &[bucket, &format!("{name}\0{position}")])
}

/// Returns the key prefix of the versions of all objects under `prefix`.
pub fn versions(bucket: &str, prefix: &str) -> Vec<u8> {
    key("version", &[bucket, prefix])
}

pub fn null(bucket: &str, name: &str) -> Vec<u8> {
    key("null", &[bucket, name])
}

/// Returns a multipart upload's key. NUL terminates the name, as in [`version`].
pub fn upload(bucket: &str, name: &str, id: &str) -> Vec<u8> {
    key("upload", &[bucket, &format!("{name}\0{id}")])
}

pub fn uploads(bucket: &str, prefix: &str) -> Vec<u8> {
    key("upload", &[bucket, prefix])
}

pub fn part(upload: &str, number: u32) -> Vec<u8> {
    key("part", &[upload, &format!("{number:05}")])
}

pub fn parts(upload: &str) -> Vec<u8> {
    key("part", &[upload, ""])
}

pub fn blob(id: BlobId) -> Vec<u8> {
    key("blob", &[&id.to_string()])
}

pub fn blobs() -> Vec<u8> {
    key("blob", &[""])
}

pub fn repair(node: &str, id: BlobId) -> Vec<u8> {
    key("repair", &[node, &id.to_string()])
}

pub fn repairs(node: &str) -> Vec<u8> {
    key("repair", &[node, ""])
}

/// Returns a trash key. These keys sort by time.
pub fn trash(now: u64, unique: BlobId) -> Vec<u8> {
    key("trash", &[&format!("{now:015}-{unique}")])
}

pub fn trash_prefix() -> Vec<u8> {
    key("trash", &[""])
}

/// Returns the exclusive upper bound of all keys with this prefix.
pub fn prefix_end(prefix: &[u8]) -> Vec<u8> {
    prefix_range(prefix).end.to_vec()
}

/// Returns the immediate successor of `key`.
pub fn successor(key: &[u8]) -> Vec<u8> {
    [key, &[0]].concat()
}

/// The shared secret that authenticates requests between nodes.
#[derive(Clone, Serialize, Deserialize)]
pub struct ClusterSecret {
    pub secret: String,
}

#[derive(Clone, Serialize, Deserialize, Default)]
pub struct BucketRecord {
    /// The creation time in Unix ms.
    pub created: u64,
    /// The region that the creator specified. Empty means us-east-1.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub location: String,
    /// The versioning state, or `None` if versioning was never configured.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "versions")]
    pub versioning: Option<VersioningState>,
    /// The Object Lock configuration, if enabled.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lock: Option<ObjectLockConfig>,
}

/// A bucket's Object Lock configuration with its default retention.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ObjectLockConfig {
    pub default: Option<(RetentionMode, RetentionPeriod)>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum RetentionPeriod {
    Days(u32),
    Years(u32),
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum RetentionMode {
    /// Root can bypass the retention.
    Governance,
    /// Nobody can bypass the retention.
    Compliance,
}

/// A retention period: the version cannot be deleted before `until` (Unix ms).
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Retention {
    pub mode: RetentionMode,
    pub until: u64,
}

/// A version's Object Lock state.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct LockState {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub retention: Option<Retention>,
    /// The legal hold status, or `None` if it was never set.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hold: Option<bool>,
}

/// A bucket's versioning state.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum VersioningState {
    /// Overwritten and deleted objects are kept as versions.
    Enabled,
    /// Existing versions are kept, but new writes replace the `null` version.
    Suspended,
}

/// An object's metadata.
#[derive(Clone, Serialize, Deserialize, Default, Debug)]
pub struct ObjectMeta {
    pub size: u64,
    /// The ETag, without quotes.
    pub etag: String,
    /// The modification time in Unix ms.
    pub modified: u64,
    /// Headers that are returned verbatim, such as the content type and user metadata.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub headers: BTreeMap<String, String>,
    /// Checksums in Base64.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub sums: BTreeMap<ChecksumAlgorithm, String>,
    /// The blobs that hold the data, in order, with their stored lengths.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub pieces: Vec<(BlobId, u64)>,
    /// The checksums of the pieces, if the client sent any.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub part_sums: Vec<String>,
    /// The ID of the multipart upload that created the object.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub upload: String,
    /// The sort position among the key's versions, which is also the version ID unless `null` is
    /// set. Empty if the bucket was unversioned at the time of the write.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[serde(rename = "place")]
    pub position: String,
    /// Whether the version ID is `null` even though `position` is set.
    #[serde(default, skip_serializing_if = "is_default")]
    pub null: bool,
    /// Tag values by name.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub tags: BTreeMap<String, String>,
    #[serde(default, skip_serializing_if = "is_default")]
    #[serde(rename = "kept")]
    pub lock: LockState,
    /// Whether this is a delete marker.
    #[serde(default, skip_serializing_if = "is_default")]
    #[serde(rename = "marker")]
    pub is_delete_marker: bool,
    /// The user who wrote the object. `None` means the cluster, which also owns the bucket.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub owner: Owner,
    /// The owner's user number at write time, which distinguishes the owner from a later user of
    /// the same name.
    #[serde(default, skip_serializing_if = "is_default")]
    pub owner_number: u64,
    /// The ACL. `None` gives the owner full control.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub acl: Option<Vec<Grant>>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub encryption: Option<Encryption>,
}

impl ObjectMeta {
    /// Returns the length of the data in each piece.
    pub fn piece_sizes(&self) -> Vec<u64> {
        let is_encrypted = self.encryption.is_some();
        self.pieces.iter().map(|(_, stored)| data_size(*stored, is_encrypted)).collect()
    }
}

#[derive(Clone, Serialize, Deserialize, Debug)]
pub struct UploadRecord {
    pub started: u64,
    pub headers: BTreeMap<String, String>,
    /// The checksum algorithm, and whether it covers the full object rather than the parts'
    /// checksums.
    #[serde(rename = "sum")]
    pub checksum: Option<(ChecksumAlgorithm, bool)>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub tags: BTreeMap<String, String>,
    #[serde(default, skip_serializing_if = "is_default")]
    #[serde(rename = "kept")]
    pub lock: LockState,
    /// The owner of the resulting object.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub owner: Owner,
    #[serde(default, skip_serializing_if = "is_default")]
    pub owner_number: u64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub acl: Option<Vec<Grant>>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub encryption: Option<Encryption>,
}

#[derive(Clone, Serialize, Deserialize, Debug)]
pub struct PartRecord {
    /// The stored length of the blob.
    pub size: u64,
    pub etag: String,
    pub modified: u64,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub sums: BTreeMap<ChecksumAlgorithm, String>,
    /// `None` for an empty part.
    pub blob: Option<BlobId>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub encrypted: bool,
}

impl PartRecord {
    /// Returns the length of the part's data.
    pub fn data_size(&self) -> u64 {
        data_size(self.size, self.encrypted)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn computes_prefix_range_ends() {
        assert_eq!(prefix_end(b"a/"), b"a0");
        assert_eq!(prefix_end(b"a\xff\xff"), b"b");
        assert_eq!(object("b", "x/y"), b"synod/s3/object/b/x/y");
    }

    /// Bucket and object records from releases without versions, tags or locks are still readable,
    /// and re-encode unchanged.
    #[test]
    fn oldest_record_format_round_trips() {
        let bucket = "{\"created\":1766224800123}";
        let read: BucketRecord = serde_json::from_str(bucket).unwrap();
        assert!(read.versioning.is_none() && read.lock.is_none());
        assert_eq!(serde_json::to_string(&read).unwrap(), bucket);
        let head = "{\"size\":4,\"etag\":\"e\",\"modified\":5,\"headers\":{\"content-type\":\"a/b\"},\
            \"sums\":{\"crc32\":\"y/Q5Jg==\"},\"pieces\":[[\"019b3a1c2f7b00000000000000000000\",4]]}";
        let read: ObjectMeta = serde_json::from_str(head).unwrap();
        assert!(read.version() == "null" && !read.is_delete_marker && read.pieces.len() == 1);
        assert_eq!(serde_json::to_string(&read).unwrap(), head);
    }
}
