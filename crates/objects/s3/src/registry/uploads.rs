//! Blob pushes, stored as multipart uploads with one part per request.

use super::path::{parse_digest, unknown_upload};
use super::quota::ImageQuota;
use super::{BUCKET, blob_key, blobs, ensure_bucket, links, location_response, ownership, quota};
use crate::api::checksum::{self, ChecksumAlgorithm, ChecksumHasher};
use crate::api::multipart::{
    PARTS_MAX, abort_upload, all_parts, end_upload, meta_from_parts, record_part, require_upload,
};
use crate::api::objects::{MAX_PUT_BYTES, set, store_body};
use crate::api::payload::{self, Payload};
use crate::api::preconditions::Preconditions;
use crate::api::query::Query;
use crate::api::router::S3Request;
use crate::context::StoreContext;
use crate::disk::blob_id::BlobId;
use crate::error::{S3Error, S3Result};
use crate::metadata::commit::{ObjectWrite, commit_write, find_object};
use crate::metadata::keyspace::{
    self as keys, BlobRecord, ObjectMeta, PartRecord, UploadRecord, WriteBatch,
};
use crate::repair::probe::{ProbeDepth, Readability};
use crate::replicas::reader;
use http::header::{CONTENT_TYPE, EXPECT, RANGE};
use http::{Response, StatusCode};
use hyper::body::Incoming;
use std::collections::BTreeMap;
use std::sync::Arc;
use synod_http::Body;
use synod_kv_coordination::txn::{key_exists, mod_revision_eq};
use synod_oci::Digest;

/// The retry limit for conflicts with rebalancing.
const MAX_ATTEMPTS: usize = 20;

pub(super) fn upload_key(name: &str) -> String {
    format!("uploads/{name}")
}

fn upload_location(name: &str, id: &str) -> String {
    format!("/v2/{name}/blobs/uploads/{id}")
}

/// A push in progress.
struct BlobPush {
    /// The request, rewritten as an S3 part upload.
    call: S3Request,
    repository: String,
    id: String,
    uploaded: BTreeMap<u32, PartRecord>,
}

impl BlobPush {
    async fn find(mut call: S3Request, name: &str, id: &str) -> S3Result<BlobPush> {
        call.key = upload_key(name);
        call.query = Query(vec![("uploadId".into(), id.into())]);
        let found = require_upload(&call).await;
        found.map_err(|error| match error.status {
            StatusCode::NOT_FOUND => unknown_upload(id),
            _ => error,
        })?;
        let uploaded = all_parts(&call.ctx, id).await?;
        Ok(BlobPush { call, repository: name.into(), id: id.into(), uploaded })
    }

    fn size(&self) -> u64 {
        self.uploaded.values().map(|part| part.size).sum()
    }

    /// Rejects a chunk that does not start where the previous one ended.
    fn check_offset(&self) -> S3Result<()> {
        let Some(text) = self.call.header("content-range") else { return Ok(()) };
        let from = text.trim_start_matches("bytes ").split('-').next();
        if from.and_then(|from| from.parse().ok()) == Some(self.size()) {
            return Ok(());
        }
        let message =
            format!("Content-Range is {text:?}, but {} bytes have been uploaded.", self.size());
        let error = S3Error::new(StatusCode::RANGE_NOT_SATISFIABLE, "BLOB_UPLOAD_INVALID", message);
        Err(error.with_header(RANGE.as_str(), self.received_range()))
    }

    /// Returns the `Range` header value for the bytes received.
    fn received_range(&self) -> String {
        format!("0-{}", self.size().max(1) - 1)
    }

    /// Stores a request's body as the next part.
    async fn append(&mut self, body: Incoming) -> S3Result<()> {
        let number = self.uploaded.last_key_value().map_or(1, |(last, _)| last + 1);
        let allowed = if number > PARTS_MAX {
            let message = format!("A blob can be uploaded in at most {PARTS_MAX} chunks.");
            Err(S3Error::bad_request("BLOB_UPLOAD_INVALID", message))
        } else {
            self.check_offset()
        };
        let headers = &self.call.head.headers;
        if let Err(error) = allowed {
            payload::drain_rejected(headers.contains_key(EXPECT), body).await;
            return Err(error);
        }
        let quota = quota::find(&self.call.ctx, &self.repository).await?;
        let room =
            quota.as_ref().map_or(u64::MAX, |(quota, used)| quota.bytes.saturating_sub(*used));
        let declared = self.call.header("content-length").and_then(|text| text.parse().ok());
        if let Some(((quota, used), bytes)) =
            quota.as_ref().zip(declared.filter(|bytes| *bytes > room))
        {
            payload::drain_rejected(headers.contains_key(EXPECT), body).await;
            return self.abort_over_quota(quota, *used, bytes).await;
        }
        let sum = Some(ChecksumAlgorithm::Sha256);
        let payload = Payload::with_limit(body, headers, MAX_PUT_BYTES.min(room), sum);
        self.call.ctx = self.call.ctx.for_part(&self.id, number);
        let stored = store_body(&self.call, payload, None).await;
        if let (Err(error), Some((quota, used))) = (&stored, &quota)
            && error.status == StatusCode::PAYLOAD_TOO_LARGE
            && room < MAX_PUT_BYTES
        {
            self.abort_over_quota(quota, *used, room + 1).await?;
        }
        let (written, sums) = stored?;
        if written.is_none() {
            return Ok(());
        }
        let part = record_part(&self.call, number, written, &sums).await?;
        // Parallel pushes have all counted on the same room.
        if let Some((quota, used)) = quota::find(&self.call.ctx, &self.repository).await? {
            self.abort_over_quota(&quota, used.saturating_sub(part.size), part.size).await?;
        }
        self.uploaded.insert(number, part);
        Ok(())
    }

    /// Fails if `added` bytes exceed the quota, and then frees what the push has stored.
    async fn abort_over_quota(&self, quota: &ImageQuota, used: u64, added: u64) -> S3Result<()> {
        let admitted = quota.admit(used, added);
        if admitted.is_err() {
            abort_upload(&self.call.ctx, (BUCKET, &self.call.key), &self.id).await?;
        }
        admitted
    }

    /// Returns the SHA-256 of all data received.
    async fn digest(&self) -> S3Result<Digest> {
        let sum = match (self.uploaded.len(), self.uploaded.values().next()) {
            // A single part was hashed during upload.
            (1, Some(part)) => {
                part.sums.get(&ChecksumAlgorithm::Sha256).and_then(|sum| checksum::decode(sum))
            }
            _ => None,
        };
        let sum = match sum {
            Some(sum) => sum,
            None => sha256_of(&self.call.ctx, &meta_from_parts(&self.parts())).await?,
        };
        Ok(Digest::from_sha256(&sum))
    }

    fn parts(&self) -> Vec<PartRecord> {
        self.uploaded.values().cloned().collect()
    }
}

async fn sha256_of(ctx: &Arc<StoreContext>, head: &ObjectMeta) -> S3Result<Vec<u8>> {
    let mut hasher = ChecksumHasher::new(ChecksumAlgorithm::Sha256);
    let mut pieces =
        reader::read_range(ctx, head.pieces.clone(), 0, head.size, ctx.acquire_transfer()?);
    while let Some(piece) = pieces.next().await {
        hasher.update(&piece?);
    }
    Ok(hasher.finish())
}

/// Starts a push, and completes it immediately if the request has a digest.
pub async fn start_upload(call: S3Request, name: &str, body: Incoming) -> S3Result<Response<Body>> {
    ensure_bucket(&call.ctx).await?;
    if let Some(digest) = call.query.get("mount") {
        let digest = parse_digest(digest)?;
        let from = call.query.get("from").unwrap_or(name);
        // Otherwise the client has to upload the blob, which proves that it has the content.
        if ownership::may_mount(&call, from, &digest).await?
            && blobs::exists(&call.ctx, &digest).await?
        {
            quota::admit_links(&call.ctx, name, vec![(digest.clone(), 0)]).await?;
            links::add_blob(&call.ctx, name, &digest).await?;
            return Ok(location_response(
                StatusCode::CREATED,
                &blob_location(name, &digest),
                Some(&digest),
            ));
        }
    }
    let started = synod_clock::now_ms();
    let id = BlobId::new(started).to_string();
    let upload = UploadRecord {
        started,
        headers: BTreeMap::new(),
        checksum: Some((ChecksumAlgorithm::Sha256, false)),
        tags: BTreeMap::new(),
        lock: keys::LockState::default(),
        owner: None,
        owner_number: 0,
        acl: None,
        encryption: None,
    };
    let mut change = WriteBatch::default();
    change.conditions.push(key_exists(keys::bucket(BUCKET)));
    change.put(keys::upload(BUCKET, &upload_key(name), &id), &upload);
    if !call.ctx.keys.commit(change).await? {
        return Err(S3Error::no_such_bucket(BUCKET));
    }
    if call.query.has("digest") {
        return finish(call, name, &id, body).await;
    }
    let mut response = location_response(StatusCode::ACCEPTED, &upload_location(name, &id), None);
    set(response.headers_mut(), "docker-upload-uuid", &id);
    set(response.headers_mut(), RANGE, "0-0");
    Ok(response)
}

fn blob_location(name: &str, digest: &Digest) -> String {
    format!("/v2/{name}/blobs/{digest}")
}

/// Looks up a push, and drains the request body on failure.
async fn find_or_drain(
    call: S3Request,
    name: &str,
    id: &str,
    body: Incoming,
) -> S3Result<(BlobPush, Incoming)> {
    let expects_continue = call.head.headers.contains_key(EXPECT);
    match BlobPush::find(call, name, id).await {
        Ok(push) => Ok((push, body)),
        Err(error) => {
            payload::drain_rejected(expects_continue, body).await;
            Err(error)
        }
    }
}

/// Appends a chunk to a push.
pub async fn append_chunk(
    call: S3Request,
    name: &str,
    id: &str,
    body: Incoming,
) -> S3Result<Response<Body>> {
    let (mut push, body) = find_or_drain(call, name, id, body).await?;
    push.append(body).await?;
    Ok(progress_response(&push, name, StatusCode::ACCEPTED))
}

/// Reports a push's progress.
pub async fn status(call: S3Request, name: &str, id: &str) -> S3Result<Response<Body>> {
    Ok(progress_response(&BlobPush::find(call, name, id).await?, name, StatusCode::NO_CONTENT))
}

fn progress_response(push: &BlobPush, name: &str, status: StatusCode) -> Response<Body> {
    let mut response = location_response(status, &upload_location(name, &push.id), None);
    set(response.headers_mut(), "docker-upload-uuid", &push.id);
    set(response.headers_mut(), RANGE, &push.received_range());
    response
}

/// Cancels a push.
pub async fn cancel(call: S3Request, name: &str, id: &str) -> S3Result<Response<Body>> {
    let push = BlobPush::find(call, name, id).await?;
    abort_upload(&push.call.ctx, (BUCKET, &push.call.key), id).await?;
    Ok(crate::api::bucket_config::no_content())
}

/// Completes a push if the data matches the client's digest.
pub async fn finish(
    call: S3Request,
    name: &str,
    id: &str,
    body: Incoming,
) -> S3Result<Response<Body>> {
    let claimed = call.query.get("digest").unwrap_or_default().to_owned();
    let (mut push, body) = find_or_drain(call, name, id, body).await?;
    push.append(body).await?;
    // Make the last part's records visible locally.
    push.call.ctx.keys.barrier().await?;
    let ctx = push.call.ctx.clone();
    let digest = push.digest().await?;
    if digest.as_str() != claimed {
        abort_upload(&ctx, (BUCKET, &push.call.key), id).await?;
        let message = format!("The uploaded data has the digest {digest}, not {claimed:?}.");
        return Err(S3Error::bad_request("DIGEST_INVALID", message));
    }
    let created =
        location_response(StatusCode::CREATED, &blob_location(name, &digest), Some(&digest));
    let parts = push.parts();
    let key = blob_key(&digest);
    let upload = upload_key(name);
    let existing = find_object(&ctx, BUCKET, &key).await?.map(|(old, _)| old);
    // Discard a duplicate upload only if the stored data is verified to be readable.
    if let Some(existing) = &existing
        && ctx.object_readability(existing, ProbeDepth::Content).await? == Readability::Readable
        && blobs::touch(&mut push.call, &digest).await?
    {
        abort_upload(&ctx, (BUCKET, &upload), id).await?;
        links::add_blob(&ctx, name, &digest).await?;
        return Ok(created);
    }
    for blob in parts.iter().filter_map(|part| part.blob) {
        assign_object_key(&ctx, blob, &key).await?;
    }
    let kind = "application/octet-stream".to_owned();
    let headers = [(CONTENT_TYPE.as_str().to_owned(), kind)].into();
    let head = ObjectMeta {
        // Keep the content type, since the blob may be a manifest.
        headers: existing.map_or(headers, |existing| existing.headers),
        upload: id.to_owned(),
        ..meta_from_parts(&parts)
    };
    let upload = keys::upload(BUCKET, &upload, id);
    let change = end_upload(upload, id, std::iter::empty());
    commit_write(&ctx, (BUCKET, &key), ObjectWrite::Put(&head), &Preconditions::default(), &change)
        .await?;
    links::add_blob(&ctx, name, &digest).await?;
    Ok(created)
}

/// Records a blob's final object key, which was unknown during the upload.
async fn assign_object_key(ctx: &StoreContext, blob: BlobId, key: &str) -> S3Result<()> {
    for _ in 0..MAX_ATTEMPTS {
        let Some(pair) = ctx.keys.get(keys::blob(blob)).await? else { break };
        let object = Some((BUCKET.to_owned(), key.to_owned()));
        let record = BlobRecord { object, ..keys::decode(&pair)? };
        let mut change = WriteBatch::default();
        change.conditions.push(mod_revision_eq(keys::blob(blob), pair.revision));
        change.put(keys::blob(blob), &record);
        if ctx.keys.commit(change).await? {
            return Ok(());
        }
        ctx.keys.barrier().await?;
    }
    Err(S3Error::unavailable("The data of this upload is being moved; try again."))
}
