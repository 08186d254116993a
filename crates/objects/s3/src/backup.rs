//! The object store's support for backups: the data of blobs, a hold on the
//! trash, and the files and records of a restored node.

use crate::api::router::S3Request;
use crate::context::StoreContext;
use crate::disk::blob_id::BlobId;
use crate::disk::format::{BlobLabel, FrameEncoder, data_length, encode_header, frames};
use crate::disk::store::BlobStore;
use crate::error::{S3Error, S3Result};
use crate::metadata::keyspace::{self as keys, BlobRecord, KeyspaceError, NodeRecord, WriteBatch};
use crate::replicas::reader::read_range;
use crate::time;
use bytes::Bytes;
use futures_util::{StreamExt, stream};
use http::{Response, StatusCode};
use hyper::body::Incoming;
use serde::{Deserialize, Serialize};
use std::fs::File;
use std::io::{self, BufWriter, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use synod_http::{Body, respond};
use synod_kv_coordination::txn::{mod_revision_eq, single_key};
pub use synod_s3_client::backup::BACKUP_PARAM;
use synod_s3_client::backup::{
    BackupRequest, BlobRange, BlobRef, HOLD_TTL_MS, READ_BYTES_MAX, READ_RANGES_MAX,
};
use synod_s3_placement::{Candidate, Redundancy, choose_holders};

/// The number of blobs that one request reads at the same time.
const CONCURRENT_READS: usize = 8;
const REQUEST_BYTES_MAX: usize = 256 << 10;
/// A hold begins this much earlier than its backup, to allow for clock skew.
const HOLD_SKEW_MS: u64 = 10 * 60_000;
const HOLD_PAGE_SIZE: usize = 500;

/// A backup's hold on the trash. Times are in Unix ms.
#[derive(Serialize, Deserialize)]
struct HoldRecord {
    since: u64,
    expires: u64,
}

/// Returns the prefix of holds. They sort after all trash entries.
fn hold_prefix() -> Vec<u8> {
    [keys::trash_prefix(), b"hold-".to_vec()].concat()
}

fn hold_key(id: BlobId) -> Vec<u8> {
    [hold_prefix(), id.to_string().into_bytes()].concat()
}

fn invalid_request(reason: impl std::fmt::Display) -> S3Error {
    S3Error::bad_request("InvalidRequest", format!("Invalid request: {reason}."))
}

/// Handles a [`BackupRequest`].
pub(crate) async fn handle(call: &S3Request, body: Incoming) -> S3Result<Response<Body>> {
    let body = synod_http::read_body(body, REQUEST_BYTES_MAX).await;
    call.requester.require_root(&call.ctx, "back up objects")?;
    let body = body.map_err(|e| invalid_request(e.to_string()))?;
    let request: BackupRequest = serde_json::from_slice(&body).map_err(invalid_request)?;
    let mut change = WriteBatch::default();
    match request {
        BackupRequest::Read { ranges } => return read(call, ranges).await,
        BackupRequest::Hold { id, age_ms } => {
            let now = time::now();
            let since = now.saturating_sub(age_ms).saturating_sub(HOLD_SKEW_MS);
            change.put(hold_key(id), &HoldRecord { since, expires: now + HOLD_TTL_MS });
        }
        BackupRequest::Release { id } => change.deletes.push(single_key(hold_key(id))),
    }
    call.ctx.keys.commit(change).await?;
    Ok(Response::new(Body::empty()))
}

/// Returns the total length of the ranges, if they are valid and within the limits.
fn checked_length(ranges: &[BlobRange]) -> Option<u64> {
    let total = ranges.iter().try_fold(0_u64, |total, range| {
        total.checked_add(range.to.checked_sub(range.from).filter(|_| range.to <= range.size)?)
    });
    total.filter(|total| *total <= READ_BYTES_MAX && ranges.len() <= READ_RANGES_MAX)
}

async fn read(call: &S3Request, ranges: Vec<BlobRange>) -> S3Result<Response<Body>> {
    let Some(length) = checked_length(&ranges) else {
        return Err(invalid_request(format!(
            "invalid ranges: the limits are {READ_RANGES_MAX} ranges and {READ_BYTES_MAX} bytes, and each range must be within its blob"
        )));
    };
    let ctx = &call.ctx;
    ctx.keys.barrier().await?;
    let mut data = Vec::with_capacity(length as usize);
    let reads: Vec<_> = ranges.into_iter().map(|range| read_pieces(ctx.clone(), range)).collect();
    let mut reads = stream::iter(reads).buffered(CONCURRENT_READS);
    while let Some(pieces) = reads.next().await {
        pieces?.iter().for_each(|piece| data.extend_from_slice(piece));
    }
    Ok(respond(StatusCode::OK, "application/octet-stream", data))
}

async fn read_pieces(ctx: Arc<StoreContext>, range: BlobRange) -> S3Result<Vec<Bytes>> {
    let BlobRange { blob, size, from, to } = range;
    let mut body = read_range(&ctx, vec![(blob, size)], from, to, ctx.acquire_transfer()?);
    let mut pieces = Vec::new();
    while let Some(piece) = body.next().await {
        pieces.push(piece?);
    }
    Ok(pieces)
}

impl StoreContext {
    /// Returns the time before which the trash may be emptied: `before`, or earlier while a backup
    /// runs. Deletes expired holds.
    pub(crate) async fn limit_by_holds(&self, mut before: u64) -> Result<u64, KeyspaceError> {
        let mut from = hold_prefix();
        let end = keys::prefix_end(&hold_prefix());
        loop {
            let page = self.keys.page(from, end.clone(), HOLD_PAGE_SIZE).await?;
            let Some(last) = page.last() else { return Ok(before) };
            from = keys::successor(&last.key);
            for pair in &page {
                let hold: HoldRecord = keys::decode(pair)?;
                let mut change = WriteBatch::default();
                change.conditions.push(mod_revision_eq(pair.key.to_vec(), pair.revision));
                change.deletes.push(single_key(pair.key.to_vec()));
                let now = synod_clock::expiry_time_ms(synod_s3_client::backup::HOLD_TTL_MS);
                if hold.expires > now || !self.keys.commit(change).await? {
                    before = before.min(hold.since);
                }
            }
        }
    }
}

/// Returns the key prefixes that describe the files on the old cluster's disks. A restore from a
/// backup deletes them, and those below [`crate::NODES`].
pub fn placement_prefixes() -> [Vec<u8>; 4] {
    [
        keys::blobs(),
        keys::worker(""),
        format!("{}repair/", keys::ROOT).into_bytes(),
        keys::trash_prefix(),
    ]
}

/// Returns the key prefixes of the records of members and of storage workers.
pub fn node_prefixes() -> [Vec<u8>; 2] {
    [crate::NODES.into(), keys::worker("")]
}

/// Removes the address from a node's record. The node stores it again when it registers.
pub fn without_url(record: &[u8]) -> Option<Vec<u8>> {
    synod_facts::edit(record, &|fields| {
        fields.insert("url".into(), "".into());
    })
}

/// Places the blobs of a backup on the members of a new cluster, and writes one member's files.
pub struct BlobRestorer {
    dir: PathBuf,
    store: BlobStore,
    local: String,
    members: Vec<String>,
}

impl BlobRestorer {
    /// Opens the object directory of the member `local`.
    pub fn open(dir: &Path, local: &str, mut members: Vec<String>) -> io::Result<BlobRestorer> {
        members.sort();
        members.dedup();
        let store = BlobStore::open(dir)?;
        Ok(BlobRestorer { dir: dir.to_owned(), store, local: local.to_owned(), members })
    }

    /// Returns a node record without an address for each member. Without these records, the first
    /// node to start would consider the others lost and assign their blobs to itself.
    pub fn node_records(&self) -> Vec<(Vec<u8>, Vec<u8>)> {
        let mut batch = WriteBatch::default();
        for name in &self.members {
            batch.put(keys::node(name), &NodeRecord::default());
        }
        batch.puts
    }

    /// Appends a blob's new record to `records`. Returns a writer for its data if this member is
    /// among the holders.
    pub fn place_blob(
        &self,
        blob: &BlobRef,
        records: &mut Vec<(Vec<u8>, Vec<u8>)>,
    ) -> io::Result<Option<RestoredFile>> {
        let candidates: Vec<Candidate<'_>> =
            self.members.iter().map(|node| Candidate::new(node)).collect();
        let replicas = Redundancy::default_for(candidates.len(), None).total_shards();
        let holders = choose_holders(&blob.blob.0, &candidates, replicas);
        let nodes: Vec<String> = holders.into_iter().map(str::to_owned).collect();
        let is_local = nodes.contains(&self.local);
        let record = BlobRecord { size: blob.size, nodes, data_shards: 1, object: None };
        records.push((keys::blob(blob.blob), serde_json::to_vec(&record)?));
        if !is_local {
            return Ok(None);
        }
        let temp = self.store.temp_dir().join(blob.blob.to_string());
        let mut file = BufWriter::new(File::create(&temp)?);
        file.write_all(&encode_header(&BlobLabel {
            upload: blob.upload.clone(),
            encryption: blob.encryption.clone().map(|encryption| encryption.0),
            ..BlobLabel::new(blob.blob, &blob.bucket, &blob.key)
        }))?;
        let encoder = FrameEncoder::new(blob.blob);
        let path = self.store.path(blob.blob);
        Ok(Some(RestoredFile { file, encoder, temp, path }))
    }

    /// Makes all finished files durable.
    pub fn sync(&self) -> io::Result<()> {
        rustix::fs::syncfs(File::open(&self.dir)?).map_err(io::Error::from)
    }
}

/// A blob file that a restore is writing.
pub struct RestoredFile {
    file: BufWriter<File>,
    encoder: FrameEncoder,
    temp: PathBuf,
    path: PathBuf,
}

impl RestoredFile {
    /// Appends data.
    pub fn write(&mut self, mut data: Bytes) -> io::Result<()> {
        while !data.is_empty() {
            if let Some(frame) = self.encoder.feed(&mut data) {
                self.file.write_all(&frame)?;
            }
        }
        Ok(())
    }

    /// Completes the file and renames it into place. [`BlobRestorer::sync`] makes it durable.
    pub fn finish(self) -> io::Result<()> {
        let RestoredFile { mut file, encoder, temp, path } = self;
        for piece in encoder.finish() {
            file.write_all(&piece)?;
        }
        file.flush()?;
        if let Some(parent) = path.parent() {
            std::fs::create_dir_all(parent)?;
        }
        std::fs::rename(temp, path)
    }
}

/// Reads the files that a restore has written.
pub struct RestoredBlobs(BlobStore);

impl RestoredBlobs {
    /// Opens a member's object directory.
    pub fn open(dir: &Path) -> io::Result<RestoredBlobs> {
        BlobStore::open(dir).map(RestoredBlobs)
    }

    /// Returns a blob's length.
    pub fn size(&self, blob: BlobId) -> io::Result<u64> {
        Ok(self.0.read(blob)?.size)
    }

    /// Verifies a blob's checksums, and passes its data to `on_data`.
    pub fn read(&self, blob: BlobId, mut on_data: impl FnMut(&[u8])) -> io::Result<()> {
        let file = self.0.read(blob)?;
        for index in 0..frames(file.size) {
            for frame in file.frames(index, 1)? {
                on_data(&frame[..data_length(&frame)]);
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::encryption::Encryption;
    use crate::metadata::keyspace::{ObjectMeta, PartRecord};
    use crate::replicas::connector::PeerConnector;
    use crate::test_nodes::TestCluster;
    use http::Method;
    use synod_s3_client::backup::{
        ObjectRecord, bucket_key, may_refer_to_blobs, object_prefix, referenced_blobs,
    };

    #[test]
    fn backups_read_the_keys_and_records_that_the_store_writes() {
        assert_eq!(
            [bucket_key("b"), object_prefix("b")],
            [keys::bucket("b"), keys::object("b", "")]
        );
        let blob = BlobId::new(0);
        let meta = ObjectMeta {
            size: 4,
            pieces: vec![(blob, 4)],
            upload: "u".into(),
            headers: [("content-type".into(), "a/b".into())].into(),
            tags: [("t".into(), "1".into())].into(),
            ..ObjectMeta::default()
        };
        let meta = serde_json::to_vec(&meta).unwrap();
        let read = ObjectRecord::parse(b"x", &meta).unwrap();
        assert_eq!((read.size, read.blobs), (4, vec![blob]));
        assert_eq!(Vec::from_iter(read.headers.values()), ["a/b", "t=1"]);
        let (etag, sums) = Default::default();
        let part =
            PartRecord { size: 4, etag, modified: 0, sums, blob: Some(blob), encrypted: false };
        let part = serde_json::to_vec(&part).unwrap();
        for (key, record) in [(keys::object("b", "x"), meta), (keys::part("u", 1), part)] {
            let found = referenced_blobs(&key, &record).unwrap().remove(0);
            assert_eq!((found.blob, found.size, found.upload), (blob, 4, Some(("u".into(), 1))));
        }
    }

    async fn send(nodes: &TestCluster, request: &BackupRequest) -> (u16, String) {
        let body = serde_json::to_string(request).unwrap();
        let (status, _, body) = nodes.request_text("POST", "/?synod-backup=", &[], &body).await;
        (status, body)
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn hold_keeps_deleted_data_readable_until_it_is_released() {
        let nodes = TestCluster::start().await;
        let store = BlobStore::open(&nodes.node_dir("e")).unwrap();
        let leader = StoreContext::new("e", nodes.keys.clone(), PeerConnector(None), store).0;
        nodes.put("/b/x", b"data").await;
        let pair = leader.keys.get(keys::object("b", "x")).await.unwrap().unwrap();
        assert!(may_refer_to_blobs(&pair.key) && !may_refer_to_blobs(&keys::bucket("b")));
        let found = referenced_blobs(&pair.key, &pair.value).unwrap().remove(0);
        assert_eq!((&*found.bucket, &*found.key, found.size), ("b", "x", 4));
        let range = BlobRange { blob: found.blob, size: 4, from: 1, to: 4 };
        let id = BlobId::new(0);
        let read = BackupRequest::Read { ranges: vec![range, range] };

        assert_eq!(send(&nodes, &BackupRequest::Hold { id, age_ms: 0 }).await.0, 200);
        nodes.request(0, Method::DELETE, "/b/x", &[], b"").await;
        leader.empty_trash(time::now() + 1).await.unwrap();
        assert_eq!(send(&nodes, &read).await, (200, "ataata".to_owned()));

        assert_eq!(send(&nodes, &BackupRequest::Release { id }).await.0, 200);
        let mut expired = WriteBatch::default();
        expired.put(hold_key(id), &HoldRecord { since: 0, expires: 1 });
        assert!(nodes.keys.apply(expired));
        leader.empty_trash(time::now() + 1).await.unwrap();
        assert_eq!(send(&nodes, &read).await.0, 500);
        assert_eq!(nodes.count(&hold_prefix()), 0);
    }

    #[test]
    fn restored_files_are_labelled_as_encrypted() {
        let dir = tempfile::tempdir().unwrap();
        let restorer = BlobRestorer::open(dir.path(), "a", vec!["a".into()]).unwrap();
        let restore = |key: Vec<u8>, record: serde_json::Value| {
            let found = referenced_blobs(&key, record.to_string().as_bytes()).unwrap();
            let file = restorer.place_blob(&found[0], &mut Vec::new()).unwrap();
            let mut file = file.expect("the only member holds every blob");
            file.write(Bytes::from_static(b"data")).and_then(|()| file.finish()).unwrap();
            restorer.store.read(found[0].blob).unwrap().label.encryption.clone()
        };
        let object = |encryption: Option<Encryption>| {
            let pieces = vec![(BlobId::new(0), 4)];
            let meta = ObjectMeta { pieces, encryption, ..ObjectMeta::default() };
            restore(keys::object("b", "x"), serde_json::json!(meta))
        };
        let managed = |key: &str| Some(Encryption::Managed { key: key.into() });
        let customer = Some(Encryption::Customer { salt: "salt".into(), check: "check".into() });
        let sealed = "A".repeat(80);
        let unsealed = "A".repeat(43) + "=";
        assert_eq!(object(None), None);
        assert_eq!(object(customer.clone()), customer);
        assert_eq!(object(managed(&sealed)), managed(&sealed));
        assert_eq!(object(managed(&unsealed)), managed(""));
        let part = serde_json::json!({
            "size": 4, "etag": "", "modified": 0, "blob": BlobId::new(0), "encrypted": true
        });
        assert_eq!(restore(keys::part("upload", 1), part), managed(""));
    }

    #[test]
    fn ranges_must_be_within_their_blobs_and_the_limits() {
        let range = |size, from, to| BlobRange { blob: BlobId([0; 16]), size, from, to };
        assert_eq!(checked_length(&[range(9, 2, 5), range(1, 0, 1)]), Some(4));
        for bad in [range(9, 5, 2), range(9, 2, 10), range(u64::MAX, 0, READ_BYTES_MAX + 1)] {
            assert_eq!(checked_length(&[bad]), None, "{bad:?}");
        }
        assert_eq!(checked_length(&vec![range(1, 0, 1); READ_RANGES_MAX + 1]), None);
    }
}
