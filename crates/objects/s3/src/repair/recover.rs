//! Recovers objects from quarantined files, using their headers.
//!
//! The files stay in place: recovery verifies every byte and then writes the records.

use crate::api::checksum::{ChecksumAlgorithm, ChecksumHasher};
use crate::api::encryption::can_unlock;
use crate::api::etag::EtagHasher;
use crate::api::multipart::PARTS_MAX;
use crate::api::preconditions::Preconditions;
use crate::context::StoreContext;
use crate::disk::blob_id::{BlobId, hex};
use crate::disk::format::BlobLabel;
use crate::error::{S3Error, S3Result};
use crate::metadata::commit::{ObjectWrite, commit_write, find_object};
use crate::metadata::keyspace::{self as keys, BlobRecord, BucketRecord, ObjectMeta, WriteBatch};
use crate::repair::probe::{FileReport, ProbeDepth};
use crate::repair::quarantine::first_label;
use crate::{registry, replicas::reader, time};
use http::header::{CONTENT_TYPE, IF_NONE_MATCH};
use http::{HeaderMap, HeaderValue, StatusCode};
use std::collections::BTreeMap;
use std::sync::Arc;
use synod_kv_coordination::txn::mod_revision_eq;
use synod_oci::{Digest, MANIFEST_MAX, MEDIA_TYPES, Manifest};
pub use synod_s3_client::admin::RecoveredObject;

fn conflict(message: String) -> S3Error {
    S3Error::new(StatusCode::CONFLICT, "OperationAborted", message)
}

/// Builds a blob's record from its files; `None` if too few of them are intact.
pub fn record_from_files(files: &[FileReport]) -> Option<BlobRecord> {
    let intact: Vec<&FileReport> = files.iter().filter(|file| file.size.is_some()).collect();
    let first = intact.first()?;
    let label = first.label.as_ref()?;
    let Some([_, data, parity]) = label.part else {
        let nodes = intact.iter().map(|file| file.node.clone()).collect();
        return Some(BlobRecord { size: first.size?, nodes, data_shards: 1, object: None });
    };
    let file_of = |shard| intact.iter().find(|file| file.shard() == Some(shard));
    // A header may have no size, which is then known only if all data shards exist.
    let size = label.size.or_else(|| (0..data).map(|shard| file_of(shard)?.size).sum())?;
    let holder = |shard| file_of(shard).map(|file| file.node.clone()).unwrap_or_default();
    let nodes: Vec<String> = (0..data + parity).map(holder).collect();
    let found = nodes.iter().filter(|node| !node.is_empty()).count();
    (found >= data).then_some(BlobRecord { size, nodes, data_shards: data, object: None })
}

/// Queries all nodes for a quarantined blob. Returns its record and label.
async fn locate(
    ctx: &StoreContext,
    nodes: &[String],
    blob: BlobId,
) -> S3Result<(BlobRecord, BlobLabel)> {
    let mut files = Vec::new();
    let mut silent = String::new();
    for node in nodes {
        // Unlike background work, an operator's request also tries nodes that failed recently.
        let report = if *node == ctx.name {
            ctx.probe(node, blob, ProbeDepth::Header).await
        } else {
            ctx.peers.report(node, blob, ProbeDepth::Header).await
        };
        match report {
            Ok(report) => files.extend(Some(report).filter(|report| report.node == *node)),
            Err(reason) => silent += &format!(" Node {node} did not respond: {reason}."),
        }
    }
    files.retain(|file| file.label.is_some());
    if ctx.blob_record(blob).await?.is_some() || !files.iter().any(|file| file.settled) {
        return Err(conflict(format!("The blob {blob} is not quarantined.{silent}")));
    }
    let found = record_from_files(&files).zip(first_label(&files).cloned());
    found.ok_or_else(|| {
        conflict(format!("Too few intact files of the blob {blob} were found.{silent}"))
    })
}

/// Recovers one object by concatenating these blobs.
pub async fn recover(
    ctx: &Arc<StoreContext>,
    blobs: &[BlobId],
    target_bucket: Option<String>,
    replace: bool,
) -> S3Result<RecoveredObject> {
    let invalid = |reason: String| S3Error::bad_request("InvalidRequest", reason);
    let nodes: Vec<String> = ctx.peers.nodes().await?.into_iter().map(|node| node.0).collect();
    let mut records = BTreeMap::new();
    let mut head = ObjectMeta::default();
    let mut name = None;
    if blobs.len() > PARTS_MAX as usize {
        return Err(invalid(format!("An object can have at most {PARTS_MAX} parts.")));
    }
    for blob in blobs.iter().copied() {
        let (record, label) = locate(ctx, &nodes, blob).await?;
        if label.encryption.as_ref().is_some_and(|encryption| encryption.lacks_key()) {
            return Err(conflict(format!(
                "Cannot decrypt the blob {blob}: its key was stored only in the object's metadata, \
                 which is missing. Restore a newer backup."
            )));
        }
        if label.encryption.as_ref().is_some_and(|encryption| !can_unlock(encryption, ctx)) {
            return Err(conflict(format!(
                "Cannot decrypt the blob {blob}: its key was sealed after a `synod admin secrets rotate` \
                 that this cluster does not know of. Restore a newer backup."
            )));
        }
        let label_name = (label.bucket, label.key, label.encryption);
        head.size += record.size;
        head.pieces.push((blob, record.size));
        if *name.get_or_insert_with(|| label_name.clone()) != label_name
            || records.insert(blob, record).is_some()
        {
            return Err(invalid(
                "All blobs must belong to the same object, and each may be listed only once."
                    .into(),
            ));
        }
    }
    let (origin, key, encryption) =
        name.ok_or_else(|| invalid("Specify at least one blob.".into()))?;
    let bucket = target_bucket.clone().unwrap_or_else(|| origin.clone());
    let content = verify(ctx, &head, &records, origin == registry::BUCKET).await?;
    let (key, kind) = content.identify(&origin, key);
    head.etag = content.etag;
    head.encryption = encryption;
    head.size = head.piece_sizes().iter().sum();
    head.modified = time::now();
    head.headers.extend(kind.map(|kind| (CONTENT_TYPE.to_string(), kind.to_owned())));

    let mut headers = HeaderMap::new();
    if !replace {
        if find_object(ctx, &bucket, &key).await?.is_some() {
            let hint = "use --into BUCKET to keep both, or --replace";
            return Err(conflict(format!("{bucket}/{key} exists: {hint}.")));
        }
        headers.insert(IF_NONE_MATCH, HeaderValue::from_static("*"));
    }
    if target_bucket.is_none() {
        create_bucket(ctx, &bucket).await?;
    }
    let mut change = WriteBatch::default();
    for (blob, record) in records {
        change.conditions.push(mod_revision_eq(keys::blob(blob), 0));
        let object = Some((bucket.clone(), key.clone()));
        change.put(keys::blob(blob), &BlobRecord { object, ..record });
    }
    let conditions = Preconditions::from_headers(&headers, "");
    commit_write(ctx, (&bucket, &key), ObjectWrite::Put(&head), &conditions, &change).await?;
    tracing::info!(key = ?format!("{bucket}/{key}"), bytes = head.size, "recovered an object");
    // Have the holders rebuild missing replicas and recount their quarantined files.
    ctx.repair.request_round();
    for node in nodes.iter().filter(|node| **node != ctx.name) {
        let _ = ctx.peers.request_round(node).await;
    }
    Ok(RecoveredObject { bucket, key, size: head.size, parts: blobs.len() })
}

async fn create_bucket(ctx: &StoreContext, name: &str) -> S3Result<()> {
    if name == registry::BUCKET {
        return registry::ensure_bucket(ctx).await;
    }
    if ctx.keys.get(keys::bucket(name)).await?.is_none() {
        let mut change = WriteBatch::default();
        change.conditions.push(mod_revision_eq(keys::bucket(name), 0));
        change.put(
            keys::bucket(name),
            &BucketRecord { created: time::now(), ..BucketRecord::default() },
        );
        ctx.keys.commit(change).await?;
    }
    Ok(())
}

/// The result of reading an object's data.
struct VerifiedContent {
    etag: String,
    /// The SHA-256, only for the registry.
    digest: Option<Digest>,
    /// The data, if it may be a registry manifest.
    text: Vec<u8>,
}

impl VerifiedContent {
    /// Returns the object's key and content type. The registry names layers only after upload, and
    /// recognizes manifests by content type.
    fn identify(&self, bucket: &str, key: String) -> (String, Option<&'static str>) {
        match self.digest.as_ref().filter(|_| bucket == registry::BUCKET) {
            None => (key, None),
            Some(_) if key.starts_with("tags/") => (key, Some("text/plain")),
            Some(digest) => {
                let kind =
                    MEDIA_TYPES.into_iter().find(|kind| Manifest::parse(kind, &self.text).is_ok());
                (registry::blob_key(digest), kind.or(Some("application/octet-stream")))
            }
        }
    }
}

async fn verify(
    ctx: &Arc<StoreContext>,
    head: &ObjectMeta,
    records: &BTreeMap<BlobId, BlobRecord>,
    is_registry: bool,
) -> S3Result<VerifiedContent> {
    let mut md5 = EtagHasher::new();
    let mut sha256 = is_registry.then(|| ChecksumHasher::new(ChecksumAlgorithm::Sha256));
    let pieces = head.pieces.clone();
    let range = (0, head.size);
    let mut text = Vec::new();
    let mut data =
        reader::read_range_with(ctx, pieces, records.clone(), range, ctx.acquire_transfer()?);
    while let Some(piece) = data.next().await {
        let piece = piece.map_err(|error| conflict(error.message))?;
        md5.update(&piece).await?;
        if let Some(sha256) = &mut sha256 {
            sha256.update(&piece);
        }
        if is_registry && head.size <= MANIFEST_MAX as u64 {
            text.extend_from_slice(&piece);
        }
    }
    let digest = sha256.map(|sha256| Digest::from_sha256(&sha256.finish()));
    Ok(VerifiedContent { etag: hex(&md5.finish().await?), digest, text })
}
