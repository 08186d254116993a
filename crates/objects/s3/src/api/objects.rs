//! Objects: put, get, head and delete.

use crate::access;
use crate::api::checksum;
use crate::api::encryption::{self, CUSTOMER_KEY_PREFIX, Unlocked};
use crate::api::payload::{BodyChecksums, Payload};
use crate::api::preconditions::{Preconditions, parse_range};
use crate::api::router::S3Request;
use crate::api::tagging::{self, Tags};
use crate::api::{lifecycle, object_lock};
use crate::auth::sigv4::VerifiedSignature;
use crate::context::StoreContext;
use crate::error::{S3Error, S3Result};
use crate::metadata::commit::{
    ObjectWrite, WriteResult, commit_write, find_object, require_bucket,
};
use crate::metadata::keyspace::{ObjectMeta, WriteBatch};
use crate::metadata::versioning::require_version;
use crate::replicas::cipher;
use crate::replicas::writer::{BlobWriter, WrittenBlob};
use http::header::*;
use http::{HeaderMap, Response, StatusCode};
use hyper::body::Incoming;
use std::collections::BTreeMap;
use std::sync::Arc;
use synod_base::hex;
use synod_http::Body;

/// S3's size limit for a single request. Larger objects need a multipart upload.
pub const MAX_PUT_BYTES: u64 = 5 << 30;
/// S3's size limit for user metadata names and values.
const METADATA_MAX: usize = 2 << 10;
const METADATA_PREFIX: &str = "x-amz-meta-";
/// Headers that are stored and returned verbatim.
const STORED_HEADERS: [HeaderName; 5] =
    [CACHE_CONTROL, CONTENT_DISPOSITION, CONTENT_LANGUAGE, CONTENT_TYPE, EXPIRES];
/// Unsupported headers that must be rejected, because clients would rely on their effect.
const UNSUPPORTED_HEADERS: [&str; 2] =
    ["x-amz-website-redirect-location", "x-amz-write-offset-bytes"];

/// Rejects unsupported features for a new object.
pub fn reject_unsupported(headers: &HeaderMap) -> S3Result<()> {
    let mut names = headers.keys().map(HeaderName::as_str);
    if let Some(name) =
        names.find(|name| UNSUPPORTED_HEADERS.iter().any(|known| name.starts_with(known)))
    {
        return Err(S3Error::not_implemented(&format!("the header {name}")));
    }
    let class = headers.get("x-amz-storage-class");
    if let Some(class) = class.filter(|class| *class != "STANDARD") {
        let class = String::from_utf8_lossy(class.as_bytes());
        return Err(S3Error::not_implemented(&format!("x-amz-storage-class: {class}")));
    }
    Ok(())
}

/// Extracts the headers to store with an object.
pub fn stored_headers(headers: &HeaderMap) -> S3Result<BTreeMap<String, String>> {
    let mut stored = BTreeMap::new();
    let mut metadata = 0;
    for (name, value) in headers {
        let is_metadata = name.as_str().starts_with(METADATA_PREFIX);
        let is_encoding = name == CONTENT_ENCODING;
        if !is_metadata && !is_encoding && !STORED_HEADERS.contains(name) {
            continue;
        }
        let text = std::str::from_utf8(value.as_bytes()).map_err(|_| {
            S3Error::bad_request("InvalidArgument", format!("The header {name} is not UTF-8."))
        })?;
        let mut text = text.to_owned();
        if is_encoding {
            // `aws-chunked` describes the request, not the object.
            let codings = text.split(',').map(str::trim).filter(|coding| *coding != "aws-chunked");
            text = codings.collect::<Vec<_>>().join(",");
        }
        if is_metadata {
            metadata += name.as_str().len() - METADATA_PREFIX.len() + text.len();
        }
        if !text.is_empty() || is_metadata {
            let value = stored.entry(name.as_str().to_owned()).or_insert_with(String::new);
            // Join repeated headers with commas.
            value.push_str(if value.is_empty() { "" } else { "," });
            value.push_str(&text);
        }
    }
    if metadata > METADATA_MAX {
        let message = format!("The metadata has {metadata} bytes, more than {METADATA_MAX}.");
        return Err(S3Error::bad_request("MetadataTooLarge", message));
    }
    Ok(stored)
}

/// Writes a request body to a quorum of nodes. An empty body needs no blob.
pub async fn store_body(
    call: &S3Request,
    mut payload: Payload,
    key: Option<&Unlocked>,
) -> S3Result<(Option<WrittenBlob>, BodyChecksums)> {
    let _permit = call.ctx.acquire_transfer()?;
    let received = async {
        if payload.remaining().is_some_and(|left| left > MAX_PUT_BYTES) {
            let message =
                format!("The object exceeds {MAX_PUT_BYTES} bytes: use a multipart upload.");
            return Err(S3Error::bad_request("EntityTooLarge", message));
        }
        let name = (&*call.bucket, &*call.key);
        let size = payload.remaining();
        let begin_blob = || BlobWriter::begin(&call.ctx, name, size, key);
        // Without a known length, wait for data before creating a blob: a form's file may be empty.
        let mut writer = match payload.remaining() {
            None | Some(0) => None,
            Some(_) => Some(begin_blob().await?),
        };
        while let Some(data) = payload.next().await? {
            let writer = match &mut writer {
                Some(writer) => writer,
                None => writer.insert(begin_blob().await?),
            };
            writer.write(data).await?;
        }
        Ok(writer)
    };
    match received.await {
        Ok(writer) => {
            // Verify the checksums before any file is finalized.
            let mut sums = payload.finish().await?;
            sums.md5 = key.map_or(sums.md5, |key| key.etag(sums.md5));
            let written = match writer {
                Some(writer) => Some(writer.finish().await?),
                None => None,
            };
            Ok((written, sums))
        }
        Err(error) => {
            payload.drain().await;
            Err(error)
        }
    }
}

/// Commits the object for a written blob, and discards the blob if the commit is rejected.
pub async fn commit_blob(
    ctx: &Arc<StoreContext>,
    name: (&str, &str),
    head: &ObjectMeta,
    written: Option<WrittenBlob>,
    conditions: &Preconditions,
) -> S3Result<WriteResult> {
    let mut change = WriteBatch::default();
    let recorded = written.as_ref().map_or(Ok(()), |written| written.add_to(&mut change));
    let result = match recorded {
        Ok(()) => commit_write(ctx, name, ObjectWrite::Put(head), conditions, &change).await,
        Err(error) => Err(error),
    };
    // After a server error, the commit may still have succeeded.
    if let (Err(error), Some(written)) = (&result, written)
        && error.status.is_client_error()
    {
        written.discard(ctx);
    }
    result
}

/// PutObject.
pub async fn put(
    call: &S3Request,
    body: Incoming,
    verified: VerifiedSignature,
) -> S3Result<Response<Body>> {
    let payload = Payload::new(body, &call.head.headers, verified, None)?;
    let (head, done) = put_payload(call, payload, None).await?;
    let mut response = Response::new(Body::empty());
    set_checksums(response.headers_mut(), &head);
    encryption::set_headers(call, head.encryption.as_ref(), response.headers_mut());
    set_upload_version(response.headers_mut(), &done);
    // The write succeeded, even if the expiration header cannot be computed.
    drop(lifecycle::set_expiration_header(call, &head, response.headers_mut()).await);
    Ok(response)
}

/// Stores a payload as an object. If `tags` is `None`, they come from the headers.
pub async fn put_payload(
    call: &S3Request,
    mut payload: Payload,
    tags: Option<Tags>,
) -> S3Result<(ObjectMeta, WriteResult)> {
    let headers = &call.head.headers;
    let conditions = Preconditions::from_headers(headers, "");
    // Reject as much as possible before the client sends the body.
    let validate = async {
        reject_unsupported(headers)?;
        let bucket = require_bucket(&call.ctx, &call.bucket).await?;
        let old = find_object(&call.ctx, &call.bucket, &call.key).await?;
        conditions.check_write(&call.key, old.as_ref().map(|(old, _)| old))?;
        let tags = tags.map_or_else(|| tagging::from_headers(headers), Ok)?;
        let (headers, lock) =
            (stored_headers(headers)?, object_lock::from_headers(headers, &bucket)?);
        let (owner, acl) = access::new_object_acl(call).await?;
        let owner_number = call.requester.number();
        let base_meta =
            ObjectMeta { headers, tags, lock, owner, owner_number, acl, ..ObjectMeta::default() };
        Ok((base_meta, encryption::for_new_object(call).await?))
    };
    let (base_meta, key) = match validate.await {
        Ok(base_meta) => base_meta,
        Err(error) => {
            payload.drain().await;
            return Err(error);
        }
    };
    let (written, sums) = store_body(call, payload, key.as_ref()).await?;
    let head = ObjectMeta {
        size: written.as_ref().map_or(0, |written| cipher::data_size(written.size, key.is_some())),
        encryption: key.map(|key| key.record),
        etag: hex(&sums.md5),
        modified: synod_clock::now_ms(),
        sums: sums
            .checksums
            .iter()
            .map(|(algorithm, sum)| (*algorithm, checksum::encode(sum)))
            .collect(),
        pieces: written.iter().map(|written| (written.blob, written.size)).collect(),
        ..base_meta
    };
    let name = (&*call.bucket, &*call.key);
    let done = commit_blob(&call.ctx, name, &head, written, &conditions).await?;
    Ok((head, done))
}

/// Sets a header, unless the value is invalid.
pub fn set(headers: &mut HeaderMap, name: impl IntoHeaderName, value: &str) {
    if let Ok(value) = HeaderValue::from_bytes(value.as_bytes()) {
        headers.insert(name, value);
    }
}

/// Sets an upload's version ID header. As in S3, it is omitted while versioning is suspended.
pub fn set_upload_version(headers: &mut HeaderMap, result: &WriteResult) {
    if result.version.as_deref() != Some(crate::metadata::versioning::NULL_VERSION) {
        set_version(headers, result);
    }
}

/// Sets the headers for the version that a write created or deleted.
pub fn set_version(headers: &mut HeaderMap, result: &WriteResult) {
    if let Some(version) = &result.version {
        set(headers, "x-amz-version-id", version);
    }
    if result.delete_marker {
        set(headers, "x-amz-delete-marker", "true");
    }
}

/// Sets an object's ETag and checksum headers.
pub fn set_checksums(headers: &mut HeaderMap, head: &ObjectMeta) {
    set(headers, ETAG, &format!("\"{}\"", head.etag));
    for (algorithm, sum) in &head.sums {
        if let Ok(name) = algorithm.header().parse::<HeaderName>() {
            set(headers, name, sum);
            set(headers, "x-amz-checksum-type", checksum::checksum_type(sum));
        }
    }
}

/// Returns the requested half-open byte range, or `None` for the whole object.
fn requested_range(call: &S3Request, head: &ObjectMeta) -> S3Result<Option<(u64, u64)>> {
    if let Some(number) = call.query.get("partNumber") {
        let number = number.parse::<usize>().ok().filter(|number| *number > 0);
        if head.pieces.is_empty() && number == Some(1) {
            return Ok(None);
        }
        let sizes = head.piece_sizes();
        let part = number.and_then(|number| sizes.get(number - 1).map(|size| (number, size)));
        let Some((number, size)) = part else {
            let message =
                format!("Invalid part number: the object has {} parts.", head.pieces.len());
            let status = StatusCode::RANGE_NOT_SATISFIABLE;
            return Err(S3Error::new(status, "InvalidPartNumber", message));
        };
        let from: u64 = sizes[..number - 1].iter().sum();
        return Ok(Some((from, from + size)));
    }
    // If `If-Range` does not match, return the whole object.
    let matches_etag = |tag: &str| tag.trim_matches('"') == head.etag;
    match (call.header("range"), call.header("if-range")) {
        (Some(text), tag) if tag.is_none_or(matches_etag) => parse_range(text, head.size),
        _ => Ok(None),
    }
}

/// GetObject and HeadObject.
pub async fn get(call: &S3Request, with_body: bool) -> S3Result<Response<Body>> {
    encryption::reject_on_read(call)?;
    let bucket = require_bucket(&call.ctx, &call.bucket).await?;
    let head = require_version(&call.ctx, &call.bucket, &call.key, call.version()).await?.head;
    let key = encryption::unlock(call, head.encryption.as_ref(), CUSTOMER_KEY_PREFIX)?;
    let mut response = Response::new(Body::empty());
    let headers = response.headers_mut();
    encryption::set_headers(call, head.encryption.as_ref(), headers);
    if bucket.versioning.is_some() {
        set(headers, "x-amz-version-id", head.version());
    }
    set(headers, ETAG, &format!("\"{}\"", head.etag));
    set(headers, LAST_MODIFIED, &synod_formats::format_http_date(head.modified));
    for name in [CACHE_CONTROL, EXPIRES] {
        if let Some(value) = head.headers.get(name.as_str()) {
            set(headers, name, value);
        }
    }
    if !Preconditions::from_headers(&call.head.headers, "").check_read(&head)? {
        *response.status_mut() = StatusCode::NOT_MODIFIED;
        return Ok(response);
    }
    let range = requested_range(call, &head)?;
    let (from, to) = range.unwrap_or((0, head.size));
    set(headers, ACCEPT_RANGES, "bytes");
    set(headers, CONTENT_TYPE, "binary/octet-stream");
    for (name, value) in &head.headers {
        if let Ok(name) = name.parse::<HeaderName>() {
            set(headers, name, value);
        }
    }
    for name in STORED_HEADERS.iter().chain([&CONTENT_ENCODING]) {
        if let Some(value) = call.query.get(&format!("response-{name}")) {
            set(headers, name, value);
        }
    }
    if call.header("x-amz-checksum-mode").is_some_and(|mode| mode.eq_ignore_ascii_case("enabled"))
        && range.is_none()
    {
        set_checksums(headers, &head);
    }
    object_lock::set_headers(headers, &head.lock);
    if call.version().is_none() {
        lifecycle::set_expiration_header(call, &head, headers).await?;
    }
    if !head.tags.is_empty() {
        set(headers, "x-amz-tagging-count", &head.tags.len().to_string());
    }
    // Only multipart objects have a part count.
    if call.query.has("partNumber") && head.etag.contains('-') {
        set(headers, "x-amz-mp-parts-count", &head.pieces.len().to_string());
    }
    set(headers, CONTENT_LENGTH, &(to - from).to_string());
    if range.is_some() {
        set(headers, CONTENT_RANGE, &format!("bytes {from}-{}/{}", to.max(1) - 1, head.size));
        *response.status_mut() = StatusCode::PARTIAL_CONTENT;
    }
    if with_body && from < to {
        let permit = call.ctx.acquire_transfer()?;
        let key = key.map(|unlocked| unlocked.key);
        let mut pieces = cipher::read_range(&call.ctx, head.pieces, key, (from, to), permit);
        // If the first read fails, return an error response instead of aborting the connection.
        pieces.prefetch().await?;
        *response.body_mut() = Body::stream(pieces);
    }
    Ok(response)
}

/// DeleteObject. Deleting a missing object succeeds.
pub async fn delete(call: &S3Request) -> S3Result<Response<Body>> {
    require_bucket(&call.ctx, &call.bucket).await?;
    let conditions = Preconditions::for_delete(&call.head.headers)?;
    let bypass = object_lock::bypasses_governance(call)?;
    let write = call.version().map(|version| ObjectWrite::DeleteVersion { version, bypass });
    let write = write.unwrap_or(ObjectWrite::Delete);
    let name = (&*call.bucket, &*call.key);
    let result = commit_write(&call.ctx, name, write, &conditions, &WriteBatch::default()).await?;
    let mut response = Response::new(Body::empty());
    *response.status_mut() = StatusCode::NO_CONTENT;
    set_version(response.headers_mut(), &result);
    Ok(response)
}
