//! What a backup needs to know of the object store: the blobs that keys refer to, and the requests that
//! read and write them.

use crate::KeyPair;
use crate::blob_id::BlobId;
use crate::records::{Encryption, ROOT};
use crate::signing::{encode, encode_path, sign_outgoing};
use bytes::Bytes;
use http::Method;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The query parameter of a [`BackupRequest`].
pub const BACKUP_PARAM: &str = "synod-backup";

/// The maximum number of bytes that one request reads.
pub const READ_BYTES_MAX: u64 = 4 << 20;

/// The maximum number of ranges that one request reads.
pub const READ_RANGES_MAX: usize = 1_000;

/// The time after which a hold ends unless it is renewed, in ms.
pub const HOLD_TTL_MS: u64 = 30 * 60_000;

/// The fields that a backup needs of the server's `ObjectMeta`.
#[derive(Deserialize)]
struct StoredObject {
    size: u64,
    #[serde(default)]
    headers: BTreeMap<String, String>,
    #[serde(default)]
    tags: BTreeMap<String, String>,
    #[serde(default)]
    pieces: Vec<(BlobId, u64)>,
    #[serde(default)]
    upload: String,
    encryption: Option<Encryption>,
}

/// The fields that a backup needs of the server's `PartRecord`.
#[derive(Deserialize)]
struct StoredPart {
    size: u64,
    blob: Option<BlobId>,
    #[serde(default)]
    encrypted: bool,
}

/// A blob that an object, a version or an uploaded part refers to.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct BlobRef {
    pub blob: BlobId,
    /// Its length in bytes.
    pub size: u64,
    /// The object's bucket. Empty for a part of an unfinished upload.
    pub bucket: String,
    /// The object's key. Empty for a part of an unfinished upload.
    pub key: String,
    /// The ID of the multipart upload, and the number of the part.
    pub upload: Option<(String, u32)>,
    /// How its data is encrypted, if it is.
    pub encryption: Option<BlobEncryption>,
}

/// The encryption record in an encrypted blob's label. It never holds an unsealed key.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct BlobEncryption(pub Encryption);

/// Returns whether the value of this key may refer to blobs.
pub fn may_refer_to_blobs(key: &[u8]) -> bool {
    let rest = key.strip_prefix(ROOT.as_bytes()).unwrap_or_default();
    ["object/", "version/", "part/"].iter().any(|kind| rest.starts_with(kind.as_bytes()))
}

/// Returns the blobs that a key-value pair refers to. The key must pass [`may_refer_to_blobs`].
pub fn referenced_blobs(key: &[u8], value: &[u8]) -> Result<Vec<BlobRef>, String> {
    let text = String::from_utf8_lossy(key);
    let rest = text.strip_prefix(ROOT).unwrap_or_default();
    let (kind, rest) = rest.split_once('/').unwrap_or_default();
    let (parent, name) = rest.split_once('/').unwrap_or_default();
    if kind == "part" {
        let part: StoredPart = synod_facts::decode(key, value).map_err(|e| e.to_string())?;
        let upload = name.parse::<u32>().ok().map(|number| (parent.to_owned(), number));
        let bucket = String::new();
        let key = String::new();
        let size = part.size;
        // The encryption key is in the upload's record. Recovery rejects a blob whose label has no
        // key.
        let encryption = part.encrypted.then(|| Encryption::Managed { key: String::new() });
        let encryption = encryption.map(BlobEncryption);
        let found = part.blob.map(|blob| BlobRef { blob, size, bucket, key, upload, encryption });
        return Ok(Vec::from_iter(found));
    }
    let meta: StoredObject = synod_facts::decode(key, value).map_err(|e| e.to_string())?;
    let name = name.split('\0').next().unwrap_or_default();
    let pieces = meta.pieces.iter().zip(1_u32..).map(|(&(blob, size), number)| BlobRef {
        blob,
        size,
        bucket: parent.to_owned(),
        key: name.to_owned(),
        upload: (!meta.upload.is_empty()).then(|| (meta.upload.clone(), number)),
        encryption: meta.encryption.as_ref().map(|record| BlobEncryption(record.for_label())),
    });
    Ok(pieces.collect())
}

/// The bytes `from..to` of a blob.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct BlobRange {
    pub blob: BlobId,
    /// The length of the whole blob.
    pub size: u64,
    /// The first byte.
    pub from: u64,
    /// The end, which is exclusive.
    pub to: u64,
}

/// The body of `POST /?synod-backup`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum BackupRequest {
    /// Keeps the data of objects that were deleted since a backup began, for [`HOLD_TTL_MS`].
    Hold {
        /// Identifies the hold.
        id: BlobId,
        /// How long ago the backup began.
        age_ms: u64,
    },
    /// Ends a hold.
    Release {
        /// Identifies the hold.
        id: BlobId,
    },
    /// Reads blobs, even of deleted objects. The response is the concatenation of the ranges.
    Read {
        /// At most [`READ_RANGES_MAX`], with at most [`READ_BYTES_MAX`] in all.
        ranges: Vec<BlobRange>,
    },
}

/// Returns the key of a bucket's record.
pub fn bucket_key(bucket: &str) -> Vec<u8> {
    format!("{ROOT}bucket/{bucket}").into_bytes()
}

/// Returns the virtual key prefix on which roles grant access to a bucket.
pub fn bucket_grant_prefix(name: &str) -> String {
    format!("{ROOT}{name}/")
}

/// Returns the key of a bucket's policy and ACL.
pub fn access_rules_key(bucket: &str) -> String {
    format!("{ROOT}setting/{bucket}/access")
}

/// Returns the key prefix of a bucket's current objects.
pub fn object_prefix(bucket: &str) -> Vec<u8> {
    format!("{ROOT}object/{bucket}/").into_bytes()
}

/// The metadata needed to write an object again through the S3 API.
pub struct ObjectRecord {
    pub key: String,
    /// Its length.
    pub size: u64,
    /// The request headers that give it its content type, metadata and tags.
    pub headers: BTreeMap<String, String>,
    /// The blobs that hold its data, in order.
    pub blobs: Vec<BlobId>,
    /// Whether the blobs hold ciphertext, which cannot be written through the API.
    pub is_encrypted: bool,
}

fn encode_pairs<'a>(pairs: impl Iterator<Item = (&'a str, &'a str)>) -> String {
    let pairs = pairs.map(|(name, value)| format!("{}={}", encode(name), encode(value)));
    pairs.collect::<Vec<_>>().join("&")
}

impl ObjectRecord {
    /// Parses a record below [`object_prefix`]. `name` is the rest of its key.
    pub fn parse(name: &[u8], value: &[u8]) -> Result<ObjectRecord, String> {
        let key = String::from_utf8_lossy(name).into_owned();
        let StoredObject { size, mut headers, tags, pieces, encryption, .. } =
            synod_facts::if_readable(value)
                .ok_or_else(|| format!("the metadata of the object {key:?} cannot be read"))?;
        if !tags.is_empty() {
            let tags = tags.iter().map(|(name, value)| (name.as_str(), value.as_str()));
            headers.insert("x-amz-tagging".into(), encode_pairs(tags));
        }
        let blobs = pieces.into_iter().map(|(blob, _)| blob).collect();
        Ok(ObjectRecord { key, size, headers, blobs, is_encrypted: encryption.is_some() })
    }
}

/// A request to a storage node that is not signed yet.
pub struct UnsignedRequest<'a> {
    pub method: Method,
    /// `/BUCKET/KEY`, not encoded.
    pub path: &'a str,
    /// The query parameters.
    pub query: &'a [(&'a str, &'a str)],
    pub headers: &'a BTreeMap<String, String>,
    pub body: Bytes,
}

impl UnsignedRequest<'_> {
    /// Signs the request for the node at `host`.
    pub fn sign(&self, key_pair: &KeyPair, host: &str) -> Result<http::Request<Bytes>, String> {
        let path = encode_path(self.path);
        let query = encode_pairs(self.query.iter().copied());
        let uri = if query.is_empty() { path } else { format!("{path}?{query}") };
        let mut request = http::Request::builder().method(&self.method).uri(uri);
        for (name, value) in self.headers {
            request = request.header(name.as_str(), value.as_bytes());
        }
        let request = request.header("host", host).body(self.body.clone());
        let (mut head, body) = request.map_err(|e| e.to_string())?.into_parts();
        sign_outgoing(&mut head, key_pair, "us-east-1", &body, synod_clock::now_ms() / 1_000)?;
        Ok(http::Request::from_parts(head, body))
    }
}
