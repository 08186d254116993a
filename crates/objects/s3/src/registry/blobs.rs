//! Content-addressed blobs, and helpers for small objects.

use super::{BUCKET, blob_key, map_not_found};
use crate::api::objects::{self, commit_blob, set};
use crate::api::preconditions::Preconditions;
use crate::api::query::Query;
use crate::api::router::S3Request;
use crate::context::StoreContext;
use crate::error::{S3Error, S3Result};
use crate::metadata::commit::{ObjectWrite, commit_write, find_object};
use crate::metadata::keyspace::{ObjectMeta, WriteBatch};
use crate::metadata::versioning::update_version;
use crate::repair::probe::{ProbeDepth, Readability};
use crate::replicas::reader;
use crate::replicas::writer::BlobWriter;
use bytes::{Bytes, BytesMut};
use http::header::CONTENT_TYPE;
use http::{Response, StatusCode};
use std::collections::BTreeMap;
use std::sync::Arc;
use synod_base::hex;
use synod_http::Body;
use synod_oci::Digest;

/// Returns the error for a blob that is missing, or that the caller may not know of.
pub fn no_blob(digest: &Digest) -> S3Error {
    S3Error::new(
        StatusCode::NOT_FOUND,
        "BLOB_UNKNOWN",
        format!("The blob {digest} does not exist."),
    )
}

/// Serves a blob or a range of it.
pub async fn get(
    mut call: S3Request,
    digest: &Digest,
    with_body: bool,
) -> S3Result<Response<Body>> {
    call.key = blob_key(digest);
    // Ignore S3 query parameters.
    call.query = Query::default();
    // Pushing clients check with `HEAD`. Report data that may be lost as missing, so that they upload
    // it again.
    if !with_body && readability(&call.ctx, &call.key).await? > Some(Readability::Readable) {
        return Err(no_blob(digest));
    }
    let response = objects::get(&call, with_body).await;
    let to_blob_unknown = |error| map_not_found(error, "BLOB_UNKNOWN", || no_blob(digest).message);
    let mut response = response.map_err(to_blob_unknown)?;
    set(response.headers_mut(), "docker-content-digest", digest.as_str());
    Ok(response)
}

/// Protects a blob from garbage collection for another day, and returns whether it exists.
pub async fn touch(call: &mut S3Request, digest: &Digest) -> S3Result<bool> {
    call.key = blob_key(digest);
    call.query = Query::default();
    let touched = update_version(call, |head| {
        head.modified = synod_clock::now_ms();
        Ok(())
    });
    match touched.await {
        Err(error) if error.status == StatusCode::NOT_FOUND => Ok(false),
        touched => touched.map(|_| true),
    }
}

/// Returns whether a blob exists and its data is not lost, according to this node.
pub async fn exists(ctx: &StoreContext, digest: &Digest) -> S3Result<bool> {
    let key = blob_key(digest);
    Ok(find_object(ctx, BUCKET, &key).await?.is_some() && !is_lost(ctx, &key).await?)
}

/// Returns whether a registry object exists but its data is lost.
pub async fn is_lost(ctx: &StoreContext, key: &str) -> S3Result<bool> {
    Ok(readability(ctx, key).await? == Some(Readability::Lost))
}

/// Probes a registry object's data. Returns `None` if there is no such object.
async fn readability(ctx: &StoreContext, key: &str) -> S3Result<Option<Readability>> {
    let Some((head, _)) = find_object(ctx, BUCKET, key).await? else { return Ok(None) };
    Ok(Some(ctx.object_readability(&head, ProbeDepth::Header).await?))
}

/// Removes an object of the registry.
pub async fn remove(ctx: &StoreContext, key: &str) -> S3Result<()> {
    let unconditional = Preconditions::default();
    let nothing = WriteBatch::default();
    commit_write(ctx, (BUCKET, key), ObjectWrite::Delete, &unconditional, &nothing).await.map(drop)
}

/// Reads a small object of the registry into memory.
pub async fn read(ctx: &Arc<StoreContext>, key: &str, limit: usize) -> S3Result<Bytes> {
    read_in(ctx, (BUCKET, key), limit).await
}

/// Like [`read`], in any bucket.
pub async fn read_in(
    ctx: &Arc<StoreContext>,
    (bucket, key): (&str, &str),
    limit: usize,
) -> S3Result<Bytes> {
    let (head, _) =
        find_object(ctx, bucket, key).await?.ok_or_else(|| S3Error::no_such_key(key))?;
    if head.size > limit as u64 {
        let message = format!("{key:?} has {} bytes, more than {limit}.", head.size);
        return Err(S3Error::bad_request("SIZE_INVALID", message));
    }
    let mut stream = reader::read_range(ctx, head.pieces, 0, head.size, ctx.acquire_transfer()?);
    let mut buffer = BytesMut::new();
    while let Some(piece) = stream.next().await {
        buffer.extend_from_slice(&piece?);
    }
    Ok(buffer.freeze())
}

/// Writes a small object.
pub async fn write(
    ctx: &Arc<StoreContext>,
    key: &str,
    bytes: Bytes,
    content_type: &str,
) -> S3Result<()> {
    write_in(ctx, (BUCKET, key), bytes, content_type).await
}

/// Like [`write()`], in any bucket.
pub async fn write_in(
    ctx: &Arc<StoreContext>,
    name: (&str, &str),
    bytes: Bytes,
    content_type: &str,
) -> S3Result<()> {
    let headers = [(CONTENT_TYPE.as_str().to_owned(), content_type.to_owned())].into();
    write_with_headers(ctx, name, bytes, headers).await
}

/// Like [`write_in`], with any metadata.
pub async fn write_with_headers(
    ctx: &Arc<StoreContext>,
    name: (&str, &str),
    bytes: Bytes,
    headers: BTreeMap<String, String>,
) -> S3Result<()> {
    let size = bytes.len() as u64;
    let etag = hex(&synod_s3_md5::md5(&bytes));
    let mut writer = BlobWriter::begin(ctx, name, Some(size), None).await?;
    writer.write(bytes).await?;
    let written = writer.finish().await?;
    let head = ObjectMeta {
        size,
        etag,
        modified: synod_clock::now_ms(),
        headers,
        pieces: vec![(written.blob, size)],
        ..ObjectMeta::default()
    };
    commit_blob(ctx, name, &head, Some(written), &Preconditions::default()).await.map(drop)
}
