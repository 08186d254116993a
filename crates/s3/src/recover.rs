//! Recovers objects from quarantined files, using their headers.
//!
//! The files stay in place: recovery verifies every byte and then writes the records.

use crate::blob_id::{BlobId, hex};
use crate::conditions::Conditions;
use crate::error::{Outcome, Refused};
use crate::hub::Hub;
use crate::keyspace::{self as keys, Blob, Bucket, Change, Head};
use crate::md5::Md5;
use crate::multipart::PARTS_MAX;
use crate::probe::{Depth, FileReport};
use crate::publish::{Write, find, publish};
use crate::quarantine::label_of;
use crate::sums::{Kind, Running};
use crate::{read, registry, time};
use http::header::{CONTENT_TYPE, IF_NONE_MATCH};
use http::{HeaderMap, HeaderValue, StatusCode};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;
use synod_coord::txn::written_at;
use synod_oci::{Digest, KINDS, MANIFEST_MAX, Manifest};

/// An object that was recovered.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Recovered {
    /// Its bucket.
    pub bucket: String,
    /// Its key.
    pub key: String,
    /// Its length in bytes.
    pub size: u64,
    /// The number of blobs that it was joined from.
    pub parts: usize,
}

fn conflict(message: String) -> Refused {
    Refused::new(StatusCode::CONFLICT, "OperationAborted", message)
}

/// Builds a blob's record from its files; `None` if too few of them are intact.
pub fn record_of(files: &[FileReport]) -> Option<Blob> {
    let intact: Vec<&FileReport> = files.iter().filter(|file| file.size.is_some()).collect();
    let first = intact.first()?;
    let label = first.label.as_ref()?;
    let Some([_, data, parity]) = label.part else {
        let nodes = intact.iter().map(|file| file.node.clone()).collect();
        return Some(Blob { size: first.size?, nodes, data: 1, object: None });
    };
    let file_of = |part| intact.iter().find(|file| file.part() == Some(part));
    // Older headers have no size, which is then known only if all data shards exist.
    let size = label.size.or_else(|| (0..data).map(|part| file_of(part)?.size).sum())?;
    let holder = |part| file_of(part).map(|file| file.node.clone()).unwrap_or_default();
    let nodes: Vec<String> = (0..data + parity).map(holder).collect();
    let found = nodes.iter().filter(|node| !node.is_empty()).count();
    (found >= data).then_some(Blob { size, nodes, data, object: None })
}

/// Queries all nodes for a quarantined blob. Returns its record, bucket and key.
async fn locate(hub: &Hub, nodes: &[String], blob: BlobId) -> Outcome<(Blob, (String, String))> {
    let mut files = Vec::new();
    for node in nodes {
        files.extend(hub.probe(node, blob, Depth::Header).await.ok());
    }
    files.retain(|file| file.label.is_some());
    if hub.blob_record(blob).await?.is_some() || !files.iter().any(|file| file.settled) {
        return Err(conflict(format!("The blob {blob} is not quarantined.")));
    }
    let name = label_of(&files).map(|label| (label.bucket.clone(), label.key.clone()));
    let found = record_of(&files).zip(name);
    found.ok_or_else(|| conflict(format!("Too few intact files of the blob {blob} were found.")))
}

/// Recovers one object by concatenating these blobs.
pub async fn recover(
    hub: &Arc<Hub>,
    blobs: &[BlobId],
    into: Option<String>,
    replace: bool,
) -> Outcome<Recovered> {
    let invalid = |why: String| Refused::bad("InvalidRequest", why);
    let nodes: Vec<String> = hub.peers.nodes().await?.into_iter().map(|node| node.0).collect();
    let (mut records, mut head, mut name) = (BTreeMap::new(), Head::default(), None);
    if blobs.len() > PARTS_MAX as usize {
        return Err(invalid(format!("An object has at most {PARTS_MAX} parts.")));
    }
    for blob in blobs.iter().copied() {
        let (record, own) = locate(hub, &nodes, blob).await?;
        head.size += record.size;
        head.pieces.push((blob, record.size));
        if *name.get_or_insert_with(|| own.clone()) != own || records.insert(blob, record).is_some()
        {
            return Err(invalid("Name blobs of one key, and each of them once.".into()));
        }
    }
    let (origin, key) = name.ok_or_else(|| invalid("Name at least one blob.".into()))?;
    let bucket = into.clone().unwrap_or_else(|| origin.clone());
    let content = verify(hub, &head, &records, origin == registry::BUCKET).await?;
    let (key, kind) = content.identify(&origin, key);
    head.etag = content.etag;
    head.modified = time::now();
    head.headers.extend(kind.map(|kind| (CONTENT_TYPE.to_string(), kind.to_owned())));

    let mut headers = HeaderMap::new();
    if !replace {
        if find(hub, &bucket, &key).await?.is_some() {
            let hint = "use --into BUCKET to keep both, or --replace";
            return Err(conflict(format!("{bucket}/{key} exists: {hint}.")));
        }
        headers.insert(IF_NONE_MATCH, HeaderValue::from_static("*"));
    }
    if into.is_none() {
        create_bucket(hub, &bucket).await?;
    }
    let mut change = Change::default();
    for (blob, record) in records {
        change.conditions.push(written_at(keys::blob(blob), 0));
        let object = Some((bucket.clone(), key.clone()));
        change.put(keys::blob(blob), &Blob { object, ..record });
    }
    let conditions = Conditions::of(&headers, "");
    publish(hub, (&bucket, &key), Write::Put(&head), &conditions, &change).await?;
    tracing::info!(key = ?format!("{bucket}/{key}"), bytes = head.size, "recovered an object");
    // Have the holders rebuild missing replicas and recount their quarantined files.
    hub.work.request_round();
    for node in nodes.iter().filter(|node| **node != hub.name) {
        let _ = hub.peers.request_round(node).await;
    }
    Ok(Recovered { bucket, key, size: head.size, parts: blobs.len() })
}

async fn create_bucket(hub: &Hub, name: &str) -> Outcome<()> {
    if name == registry::BUCKET {
        return registry::make_bucket(hub).await;
    }
    if hub.keys.get(keys::bucket(name)).await?.is_none() {
        let mut change = Change::default();
        change.conditions.push(written_at(keys::bucket(name), 0));
        change.put(keys::bucket(name), &Bucket { created: time::now(), ..Bucket::default() });
        hub.keys.commit(change).await?;
    }
    Ok(())
}

/// The result of reading an object's data.
struct Content {
    etag: String,
    /// The SHA-256, only for the registry.
    digest: Option<Digest>,
    /// The data, if it may be a manifest of the registry.
    text: Vec<u8>,
}

impl Content {
    /// Returns the object's key and content type. The registry names layers only after upload, and
    /// recognizes manifests by content type.
    fn identify(&self, bucket: &str, key: String) -> (String, Option<&'static str>) {
        match self.digest.as_ref().filter(|_| bucket == registry::BUCKET) {
            None => (key, None),
            Some(_) if key.starts_with("tags/") => (key, Some("text/plain")),
            Some(digest) => {
                let kind = KINDS.into_iter().find(|kind| Manifest::read(kind, &self.text).is_ok());
                (registry::blob_key(digest), kind.or(Some("application/octet-stream")))
            }
        }
    }
}

async fn verify(
    hub: &Arc<Hub>,
    head: &Head,
    records: &BTreeMap<BlobId, Blob>,
    of_registry: bool,
) -> Outcome<Content> {
    let (mut md5, mut sha256) = (Md5::new(), of_registry.then(|| Running::new(Kind::Sha256)));
    let (pieces, range, mut text) = (head.pieces.clone(), (0, head.size), Vec::new());
    let mut data = read::read_with(hub, pieces, records.clone(), range, hub.transfer()?);
    while let Some(piece) = data.next().await {
        let piece = piece.map_err(|refused| conflict(refused.message))?;
        md5.take(&piece).await?;
        if let Some(sha256) = &mut sha256 {
            sha256.update(&piece);
        }
        if of_registry && head.size <= MANIFEST_MAX as u64 {
            text.extend_from_slice(&piece);
        }
    }
    let digest = sha256.map(|sha256| Digest::of(&sha256.finish()));
    Ok(Content { etag: hex(&md5.finish().await?), digest, text })
}
