//! What the store asks of the keyspace, and what it keeps there.
//!
//! | key below `synod/s3/` | value |
//! |---|---|
//! | `access` | the key pair that requests are signed with |
//! | `secret` | by which the nodes know each other |
//! | `_user/NAME` | when the name went to its present user: see [`synod_coord::S3_USERS`] |
//! | `node/NAME` | where a node's objects are reached |
//! | `bucket/NAME` | [`Bucket`] |
//! | `setting/BUCKET/NAME` | what a bucket has beside: tags, CORS, lifecycle |
//! | `object/BUCKET/KEY` | [`Head`] of the newest version, unless that is a delete marker |
//! | `version/BUCKET/KEY\0PLACE` | [`Head`] of an older version, or of a delete marker; newest first |
//! | `null/BUCKET/KEY` | the place of the version `null`, if it is among these |
//! | `upload/BUCKET/KEY\0ID`, `part/ID/NUMBER` | [`Upload`], [`Part`] |
//! | `blob/ID` | [`Blob`]: who holds the copies |
//! | `repair/NODE/ID` | a copy that a node has to make or to check |
//! | `repair/NODE/x-dead-ID` | a tombstone: dead blobs whose files that node has to delete |
//! | `trash/TIME-ID` | blobs whose objects are gone |

use crate::access::{Grant, Owner};
use crate::blob_id::BlobId;
use crate::sums::Kind;
use bytes::Bytes;
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use std::collections::BTreeMap;
use std::fmt;
use std::pin::Pin;
use synod_coord::prefix_range;
use synod_coord::txn::{change_if, delete, put};
use synod_mvcc::{Compare, KeyRange, TxnRequest};

/// What comes later.
pub type Later<'a, T> = Pin<Box<dyn Future<Output = Result<T, Fault>> + Send + 'a>>;

/// A key with its value.
#[derive(Clone, PartialEq, Eq)]
pub struct Pair {
    /// The key.
    pub key: Bytes,
    /// The value.
    pub value: Bytes,
    /// When it was last written; never 0.
    pub revision: i64,
}

/// Some values are secrets: none is shown.
impl fmt::Debug for Pair {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Pair").field(&self.key).field(&self.revision).finish()
    }
}

/// Why the keyspace did not do something.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Fault {
    /// There is no leader, or no answer in time. A change may or may not have been made.
    Unavailable(String),
    /// Its quota is used up. Nothing was changed.
    Full,
    /// What is stored cannot be read.
    Broken(String),
    /// The user who asks may not do it any more.
    Forbidden,
}

/// Writes that are made together, or not at all.
#[derive(Clone, PartialEq, Default)]
pub struct Change {
    /// All of them must hold.
    pub conditions: Vec<Compare>,
    /// Keys and values.
    pub puts: Vec<(Vec<u8>, Vec<u8>)>,
    /// All keys of these ranges, before that.
    pub deletes: Vec<KeyRange>,
    /// A user, and a bucket whose keys he must be allowed to write when this is done. `None`: no user's
    /// right is needed.
    pub by: Option<(String, String)>,
}

impl Change {
    /// Whether it changes nothing, whatever its conditions are.
    pub fn is_empty(&self) -> bool {
        self.puts.is_empty() && self.deletes.is_empty()
    }

    /// Writes a record.
    pub fn put(&mut self, key: Vec<u8>, record: &impl Serialize) {
        // Records have string keys only, so that they always become JSON.
        self.puts.push((key, serde_json::to_vec(record).unwrap_or_default()));
    }

    /// The same as the cell agrees on it.
    pub fn transaction(self) -> TxnRequest {
        let puts = self.puts.into_iter().map(|(key, value)| put(key, value, 0));
        change_if(self.conditions, self.deletes.into_iter().map(delete).chain(puts).collect())
    }
}

/// The cluster's replicated keyspace.
pub trait Keyspace: Send + Sync + 'static {
    /// Waits until what is read here is at least as recent as this call.
    fn barrier(&self) -> Later<'_, ()>;
    /// A pair, as this node has it.
    fn get(&self, key: Vec<u8>) -> Later<'_, Option<Pair>>;
    /// All pairs, as this node has them now.
    fn snapshot(&self) -> Box<dyn Snapshot>;
    /// Makes a change, if its conditions hold.
    fn commit(&self, change: Change) -> Later<'_, bool>;
    /// What a user of the cluster may do with the keys of a bucket, as this node knows it. `None`:
    /// there is no such user.
    fn rights(&self, user: &str, bucket: &str) -> Option<Rights>;
    /// Whether the cluster has a node of this name, as this one knows it.
    fn is_member(&self, node: &str) -> bool;
}

/// The keyspace at one moment.
pub trait Snapshot: Send + 'static {
    /// Pairs from `from` on and before `to`, by key: at most so many, and fewer if they are large.
    /// None means that there are none.
    fn page(&self, from: &[u8], to: &[u8], most: usize) -> Result<Vec<Pair>, Fault>;
}

impl dyn Keyspace {
    /// Reads what is there now, in a thread that may take its time.
    pub(crate) async fn read<T: Send + 'static>(
        &self,
        read: impl FnOnce(&dyn Snapshot) -> Result<T, Fault> + Send + 'static,
    ) -> Result<T, Fault> {
        let now = self.snapshot();
        let read = tokio::task::spawn_blocking(move || read(&*now)).await;
        read.map_err(|e| Fault::Unavailable(e.to_string()))?
    }

    /// See [`Snapshot::page`].
    pub(crate) async fn page(
        &self,
        from: Vec<u8>,
        to: Vec<u8>,
        most: usize,
    ) -> Result<Vec<Pair>, Fault> {
        self.read(move |now| now.page(&from, &to, most)).await
    }
}

/// What a user may do.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Rights {
    /// His number: another one with each password.
    pub number: u64,
    /// All keys of the bucket may be read.
    pub read: bool,
    /// They may be written.
    pub write: bool,
    /// He has the role `root`.
    pub all: bool,
}

/// Reads a record.
pub fn decode<T: DeserializeOwned>(pair: &Pair) -> Result<T, Fault> {
    let key = || String::from_utf8_lossy(&pair.key).into_owned();
    serde_json::from_slice(&pair.value).map_err(|e| Fault::Broken(format!("{:?}: {e}", key())))
}

/// Where everything is.
pub const ROOT: &str = "synod/s3/";
/// A [`Access`].
pub const ACCESS: &str = synod_coord::S3_ACCESS;
/// A [`Secret`].
pub const SECRET: &str = synod_coord::S3_SECRET;

/// What there are keys of. Buckets may have these names, too.
pub const KINDS: [&str; 11] = [
    "blob", "bucket", "node", "null", "object", "part", "repair", "setting", "trash", "upload",
    "version",
];

/// The keys that stand for a bucket where users get rights. There are none.
pub fn of_bucket(name: &str) -> String {
    format!("{ROOT}{name}/")
}

fn key(kind: &str, rest: &[&str]) -> Vec<u8> {
    debug_assert!(KINDS.contains(&kind), "{kind}");
    format!("{ROOT}{kind}/{}", rest.join("/")).into_bytes()
}

pub fn node(name: &str) -> Vec<u8> {
    key("node", &[name])
}

pub fn bucket(name: &str) -> Vec<u8> {
    key("bucket", &[name])
}

/// With an empty name: what all settings of the bucket begin with.
pub fn setting(bucket: &str, name: &str) -> Vec<u8> {
    key("setting", &[bucket, name])
}

/// With an empty key: what all objects of the bucket begin with.
pub fn object(bucket: &str, name: &str) -> Vec<u8> {
    key("object", &[bucket, name])
}

/// Keys may have any character but the zero, which so ends them. With an empty place: what all
/// versions of the key begin with.
pub fn version(bucket: &str, name: &str, place: &str) -> Vec<u8> {
    key("version", &[bucket, &format!("{name}\0{place}")])
}

/// What the versions of all keys that begin with `prefix` begin with.
pub fn versions(bucket: &str, prefix: &str) -> Vec<u8> {
    key("version", &[bucket, prefix])
}

pub fn null(bucket: &str, name: &str) -> Vec<u8> {
    key("null", &[bucket, name])
}

/// See [`version`] for the zero.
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

/// Sorted by time.
pub fn trash(now: u64, unique: BlobId) -> Vec<u8> {
    key("trash", &[&format!("{now:015}-{unique}")])
}

pub fn all_trash() -> Vec<u8> {
    key("trash", &[""])
}

/// The first key behind all that begin so.
pub fn end_of(prefix: &[u8]) -> Vec<u8> {
    prefix_range(prefix).end.to_vec()
}

/// The next key.
pub fn after(key: &[u8]) -> Vec<u8> {
    [key, &[0]].concat()
}

/// A key pair, as S3's clients have it.
#[derive(Clone, Serialize, Deserialize)]
pub struct Access {
    /// AWS_ACCESS_KEY_ID
    pub access_key: String,
    /// AWS_SECRET_ACCESS_KEY
    pub secret_key: String,
}

/// What the nodes prove to each other that they know.
#[derive(Clone, Serialize, Deserialize)]
pub struct Secret {
    pub secret: String,
}

/// Where a node's objects are.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Node {
    /// `http://host:port`, or the same with TLS.
    pub url: String,
    /// It was silent for so long that others make its copies.
    #[serde(default, skip_serializing_if = "is_default")]
    pub lost: bool,
}

#[derive(Clone, Serialize, Deserialize, Default)]
pub struct Bucket {
    /// ms since 1970.
    pub created: u64,
    /// As the client that made it wants it named; empty: us-east-1.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub location: String,
    /// None: it never had any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub versions: Option<Versions>,
    /// Versions can be kept from being removed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lock: Option<Lock>,
}

/// How versions are kept, if nobody says otherwise.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Lock {
    pub default: Option<(Mode, Period)>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Period {
    Days(u32),
    Years(u32),
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Mode {
    /// Who may do everything can remove it nevertheless.
    Governance,
    /// Nobody can.
    Compliance,
}

/// A version cannot be removed before this time, ms since 1970.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Retention {
    pub mode: Mode,
    pub until: u64,
}

/// What keeps a version from being removed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Kept {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub retention: Option<Retention>,
    /// Whether there is a legal hold; None: there never was.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hold: Option<bool>,
}

/// What becomes of an object that is replaced or deleted.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Versions {
    /// It stays as a version.
    Enabled,
    /// It stays if it is a version, and new ones replace each other.
    Suspended,
}

/// An object without its bytes.
#[derive(Clone, Serialize, Deserialize, Default, Debug)]
pub struct Head {
    pub size: u64,
    /// Without quotes.
    pub etag: String,
    /// ms since 1970.
    pub modified: u64,
    /// Headers that come back as they were given: type, metadata, ...
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub headers: BTreeMap<String, String>,
    /// Checksums in Base64.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub sums: BTreeMap<Kind, String>,
    /// Where the bytes are, in order, each with its length.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub pieces: Vec<(BlobId, u64)>,
    /// If the client sent any, the checksums of these pieces.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub part_sums: Vec<String>,
    /// The multipart upload that made it.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub upload: String,
    /// Its place among the versions of its key, and its id unless it is `null`. Empty: it was written
    /// when the bucket had no versions.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub place: String,
    /// Clients call it `null`, though it has a place.
    #[serde(default, skip_serializing_if = "is_default")]
    pub null: bool,
    /// By name.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub tags: BTreeMap<String, String>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub kept: Kept,
    /// It says that the object was deleted.
    #[serde(default, skip_serializing_if = "is_default")]
    pub marker: bool,
    /// The user who has written it. `None`: it belongs to the cluster, as the bucket does.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub owner: Owner,
    /// The owner's user number at that time, which tells the owner from a later user of the name.
    #[serde(default, skip_serializing_if = "is_default")]
    pub owner_number: u64,
    /// Its ACL. `None`: the owner has all rights.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub acl: Option<Vec<Grant>>,
}

pub(crate) fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

#[derive(Clone, Serialize, Deserialize, Debug)]
pub struct Upload {
    pub started: u64,
    pub headers: BTreeMap<String, String>,
    /// The checksum that it is to have, and whether of the whole object or of its parts' checksums.
    pub sum: Option<(Kind, bool)>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub tags: BTreeMap<String, String>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub kept: Kept,
    /// As of the object that it makes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub owner: Owner,
    #[serde(default, skip_serializing_if = "is_default")]
    pub owner_number: u64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub acl: Option<Vec<Grant>>,
}

#[derive(Clone, Serialize, Deserialize, Debug)]
pub struct Part {
    pub size: u64,
    pub etag: String,
    pub modified: u64,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub sums: BTreeMap<Kind, String>,
    /// None: it is empty.
    pub blob: Option<BlobId>,
}

#[derive(Clone, Serialize, Deserialize, Debug)]
pub struct Blob {
    pub size: u64,
    /// The nodes that are to have a copy, or in this order its parts.
    pub nodes: Vec<String>,
    /// So many of these parts have the data, the others parity. 1: each is a copy.
    #[serde(default = "one", skip_serializing_if = "is_one")]
    pub data: usize,
    /// Bucket and key of its object, if that is another one than the blob was written for.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub object: Option<(String, String)>,
}

fn one() -> usize {
    1
}

fn is_one(data: &usize) -> bool {
    *data == 1
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ends_of_prefixes() {
        assert_eq!(end_of(b"a/"), b"a0");
        assert_eq!(end_of(b"a\xff\xff"), b"b");
        assert_eq!(object("b", "x/y"), b"synod/s3/object/b/x/y");
    }

    /// Buckets and objects of nodes that knew no versions, tags or locks open, and stay as they are.
    #[test]
    fn the_first_records_are_read_and_written_as_they_were() {
        let bucket = "{\"created\":1766224800123}";
        let read: Bucket = serde_json::from_str(bucket).expect("a bucket");
        assert!(read.versions.is_none() && read.lock.is_none());
        assert_eq!(serde_json::to_string(&read).expect("JSON"), bucket);
        let head = "{\"size\":4,\"etag\":\"e\",\"modified\":5,\"headers\":{\"content-type\":\"a/b\"},\
            \"sums\":{\"crc32\":\"y/Q5Jg==\"},\"pieces\":[[\"019b3a1c2f7b00000000000000000000\",4]]}";
        let read: Head = serde_json::from_str(head).expect("a head");
        assert!(read.version() == "null" && !read.marker && read.pieces.len() == 1);
        assert_eq!(serde_json::to_string(&read).expect("JSON"), head);
    }
}
